//! Reads the records of hosts from this server's own copy of the Raft log.

use std::collections::BTreeSet;

use store::{
    client::REQUEST_TIMEOUT,
    manage::{EnrolledHost, HOSTS},
    state::Entry,
};

use super::HostAdmission;

impl HostAdmission {
    /// The records of the hosts whose names begin with `start`. Unless the read `is_stale`, only
    /// the leader answers.
    pub(super) async fn host_entries(&self, start: &str, is_stale: bool) -> Option<Vec<Entry>> {
        let prefix = format!("{HOSTS}{}", start.to_ascii_lowercase());
        let all = self.local.own_entries(&prefix, is_stale, REQUEST_TIMEOUT).await?;
        Some(all.into_iter().map(|(_, entry)| entry).collect())
    }

    /// The record of the host with a name, as far as this server knows.
    pub(crate) async fn host_record(&self, node: &str) -> Option<EnrolledHost> {
        let all = self.host_entries(node, true).await?;
        all.iter().map(EnrolledHost::of).find(|host| host.node.eq_ignore_ascii_case(node))
    }

    /// The names of the enrolled hosts that begin with `start`, in lower case. `None` unless this
    /// server leads.
    pub(crate) async fn host_names(&self, start: &str) -> Option<BTreeSet<String>> {
        let all = self.host_entries(start, false).await?;
        Some(all.iter().map(|entry| EnrolledHost::of(entry).node).collect())
    }

    /// The names under which a host has expired. Some may be enrolled again.
    pub(crate) async fn expired_names(&self) -> BTreeSet<String> {
        let notes = self.local.own_entries(EnrolledHost::LAPSED, true, REQUEST_TIMEOUT).await;
        notes.iter().flatten().filter_map(|(_, note)| EnrolledHost::expired_name(note)).collect()
    }
}
