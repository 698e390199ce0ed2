//! Invitations, with which new hosts enroll. The log has only the hash of a secret.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::policy::{ALL, with_sidecars};
use crate::manage::{
    operation::{Handled, Step},
    request::{Managed, PlanContext, Planned, answer, content, delete, done, put},
};
use crate::{
    access::records::hash,
    encoding::rfc3339,
    state::{Op, Verb, own::key},
};

const KIND: &str = "invitation";
/// Length of an ID, which is the beginning of the hash.
const ID_LENGTH: usize = 12;
const MAX_INVITATIONS: usize = 10_000;
/// Maximum number of services in an invitation, or in one edit of a host's list.
pub(super) const MAX_SERVICES: usize = 64;
const MAX_NAME_BYTES: usize = 128;
const DAY_MS: u64 = 86_400_000;
/// An expired invitation is kept for this long, so that its holder gets the reason.
const RETENTION_MS: u64 = 7 * DAY_MS;

/// What an invitation allows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InvitationTerms {
    /// Whether the invitation is for servers.
    pub is_server: bool,
    /// The invitation's lifetime in milliseconds.
    pub ttl_ms: u64,
    /// How many hosts can enroll with the invitation. `None`: unlimited.
    pub uses: Option<u64>,
    /// The services that the invited hosts may register, or only `*` for all. If it is empty, a
    /// known node name keeps its services, and a new one gets all.
    pub services: Vec<String>,
}

impl InvitationTerms {
    /// Whether a host may write a service that this invitation does not allow.
    pub(super) fn is_outranked_by(&self, services: &[String]) -> bool {
        if self.services.is_empty() || self.services == [ALL] || self.is_server {
            return false;
        }
        let is_allowed =
            |name: &String| with_sidecars(&self.services).any(|own| own.eq_ignore_ascii_case(name));
        !services.iter().all(is_allowed)
    }

    /// Whether this invitation may replace an ephemeral host of any group. Groups in one subnet
    /// reuse each other's addresses, and with them the names. Each host of a group has the
    /// invitation, so under enforcement it gets no name that `is_elsewhere`, at another address.
    pub(super) fn replaces_other_groups(&self, cx: &PlanContext<'_>, is_elsewhere: bool) -> bool {
        self.uses.is_none() && !(is_elsewhere && cx.acls.enforces_hosts())
    }

    fn check(&self) -> Result<(), String> {
        if !(1000..=365 * DAY_MS).contains(&self.ttl_ms) {
            return Err("the TTL of an invitation must be from 1s to 8760h".into());
        }
        if self.uses == Some(0) {
            return Err("an invitation needs at least one use".into());
        }
        if self.is_server && self.uses.is_none() {
            return Err("an invitation for servers needs a number of uses".into());
        }
        if self.services.len() > MAX_SERVICES {
            return Err(format!("an invitation can name at most {MAX_SERVICES} services"));
        }
        if self.services == [ALL] {
            return Ok(());
        }
        self.services.iter().try_for_each(|name| check_name("service", name))
    }
}

