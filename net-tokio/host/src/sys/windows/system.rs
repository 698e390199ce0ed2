//! What Windows tells about the host and this process.

use std::time::{Duration, UNIX_EPOCH};

use windows_sys::{
    Wdk::System::SystemServices::RtlGetVersion,
    Win32::{
        Foundation::FILETIME,
        System::{
            ProcessStatus::{K32GetProcessMemoryInfo, PROCESS_MEMORY_COUNTERS},
            SystemInformation::{
                ComputerNamePhysicalDnsHostname, GetComputerNameExW, GetTickCount64,
                GlobalMemoryStatusEx, MEMORYSTATUSEX, OSVERSIONINFOW,
            },
            Threading::{GetCurrentProcess, GetProcessHandleCount, GetProcessTimes},
        },
    },
};

use super::check;
use crate::types::{Resources, Usage};

/// Seconds from the Windows epoch, 1601, to the Unix epoch.
const EPOCH_OFFSET: f64 = 11_644_473_600.0;

pub(crate) fn host_name() -> String {
    let mut name = [0; 256];
    let mut length = 256;
    // SAFETY: `length` does not exceed the size of the buffer `name`.
    let found = check(unsafe {
        GetComputerNameExW(ComputerNamePhysicalDnsHostname, name.as_mut_ptr(), &mut length)
    });
    found.map(|()| String::from_utf16_lossy(&name[..length as usize])).unwrap_or_default()
}

pub fn kernel_version() -> [String; 2] {
    let size = size_of::<OSVERSIONINFOW>() as u32;
    let mut v = OSVERSIONINFOW { dwOSVersionInfoSize: size, ..Default::default() };
    // SAFETY: the structure's size field is set, so the call writes no further.
    unsafe { RtlGetVersion(&mut v) };
    let version = format!("{}.{}.{}", v.dwMajorVersion, v.dwMinorVersion, v.dwBuildNumber);
    [version, std::env::consts::ARCH.into()]
}

pub(crate) fn trusted_cas() -> Vec<Vec<u8>> {
    rustls_native_certs::load_native_certs().certs.iter().map(|der| der.to_vec()).collect()
}

/// Uses the boot time, rounded to 10 seconds, as the boot ID. A step of the clock therefore looks
/// like a reboot.
pub(crate) fn boot_id() -> Option<String> {
    let boot = UNIX_EPOCH.elapsed().ok()?.checked_sub(resources()?.uptime)?;
    Some((boot.as_secs() / 10).to_string())
}

pub(crate) fn resources() -> Option<Resources> {
    let size = size_of::<MEMORYSTATUSEX>() as u32;
    let mut status = MEMORYSTATUSEX { dwLength: size, ..Default::default() };
    // SAFETY: the structure's size field is set, so the call writes no further.
    let uptime = unsafe {
        check(GlobalMemoryStatusEx(&mut status)).ok()?;
        Duration::from_millis(GetTickCount64())
    };
    Some(Resources { memory: status.ullTotalPhys, available_memory: status.ullAvailPhys, uptime })
}

pub(crate) const fn raise_file_limit() -> Option<u64> {
    None
}

pub(crate) fn resident_bytes() -> Option<u64> {
    let mut counters = PROCESS_MEMORY_COUNTERS::default();
    let size = size_of_val(&counters) as u32;
    // SAFETY: `size` is the size of `counters`.
    check(unsafe { K32GetProcessMemoryInfo(GetCurrentProcess(), &mut counters, size) }).ok()?;
    Some(counters.WorkingSetSize as u64)
}

pub(crate) fn usage() -> Usage {
    let [mut start, mut end, mut kernel, mut user] = [FILETIME::default(); 4];
    let mut handles = 0;
    // SAFETY: the handle of the current process is always valid.
    let (has_times, has_handles) = unsafe {
        let own = GetCurrentProcess();
        let times = GetProcessTimes(own, &mut start, &mut end, &mut kernel, &mut user);
        (times != 0, GetProcessHandleCount(own, &mut handles) != 0)
    };
    let seconds =
        |t: FILETIME| (u64::from(t.dwHighDateTime) << 32 | u64::from(t.dwLowDateTime)) as f64 / 1e7;
    Usage {
        cpu_seconds: has_times.then(|| seconds(kernel) + seconds(user)),
        open_fds: has_handles.then_some(handles.into()),
        resident_memory_bytes: resident_bytes().map(|bytes| bytes as f64),
        start_time_seconds: has_times.then(|| seconds(start) - EPOCH_OFFSET),
        ..Usage::default()
    }
}
