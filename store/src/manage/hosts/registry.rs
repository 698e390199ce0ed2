//! Reads what the cluster has stored about hosts.

use super::{
    encoding::{
        EnrolledHost, LAPSED, LapsedToken, lapsed_key, proof_of, record_key, save_revocation,
    },
    key_rotation::Rotation,
};
use crate::{
    access::{
        AclState,
        records::{MANAGEMENT, Token, hash},
        revocations::{Reason, Revocation},
    },
    manage::request::{PlanContext, content, delete},
    state::{
        AGENT_CAS, Entry, Op, State,
        own::{HOSTS, key},
    },
};

/// The state of the latest host with a node name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HostState {
    /// The cluster knows of no host with this name.
    Unknown,
    /// The host has a record and a host token.
    Active,
    /// The host has a record, but an operator has deleted its host token.
    TokenDeleted,
    /// The host has lost its record without being removed, as an ephemeral host does by expiry.
    Lapsed,
    /// The host is revoked, but knows the gossip key until the leader has rotated it.
    Evicting,
    /// The host was removed, and its secrets never work again.
    Revoked,
}

/// Everything that is stored under one node name.
pub(crate) struct Registration<'a> {
    /// The name, in lower case.
    pub(super) node: String,
    pub(crate) state: HostState,
    pub(super) entry: Option<&'a Entry>,
    /// The content of `entry`, or an empty record.
    pub(super) record: EnrolledHost,
    /// The host token of the record.
    pub(super) token: Option<Token>,
    /// The hash of the [`proof_of`] that token, even if it is deleted. `None` if nobody can prove
    /// to be the host of the record.
    pub(super) proof_hash: Option<String>,
    /// The unrevoked tokens of earlier hosts with this name, with their accessors.
    pub(super) lapsed: Vec<(String, LapsedToken)>,
}

impl<'a> Registration<'a> {
    pub(crate) fn read(cx: &PlanContext<'a>, node: &str) -> Self {
        let node = node.to_ascii_lowercase();
        let entry = cx.state.own().get(&record_key(&node));
        let record = entry.map(EnrolledHost::of).unwrap_or_default();
        let token: Option<Token> = cx.record("token", &record.accessor);
        let lapsed = lapsed_tokens(cx, &node, &record);
        let state = match entry {
            Some(_) if token.is_some() => HostState::Active,
            Some(_) => HostState::TokenDeleted,
            None if !lapsed.is_empty() => HostState::Lapsed,
            None if Rotation::read(cx.state).eviction(&node).is_some() => HostState::Evicting,
            None if latest_revocation(cx.acls, &node).is_some() => HostState::Revoked,
            None => HostState::Unknown,
        };
        let revocation = cx.acls.revoked().by_accessor.get(&record.accessor);
        let proof_hash = match &token {
            Some(token) => Some(hash(&proof_of(&token.secret))),
            None => revocation.and_then(|deleted| deleted.proof_hash.clone()),
        };
        Self { node, state, entry, record, token, proof_hash, lapsed }
    }
}

fn lapsed_tokens(
    cx: &PlanContext<'_>,
    node: &str,
    current: &EnrolledHost,
) -> Vec<(String, LapsedToken)> {
    let prefix = lapsed_key(node, "");
    let mut found = Vec::new();
    for (key, entry) in cx.state.own().tree(&prefix) {
        let accessor = &key[prefix.len()..];
        let note: LapsedToken = content(entry);
        let hash = &note.revocation.hash;
        let has_ended = cx.acls.revoked().by_accessor.iter().any(|(other, revoked)| {
            let is_same_token = other == accessor || !hash.is_empty() && revoked.hash == *hash;
            is_same_token && revoked.reason != Reason::Deleted
        });
        // The host may have enrolled again with this secret, also under another name.
        let is_in_use = current.tokens().any(|own| own == accessor) || cx.acls.has_hash(hash);
        if !has_ended && !is_in_use {
            found.push((accessor.to_owned(), note));
        }
    }
    found
}

/// The newest revocation under a node name, with the accessor of its token.
pub(super) fn latest_revocation<'a>(
    acls: &'a AclState,
    node: &str,
) -> Option<(&'a String, &'a Revocation)> {
    let named = acls.revoked().by_accessor.iter().filter(|(_, one)| one.node == node);
    named.max_by_key(|(_, one)| one.index)
}

/// The stored records of all enrolled hosts.
pub(crate) fn records(state: &State) -> impl Iterator<Item = &Entry> {
    state.own().tree(HOSTS).map(|(_, entry)| entry)
}

/// Whether `proof` is the [`proof_of`] an agent CA with its private key, which only servers have.
pub(super) fn is_agent_ca(state: &State, proof: &str) -> bool {
    state
        .own()
        .tree(AGENT_CAS)
        .any(|(_, ca)| proof_of(&String::from_utf8_lossy(&ca.value)) == proof)
}

