//! What macOS does differently from Linux.

mod keychain;

use std::{
    ffi::{CStr, OsStr},
    fs, io, mem,
    net::{IpAddr, SocketAddr},
    os::{fd::AsRawFd as _, unix::net},
    process::{self, Command},
    ptr,
    time::{Duration, UNIX_EPOCH},
};

use nix::libc;
use rustix::fs::OFlags;
use socket2::Socket;

pub(crate) use self::keychain::trusted_cas;
use crate::types::{Feature, ListeningSocket, Resources, Usage};

pub const SYSLOG_SOCKET: &str = "/var/run/syslog";
pub const HAS_LOOPBACK_RANGE: bool = false;
pub(super) const SEARCH_ONLY: OFlags = OFlags::empty();
pub(super) const MAPS_SOURCE_ADDRESS: bool = false;
/// The UDP send buffer to ask for, because the default refuses datagrams above 9,216 bytes.
pub(super) const UDP_SEND_BUFFER: Option<usize> = Some(128 << 10);
const TCP_RXT_CONNDROPTIME: i32 = 0x80;
const OPEN_MAX: u32 = 10_240;

pub const fn lacks(feature: Feature) -> Option<&'static str> {
    match feature {
        Feature::OsServiceChecks => {
            Some(r#"os_service needs Windows; use args = ["pgrep", "-x", "NAME"]"#)
        }
        Feature::PortOwners => Some("that needs Linux; list the ports with 'lsof -i -sTCP:LISTEN'"),
        Feature::Server
        | Feature::Proxy
        | Feature::Syslog
        | Feature::CertificateFiles
        | Feature::UnixSockets => None,
    }
}

pub(crate) fn set_user_timeout(socket: &Socket, time: Duration) -> io::Result<()> {
    let seconds = i32::try_from(time.as_millis().div_ceil(1000)).unwrap_or(i32::MAX);
    let socket = socket.as_raw_fd();
    let value = (&raw const seconds).cast();
    // SAFETY: `value` points to four bytes, which is the length passed to the call.
    match unsafe { libc::setsockopt(socket, libc::IPPROTO_TCP, TCP_RXT_CONNDROPTIME, value, 4) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

pub(super) fn socket_address(name: &OsStr) -> io::Result<net::SocketAddr> {
    net::SocketAddr::from_pathname(name)
}

/// Reads a sysctl into `N` bytes, padded with zeros.
fn sysctl<const N: usize>(name: &CStr) -> Option<[u8; N]> {
    let mut value = [0_u8; N];
    let mut size = N;
    let to = value.as_mut_ptr().cast();
    // SAFETY: the kernel writes at most `size` bytes.
    let code = unsafe { libc::sysctlbyname(name.as_ptr(), to, &mut size, ptr::null_mut(), 0) };
    (code == 0).then_some(value)
}

/// The highest possible soft limit of open files. The hard limit is usually infinite, but macOS
/// caps the soft limit at `kern.maxfilesperproc`.
pub(super) fn max_open_files(hard_limit: Option<u64>) -> Option<u64> {
    let most = sysctl(c"kern.maxfilesperproc").map_or(OPEN_MAX, u32::from_ne_bytes);
    Some(hard_limit.unwrap_or(u64::MAX).min(most.into()))
}

pub(crate) fn boot_id() -> Option<String> {
    let id = sysctl::<64>(c"kern.bootsessionuuid")?;
    Some(CStr::from_bytes_until_nul(&id).ok()?.to_string_lossy().into_owned())
}

pub(crate) fn resources() -> Option<Resources> {
    let memory = u64::from_ne_bytes(sysctl(c"hw.memsize")?);
    let free_percent = sysctl(c"kern.memorystatus_level").map_or(0, u32::from_ne_bytes);
    let boot = u64::from_ne_bytes(*sysctl::<16>(c"kern.boottime")?.first_chunk()?);
    let uptime = UNIX_EPOCH.elapsed().ok()?.saturating_sub(Duration::from_secs(boot));
    Some(Resources { memory, available_memory: memory / 100 * u64::from(free_percent), uptime })
}

fn task() -> Option<libc::proc_taskallinfo> {
    let id = process::id().cast_signed();
    let size = size_of::<libc::proc_taskallinfo>() as i32;
    // SAFETY: the structure has only numbers, and the kernel writes at most `size` bytes.
    unsafe {
        let mut info: libc::proc_taskallinfo = mem::zeroed();
        let to = (&raw mut info).cast();
        (libc::proc_pidinfo(id, libc::PROC_PIDTASKALLINFO, 0, to, size) == size).then_some(info)
    }
}

pub(crate) fn resident_bytes() -> Option<u64> {
    Some(task()?.ptinfo.pti_resident_size)
}

pub(crate) fn usage() -> Usage {
    let task = task();
    Usage {
        cpu_seconds: Some(super::read_clock(libc::CLOCK_PROCESS_CPUTIME_ID).as_secs_f64()),
        open_fds: fs::read_dir("/dev/fd").map(|all| all.count() as f64).ok(),
        resident_memory_bytes: task.map(|task| task.ptinfo.pti_resident_size as f64),
        start_time_seconds: task.map(|task| task.pbsd.pbi_start_tvsec as f64),
        virtual_memory_bytes: task.map(|task| task.ptinfo.pti_virtual_size as f64),
        ..super::limits()
    }
}

/// Lists listening sockets with `netstat`, because the kernel's own list has a private format that
/// changes between versions.
pub(crate) fn listening_sockets(is_tcp: bool) -> io::Result<Vec<ListeningSocket>> {
    let protocol = if is_tcp { "tcp" } else { "udp" };
    let output = Command::new("/usr/sbin/netstat").args(["-anl", "-p", protocol]).output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("netstat has failed: {}", output.status)));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let all = text.lines().filter_map(listening_address);
    Ok(all.map(|address| ListeningSocket { address, user: 0, inode: 0 }).collect())
}

/// Reads a line such as `tcp4 0 0 127.0.0.1.8500 *.* LISTEN`.
fn listening_address(line: &str) -> Option<SocketAddr> {
    let words: Vec<_> = line.split_whitespace().collect();
    let ([kind, _, _, own, "*.*"] | [kind, _, _, own, "*.*", "LISTEN"]) = words[..] else {
        return None;
    };
    let (ip, port) = own.rsplit_once('.')?;
    let ip = match ip.split('%').next()? {
        "*" if kind.ends_with('6') => IpAddr::from([0_u8; 16]),
        "*" => IpAddr::from([0; 4]),
        ip => ip.parse().ok()?,
    };
    Some(SocketAddr::new(ip, port.parse().ok()?))
}
