//! Enrolled hosts. Each has an ACL token with a policy of its own, and a server also a management
//! token. The host chooses the secrets, so a repeated request finds what the first one has written.

use serde::{Deserialize, Serialize};

use super::{
    host_memory::{self, Remembered},
    host_policy::{self, FormerPolicy, with_sidecars},
    host_record::{self, EnrolledHost, HostSummary, KIND, proof_of, save_revocation},
    invitation::{self, InvitationTerms, check_name},
    operation::{Handled, Step, commit},
    request::{Manage, Managed, PlanContext},
};
use crate::{
    access::{
        Access, Rules, Who, Whole, initial,
        records::{Grants, MANAGEMENT, Policy, Token, hash, is_uuid},
        revocations::{Reason, Revocation},
    },
    debug::shows,
    state::{AGENT_CAS, Entry, Op, own::key},
};

/// Time for an enrolled host to become a member. Until then, no other one can take its name.
const STARTUP_MS: u64 = 30_000;

/// A host's request to enroll, or to confirm that it has.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostRequest {
    /// Its node name.
    pub node: String,
    /// The secret of its ACL token.
    pub token: String,
    /// The secret of its management token. Who sends one asks for the role of a server.
    pub management: Option<String>,
    /// The secret of an invitation.
    pub invitation: Option<String>,
    /// Whether it was enrolled before, so that a live member with its name may be the host itself.
    pub is_returning: bool,
}

shows!(HostRequest { node });

/// What is known about a host that is set up.
pub(super) struct Origin {
    /// From `join`: the [`proof_of`] the token that it has had so far.
    pub(super) former: Option<String>,
    /// Why it would not work in this cluster. Only a host that would be admitted learns that.
    pub(super) obstacle: Option<String>,
    /// The node ID of the live member with its name, if a running agent asks from that address.
    pub(super) member: Option<String>,
    /// The same, if it asks from another address.
    pub(super) rival: Option<String>,
    /// The name under which it was enrolled so far, if that differs, and it is no copy.
    pub(super) renamed: Option<String>,
}

impl EnrolledHost {
    fn has_sent(&self, cx: &PlanContext<'_>, wanted: &HostRequest) -> bool {
        let is = |secret: &str, accessor: &str| cx.acls.accessor(secret) == Some(accessor);
        let is_server = |secret: &String| self.tokens().skip(1).any(|own| is(secret, own));
        is(&wanted.token, &self.accessor) && wanted.management.iter().all(is_server)
    }
}

/// Whether a host may write a service that a limited invitation does not allow. Autoscaling groups
/// reuse each other's names, so their hosts are exempt among themselves.
fn outranks(services: &[String], is_ephemeral: bool, terms: &InvitationTerms) -> bool {
    if terms.services.is_empty() || terms.is_server || is_ephemeral && terms.uses.is_none() {
        return false;
    }
    let is_allowed =
        |name: &String| with_sidecars(&terms.services).any(|own| own.eq_ignore_ascii_case(name));
    !services.iter().all(is_allowed)
}

fn unknown_token(node: &str) -> Managed {
    Managed::denied(format!(
        "the cluster does not know the token of {node}; run 'quorate join' there with a new \
         invitation"
    ))
}

/// Whether the first server asks, which has no invitation.
fn is_founder(cx: &PlanContext<'_>, wanted: &HostRequest) -> bool {
    wanted.management.as_deref() == Some(cx.secret) && cx.who.may_whole(Whole::Acl, Access::Write)
}

/// Refuses revoked secrets, except the deleted host token of a first server whose record a restore
/// has dropped: its management token is created again, and needs an owner. Returns that accessor.
fn check_secrets(
    cx: &PlanContext<'_>,
    wanted: &HostRequest,
    old: &EnrolledHost,
) -> Result<Option<String>, Managed> {
    let revoked = cx.acls.revoked();
    let deleted = is_founder(cx, wanted).then(|| revoked.deleted(&wanted.token)).flatten();
    let deleted = deleted.filter(|id| **id != old.accessor);
    let mut secrets =
        deleted.is_none().then_some(&wanted.token).into_iter().chain(&wanted.management);
    let Some(reason) = secrets.find_map(|secret| revoked.reason(secret)) else {
        return Ok(deleted.cloned());
    };
    // A host that is not set up yet then chooses other secrets.
    let is_new = wanted.invitation.is_some() && !wanted.is_returning;
    let status = if reason == Reason::Removed || is_new { 410 } else { 403 };
    Err(Managed { status, ..unknown_token(&wanted.node) })
}