/// Whether the JSON of an entry contains `text`. A search uses this to parse only likely entries.
pub(super) fn mentions(entry: &Entry, text: &str) -> bool {
    str::from_utf8(&entry.value).is_ok_and(|json| json.contains(text))
}

/// The name and the node ID of the host whose token has this tag. A deleted token counts, and so
/// does a lapsed one, unless another host has its name now.
pub(crate) fn find(cx: &PlanContext<'_>, tag: u64) -> Option<(String, Option<String>)> {
    let start = format!("{tag:016x}");
    let owner = cx.acls.accessor_by_hash(&start).and_then(|id| EnrolledHost::owner_of(cx, id));
    if let Some(host) = owner {
        return Some((host.node, host.node_id));
    }
    let likely = cx.state.own().tree(LAPSED).filter(|(_, entry)| mentions(entry, &start));
    let mut notes = likely.map(|(_, entry)| content::<LapsedToken>(entry).revocation);
    let lapsed = notes.find(|one| one.hash.starts_with(&start))?;
    let is_name_free = cx.state.own().get(&record_key(&lapsed.node)).is_none();
    is_name_free.then_some((lapsed.node, lapsed.node_id))
}

impl EnrolledHost {
    /// The host that has the token or the policy with this ID.
    pub(crate) fn owner_of(cx: &PlanContext<'_>, id: &str) -> Option<Self> {
        let likely = records(cx.state).filter(|entry| mentions(entry, id));
        likely.map(Self::of).find(|host| host.tokens().any(|own| own == id))
    }

    /// The services that the host may write.
    pub(super) fn services(&self, acls: &AclState) -> Vec<String> {
        acls.services_of_host(&self.accessor)
    }

    /// The reason with which the host's tokens are revoked when it gets new secrets. The agent of
    /// a server must not leave on hearing of that, because the quorum may need it.
    pub(super) const fn reason_for_renewal(&self) -> Reason {
        if self.is_server() { Reason::Renewed } else { Reason::Removed }
    }

    /// The revocation for one of the host's tokens.
    pub(super) fn revocation(
        &self,
        state: &State,
        acls: &AclState,
        accessor: &str,
        reason: Reason,
    ) -> Revocation {
        let revoked = acls.revoked();
        let token = state.own().get(&key("token", accessor)).map(content::<Token>);
        let proof_hash = match &token {
            Some(token) if reason == Reason::Deleted => Some(hash(&proof_of(&token.secret))),
            _ => None,
        };
        let hash = match token {
            Some(token) => hash(&token.secret),
            None => revoked.by_accessor.get(accessor).cloned().unwrap_or_default().hash,
        };
        Revocation {
            hash,
            proof_hash,
            node: self.node.clone(),
            node_id: self.node_id.clone(),
            reason,
            is_ephemeral: self.is_ephemeral,
            index: revoked.index.saturating_add(1),
            gossip_keys: Vec::new(),
            serial: self.binding.as_ref().map(|binding| binding.serial),
            handover: None,
            is_exposed: false,
            successor: None,
        }
    }

    /// The operations that keep one of the host's tokens from ever working again.
    pub(crate) fn revoke(&self, cx: &PlanContext<'_>, accessor: &str, reason: Reason) -> [Op; 2] {
        save_revocation(cx.state, accessor, &self.revocation(cx.state, cx.acls, accessor, reason))
    }

    /// The names of the host's credentials that do not exist. A token without `global-management`
    /// does not count as a management token.
    pub(super) fn lacks(&self, cx: &PlanContext<'_>) -> Vec<String> {
        let manages = |token: Token| token.grants.policies.iter().any(|id| id == MANAGEMENT);
        let is_whole =
            |id: &String| cx.acls.has_token(id) && cx.record("token", id).is_some_and(manages);
        let parts = [
            ("token", cx.acls.has_token(&self.accessor)),
            ("policy", cx.acls.rules_of(&self.accessor).is_some()),
            ("management token", self.management.iter().all(is_whole)),
        ];
        parts.into_iter().filter(|(_, has)| !has).map(|(part, _)| part.into()).collect()
    }
}

impl LapsedToken {
    /// The operations that replace this note by a revocation.
    pub(super) fn revoke(&self, cx: &PlanContext<'_>, accessor: &str, reason: Reason) -> Vec<Op> {
        let index = cx.acls.revoked().index.saturating_add(1);
        let new = Revocation { reason, index, ..self.revocation.clone() };
        let forget = delete(lapsed_key(&new.node, accessor));
        save_revocation(cx.state, accessor, &new).into_iter().chain([forget]).collect()
    }
}
