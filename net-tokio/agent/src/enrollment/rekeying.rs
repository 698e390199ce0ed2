//! What a rekeying adds to the phases of an adoption.

use std::{sync::Arc, time::Duration};

use quorate_catalog::doctor::report::{Notice, subject::TOKENS_EXPOSED};
use quorate_host::clock::now_ms;
use store::{
    access::AclState,
    manage::ops::{Adoption, Phase},
};
use tokio::time::{sleep, timeout};

use super::{POLL_INTERVAL, is_known};
use crate::{
    eviction::records::{self, leads},
    handle::AgentHandle,
};

/// Maximum number of tokens that `doctor` names at a time.
const MAX_REPORTED: usize = 10;
/// Time in which all agents hear of a new service CA, also those of other datacenters.
const RENEWAL_TIME: Duration = Duration::from_secs(15);
/// Time in which the leader signs the new certificates of one host's services.
const RENEWAL_TIME_PER_MEMBER: Duration = Duration::from_millis(20);

/// Ends the use of this host's former tokens once its copy of the ACLs has the new host token.
pub(super) async fn await_new_tokens(handle: AgentHandle, token: String) {
    let mut updates = handle.access().updates();
    while !is_known(&handle, &token) {
        let _ = timeout(POLL_INTERVAL, updates.changed()).await;
    }
    handle.access().use_new_tokens();
}

/// How long the former service CA stays trusted beside the new one.
pub(super) fn renewal_time(handle: &AgentHandle) -> Duration {
    let members = u32::try_from(handle.view().member_count()).unwrap_or(u32::MAX);
    RENEWAL_TIME + RENEWAL_TIME_PER_MEMBER * members
}

/// Whether the snapshot with this index is from before the end of the latest rekeying. One from its
/// last two phases has the new agent CA, and so does not count as one of another cluster.
pub async fn precedes_end_of_rekeying(handle: &AgentHandle, index: u64) -> bool {
    let Ok(Some(entry)) = records::read(handle, Adoption::KEY).await else { return false };
    Adoption::of(&entry).phase == Phase::Done && index < entry.modify_index
}

/// While this server leads, reports the tokens that were on the leaked disk.
pub(super) async fn report_exposed_tokens(handle: AgentHandle) {
    let mut _notices: Vec<Arc<Notice>> = Vec::new();
    let mut examined = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let access = handle.access();
        let version = leads(&handle).then(|| access.copy_index());
        if std::mem::replace(&mut examined, version) == version {
            continue;
        }
        let is_secondary = access.is_secondary();
        let details = |acls: &AclState| {
            let all = acls.exposed_tokens(is_secondary, now_ms());
            let (named, more) = all.split_at(all.len().min(MAX_REPORTED));
            let more = (!more.is_empty()).then(|| format!("{} more tokens", more.len()));
            Vec::from_iter(named.iter().map(|id| format!("the token {id}")).chain(more))
        };
        let details = if version.is_some() { access.with_book(details) } else { Vec::new() };
        let hold = |detail: &String| Notice::about(TOKENS_EXPOSED, detail);
        _notices =
            details.iter().map(|detail| handle.history().notices.hold(hold(detail))).collect();
    }
}
