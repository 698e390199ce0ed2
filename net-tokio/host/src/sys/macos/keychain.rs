//! The CAs that macOS trusts. Its frameworks are loaded at run time: linking needs Apple's SDK.

use std::{
    env,
    ffi::{CStr, c_void},
    fs, mem,
    path::PathBuf,
    ptr, slice,
};

use nix::libc;

const SECURITY: &CStr = c"/System/Library/Frameworks/Security.framework/Security";
const FOUNDATION: &CStr = c"/System/Library/Frameworks/CoreFoundation.framework/CoreFoundation";

type Object = *const c_void;

/// The trusted CAs in DER. As on other systems, `SSL_CERT_FILE` and `SSL_CERT_DIR` override them.
pub(crate) fn trusted_cas() -> Vec<Vec<u8>> {
    let file = env::var_os("SSL_CERT_FILE");
    let dirs = env::var_os("SSL_CERT_DIR");
    if file.is_none() && dirs.is_none() {
        return anchors().unwrap_or_else(|| read("/etc/ssl/cert.pem".into()));
    }
    let entries = dirs.iter().flat_map(env::split_paths).flat_map(fs::read_dir).flatten();
    let files = entries.flatten().map(|entry| entry.path());
    files.chain(file.map(PathBuf::from)).flat_map(read).collect()
}

fn read(path: PathBuf) -> Vec<Vec<u8>> {
    let all = pem::parse_many(fs::read(path).unwrap_or_default()).unwrap_or_default();
    all.into_iter().filter(|one| one.tag() == "CERTIFICATE").map(pem::Pem::into_contents).collect()
}

/// # Safety
/// `F` must be the function pointer type of the symbol `name`.
unsafe fn load<F>(library: &CStr, name: &CStr) -> Option<F> {
    // SAFETY: both names end with a zero, and the library is never unloaded.
    unsafe {
        let library = ptr::NonNull::new(libc::dlopen(library.as_ptr(), libc::RTLD_LAZY))?;
        let function = ptr::NonNull::new(libc::dlsym(library.as_ptr(), name.as_ptr()))?;
        Some(mem::transmute_copy(&function))
    }
}

/// The roots that the trust settings of the system, the administrator and the user allow.
fn anchors() -> Option<Vec<Vec<u8>>> {
    // SAFETY: the types are those in Apple's headers. Each copy is released after its last use.
    unsafe {
        let copy_all: unsafe extern "C" fn(*mut Object) -> i32 =
            load(SECURITY, c"SecTrustCopyAnchorCertificates")?;
        let copy_data: unsafe extern "C" fn(Object) -> Object =
            load(SECURITY, c"SecCertificateCopyData")?;
        let count: unsafe extern "C" fn(Object) -> isize = load(FOUNDATION, c"CFArrayGetCount")?;
        let item: unsafe extern "C" fn(Object, isize) -> Object =
            load(FOUNDATION, c"CFArrayGetValueAtIndex")?;
        let length: unsafe extern "C" fn(Object) -> isize = load(FOUNDATION, c"CFDataGetLength")?;
        let bytes: unsafe extern "C" fn(Object) -> *const u8 =
            load(FOUNDATION, c"CFDataGetBytePtr")?;
        let release: unsafe extern "C" fn(Object) = load(FOUNDATION, c"CFRelease")?;
        let mut array = ptr::null();
        let mut all = Vec::new();
        if copy_all(&mut array) != 0 || array.is_null() {
            return None;
        }
        for index in 0..count(array) {
            let data = copy_data(item(array, index));
            if !data.is_null() {
                all.push(slice::from_raw_parts(bytes(data), length(data).cast_unsigned()).to_vec());
                release(data);
            }
        }
        release(array);
        Some(all)
    }
}
