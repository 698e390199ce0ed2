//! The transitions that end a host: its removal by an operator, and its expiry.

use super::{
    encoding::{EnrolledHost, LAPSED, LapsedToken, lapsed_key, proof_of, save_revocation},
    handover,
    key_rotation::begin_eviction,
    old_restores::is_dropped_server,
    policy,
    registry::{HostState, Registration, latest_revocation},
};
use crate::{
    access::{
        Access, Rules, Whole,
        bindings::Binding,
        records::{Policy, Token, hash},
        revocations::{Reason, Revocation},
    },
    encoding::to_json,
    manage::{
        operation::{Handled, Step, commit},
        request::{PlanContext, content},
    },
    state::{Entry, Op, set},
};

/// Revokes all tokens under a node name, and answers whether a host is or was enrolled with it. At
/// an eviction, `keys` has the IDs of the gossip keys that the host knows, separated by commas.
/// The transaction that revokes the tokens also records that the leader must replace these keys.
pub(in crate::manage) fn remove(cx: &PlanContext<'_>, node: &str, keys: &str) -> Handled<bool> {
    let keys: Vec<u32> = keys.split(',').filter_map(|id| id.parse().ok()).collect();
    // `force-leave -prune` needs fewer permissions than an eviction, because its agent has checked
    // that the host is down. Under enforcement, only servers are trusted with that check.
    let may_be_alive = !keys.is_empty() || cx.acls.enforces_hosts() && !cx.sender.is_server();
    if may_be_alive {
        cx.who.check_whole(Whole::Acl, Access::Write)?;
        cx.who.check_whole(Whole::Keyring, Access::Write)?;
    }
    let name = Registration::read(cx, node);
    let mut ops = match name.state {
        HostState::Unknown => return Ok(Step::Done(Vec::new(), false)),
        HostState::Active | HostState::TokenDeleted | HostState::Lapsed => revoke(cx, &name, &keys),
        HostState::Evicting | HostState::Revoked => note_gossip_keys(cx, &name, &keys),
    };
    if !keys.is_empty() {
        ops.push(begin_eviction(cx, &name.node, was_server(cx, &name), name.record.alias.clone()));
    }
    commit(ops)
}

fn was_server(cx: &PlanContext<'_>, name: &Registration<'_>) -> bool {
    match name.state {
        HostState::Active | HostState::TokenDeleted => name.record.is_server(),
        HostState::Lapsed => name.lapsed.iter().any(|(_, note)| is_dropped_server(note)),
        HostState::Unknown | HostState::Evicting | HostState::Revoked => {
            latest_revocation(cx.acls, &name.node).is_some_and(|(_, one)| one.node_id.is_some())
        }
    }
}

fn revoke(cx: &PlanContext<'_>, name: &Registration<'_>, keys: &[u32]) -> Vec<Op> {
    let mut ops = handover::end(cx.state, cx.acls, |one| one.node == name.node);
    for (accessor, mut note) in name.lapsed.iter().cloned() {
        note.revocation.gossip_keys = keys.to_vec();
        ops.extend(note.revoke(cx, &accessor, Reason::Removed));
    }
    if let Some(entry) = name.entry {
        for accessor in name.record.tokens() {
            let mut new = name.record.revocation(cx.state, cx.acls, accessor, Reason::Removed);
            new.gossip_keys = keys.to_vec();
            ops.extend(save_revocation(cx.state, accessor, &new));
        }
        ops.extend(EnrolledHost::removal(entry));
    }
    ops
}

/// Evicts a host that is revoked already. After `force-leave -prune`, it still has the gossip key.
fn note_gossip_keys(cx: &PlanContext<'_>, name: &Registration<'_>, keys: &[u32]) -> Vec<Op> {
    match latest_revocation(cx.acls, &name.node) {
        Some((accessor, old)) if !keys.is_empty() => {
            let gossip_keys = keys.to_vec();
            let new = Revocation { gossip_keys, reason: Reason::Removed, ..old.clone() };
            save_revocation(cx.state, accessor, &new).into()
        }
        _ => Vec::new(),
    }
}

impl EnrolledHost {
    /// The prefix of the entries that [`Self::expired_name`] reads.
    #[doc(hidden)]
    pub const LAPSED: &str = LAPSED;

    /// The node name in the note that the expiry of a host has left.
    #[doc(hidden)]
    pub fn expired_name(note: &Entry) -> Option<String> {
        let Revocation { node, is_ephemeral, .. } = content::<LapsedToken>(note).revocation;
        is_ephemeral.then_some(node)
    }

    /// The operations that delete the record of an ephemeral host, given its token and its policy.
    /// The token is not revoked, so that the host can enroll again by itself. Any invitation can
    /// take its name.
    pub fn expiry(entry: &Entry, [token, policy]: [Option<&Entry>; 2]) -> Vec<Op> {
        let Self { node, accessor, binding, .. } = Self::of(entry);
        let mut ops = Self::removal(entry);
        let Some(Token { secret, .. }) = token.map(content) else { return ops };
        let rules = policy.and_then(|entry| Rules::parse(&content::<Policy>(entry).rules).ok());
        let key = lapsed_key(&node, &accessor);
        let serial = binding.as_ref().map(|binding| binding.serial);
        let note = LapsedToken {
            proof: proof_of(&secret),
            services: Vec::new(),
            binding: binding.map(Binding::expired),
            list: rules.as_ref().map(policy::inheritable_list),
            restrictions: policy::restrictions(&node, &rules.unwrap_or_default()),
            revocation: Revocation {
                hash: hash(&secret),
                node,
                reason: Reason::Removed,
                is_ephemeral: true,
                serial,
                ..Revocation::default()
            },
        };
        ops.retain(|op| op.key != key);
        ops.push(set(key, to_json(&note)));
        ops
    }
}
