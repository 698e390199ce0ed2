//! File operations that are safe for root even if another user owns the directory or a parent.
//!
//! That user can replace any name at any moment. So every call is relative to an open directory,
//! and follows no symbolic link.

use std::{
    ffi::OsStr,
    fs::{File, Permissions},
    io::{self, Write as _},
    os::{
        fd::OwnedFd,
        unix::{
            ffi::OsStrExt as _,
            fs::{MetadataExt as _, PermissionsExt as _, fchown},
        },
    },
    path::Path,
};

use rustix::{
    fs::{
        AtFlags, CWD, Dir, FileType, Mode, OFlags, fchmod, fstat, mkdirat, openat, readlinkat,
        renameat, statat, symlinkat, unlinkat,
    },
    io::Errno,
    process::geteuid,
};

/// Most symbolic links in a path, as on Linux.
const MAX_LINKS: u32 = 40;
const NO_FOLLOW: OFlags = OFlags::NOFOLLOW.union(OFlags::CLOEXEC);
const READ: OFlags = NO_FOLLOW.union(OFlags::DIRECTORY).union(OFlags::RDONLY);
/// The flags for opening a directory on the way to another. On Linux, they need no read permission.
const SEARCH: OFlags = READ.union(crate::sys::SEARCH_ONLY);

/// An open directory.
pub struct Directory(OwnedFd);

impl Directory {
    /// Opens a directory, and creates what is missing of its path.
    pub fn create(path: &Path) -> io::Result<Self> {
        Self::find(path, true)
    }

    pub(crate) fn find(path: &Path, creates: bool) -> io::Result<Self> {
        let start = if path.is_absolute() { "/" } else { "." };
        Self(openat(CWD, start, SEARCH, Mode::empty())?).walk(path, creates, &mut 0)
    }

    /// Opens `path` one component at a time. `links` counts the symbolic links followed so far.
    fn walk(self, path: &Path, creates: bool, links: &mut u32) -> io::Result<Self> {
        path.iter().try_fold(self, |dir, name| {
            match statat(&dir.0, name, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(link) if FileType::from_raw_mode(link.st_mode) == FileType::Symlink => {
                    return dir.follow(name, link.st_uid, links);
                }
                Err(Errno::NOENT) if creates => {
                    match mkdirat(&dir.0, name, Mode::from_raw_mode(0o775)) {
                        Ok(()) | Err(Errno::EXIST) => {}
                        Err(e) => return Err(e.into()),
                    }
                }
                _ => {}
            }
            Ok(Self(openat(&dir.0, name, SEARCH, Mode::empty())?))
        })
    }

    /// Follows the symbolic link `name`. If a user other than root or this process's owns the link
    /// or its directory, the link must lead to a directory of that user.
    fn follow(self, name: &OsStr, link_owner: u32, links: &mut u32) -> io::Result<Self> {
        *links += 1;
        if *links > MAX_LINKS {
            return Err(Errno::LOOP.into());
        }
        let controllers = [link_owner, fstat(&self.0)?.st_uid];
        let target = readlinkat(&self.0, name, Vec::new())?;
        let found = self.walk(Path::new(OsStr::from_bytes(target.as_bytes())), false, links)?;
        let trusted = [0, geteuid().as_raw(), fstat(&found.0)?.st_uid];
        match controllers.into_iter().find(|user| !trusted.contains(user)) {
            None => Ok(found),
            Some(user) => Err(io::Error::other(format!(
                "user {user} controls the symbolic link {name:?}, which leads to a directory of \
                 another user; name that directory without the link"
            ))),
        }
    }

    /// Up to `limit` names in a directory that was opened with `READ`.
    fn names(&self, limit: usize) -> io::Result<Vec<String>> {
        let all = Dir::read_from(&self.0)?;
        let all = all.map(|entry| entry.map(|e| e.file_name().to_string_lossy().into_owned()));
        let all = all.filter(|name| !matches!(name.as_deref(), Ok("." | "..")));
        Ok(all.take(limit).collect::<Result<_, _>>()?)
    }

    /// Creates a directory that everybody can read.
    pub fn create_subdirectory(&self, name: &str) -> io::Result<Self> {
        mkdirat(&self.0, name, Mode::RWXU)?;
        let made = Self(openat(&self.0, name, READ, Mode::empty())?);
        if !made.names(1)?.is_empty() {
            return Err(io::Error::other("somebody has replaced the new directory in it"));
        }
        fchmod(&made.0, Mode::from_raw_mode(0o755))?;
        Ok(made)
    }