/// Checks that a host may enroll. Returns its terms, and what uses its invitation. `is_member`: if
/// a live member has its name, that is this host.
fn admit(
    cx: &PlanContext<'_>,
    (wanted, is_alive): (&HostRequest, Option<bool>),
    (old, is_same): (&EnrolledHost, bool),
    (is_member, former): (bool, Option<&String>),
) -> Result<(InvitationTerms, Option<Op>), Managed> {
    if is_founder(cx, wanted) {
        return Ok((InvitationTerms { uses: Some(1), ..InvitationTerms::default() }, None));
    }
    let node = &wanted.node;
    let secret = wanted.invitation.as_ref().ok_or_else(|| unknown_token(node))?;
    let (terms, op) = invitation::redeem(cx, secret)?;
    if terms.is_server != wanted.management.is_some() {
        let role = if terms.is_server { "servers" } else { "clients" };
        return Err(Managed::denied(format!("the invitation is only for {role}")));
    }
    let holder: Option<Token> = cx.record("token", &old.accessor);
    // Only its own word shows that. But an invitation for servers grants all permissions anyway.
    let is_itself = is_same || is_member && terms.is_server;
    let is_starting = |token: &Token| token.created.abs_diff(cx.now) < STARTUP_MS;
    // A host whose record a restore has dropped keeps its name as if it had one.
    let dropped = dropped_tokens(cx, wanted, old);
    let is_server = old.management.is_some() || dropped.iter().any(|(_, one)| one.is_server());
    let is_higher = |(_, one): &(String, Remembered)| {
        former != Some(&one.proof) && outranks(&one.services, one.revocation.is_ephemeral, &terms)
    };
    let is_outranked = dropped.iter().any(is_higher)
        || !is_same && outranks(&old.services(cx.acls), old.is_ephemeral, &terms);
    let why = if is_alive == Some(true) && !wanted.is_returning {
        "a live member; choose another one with -node, or repeat this in some seconds if that \
         agent has just stopped"
            .to_owned()
    } else if is_alive == Some(true) && holder.is_some() && !is_itself {
        "another host now; to take it back, stop the agents with that name, and repeat (after a \
         restore, that can be this host's own agent). If you rename this host, choose another name"
            .to_owned()
    } else if is_alive.is_none() && holder.as_ref().is_some_and(is_starting) && !is_same {
        "a host that has just enrolled; choose another one with -node, or repeat this in 30 \
         seconds if that host is gone"
            .to_owned()
    } else if is_server && !terms.is_server {
        format!("a server; choose another one with -node, or 'quorate force-leave -evict {node}'")
    } else if is_outranked {
        format!(
            "a host that may announce other services than this invitation allows; choose another \
             one with -node, or 'quorate force-leave -evict {node}'"
        )
    } else {
        return Ok((terms, Some(op)));
    };
    Err(Managed { status: 409, body: format!("the node name {node} belongs to {why}") })
}

/// The accessor for a secret: a new one, or one of `own` if that has the secret already.
fn accessor(
    cx: &PlanContext<'_>,
    secret: &str,
    own: &[&str],
    new: String,
) -> Result<String, Managed> {
    match cx.acls.accessor(secret) {
        None if cx.acls.has_token(&new) || cx.entry("policy", &new).is_some() => {
            Err(Managed::failed("the ID of the new token is in use; try again"))
        }
        None => Ok(new),
        Some(known) if own.contains(&known) => Ok(known.to_owned()),
        Some(_) => Err(Managed::denied(
            "this host has enrolled under another node name; use that name, or move the directory \
             'cluster' of its configuration away",
        )),
    }
}

