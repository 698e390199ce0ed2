//! The eBPF `sk_lookup` program that steers connections for virtual addresses to the proxy.
//!
//! The proxy cannot bind every port of every virtual address. Instead, this program hands all such
//! connections to the one listener in its socket map. Root pins the program and the map, so that
//! they outlive the proxy, and an unprivileged proxy only has to insert its listener.

use std::{
    ffi::CString,
    fs::{self, File},
    io,
    os::{
        fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
        unix::fs::{MetadataExt, chown},
    },
};

use nix::libc;

use super::routes::{check_range, route};
use crate::types::NETWORK;

/// The directory in which the eBPF objects are pinned, so that they outlive this process. The usual
/// `/sys/fs/bpf` is open only to root.
const PIN_DIR: &str = "/run/quorate-proxy";
const NAMESPACE: &str = "/proc/self/ns/net";
const FILE_SYSTEM: u32 = 0xcafe_4a11;

// Commands, types and flags from `linux/bpf.h`.
const MAP_CREATE: i32 = 0;
const MAP_LOOKUP_ELEM: i32 = 1;
const MAP_UPDATE_ELEM: i32 = 2;
const PROG_LOAD: i32 = 5;
const OBJ_PIN: i32 = 6;
const OBJ_GET: i32 = 7;
const OBJ_GET_INFO_BY_FD: i32 = 15;
const LINK_CREATE: i32 = 28;
const MAP_TYPE_SOCKMAP: u32 = 15;
const PROG_TYPE_SK_LOOKUP: u32 = 30;
const ATTACH_SK_LOOKUP: u32 = 36;
const NOEXIST: u64 = 1;

/// An eBPF instruction: opcode, destination register, source register, offset and immediate. The
/// offset of a jump is the absolute index of its target, which `load_program` makes relative.
pub(super) type Instruction = (u8, u8, u8, i16, i32);

/// Packs two 32-bit fields of `bpf_attr` into one little-endian word.
const fn pack(first: u32, second: u32) -> u64 {
    first as u64 | (second as u64) << 32
}

fn address_of<T: ?Sized>(value: *const T) -> u64 {
    value.cast::<u8>().expose_provenance() as u64
}

fn fd_number(fd: &impl AsRawFd) -> u32 {
    fd.as_raw_fd().cast_unsigned()
}

/// # Safety
/// Each address among the attributes points to as much memory as the command uses.
unsafe fn call(command: i32, attributes: &[u64]) -> io::Result<i32> {
    if cfg!(target_endian = "big") {
        return Err(io::Error::new(io::ErrorKind::Unsupported, "they need a little-endian CPU"));
    }
    let mut all = [0_u64; 16];
    all[..attributes.len()].copy_from_slice(attributes);
    // SAFETY: the size is that of the array, and the caller guarantees the addresses in it.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, command, all.as_mut_ptr(), size_of_val(&all)) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as i32) }
}