    /// Removes the subdirectory `name` with its content, unless it contains anything besides
    /// `files`.
    pub fn remove_subdirectory(&self, name: &str, files: &[&str]) -> io::Result<()> {
        let inner = Self(openat(&self.0, name, READ, Mode::empty())?);
        let found = inner.names(files.len() + 1)?;
        if found.iter().all(|file| files.contains(&file.as_str())) {
            found
                .iter()
                .try_for_each(|file| unlinkat(&inner.0, file.as_str(), AtFlags::empty()))?;
        }
        Ok(unlinkat(&self.0, name, AtFlags::REMOVEDIR)?)
    }

    /// Creates a file that nobody else can read.
    pub fn create_file(&self, name: &str) -> io::Result<File> {
        let flags = NO_FOLLOW | OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        Ok(openat(&self.0, name, flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    /// Opens a regular file or a directory for reading. Follows a symbolic link only if root owns
    /// both the link and this directory.
    pub(crate) fn open_file(&self, name: &OsStr) -> io::Result<File> {
        let refuse = || {
            let why = "another user has put a link or a special file in its place; remove that";
            Err(io::Error::other(why))
        };
        let dir = fstat(&self.0)?;
        let entry = statat(&self.0, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let is_link = FileType::from_raw_mode(entry.st_mode) == FileType::Symlink;
        if is_link && (dir.st_uid, entry.st_uid) != (0, 0) {
            return refuse();
        }
        let flags =
            OFlags::RDONLY | OFlags::NONBLOCK | if is_link { OFlags::CLOEXEC } else { NO_FOLLOW };
        let file = File::from(openat(&self.0, name, flags, Mode::empty())?);
        let found = file.metadata()?;
        let is_local = found.nlink() == 1 || [0, found.uid()].contains(&dir.st_uid);
        if found.is_dir() || found.is_file() && is_local { Ok(file) } else { refuse() }
    }

    /// Atomically replaces a file, and syncs it to disk. `group` gets read access, if this process
    /// is allowed to give the file to that group.
    #[doc(hidden)]
    pub fn replace_file(
        &self,
        name: &str,
        bytes: &[u8],
        mode: u32,
        group: Option<u32>,
    ) -> io::Result<()> {
        let temporary = format!("{name}.tmp");
        // Remove a leftover temporary file. If that fails, `create_file` reports the problem.
        let _ = self.remove_file(temporary.as_ref());
        let mut file = self.create_file(&temporary)?;
        // If the directory's owner also owned the old file, give the new file to that user.
        let user = fstat(&self.0)?.st_uid;
        if statat(&self.0, name, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(|old| old.st_uid == user) {
            let _ = fchown(&file, Some(user), None);
        }
        let is_shared = group.is_some() && fchown(&file, None, group).is_ok();
        let mode = if is_shared { mode | 0o040 } else { mode };
        // Ignore a failure, because some file systems have no modes.
        let _ = file.set_permissions(Permissions::from_mode(mode));
        let written = file.write_all(bytes).and_then(|()| file.sync_all());
        let renamed = written.and_then(|()| Ok(renameat(&self.0, &temporary, &self.0, name)?));
        renamed.inspect_err(|_| _ = self.remove_file(temporary.as_ref()))?;
        File::from(openat(&self.0, ".", READ, Mode::empty())?).sync_all()
    }

    pub(crate) fn remove_file(&self, name: &OsStr) -> io::Result<()> {
        Ok(unlinkat(&self.0, name, AtFlags::empty())?)
    }

    /// The target of a symbolic link.
    pub fn read_link(&self, name: &str) -> Option<String> {
        readlinkat(&self.0, name, Vec::new()).ok()?.into_string().ok()
    }

    /// Atomically makes `name` a symbolic link to `target`. The link is created under the unused
    /// name `temporary`, and then renamed.
    pub fn set_link(&self, name: &str, target: &str, temporary: &str) -> io::Result<()> {
        if self.read_link(name).as_deref() == Some(target) {
            return Ok(());
        }
        symlinkat(target, &self.0, temporary)?;
        renameat(&self.0, temporary, &self.0, name).map_err(|e| {
            let _ = unlinkat(&self.0, temporary, AtFlags::empty());
            e.into()
        })
    }
}