fn check_request(cx: &PlanContext<'_>, wanted: &HostRequest) -> Result<(), Managed> {
    check_name("node", &wanted.node).map_err(Managed::wrong)?;
    let is_distinct = |secret: &String| is_uuid(secret) && *secret != wanted.token;
    if !is_uuid(&wanted.token) || !wanted.management.iter().all(is_distinct) {
        return Err(Managed::wrong("the secrets of a host must be different UUIDs"));
    }
    if !cx.acls.is_on() || cx.primary.is_some() {
        return Err(Managed::failed("this datacenter has no ACLs of its own"));
    }
    Ok(())
}

/// The token of a record, if a host has shown that it has it.
fn proven(cx: &PlanContext<'_>, entry: &Entry, proof: Option<&String>) -> Option<Token> {
    let token: Token = cx.record("token", &EnrolledHost::of(entry).accessor)?;
    (proof == Some(&proof_of(&token.secret))).then_some(token)
}

/// What ends a record whose place `new` takes, except for what `written` has. `is_own`: both belong
/// to the same machine.
fn end_record(
    cx: &PlanContext<'_>,
    (entry, is_own): (&Entry, bool),
    (new, written): (&EnrolledHost, &[Op]),
) -> Vec<Op> {
    let (old, mut ops) = (EnrolledHost::of(entry), EnrolledHost::removal(entry));
    ops.retain(|removal| written.iter().all(|op| op.key != removal.key));
    let reason = if is_own && old.management.is_some() { Reason::Renewed } else { Reason::Removed };
    let ended = old.tokens().filter(|id| new.tokens().all(|kept| kept != *id));
    ops.extend(ended.flat_map(|id| old.revoke(cx, id, reason)));
    ops
}

/// Enrolls a host. It replaces one with the same name that is no longer alive, and then answers
/// `false`.
pub(super) fn enroll(
    cx: &PlanContext<'_>,
    request: &Manage,
    host: (HostRequest, Option<bool>),
    origin: Origin,
) -> Handled<bool> {
    check_request(cx, &host.0)?;
    match adopt_unreported(cx, &host.0) {
        Some(op) => commit(vec![op]),
        None => write_record(cx, request, host, origin),
    }
}

fn write_record(
    cx: &PlanContext<'_>,
    request: &Manage,
    (wanted, is_alive): (HostRequest, Option<bool>),
    Origin { former, obstacle, member, rival, renamed }: Origin,
) -> Handled<bool> {
    let node = wanted.node.to_ascii_lowercase();
    let entry = cx.entry(KIND, &node);
    let old = entry.map(EnrolledHost::of).unwrap_or_default();
    let deleted = check_secrets(cx, &wanted, &old)?;
    let fits = obstacle.map_or(Ok(()), |body| Err(Managed { status: 412, body }));
    let needs_repair = former.is_some() && !old.lacks(cx).is_empty();
    if old.has_sent(cx, &wanted) && !needs_repair {
        // A request with an invitation is a repeated one, whose new secrets must be put in place.
        let is_repair = former.is_some() && wanted.invitation.is_none();
        is_repair.then(|| host_record::check_token(cx, &old, None)).transpose()?;
        let is_new = rival.is_some() && rival != old.rival;
        let noted = is_new.then(|| cx.put(KIND, &node, &EnrolledHost { rival, ..old }));
        return fits.and_then(|()| commit(Vec::from_iter(noted)));
    }
    let holder = cx.record::<Token>("token", &old.accessor);
    if holder.is_some() && member.is_some() && member == old.rival {
        return Err(Managed { status: 410, ..unknown_token(&wanted.node) });
    }
    // After a restore, the record under the name of a running host can be that of a former one.
    let is_member = former.is_some() && fits.is_ok();
    let former_name = renamed.filter(|name| *name != node);
    let renamed = former_name.as_ref().and_then(|name| cx.entry(KIND, name));
    let own_token = renamed.or(entry).and_then(|own| proven(cx, own, former.as_ref()));
    // Nobody can show a deleted token, so its record goes to whoever is invited.
    let has_no_token = |entry: &Entry| !cx.acls.has_token(&EnrolledHost::of(entry).accessor);
    let renamed = renamed.filter(|entry| own_token.is_some() || has_no_token(entry));
    let before = renamed.map(EnrolledHost::of);
    if before.as_ref().is_some_and(|b| b.management.is_some() != wanted.management.is_some()) {
        return Err(Managed::denied("this host has enrolled with another name and role"));
    }
    let is_same =
        former.is_some() && renamed.is_none() && (holder.is_none() || own_token.is_some());
    let before = before.as_ref().or(is_same.then_some(&old));
    let (terms, used) =
        admit(cx, (&wanted, is_alive), (&old, is_same), (is_member, former.as_ref()))?;
    fits?;
    let known = Vec::from_iter(old.tokens().skip(1).map(String::as_str).chain([cx.who.accessor()]));
    let management = wanted.management.as_ref().map(|s| accessor(cx, s, &known, request.id(1)));
    let own = || accessor(cx, &wanted.token, &[&old.accessor], request.id(0));
    let host = EnrolledHost {
        node,
        is_ephemeral: terms.uses.is_none(),
        accessor: deleted.clone().map_or_else(own, Ok)?,
        management: management.transpose()?,
        former: Vec::new(),
        node_id: before.and_then(|own| own.node_id.clone()),
        cluster: before.and_then(|own| own.cluster.clone()),
        rival: None,
    };
    let policy = former_policy(cx, former_name.as_ref().unwrap_or(&host.node), own_token.is_some());
    let rules = host_policy::text(&wanted.node, &terms.services, &policy);
    let mut ops = credentials(cx, &wanted, &host, (rules, own_token));
    ops.retain(|op| deleted.iter().all(|id| op.key != key("token", id)));
    ops.push(cx.put(KIND, &host.node, &host));
    let ended = entry.zip(Some(is_same)).into_iter().chain(renamed.zip(Some(true)));
    let mut replaced = Vec::from_iter(ended.flat_map(|old| end_record(cx, old, (&host, &ops))));
    let (dropped, ends_another) = end_dropped(cx, &wanted, (&old, former.as_ref()));
    replaced.extend(dropped);
    replaced.extend(host_memory::hand_over(cx, &host.node, &wanted.token));
    replaced.extend(former_name.iter().zip(&former).flat_map(|own| host_memory::end_own(cx, own)));
    let replaces = ends_another || entry.is_some() && !is_same && host.accessor != old.accessor;
    Ok(Step::Done(ops.into_iter().chain(replaced).chain(used).collect(), !replaces))
}