/// Checks a name that becomes part of a host's policy.
///
/// # Errors
/// Fails if the name is empty or too long, or has a character that a policy would have to quote.
pub fn check_name(kind: &str, name: &str) -> Result<(), String> {
    let is_plain = name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    if is_plain && (1..=MAX_NAME_BYTES).contains(&name.len()) {
        return Ok(());
    }
    Err(format!(
        "the {kind} name {:?} must have 1 to {MAX_NAME_BYTES} letters, digits, '-', '_' and '.'",
        name.chars().take(MAX_NAME_BYTES).collect::<String>()
    ))
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Invitation {
    hash: String,
    terms: InvitationTerms,
    /// When the invitation expires, in milliseconds since 1970.
    expires: u64,
    /// How many hosts have enrolled. It stays 0 in an unlimited invitation, so that concurrent
    /// enrollments do not conflict.
    used: u64,
    is_revoked: bool,
    /// Whether the invitation names all services. Its `terms` then have none, because a leader of
    /// version 0.7 would take `*` for the name of one service.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_for_all: bool,
    /// The datacenter that the invitation admits, in place of a host.
    #[serde(skip_serializing_if = "Option::is_none")]
    datacenter: Option<String>,
}

impl Invitation {
    fn new(hash: String, mut terms: InvitationTerms, expires: u64) -> Self {
        let is_for_all = terms.services == [ALL];
        if is_for_all {
            terms.services.clear();
        }
        Self { hash, terms, expires, is_for_all, ..Self::default() }
    }

    /// The services as the operator has given them.
    fn services(&self) -> Vec<String> {
        if self.is_for_all { vec![ALL.into()] } else { self.terms.services.clone() }
    }

    fn id(&self) -> &str {
        self.hash.get(..ID_LENGTH).unwrap_or_default()
    }

    /// Why the invitation admits no more hosts: the status, and an explanation.
    fn end(&self, now: u64) -> Option<(&'static str, String)> {
        if self.is_revoked {
            Some(("revoked", "was revoked".into()))
        } else if self.terms.uses.is_some_and(|uses| self.used >= uses) {
            Some(("used", "is used up".into()))
        } else {
            (self.expires <= now).then(|| ("expired", format!("expired at {}", self.expiry())))
        }
    }

    fn expiry(&self) -> String {
        rfc3339(self.expires / 1000 * 1000)
    }

    fn json(&self, now: u64) -> Value {
        let mut all = json!({
            "ID": self.id(),
            "Server": self.terms.is_server,
            "Status": self.end(now).map_or("open", |(status, _)| status),
            "UsesLeft": self.terms.uses.map(|uses| uses.saturating_sub(self.used)),
            "Services": self.services(),
            "ExpirationTime": self.expiry(),
        });
        if let Some(name) = &self.datacenter {
            all["Datacenter"] = json!(name);
        }
        all
    }
}

pub(in crate::manage) fn create(
    cx: &PlanContext<'_>,
    hash: String,
    terms: InvitationTerms,
) -> Handled<Value> {
    create_for(cx, hash, terms, None)
}

/// Creates the invitation for a `datacenter`, or else for hosts.
pub(in crate::manage) fn create_for(
    cx: &PlanContext<'_>,
    hash: String,
    terms: InvitationTerms,
    datacenter: Option<String>,
) -> Handled<Value> {
    terms.check().map_err(Managed::wrong)?;
    let expires = cx.now + terms.ttl_ms;
    let new = Invitation { datacenter, ..Invitation::new(hash, terms, expires) };
    if new.hash.len() != 64 || cx.entry(KIND, new.id()).is_some() {
        return Err(Managed::wrong("the secret of the invitation cannot be used; try again"));
    }
    let is_full = cx.acls.usage.count(KIND) >= MAX_INVITATIONS;
    let is_obsolete = |old: &Invitation| {
        old.expires + RETENTION_MS <= cx.now || is_full && old.end(cx.now).is_some()
    };
    // IDs are random, so each new invitation sweeps another 256th of the others.
    let start = if is_full { "" } else { new.id().get(..2).unwrap_or_default() };
    let swept = key(KIND, start);
    let obsolete =
        cx.state.own().entries_below(swept).map(content::<Invitation>).filter(is_obsolete);
    let mut ops: Vec<Op> = obsolete.take(100).map(|old| delete(key(KIND, old.id()))).collect();
    if is_full && ops.is_empty() {
        return Err(Managed::wrong(format!("{MAX_INVITATIONS} invitations are open; revoke some")));
    }
    ops.push(put(key(KIND, new.id()), &new, None));
    Ok(Step::Done(ops, new.json(cx.now)))
}

pub(in crate::manage) fn list(cx: &PlanContext<'_>) -> Planned {
    let mut all: Vec<_> = cx.entries(KIND).collect();
    all.sort_by_key(|entry| entry.create_index);
    let all = all.into_iter().map(content::<Invitation>);
    let kept = all.filter(|one| one.expires + RETENTION_MS > cx.now);
    answer(&kept.map(|one| one.json(cx.now)).collect())
}

pub(in crate::manage) fn revoke(cx: &PlanContext<'_>, id: &str) -> Planned {
    let body = "no invitation has this ID; see 'quorate invite -list'".into();
    let entry = cx.entry(KIND, id).ok_or(Managed { status: 404, body })?;
    let revoked = Invitation { is_revoked: true, ..content(entry) };
    done(vec![put(key(KIND, id), &revoked, Some(entry))])
}

/// The operations that revoke the open invitations for a datacenter.
pub(in crate::manage) fn revoke_for(cx: &PlanContext<'_>, datacenter: &str) -> Vec<Op> {
    revoke_chosen(cx, |one| one.datacenter.as_deref() == Some(datacenter))
}

/// The operations that revoke all open invitations.
pub(super) fn revoke_all(cx: &PlanContext<'_>) -> Vec<Op> {
    revoke_chosen(cx, |_| true)
}

fn revoke_chosen(cx: &PlanContext<'_>, is_chosen: impl Fn(&Invitation) -> bool) -> Vec<Op> {
    let all = cx.entries(KIND).map(content::<Invitation>);
    let open = all.filter(|one| is_chosen(one) && one.end(cx.now).is_none());
    let revoked = open.map(|one| Invitation { is_revoked: true, ..one });
    revoked.map(|one| cx.put(KIND, one.id(), &one)).collect()
}

/// The ID of the invitation with a secret.
pub(super) fn id_of(secret: &str) -> String {
    hash(secret)[..ID_LENGTH].to_owned()
}

/// The terms of the invitation with a secret, and the operation that takes one use of it.
pub(in crate::manage) fn redeem(
    cx: &PlanContext<'_>,
    secret: &str,
) -> Result<(InvitationTerms, Op), Managed> {
    redeem_for(cx, secret, None)
}

/// Like [`redeem`], for a `datacenter`, or else for a host.
pub(in crate::manage) fn redeem_for(
    cx: &PlanContext<'_>,
    secret: &str,
    datacenter: Option<&str>,
) -> Result<(InvitationTerms, Op), Managed> {
    let refused = |why: &str| {
        Managed::denied(format!("the invitation {why}; run 'quorate invite' on a server"))
    };
    let hash = hash(secret);
    let entry = cx.entry(KIND, &id_of(secret));
    let found = entry.map(|entry| (entry, content::<Invitation>(entry)));
    let (entry, mut invitation) = found
        .filter(|(_, invitation)| invitation.hash == hash)
        .ok_or_else(|| refused("is unknown to this cluster, or expired long ago"))?;
    if let Some((_, why)) = invitation.end(cx.now) {
        return Err(refused(&why));
    }
    if invitation.datacenter.as_deref() != datacenter {
        return Err(refused(&match &invitation.datacenter {
            Some(name) => format!("is for the datacenter {name}, and needs version 0.8"),
            None => "is for hosts".into(),
        }));
    }
    invitation.used += 1;
    let key = key(KIND, invitation.id());
    let op = match invitation.terms.uses {
        Some(_) => put(key, &invitation, Some(entry)),
        None => Op { key, verb: Verb::CheckIndex(entry.modify_index) },
    };
    Ok((InvitationTerms { services: invitation.services(), ..invitation.terms }, op))
}

/// The ID of the invitation that the operations of an enrollment redeem.
pub(in crate::manage) fn redeemed_by(ops: &[Op]) -> Option<&str> {
    let prefix = key(KIND, "");
    ops.iter().find_map(|op| op.key.strip_prefix(&*prefix))
}
