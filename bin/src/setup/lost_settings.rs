//! `join` on a host that has lost its settings, as when configuration management removes the files
//! that it does not know. The data directory still says who the host is, and the cluster has the
//! rest.

use net_tokio::enrollment::saved_name;
use quorate_host::fs;

use super::{
    error::Result,
    site::{ADDED_LATER, Site},
};
use crate::config::layout::{HOST_TOKEN, SETTINGS};

/// Whether an enrolled agent has run on this host, whose settings are gone.
pub(super) fn applies(site: &Site) -> bool {
    if site.is_enrolled() || fs::exists(site.dir.join(SETTINGS)) {
        return false;
    }
    let has_token = fs::exists(site.dir.join(HOST_TOKEN));
    let has_run = fs::exists(site.data_dir().join("node-id"));
    has_run && (has_token || saved_name(site.data_dir()).is_some())
}

/// Takes the role and the name of the host from its data directory.
///
/// Without its token, a host looks like a machine image that was made with a data directory. It
/// would replace its original, so it needs `rotates`. So does another name, as on any host.
pub(super) fn recall(site: &mut Site, is_server: bool, rotates: bool) -> Result {
    site.check_settings(is_server, &ADDED_LATER)?;
    if !rotates && !fs::exists(site.dir.join(HOST_TOKEN)) {
        return Err(site.in_use(
            "an agent has run on this host before (if the host has only lost its settings and its \
             token, add -rotate, which on a copy would replace its original)",
        ));
    }
    site.settings.server = fs::exists(site.data_dir().join("store.redb"));
    let Some(saved) = saved_name(site.data_dir()) else { return Ok(()) };
    match &site.settings.node_name {
        None => site.set("node_name", saved.as_str()),
        Some(name) if rotates || name.eq_ignore_ascii_case(saved.as_str()) => Ok(()),
        Some(name) => Err(site.in_use(&format!(
            "this host is enrolled as {saved} (to rename it to {name}, which replaces its tokens, \
             add -rotate)"
        ))),
    }
}
