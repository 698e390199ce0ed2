//! What the operating system can do, and what it tells about the host.

use crate::{simulated::require_os, sys};
pub use crate::{
    sys::{kernel_version, lacks},
    types::{Feature, Resources},
};

/// A text that changes with each boot.
pub fn boot_id() -> Option<String> {
    require_os().ok().and_then(|()| sys::boot_id())
}

/// The host's memory and uptime. Returns `None` on Linux, where callers read `/proc` instead.
pub fn resources() -> Option<Resources> {
    require_os().ok().and_then(|()| sys::resources())
}

/// The certificates of the CAs that this host trusts, in DER. It blocks the thread.
pub fn trusted_cas() -> Vec<Vec<u8>> {
    require_os().map(|()| sys::trusted_cas()).unwrap_or_default()
}
