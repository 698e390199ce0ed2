//! The hosts that were enrolled when a restore began.
//!
//! A restore can drop the record of a host, and a later one can bring it back. If the host is
//! removed, is replaced or gets new secrets in between, its tokens have to be revoked all the same.

use serde::{Deserialize, Serialize};

use super::{
    host_policy,
    host_record::{EnrolledHost, KIND, REMEMBERED, proof_of, remembered_key, save_revocation},
    request::{PlanContext, content, delete},
};
use crate::{
    access::{
        AclState,
        records::Token,
        revocations::{MAX_REVOCATIONS, Reason, Revocation},
    },
    encoding::to_json,
    state::{Op, State, own::key, set},
};

/// A token, in JSON.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Remembered {
    /// The [`proof_of`] the host token of its record.
    pub(super) proof: String,
    /// The services that its host may write.
    pub(super) services: Vec<String>,
    /// The [`host_policy::restrictions`] of a host token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) restrictions: String,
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
            let restrictions = acls
                .rules_of(id)
                .map(|all| host_policy::restrictions(&host.node, all))
                .unwrap_or_default();
            let (proof, services) = (proof.clone(), host.services(acls));
            let one = Remembered { proof, services, restrictions, revocation };
            ops.push(set(remembered_key(&host.node, id), to_json(&one)));
        }
    }
    ops
}

impl Remembered {
    /// Whether it is one of a server.
    pub(super) fn is_server(&self) -> bool {
        self.revocation.reason == Reason::Renewed
    }

    /// What revokes it.
    pub(super) fn revoke(&self, cx: &PlanContext<'_>, accessor: &str, reason: Reason) -> Vec<Op> {
        let index = cx.acls.revoked().index.saturating_add(1);
        let new = Revocation { reason, index, ..self.revocation.clone() };
        let forget = delete(remembered_key(&new.node, accessor));
        save_revocation(cx, accessor, &new).into_iter().chain([forget]).collect()
    }
}

/// The tokens under a name that a restore has dropped, and that are not revoked, with their
/// accessors. `record`: the one that the name has now.
pub(super) fn dropped(
    cx: &PlanContext<'_>,
    node: &str,
    record: &EnrolledHost,
) -> Vec<(String, Remembered)> {
    let (start, revoked) = (remembered_key(node, ""), &cx.acls.revoked().by_accessor);
    let is_dropped = |(id, one): &(String, Remembered)| {
        let hash = &one.revocation.hash;
        let mut ended = revoked.iter().filter(|(_, r)| r.reason != Reason::Deleted);
        let has_ended = ended.any(|(other, r)| other == id || !hash.is_empty() && r.hash == *hash);
        // Its secret can have got another record or name since.
        !has_ended && record.tokens().all(|own| own != id) && !cx.acls.has_hash(hash)
    };
    let all = cx.state.own().tree(&start);
    all.map(|(key, entry)| (key[start.len()..].to_owned(), content(entry)))
        .filter(is_dropped)
        .collect()
}

/// The token whose hash begins with `start`.
pub(super) fn find(cx: &PlanContext<'_>, start: &str) -> Option<Revocation> {
    let all = cx.state.own().tree(REMEMBERED).map(|(_, entry)| entry);
    let all = all.filter(|e| str::from_utf8(&e.value).is_ok_and(|text| text.contains(start)));
    all.map(|entry| content::<Remembered>(entry).revocation).find(|one| one.hash.starts_with(start))
}

/// What revokes the dropped tokens that a renamed host has had under its former name.
pub(super) fn end_own(cx: &PlanContext<'_>, (node, proof): (&String, &String)) -> Vec<Op> {
    let record = cx.entry(KIND, node).map(EnrolledHost::of).unwrap_or_default();
    let own = dropped(cx, node, &record).into_iter().filter(|(_, one)| one.proof == *proof);
    own.flat_map(|(id, one)| one.revoke(cx, &id, one.revocation.reason)).collect()
}
