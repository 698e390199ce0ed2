//! The hosts that were enrolled when a restore began.
//!
//! A restore can drop the record of a host, and a later one can bring it back. If the host is
//! removed, is replaced or gets new secrets in between, its tokens have to be revoked all the same.

use serde::{Deserialize, Serialize};

use super::{
    host_record::{EnrolledHost, KIND, REMEMBERED, proof_of, remembered_key},
    request::{PlanContext, content, delete, put},
};
use crate::{
    access::{
        AclState,
        records::Token,
        revocations::{self, MAX_REVOCATIONS, Reason, Revocation},
    },
    encoding::to_json,
    state::{Key, Op, State, own::key, set},
};

/// A token, in JSON.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Remembered {
    /// The [`proof_of`] the host token of its record.
    pub(super) proof: String,
    /// The services that its host may write.
    pub(super) services: Vec<String>,
    /// For the case that its host enrolls again.
    pub(super) revocation: Revocation,
}

/// What remembers the tokens of all records, and forgets the oldest others above the limit.
pub(crate) fn remember_hosts(state: &State, acls: &AclState) -> Vec<Op> {
    let is_current = |key: &str| key.rsplit('/').next().is_some_and(|id| acls.has_token(id));
    let mut others = Vec::from_iter(state.own().tree(REMEMBERED).filter(|(k, _)| !is_current(k)));
    others.sort_by_key(|(_, entry)| std::cmp::Reverse(entry.modify_index));
    let excess = others.into_iter().skip(MAX_REVOCATIONS);
    let mut ops = Vec::from_iter(excess.map(|(key, _)| delete(key.clone())));
    for (_, entry) in state.own().tree(&key(KIND, "")) {
        let host = EnrolledHost::of(entry);
        let token = state.own().get(&key("token", &host.accessor)).map(content::<Token>);
        let proof = token.map(|token| proof_of(&token.secret)).unwrap_or_default();
        let reason = if host.management.is_some() { Reason::Renewed } else { Reason::Removed };
        for id in host.tokens() {
            let revocation = host.revocation((state, acls), id, reason);
            let one =
                Remembered { proof: proof.clone(), services: host.services(acls), revocation };
            ops.push(set(remembered_key(&host.node, id), to_json(&one)));
        }
    }
    ops
}

/// What revokes the remembered tokens of a name that `record` lacks, if `ends` has a reason. That
/// also says whether a token is another host's, and the result whether such a one is revoked.
pub(super) fn revoke_dropped(
    cx: &PlanContext<'_>,
    (node, record): (&str, &EnrolledHost),
    ends: impl Fn(&Remembered) -> Option<(Reason, bool)>,
) -> (Vec<Op>, bool) {
    let mut ends_another = false;
    let (start, revoked, mut ops) = (remembered_key(node, ""), cx.acls.revoked(), Vec::new());
    for (key, entry) in cx.state.own().tree(&start) {
        let (id, one) = (&key[start.len()..], content::<Remembered>(entry));
        let Some((reason, is_another)) =
            ends(&one).filter(|_| record.tokens().all(|own| own != id))
        else {
            continue;
        };
        ops.push(delete(key.clone()));
        let has_ended = revoked.by_accessor.get(id).is_some_and(|r| r.reason != Reason::Deleted);
        // Its secret can have got another record or name since.
        if !has_ended && !cx.acls.has_hash(&one.revocation.hash) {
            let new =
                Revocation { reason, index: revoked.index.saturating_add(1), ..one.revocation };
            let write = |key: Key| put(key.clone(), &new, cx.state.own().get(&key));
            ops.extend(revocations::keys(id).map(write));
            ends_another |= is_another;
        }
    }
    (ops, ends_another)
}
