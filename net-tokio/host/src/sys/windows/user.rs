//! Accounts and access control lists.

use std::{
    ffi::c_void,
    io,
    path::Path,
    ptr::{self, null_mut},
    slice,
};

use windows_sys::Win32::{
    Foundation::{HANDLE, LocalFree},
    Security::{
        Authorization::{
            ConvertSidToStringSidW,
            ConvertStringSecurityDescriptorToSecurityDescriptorW as parse_sddl,
            GetNamedSecurityInfoW, SDDL_REVISION_1, SE_FILE_OBJECT,
        },
        GetTokenInformation, OWNER_SECURITY_INFORMATION, PSID, SECURITY_ATTRIBUTES, TOKEN_USER,
        TokenElevation, TokenSessionId, TokenUser,
    },
};

use super::{check, check_code, wide};
use crate::types::User;

pub const ELEVATION_ADVICE: &str = "; run this command as an administrator";
/// The pseudo handle of this process's access token, as `GetCurrentProcessToken()` returns it.
const OWN_TOKEN: HANDLE = ptr::without_provenance_mut((-4_isize).cast_unsigned());
const SYSTEM: &str = "S-1-5-18";
const ADMINISTRATORS: &str = "S-1-5-32-544";

/// Reads the 32-bit property `class`, such as `TokenElevation`, from this process's access token.
/// Returns 0 after an error.
fn token_number(class: i32) -> u32 {
    let mut number = 0_u32;
    // SAFETY: the buffer has four bytes.
    unsafe { GetTokenInformation(OWN_TOKEN, class, (&raw mut number).cast(), 4, &mut 0) };
    number
}

pub fn is_privileged() -> bool {
    token_number(TokenElevation) != 0
}

/// Whether this process runs outside session 0, and so cannot be a service.
pub(super) fn is_in_user_session() -> bool {
    token_number(TokenSessionId) != 0
}

pub const fn own_id() -> Option<u32> {
    None
}

pub fn own_label() -> String {
    own_sid().unwrap_or_default()
}

pub fn chown_command(dir: &Path) -> String {
    format!("icacls \"{}\" /T /grant *{}:F", dir.display(), own_label())
}

pub(crate) const fn find_user(_: &str) -> Option<User> {
    None
}

pub(crate) const fn closed_to(_: User, _: &Path) -> Option<std::path::PathBuf> {
    None
}

pub(crate) const fn group_id(_: &str) -> Option<u32> {
    None
}

pub(crate) const fn user_name(_: u32) -> Option<String> {
    None
}

/// # Safety
/// `sid` must point to a valid SID.
unsafe fn sid_text(sid: PSID) -> io::Result<String> {
    let mut text = null_mut();
    // SAFETY: the system allocates a text that ends with a zero. It is freed after its last use.
    unsafe {
        check(ConvertSidToStringSidW(sid, &mut text))?;
        let length = (0..).take_while(|at| *text.add(*at) != 0).count();
        let copy = String::from_utf16_lossy(slice::from_raw_parts(text, length));
        LocalFree(text.cast());
        Ok(copy)
    }
}

fn own_sid() -> io::Result<String> {
    let mut buffer = [0_u64; 32];
    let size = size_of_val(&buffer) as u32;
    let to = buffer.as_mut_ptr();
    // SAFETY: the buffer is aligned for `TOKEN_USER`. The SID that it points to lies in the same
    // buffer.
    unsafe {
        check(GetTokenInformation(OWN_TOKEN, TokenUser, to.cast(), size, &mut 0))?;
        sid_text((*to.cast::<TOKEN_USER>()).User.Sid)
    }
}

/// Whether a file belongs to this user, the administrators or SYSTEM.
pub(super) fn has_trusted_owner(path: &Path) -> io::Result<bool> {
    let name = wide(path)?;
    let mut sid = null_mut();
    let mut all = Descriptor(null_mut());
    // SAFETY: the name ends with a zero, and the SID is part of the descriptor, which outlives it.
    let owner = unsafe {
        check_code(GetNamedSecurityInfoW(
            name.as_ptr(),
            SE_FILE_OBJECT,
            OWNER_SECURITY_INFORMATION,
            &mut sid,
            null_mut(),
            null_mut(),
            null_mut(),
            &mut all.0,
        ))?;
        sid_text(sid)?
    };
    Ok([SYSTEM, ADMINISTRATORS, &own_sid()?].contains(&owner.as_str()))
}

/// A security descriptor that the system has allocated.
pub(super) struct Descriptor(pub(super) *mut c_void);

impl Descriptor {
    /// A descriptor that gives only this user, administrators and SYSTEM access to a file.
    pub(super) fn private_file() -> io::Result<Self> {
        Self::new("", "")
    }

    /// Gives this user, administrators and SYSTEM full access to a directory and its content. Other
    /// users may only list it.
    pub(super) fn directory() -> io::Result<Self> {
        Self::new("OICI", "(A;CI;FRFX;;;BU)")
    }

    fn new(inheritance: &str, more: &str) -> io::Result<Self> {
        let full = [SYSTEM, ADMINISTRATORS, &own_sid()?]
            .map(|sid| format!("(A;{inheritance};FA;;;{sid})"));
        // The SDDL flag `P` keeps the ACL from inheriting entries of the parent directory.
        let text = wide(format!("D:P{}{more}", full.concat()))?;
        let mut new = Self(null_mut());
        // SAFETY: the text ends with a zero.
        check(unsafe { parse_sddl(text.as_ptr(), SDDL_REVISION_1, &mut new.0, null_mut()) })?;
        Ok(new)
    }

    pub(super) const fn attributes(&self) -> SECURITY_ATTRIBUTES {
        let length = size_of::<SECURITY_ATTRIBUTES>() as u32;
        SECURITY_ATTRIBUTES { nLength: length, lpSecurityDescriptor: self.0, bInheritHandle: 0 }
    }
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        // SAFETY: the pointer is null, or comes from `LocalAlloc`.
        unsafe { LocalFree(self.0) };
    }
}
