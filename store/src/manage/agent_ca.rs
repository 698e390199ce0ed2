//! Restores from a snapshot the CAs that sign the TLS certificates of agents.

use super::{
    hosts::{encoding::EnrolledHost, registry::records},
    operation::{Handled, commit},
    request::{Manage, Managed, PlanContext},
};
use crate::{
    access::enforcement::DEFAULTS,
    state::{AGENT_CAS, Key, Op, Rekeyed, State, Verb},
};

/// Maximum number of agent CAs in a snapshot. That is ample, because snapshots omit expired CAs.
const MAX_CAS: usize = 256;
/// Maximum total size of the agent CAs in a snapshot, in bytes. One CA has about 1 KiB.
const MAX_BYTES: usize = 1 << 20;

/// Whether the snapshot is from another cluster, which this one does not replace. A cluster without
/// enrolled clients may be a replacement for lost servers, and has to trust their agents. An
/// adopted or rekeyed cluster never trusts its former CAs again.
fn is_unrelated(state: &State, saved: &[(Key, String)]) -> bool {
    let has_clients = || {
        state.own().tree(AGENT_CAS).next().is_some()
            && records(state).any(|entry| !EnrolledHost::of(entry).is_server())
    };
    let is_adopted = [DEFAULTS, Rekeyed::KEY].iter().any(|key| state.own().get(key).is_some());
    !saved.iter().any(|(_, pem)| has_ca(state, pem)) && (is_adopted || has_clients())
}

fn has_ca(state: &State, pem: &str) -> bool {
    state.own().tree(AGENT_CAS).any(|(_, known)| known.value == pem.as_bytes())
}

/// Adds the agent CAs from a snapshot that the cluster lacks. The existing CAs stay, because they
/// have signed the certificates of the servers, and of client agents that are newer than the
/// snapshot. Fails with status 409 if the snapshot [`is_unrelated`]. That stops the restore at an
/// agent of version 0.6, which cannot leave out the snapshot's hosts.
pub(super) fn restore(
    cx: &PlanContext<'_>,
    request: &Manage,
    saved: Vec<(Key, String)>,
) -> Handled<bool> {
    if request.body.len() > MAX_BYTES {
        return Err(Managed::wrong("the CAs of agents have more than 1 MiB"));
    }
    let unreadable = || Managed::wrong("the CAs of agents cannot be read");
    if saved.len() > MAX_CAS {
        return Err(Managed::wrong(format!("there are more than {MAX_CAS} CAs of agents")));
    }
    if is_unrelated(cx.state, &saved) {
        let body = "the snapshot is from another cluster; upgrade this agent to restore it".into();
        return Err(Managed { status: 409, body });
    }
    let own = cx.state.own();
    let mut ops = Vec::<Op>::new();
    for (key, pem) in saved {
        let since = key.strip_prefix(AGENT_CAS).and_then(|since| since.parse::<u64>().ok());
        let since = since.ok_or_else(unreadable)?;
        if has_ca(cx.state, &pem) {
            continue;
        }
        // A CA's record is stored under a time in seconds. If another CA has the same time, use the
        // nearest earlier second that is free.
        let mut keys = (0..=since).rev().map(|at| Key::from(format!("{AGENT_CAS}{at:012}")));
        let free = keys.find(|key| own.get(key).is_none() && ops.iter().all(|op| op.key != *key));
        ops.push(Op { key: free.ok_or_else(unreadable)?, verb: Verb::Cas(pem.into(), 0, 0) });
    }
    commit(ops)
}