/// # Safety
/// The addresses must be valid as for [`call`], and the command must return a new descriptor.
unsafe fn create(command: i32, attributes: &[u64]) -> io::Result<OwnedFd> {
    // SAFETY: the caller guarantees valid addresses, and a new descriptor that nobody else owns.
    unsafe { call(command, attributes).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

pub(super) fn open(path: &str) -> io::Result<OwnedFd> {
    let path = CString::new(path)?;
    // SAFETY: the path ends with a zero, and lives until the end of this function.
    unsafe { create(OBJ_GET, &[address_of(path.as_ptr())]) }
}

pub(super) fn pin(fd: &OwnedFd, path: &str) -> io::Result<()> {
    let path = CString::new(path)?;
    // SAFETY: the path ends with a zero, and lives until the end of this function.
    unsafe { call(OBJ_PIN, &[address_of(path.as_ptr()), fd_number(fd).into()]) }.map(drop)
}

/// Whether the network namespace to which an eBPF link was attached still exists.
fn is_attached(link: &OwnedFd) -> io::Result<bool> {
    let mut info = [0_u32; 6];
    let attributes =
        [pack(fd_number(link), size_of_val(&info) as u32), address_of(info.as_mut_ptr())];
    // SAFETY: the kernel writes no more than the size that it is told.
    unsafe { call(OBJ_GET_INFO_BY_FD, &attributes) }?;
    Ok(info[4] != 0)
}

/// Assembles the `sk_lookup` program, which hands TCP connections for 240.0.0.0/8 to the proxy's
/// listener in `map`, and refuses them if the map is empty.
#[rustfmt::skip]
fn program(map: &OwnedFd) -> [Instruction; 26] {
    const REFUSE: i16 = 22;
    const PASS: i16 = 24;
    [
        (0xbf, 6, 1, 0, 0),                   // r6 = the packet
        (0x61, 2, 6, 8, 0),
        (0x55, 2, 0, PASS, libc::AF_INET),    // not IPv4
        (0x61, 2, 6, 40, 0),
        (0x57, 2, 0, 0, 0xff),
        (0x55, 2, 0, PASS, NETWORK.into()),   // not for a virtual address
        (0x62, 10, 0, -4, 0),
        (0xbf, 2, 10, 0, 0),
        (0x07, 2, 0, 0, -4),
        (0x18, 1, 1, 0, map.as_raw_fd()),
        (0x00, 0, 0, 0, 0),
        (0x85, 0, 0, 0, 1),                   // r0 = map_lookup_elem(map, 0)
        (0x15, 0, 0, REFUSE, 0),              // no proxy runs
        (0xbf, 7, 0, 0, 0),
        (0xbf, 1, 6, 0, 0),
        (0xbf, 2, 7, 0, 0),
        (0xb7, 3, 0, 0, 0),
        (0x85, 0, 0, 0, 124),                 // r0 = sk_assign(packet, socket, 0)
        (0xbf, 8, 0, 0, 0),
        (0xbf, 1, 7, 0, 0),
        (0x85, 0, 0, 0, 86),                  // sk_release(socket)
        (0x15, 8, 0, PASS, 0),                // pass if sk_assign worked; it fails for UDP
        (0xb7, 0, 0, 0, 0),                   // REFUSE
        (0x95, 0, 0, 0, 0),
        (0xb7, 0, 0, 0, 1),                   // PASS
        (0x95, 0, 0, 0, 0),
    ]
}

/// Creates a map whose keys and values have these sizes.
pub(super) fn create_map(
    kind: u32,
    key_bytes: usize,
    value_bytes: usize,
    entries: u32,
) -> io::Result<OwnedFd> {
    let attributes = [pack(kind, key_bytes as u32), pack(value_bytes as u32, entries)];
    // SAFETY: the attributes contain no pointers.
    unsafe { create(MAP_CREATE, &attributes) }
}

/// Reads a value of a map.
///
/// # Safety
/// Key and value have the sizes with which the map was created.
pub(super) unsafe fn lookup(map: &OwnedFd, key: &[u8], value: &mut [u8]) -> io::Result<()> {
    let attributes =
        [fd_number(map).into(), address_of(key.as_ptr()), address_of(value.as_mut_ptr())];
    // SAFETY: the caller guarantees that key and value have the map's sizes.
    unsafe { call(MAP_LOOKUP_ELEM, &attributes) }.map(drop)
}

/// Loads an eBPF program with the program type `kind` and the expected attach type `hook`.
pub(super) fn load_program(kind: u32, hook: u32, all: &[Instruction]) -> io::Result<OwnedFd> {
    let each = all.iter().zip(1..).map(|(&(code, target, source, offset, value), next)| {
        let offset: i16 = if matches!(code, 0x15 | 0x55) { offset - next } else { offset };
        let [low, high] = offset.to_le_bytes();
        pack(u32::from_le_bytes([code, target | source << 4, low, high]), value.cast_unsigned())
    });
    let code: Vec<u64> = each.collect();
    let kind = pack(kind, code.len() as u32);
    let name = u64::from_le_bytes(*b"quorate\0");
    let hook = pack(0, hook);
    let attributes =
        [kind, address_of(code.as_ptr()), address_of(c"MIT".as_ptr()), 0, 0, 0, name, 0, hook];
    // SAFETY: the instruction count is the length of `code`, and the license string is
    // NUL-terminated.
    unsafe { create(PROG_LOAD, &attributes) }
}

/// Loads and attaches the `sk_lookup` program. Returns its eBPF link and its socket map.
fn load() -> io::Result<(OwnedFd, OwnedFd)> {
    let map = create_map(MAP_TYPE_SOCKMAP, 4, 8, 1)?;
    let namespace = File::open(NAMESPACE)?;
    let program = load_program(PROG_TYPE_SK_LOOKUP, ATTACH_SK_LOOKUP, &program(&map))?;
    let attributes = [pack(fd_number(&program), fd_number(&namespace)), ATTACH_SK_LOOKUP.into()];
    // SAFETY: the attributes contain no pointers.
    Ok((unsafe { create(LINK_CREATE, &attributes) }?, map))
}

/// The paths at which the eBPF objects of one network namespace are pinned.
pub(super) struct Pins {
    /// The eBPF link that attaches the `sk_lookup` program to the namespace.
    link: String,
    /// The socket map with the proxy's listener.
    map: String,
    /// The map that records who opens each connection.
    pub(super) openers: String,
}

pub(super) fn pins() -> io::Result<Pins> {
    let namespace = fs::metadata(NAMESPACE)?.ino();
    let path = |name: &str| format!("{PIN_DIR}/{name}-{namespace}");
    Ok(Pins { link: path("link"), map: path("map"), openers: path("openers") })
}

/// The ID of the user whom `prepare` has allowed to run the proxy, who owns the pinned socket map.
pub(super) fn proxy_user() -> io::Result<u32> {
    Ok(fs::metadata(pins()?.map)?.uid())
}

/// Whether this process may connect from a virtual IP, which tells a local service which mesh
/// service is calling. The firewall rules allow that only for root and the proxy's user.
pub fn may_use_sources() -> bool {
    let own = rustix::process::geteuid();
    own.is_root() || proxy_user().is_ok_and(|user| user == own.as_raw())
}

fn is_mounted() -> bool {
    rustix::fs::statfs(PIN_DIR).is_ok_and(|found| found.f_type as u32 == FILE_SYSTEM)
}

fn mount() -> io::Result<()> {
    fs::create_dir_all(PIN_DIR)?;
    let place = CString::new(PIN_DIR)?;
    let kind = c"bpf".as_ptr();
    let options = c"mode=0755".as_ptr();
    // SAFETY: all texts end with a zero, and live until the end of this function.
    let result = unsafe { libc::mount(kind, place.as_ptr(), kind, 0, options.cast()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn unpin(pins: &Pins) -> io::Result<()> {
    let files = [&pins.link, &pins.map, &pins.openers];
    let gone = |e: io::Error| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) };
    files.iter().try_for_each(|file| fs::remove_file(file).or_else(gone))
}

/// Sets up the program and the route for virtual addresses in this network namespace. Besides root,
/// `user` may then [`attach`] a socket. Returns whether the program was newly loaded.
///
/// # Errors
/// Fails without root or kernel support, and with [`io::ErrorKind::AddrInUse`] if this host already
/// has an address or a route in the virtual range.
pub fn prepare(user: Option<u32>) -> io::Result<bool> {
    check_range()?;
    let files = pins()?;
    // Check that the pinned program is still attached: its file may be left over from a deleted
    // network namespace that had the same inode number.
    let is_new = !open(&files.link).and_then(|link| is_attached(&link)).unwrap_or(false);
    if is_new {
        let (link, map) = load()?;
        if !is_mounted() {
            mount()?;
        }
        unpin(&files)?;
        pin(&map, &files.map)?;
        pin(&link, &files.link)?;
    }
    if user.is_some() {
        chown(&files.map, user, None)?;
    }
    route(true).map(|()| is_new)
}

/// Gives a listener all connections to virtual addresses, until it is closed.
///
/// # Errors
/// Fails with [`io::ErrorKind::NotFound`] if nobody has called [`prepare`], and with
/// [`io::ErrorKind::AlreadyExists`] if another listener is attached.
pub fn attach(listener: BorrowedFd<'_>) -> io::Result<()> {
    let file = pins()?.map;
    // Look for the pinned map first, so that a missing setup gives `NotFound` even if this process
    // is not allowed to use the `bpf` system call.
    fs::metadata(&file)?;
    let map = open(&file)?;
    let key = 0_u32;
    let value = u64::from(fd_number(&listener));
    let attributes =
        [fd_number(&map).into(), address_of(&raw const key), address_of(&raw const value), NOEXIST];
    // SAFETY: key and value have the sizes with which the map was created.
    unsafe { call(MAP_UPDATE_ELEM, &attributes) }.map(drop)
}

/// Whether a running proxy has [`attach`]ed its listener. False if this process may not know.
pub fn has_listener() -> bool {
    let Ok(map) = pins().and_then(|pins| open(&pins.map)) else { return false };
    // SAFETY: key and value have the sizes with which the map was created.
    unsafe { lookup(&map, &[0; 4], &mut [0; 8]) }.is_ok()
}

/// Undoes [`prepare`]. `PIN_DIR` itself stays, because deleting it would also detach what other
/// mount namespaces have mounted there.
///
/// # Errors
/// Fails if this process is not root.
pub(super) fn remove() -> io::Result<()> {
    route(false)?;
    unpin(&pins()?)?;
    let is_pin = |entry: fs::DirEntry| entry.file_name().as_encoded_bytes().starts_with(b"link-");
    if is_mounted() && !fs::read_dir(PIN_DIR)?.flatten().any(is_pin) {
        let place = CString::new(PIN_DIR)?;
        // SAFETY: the path ends with a zero. If this fails, an empty file system stays.
        unsafe { libc::umount2(place.as_ptr(), libc::MNT_DETACH) };
    }
    Ok(())
}
