//! The hosts that have lost their record without a removal: by a restore, or by their expiry.
//!
//! Such a host can start again, and a restore can bring its record back. If it is removed, is
//! replaced or gets new secrets in between, its tokens have to be revoked all the same.

use serde::{Deserialize, Serialize};

use super::{
    host_policy,
    host_record::{
        EnrolledHost, KIND, MAX_REPAIRS, REMEMBERED, proof_of, remembered_key, save_revocation,
    },
    request::{PlanContext, content, delete},
};
use crate::{
    access::{
        AclState, Rules,
        records::{Policy, Token, hash},
        revocations::{MAX_REVOCATIONS, Reason, Revocation},
    },
    encoding::to_json,
    state::{Entry, Op, State, own::key, set},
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

/// What forgets the tokens without a record above the limit: the oldest ephemeral ones first.
pub(crate) fn forget_excess(state: &State, acls: &AclState) -> Vec<Op> {
    let is_current = |key: &str| key.rsplit('/').next().is_some_and(|id| acls.has_token(id));
    let mut all = Vec::from_iter(state.own().tree(REMEMBERED).filter(|(k, _)| !is_current(k)));
    let excess = all.len().saturating_sub(MAX_REVOCATIONS).min(MAX_REPAIRS);
    if excess > 0 {
        let is_lasting = |entry| !content::<Remembered>(entry).revocation.is_ephemeral;
        all.sort_by_cached_key(|(_, entry)| (is_lasting(entry), entry.modify_index));
    }
    all.into_iter().take(excess).map(|(key, _)| delete(key.clone())).collect()
}

impl EnrolledHost {
    /// What deletes the record of an ephemeral host, given its token and its policy. The token
    /// is not revoked, so that it can enroll again by itself. Any invitation can take its name.
    pub fn expiry(entry: &Entry, [token, policy]: [Option<&Entry>; 2]) -> Vec<Op> {
        let (Self { node, accessor, .. }, mut ops) = (Self::of(entry), Self::removal(entry));
        if let Some(Token { secret, .. }) = token.map(content) {
            let rules = policy.and_then(|entry| Rules::parse(&content::<Policy>(entry).rules).ok());
            let restrictions = host_policy::restrictions(&node, &rules.unwrap_or_default());
            let (key, reason) = (remembered_key(&node, &accessor), Reason::Removed);
            let (hash, proof, is_ephemeral) = (hash(&secret), proof_of(&secret), true);
            let revocation = Revocation { hash, node, reason, is_ephemeral, ..Default::default() };
            let one = Remembered { proof, services: Vec::new(), restrictions, revocation };
            ops.retain(|op| op.key != key);
            ops.push(set(key, to_json(&one)));
        }
        ops
    }
}

/// What remembers the tokens of all records, before a restore.
pub(crate) fn remember_hosts(state: &State, acls: &AclState) -> Vec<Op> {
    let mut ops = Vec::new();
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

/// The tokens under a name that have lost their record, and that are not revoked, with their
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

/// What forgets the restrictions of a host that enrolls again with its secret. Its new policy has
/// them, and owns them from then on.
pub(super) fn hand_over(cx: &PlanContext<'_>, node: &str, secret: &str) -> Vec<Op> {
    let record = cx.entry(KIND, node).map(EnrolledHost::of).unwrap_or_default();
    let mut own = dropped(cx, node, &record);
    own.retain(|(_, one)| !one.restrictions.is_empty() && one.revocation.hash == hash(secret));
    let rewrite = |(id, one): (String, Remembered)| {
        set(remembered_key(node, &id), to_json(&Remembered { restrictions: String::new(), ..one }))
    };
    own.into_iter().map(rewrite).collect()
}
