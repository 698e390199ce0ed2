//! Files on Windows. A private file gets its ACL at creation, so it is never readable by others.

use std::{
    fs::{DirEntry, File, Metadata, OpenOptions},
    io::{self, ErrorKind, Seek as _, SeekFrom},
    os::windows::{
        fs::{FileExt as _, OpenOptionsExt as _},
        io::FromRawHandle as _,
    },
    path::{Path, absolute},
    ptr::null_mut,
};

use windows_sys::Win32::{
    Foundation::{
        ERROR_ACCESS_DENIED, ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED, GENERIC_READ,
        GENERIC_WRITE, INVALID_HANDLE_VALUE,
    },
    Security::{DACL_SECURITY_INFORMATION, SetFileSecurityW},
    Storage::FileSystem::{
        CREATE_NEW, CreateDirectoryW, CreateFileW, FILE_FLAG_BACKUP_SEMANTICS,
        FILE_FLAG_DELETE_ON_CLOSE, FILE_FLAG_OPEN_REPARSE_POINT, FILE_SHARE_DELETE,
        FILE_SHARE_READ, FILE_SHARE_WRITE, GetDiskFreeSpaceExW,
    },
};

use super::{
    check,
    user::{Descriptor, has_trusted_owner},
    wide,
};
use crate::{simulated::WriteOptions, types::DiskSpace};

const HOME: &str = r"C:\ProgramData\quorate";
pub const CONFIG_DIR: &str = r"C:\ProgramData\quorate\config";
pub const DATA_DIR: &str = r"C:\ProgramData\quorate\data";

pub(crate) fn open(path: &Path, write: Option<WriteOptions>) -> io::Result<File> {
    let Some(WriteOptions { read, create, truncate, append, secret }) = write else {
        check_owners(path)?;
        return match File::open(path) {
            // Prefer to open a directory for writing, because only then can it be flushed.
            Err(_) if path.is_dir() => open_any(path, true).or_else(|_| open_any(path, false)),
            file => file,
        };
    };
    if secret {
        let created = if create { Some(create_new(path, 0o600)) } else { None };
        match created {
            Some(Ok(file)) if !append => return Ok(file),
            Some(Err(e)) if e.kind() != ErrorKind::AlreadyExists => return Err(e),
            // Tighten the ACL in case the file existed. This fails on file systems without ACLs.
            _ => _ = make_private(path),
        }
    }
    let mut options = OpenOptions::new();
    options.read(read).write(true).create(create && !secret).truncate(truncate).append(append);
    options.open(path)
}

/// Opens a file or a directory.
fn open_any(path: &Path, writes: bool) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(!writes).write(writes).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)
}

/// Opens a lock file in `dir`, because Windows cannot lock a directory itself.
pub(crate) fn lock_of(dir: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).custom_flags(FILE_FLAG_DELETE_ON_CLOSE);
    options.open(dir.join("lock"))
}

fn make_private(path: &Path) -> io::Result<()> {
    let name = wide(path)?;
    let private = Descriptor::private_file()?;
    // SAFETY: the name ends with a zero, and the descriptor is valid.
    check(unsafe { SetFileSecurityW(name.as_ptr(), DACL_SECURITY_INFORMATION, private.0) })
}

pub(crate) fn create_new(path: &Path, mode: u32) -> io::Result<File> {
    if mode & 0o007 != 0 {
        return File::create_new(path);
    }
    let name = wide(path)?;
    let private = Descriptor::private_file()?;
    let access = GENERIC_READ | GENERIC_WRITE;
    let flags = FILE_FLAG_OPEN_REPARSE_POINT;
    let share = FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE;
    let acl = private.attributes();
    // SAFETY: the name ends with a zero, the descriptor is valid, and nobody else has the handle.
    unsafe {
        match CreateFileW(name.as_ptr(), access, share, &acl, CREATE_NEW, flags, null_mut()) {
            INVALID_HANDLE_VALUE => Err(io::Error::last_os_error()),
            handle => Ok(File::from_raw_handle(handle)),
        }
    }
}

