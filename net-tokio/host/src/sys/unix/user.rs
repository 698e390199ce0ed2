//! Users and groups.

use std::{
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use nix::unistd;
use rustix::{fs::getxattr, process::geteuid};

use crate::types::User;

/// The end of a message about missing privileges.
pub const ELEVATION_ADVICE: &str = "; run this command with sudo";

/// Whether this process runs as root, or on Windows as an elevated administrator.
pub fn is_privileged() -> bool {
    geteuid().is_root()
}

/// The effective user ID of this process. Windows has none.
pub fn own_id() -> Option<u32> {
    Some(geteuid().as_raw())
}

/// Names this process's user in messages: the user ID, or the SID on Windows.
pub fn own_label() -> String {
    geteuid().as_raw().to_string()
}

/// The command with which an operator gives a directory to the user of this process.
pub fn chown_command(dir: &Path) -> String {
    format!("chown -R {} {}", own_label(), dir.display())
}

pub(crate) fn find_user(name: &str) -> Option<User> {
    let user = unistd::User::from_name(name).ok()??;
    Some(User { id: user.uid.as_raw(), group: user.gid.as_raw() })
}

pub(crate) fn group_id(name: &str) -> Option<u32> {
    Some(unistd::Group::from_name(name).ok()??.gid.as_raw())
}

pub(crate) fn user_name(id: u32) -> Option<String> {
    Some(unistd::User::from_uid(id.into()).ok()??.name)
}

pub(crate) fn closed_to(user: User, path: &Path) -> Option<PathBuf> {
    const READ: u32 = 4;
    const SEARCH: u32 = 1;
    let account = unistd::User::from_uid(user.id.into()).ok().flatten();
    let is_listed = |id: u32| {
        let group = unistd::Group::from_gid(id.into()).ok().flatten();
        let lists = |name: &String| group.is_some_and(|group| group.mem.contains(name));
        account.as_ref().is_some_and(|own| own.gid.as_raw() == id || lists(&own.name))
    };
    let denies = |path: &Path, wanted: u32| {
        let Ok(file) = path.metadata() else { return false };
        let shift = match file.gid() {
            _ if file.uid() == user.id => 6,
            group if group == user.group || is_listed(group) => 3,
            _ => 0,
        };
        // Report a denial only if there is no POSIX ACL, which may allow more than the mode.
        (file.mode() >> shift) & wanted != wanted
            && getxattr(path, "system.posix_acl_access", &mut [0_u8; 1024]).is_err()
    };
    let real = path.canonicalize().ok()?;
    let above = [path, &real].into_iter().flat_map(|path| path.ancestors().skip(1));
    let own = if real.is_dir() { READ | SEARCH } else { READ };
    let mut all = above.map(|dir| (dir, SEARCH)).chain([(path, own)]);
    all.find(|(path, wanted)| denies(path, *wanted)).map(|(path, _)| path.to_owned())
}
