//! Looks up Unix users and groups. All lookups return `None` on a simulated host, and on Windows,
//! which has no numeric user IDs.

use std::path::{Path, PathBuf};

use crate::{simulated::require_os, sys};
pub use crate::{
    sys::{ELEVATION_ADVICE, chown_command, is_privileged, own_id, own_label},
    types::User,
};

/// The user with a name.
pub fn find(name: &str) -> Option<User> {
    require_os().ok().and_then(|()| sys::find_user(name))
}

/// The ID of the group with a name.
pub fn group_id(name: &str) -> Option<u32> {
    require_os().ok().and_then(|()| sys::group_id(name))
}

/// The name of the user with an ID.
pub fn name_of(id: u32) -> Option<String> {
    require_os().ok().and_then(|()| sys::user_name(id))
}

/// The file or parent directory whose mode keeps `user` from reading `path`. Returns `None` if no
/// such obstacle is known.
#[doc(hidden)]
pub fn closed_to(user: User, path: &Path) -> Option<PathBuf> {
    require_os().ok().and_then(|()| sys::closed_to(user, path))
}