/// The tokens under the name of a host that a restore has dropped, except those that it sends.
fn dropped_tokens(
    cx: &PlanContext<'_>,
    wanted: &HostRequest,
    old: &EnrolledHost,
) -> Vec<(String, Remembered)> {
    let kept = Vec::from_iter(wanted.management.iter().chain([&wanted.token]).map(|s| hash(s)));
    let mut all = host_memory::dropped(cx, &wanted.node.to_ascii_lowercase(), old);
    all.retain(|(_, one)| !kept.contains(&one.revocation.hash));
    all
}

/// What revokes these at a `join`, and whether some are another host's. An agent that enrolls again
/// by itself revokes none.
fn end_dropped(
    cx: &PlanContext<'_>,
    wanted: &HostRequest,
    (old, former): (&EnrolledHost, Option<&String>),
) -> (Vec<Op>, bool) {
    let mut all = dropped_tokens(cx, wanted, old);
    all.retain(|_| former.is_some() || !wanted.is_returning);
    let is_own = |one: &Remembered| former == Some(&one.proof);
    let revoke = |(id, one): &(String, Remembered)| {
        one.revoke(cx, id, if is_own(one) { one.revocation.reason } else { Reason::Removed })
    };
    (all.iter().flat_map(revoke).collect(), all.iter().any(|(_, one)| !is_own(one)))
}

/// The rules that the next host gets from the one that has had a name: all of them if it has shown
/// that one's token, and otherwise the restrictions, even if a restore has dropped its record.
fn former_policy(cx: &PlanContext<'_>, node: &str, is_proven: bool) -> FormerPolicy {
    let with = |rules, is_whole| FormerPolicy { node: node.into(), rules, is_whole };
    let record = cx.entry(KIND, node).map(EnrolledHost::of).unwrap_or_default();
    let text = match cx.acls.rules_of(&record.accessor) {
        Some(rules) if is_proven && host_policy::suffice(node, rules) => {
            return with(rules.clone(), true);
        }
        Some(rules) => host_policy::restrictions(node, rules),
        None => host_memory::dropped(cx, node, &record)
            .into_iter()
            .map(|(_, one)| one.restrictions)
            .collect(),
    };
    with(Rules::parse(&text).unwrap_or_default(), false)
}