/// Creates directories with an explicit ACL, because the inherited one usually lets every user add
/// files.
pub(crate) fn create_dir_all(path: &Path) -> io::Result<()> {
    if path.as_os_str().is_empty() {
        return Ok(());
    }
    let path = absolute(path)?;
    let acl = Descriptor::directory()?;
    let missing: Vec<_> = path.ancestors().take_while(|dir| !dir.is_dir()).collect();
    for dir in missing.into_iter().rev() {
        // SAFETY: the name ends with a zero, and the descriptor is valid.
        let made = check(unsafe { CreateDirectoryW(wide(dir)?.as_ptr(), &acl.attributes()) });
        made.or_else(|e| if dir.is_dir() { Ok(()) } else { Err(e) })?;
    }
    check_owners(&path)
}

/// Fails if an untrusted user owns `path` or one of its parents within quorate's ProgramData
/// folder. Any user can create files in ProgramData, and could otherwise plant a configuration.
fn check_owners(path: &Path) -> io::Result<()> {
    let path = absolute(path)?;
    let home = HOME.to_ascii_lowercase();
    let is_inside = |at: &&Path| Path::new(&at.as_os_str().to_ascii_lowercase()).starts_with(&home);
    for at in path.ancestors().take_while(is_inside).filter(|at| at.exists()) {
        if !has_trusted_owner(at)? {
            let at = at.display();
            return Err(io::Error::other(format!(
                "{at} belongs to another user; remove it, or run 'takeown /A /F {at}'"
            )));
        }
    }
    Ok(())
}

pub(crate) fn sync_all(file: &File) -> io::Result<()> {
    let Err(e) = file.sync_all() else { return Ok(()) };
    // Tolerate a refusal for a directory, because not every file system can flush one.
    let refusals = [ERROR_ACCESS_DENIED, ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED];
    let is_refused = e.raw_os_error().is_some_and(|code| refusals.contains(&code.cast_unsigned()));
    if is_refused && file.metadata()?.is_dir() { Ok(()) } else { Err(e) }
}

/// Calls `step` with the number of bytes done so far, until all `bytes` are transferred. Then
/// restores the file position, which reads and writes at an offset move on Windows.
fn transfer(
    mut file: &File,
    bytes: usize,
    stalled: ErrorKind,
    mut step: impl FnMut(usize) -> io::Result<usize>,
) -> io::Result<()> {
    let mut done = 0;
    let position = file.stream_position()?;
    while done < bytes {
        let count = step(done)?;
        if count == 0 {
            return Err(stalled.into());
        }
        done += count;
    }
    file.seek(SeekFrom::Start(position)).map(drop)
}

pub(crate) fn read_exact_at(file: &File, out: &mut [u8], offset: u64) -> io::Result<()> {
    transfer(file, out.len(), ErrorKind::UnexpectedEof, |at| {
        file.seek_read(&mut out[at..], offset + at as u64)
    })
}

pub(crate) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    transfer(file, bytes.len(), ErrorKind::WriteZero, |at| {
        file.seek_write(&bytes[at..], offset + at as u64)
    })
}

pub(crate) fn allocated(file: &Metadata) -> u64 {
    file.len()
}

pub(crate) const fn inode(_: &Metadata) -> u64 {
    0
}

pub const fn inode_of_entry(_: &DirEntry) -> u64 {
    0
}

pub fn check_writable(path: &Path) -> io::Result<()> {
    open_any(path, true).map(drop)
}

pub(crate) fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let name = wide(path)?;
    let mut total = 0;
    let mut free = 0;
    let mut available = 0;
    // SAFETY: the name ends with a zero.
    check(unsafe { GetDiskFreeSpaceExW(name.as_ptr(), &mut available, &mut total, &mut free) })?;
    Ok(DiskSpace { total, free, available })
}