/// What writes the tokens and the policy of a host. Its token keeps what operators have added to
/// the `former` one.
fn credentials(
    cx: &PlanContext<'_>,
    wanted: &HostRequest,
    host: &EnrolledHost,
    (rules, former): (String, Option<Token>),
) -> Vec<Op> {
    let (node, id) = (&wanted.node, &host.accessor);
    let Token { accessor, mut grants, roles, .. } = former.unwrap_or_default();
    let policy = Policy {
        id: id.clone(),
        name: format!("host-{:.100}-{id:.8}", host.node.replace('.', "-")),
        description: format!("What root and the proxy may do on {node}"),
        rules,
        datacenters: Vec::new(),
        written: None,
    };
    grants.policies.retain(|policy| *policy != accessor);
    grants.policies.insert(0, id.clone());
    let own =
        Token { grants, roles, is_local: true, ..token(cx, ("Host", node), (id, &wanted.token)) };
    let mut ops = vec![cx.put("policy", id, &policy), cx.put("token", id, &own)];
    let management = host.management.as_ref().zip(wanted.management.as_ref());
    ops.extend(management.map(|(id, secret)| management_token(cx, node, (id, secret))));
    ops
}

fn token(cx: &PlanContext<'_>, (kind, node): (&str, &str), (id, secret): (&str, &str)) -> Token {
    Token {
        accessor: id.into(),
        secret: secret.into(),
        description: format!("{kind} token of {node}"),
        created: cx.now,
        ..Token::default()
    }
}

fn management_token(cx: &PlanContext<'_>, node: &str, (id, secret): (&str, &str)) -> Op {
    let grants = Grants::only(MANAGEMENT);
    cx.put("token", id, &Token { grants, ..token(cx, ("Management", node), (id, secret)) })
}

/// What a running server tells the leader, with its host token.
#[derive(Serialize, Deserialize)]
pub struct ServerReport {
    /// Its node ID.
    pub node_id: String,
    /// The Raft cluster of its data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// The [`proof_of`] the agent CA with its private key. A leaked host token is not enough.
    pub ca: String,
    /// The secret in its `acl.tokens.initial_management`.
    pub initial: Option<String>,
}

/// Gives the record of a server its initial management token. Returns whether that has changed it.
fn adopt_initial(
    cx: &PlanContext<'_>,
    host: &mut EnrolledHost,
    (id, secret): (String, &str),
) -> bool {
    // Agents get the hash of a revoked secret, so it must be too long to guess.
    let is_free = is_uuid(secret) && EnrolledHost::owner_of(cx, &id).is_none();
    let own: Option<Token> = host.management.as_ref().and_then(|id| cx.record("token", id));
    let is_initial = |own: &Token| initial::record_use(cx.state, &own.secret).is_none();
    let adopts = is_free && own.iter().all(is_initial);
    if adopts {
        host.former.retain(|id| cx.acls.has_token(id));
        host.former.extend(own.map(|own| own.accessor));
        host.management = Some(id);
    }
    adopts
}

/// What does that for a first server whose host token is deleted, so that it cannot report.
fn adopt_unreported(cx: &PlanContext<'_>, wanted: &HostRequest) -> Option<Op> {
    let deleted = is_founder(cx, wanted).then(|| cx.acls.revoked().deleted(&wanted.token))??;
    let mut host = EnrolledHost::owner_of(cx, deleted).filter(|host| host.management.is_some())?;
    let initial = (cx.who.accessor().to_owned(), cx.secret);
    adopt_initial(cx, &mut host, initial).then(|| cx.put(KIND, &host.node, &host))
}

/// Records the node ID of a server. Its initial management token is created once, and takes the
/// place of a deleted one in the record, or of the initial one that it has had before.
pub(super) fn confirm_server(
    cx: &PlanContext<'_>,
    request: &Manage,
    report: ServerReport,
) -> Handled<bool> {
    let mut cas = cx.state.own().tree(AGENT_CAS);
    let has_ca = cas.any(|(_, ca)| proof_of(&String::from_utf8_lossy(&ca.value)) == report.ca);
    let host = EnrolledHost::owner_of(cx, cx.who.accessor());
    let Some(mut host) = host.filter(|host| has_ca && host.management.is_some()) else {
        return Err(Managed::denied("this is no enrolled server"));
    };
    let (before, mut ops) =
        ((host.node_id.replace(report.node_id), host.management.clone()), Vec::new());
    let has_moved = report.cluster.is_some() && report.cluster != host.cluster;
    host.cluster = report.cluster.or(host.cluster);
    if let Some(secret) = report.initial.filter(|s| cx.acls.revoked().reason(s).is_none()) {
        let mut id = cx.acls.accessor(&secret).map(str::to_owned);
        if let Some(used) = initial::record_use(cx.state, &secret).filter(|_| id.is_none()) {
            let id = id.insert(accessor(cx, &secret, &[], request.id(0))?);
            ops = vec![used, management_token(cx, &host.node, (id, &secret))];
        }
        id.into_iter().for_each(|id| _ = adopt_initial(cx, &mut host, (id, &secret)));
    }
    if has_moved || (&before.0, &before.1) != (&host.node_id, &host.management) {
        ops.push(cx.put(KIND, &host.node, &host));
    }
    commit(ops)
}

/// The hosts that the caller may read. With `acl:read`, it sees their tokens and policies anyway.
pub(super) fn list(cx: &PlanContext<'_>, node: Option<String>) -> Vec<HostSummary> {
    let unrestricted = Who::unrestricted();
    let who = if cx.who.may_whole(Whole::Acl, Access::Read) { &unrestricted } else { cx.who };
    host_record::list(&PlanContext { who, ..*cx }, node)
}

/// The name of the host whose token has a tag, and its node ID. That token may have been deleted,
/// or dropped by a restore, unless another record has the name now.
pub(super) fn find(cx: &PlanContext<'_>, tag: u64) -> Option<(String, Option<String>)> {
    let start = format!("{tag:016x}");
    let owner = cx.acls.accessor_by_hash(&start).and_then(|id| EnrolledHost::owner_of(cx, id));
    let dropped =
        || host_memory::find(cx, &start).filter(|one| cx.entry(KIND, &one.node).is_none());
    owner
        .map(|host| (host.node, host.node_id))
        .or_else(|| dropped().map(|one| (one.node, one.node_id)))
}

/// Revokes the tokens of a host. The answer says whether it is or was enrolled. `keys`: at an
/// eviction, the IDs of the gossip keys, separated by commas.
pub(super) fn remove(cx: &PlanContext<'_>, node: &str, keys: &str) -> Handled<bool> {
    let keys = Vec::from_iter(keys.split(',').filter_map(|id| id.parse().ok()));
    let node = node.to_ascii_lowercase();
    let entry = cx.entry(KIND, &node);
    let host = entry.map(EnrolledHost::of).unwrap_or_default();
    let mut dropped = host_memory::dropped(cx, &node, &host);
    dropped.iter_mut().for_each(|(_, one)| one.revocation.gossip_keys.clone_from(&keys));
    let mut ops =
        Vec::from_iter(dropped.iter().flat_map(|(id, one)| one.revoke(cx, id, Reason::Removed)));
    if let Some(entry) = entry {
        for id in host.tokens() {
            let new = host.revocation((cx.state, cx.acls), id, Reason::Removed);
            ops.extend(save_revocation(cx, id, &Revocation { gossip_keys: keys.clone(), ..new }));
        }
        ops.extend(EnrolledHost::removal(entry));
    }
    let earlier = cx.acls.revoked().by_accessor.iter().filter(|(_, one)| one.node == node);
    let latest = earlier.max_by_key(|(_, one)| one.index);
    // A host that was pruned, or that has expired without its token, still has the gossip key.
    if let Some((id, one)) = latest.filter(|_| ops.is_empty() && !keys.is_empty()) {
        let new = Revocation { gossip_keys: keys, reason: Reason::Removed, ..one.clone() };
        ops.extend(save_revocation(cx, id, &new));
    }
    let was_enrolled = !ops.is_empty() || latest.is_some();
    Ok(Step::Done(ops, was_enrolled))
}
