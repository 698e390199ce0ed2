//! Who gets a node name that is taken, and what the records of hosts and invitations say.

use serde_json::{Value, json};
use store::{
    access::{AclReplica, revocations::host_tag},
    manage::{
        HostRequest, InvitationTerms,
        ops::{
            ConfirmServer, CreateInvitation, EnrollHost, HostSummary, ListHosts, Operation as _,
            Refusal, RemoveHost, RestoreAgentCas, ServerReport, SignLeaf, proof_of,
        },
    },
    state::{AGENT_CAS, Command, Verb},
};

use super::{
    access::{create_token, update},
    cluster::{Cluster, node, op},
    hosts::{has_tokens, secret},
    records::record,
    setup::{OPERATOR, closed, text},
};
use crate::{
    drill::{Checked, choose},
    keyed::Draws,
};

const CA: &str = "the agent CA with its key";
const DAY: u64 = 86_400_000;

fn terms(is_server: bool) -> InvitationTerms {
    InvitationTerms { is_server, ttl_ms: DAY, uses: Some(1), services: Vec::new() }
}

fn random_terms(draws: &mut Draws) -> InvitationTerms {
    let is_server = draws.percent(30);
    let uses = if is_server || draws.percent(50) { Some(1) } else { None };
    let services = choose(draws, &[&[][..], &[], &["*"], &["web"], &["Web"], &["db", "web"]]);
    let services = services.iter().copied().map(str::to_owned).collect();
    InvitationTerms { uses, services, ..terms(is_server) }
}

fn with_ca(draws: &mut Draws) -> Checked<Cluster> {
    let mut c = closed(draws, 1)?;
    c.operate(RestoreAgentCas { cas: vec![(format!("{AGENT_CAS}1").into(), CA.to_owned())] })?;
    Ok(c)
}

fn invite(c: &mut Cluster, node: &str, terms: &InvitationTerms) -> Checked<HostRequest> {
    let invitation = secret(c);
    let token = secret(c);
    c.operate(CreateInvitation::new(&invitation, terms.clone()))?;
    let management = if terms.is_server { Some(secret(c)) } else { None };
    let invitation = Some(invitation);
    Ok(HostRequest { node: node.into(), token, management, invitation, is_returning: false })
}

fn enrollment(host: &HostRequest) -> EnrollHost {
    EnrollHost {
        host: (host.clone(), Some(false)),
        former: None,
        obstacle: None,
        member: None,
        rival: None,
        renamed: None,
        elsewhere: None,
    }
}

fn admit(c: &mut Cluster, node: &str, terms: &InvitationTerms) -> Checked<HostRequest> {
    let host = invite(c, node, terms)?;
    c.operate(enrollment(&host)).map(|_| host)
}

fn summary(c: &mut Cluster, node: &str) -> Checked<HostSummary> {
    c.operate(ListHosts { node: Some(node.into()) })?.pop().ok_or_else(|| "no record".into())
}

/// Lets the enrolled server `host` report `node(n)` as its node ID.
fn confirm(
    c: &mut Cluster,
    host: &HostRequest,
    n: usize,
    cluster: Option<&str>,
    initial: Option<&str>,
) -> Checked {
    let cluster = cluster.map(str::to_owned);
    let initial = initial.map(str::to_owned);
    let report = ServerReport {
        federates: false,
        node_id: node(n).to_string(),
        cluster,
        ca: proof_of(CA),
        initial,
        protocol: None,
    };
    c.run(&host.token, ConfirmServer { report })?.map(drop).map_err(|e| e.to_string())
}

fn delete_token(c: &mut Cluster, secret: &str) -> Checked {
    let request = c.route("GET /v1/acl/token/self", &Value::Null);
    let token: Value = serde_json::from_str(&c.submit(secret, request)?.body).unwrap_or_default();
    let line = format!("DELETE /v1/acl/token/{{}} {}", text(&token, "AccessorID"));
    c.manage(&line, &Value::Null).map(drop)
}

/// The services that an invitation allows, as the record of a host shows them.
fn services(terms: &InvitationTerms) -> Vec<String> {
    let names = terms.services.iter().map(|name| name.to_lowercase());
    if terms.services.is_empty() { vec!["*".into()] } else { names.collect() }
}

/// A test case in which a new host enrolls under the node name of an existing host.
#[derive(Debug)]
struct Claim {
    old: InvitationTerms,
    new: InvitationTerms,
    /// Whether the old host has enrolled only a moment ago.
    is_young: bool,
    /// Whether the token of the old host has been deleted.
    is_deleted: bool,
    is_alive: Option<bool>,
    is_returning: bool,
    /// Whether the new host proves that it had the old host's token. `None`: it sends no proof.
    has_proof: Option<bool>,
    is_unfit: bool,
}

impl Claim {
    fn is_same_host(&self) -> bool {
        self.has_proof == Some(true)
    }

    /// Text that the leader's refusal must contain, or `None` if the enrollment must succeed.
    fn refusal(&self) -> Option<&'static str> {
        let old = &self.old;
        let new = &self.new;
        let is_other = !self.is_same_host();
        let is_alive = self.is_alive == Some(true);
        let is_held = is_other && !self.is_deleted;
        let is_trusted = new.is_server && self.has_proof.is_some() && !self.is_unfit;
        let is_limited = !new.is_server && services(new) != ["*"];
        let is_group = old.uses.is_none() && new.uses.is_none();
        let is_wider = services(old).iter().any(|name| !services(new).contains(name));
        let reasons = [
            (is_alive && !self.is_returning, "a live member"),
            (is_alive && is_other && !is_trusted, "another host now"),
            (self.is_alive.is_none() && is_held && self.is_young, "has just enrolled"),
            (old.is_server && !new.is_server, "belongs to a server"),
            (is_other && is_limited && is_wider && !is_group, "other services"),
            (self.is_unfit, "unfit"),
        ];
        reasons.into_iter().find_map(|(holds, why)| holds.then_some(why))
    }

    fn check(&self, c: &mut Cluster, name: &str) -> Checked {
        let old = admit(c, name, &self.old)?;
        if self.old.is_server {
            confirm(c, &old, 7, Some("cluster"), None)?;
        }
        if self.is_deleted {
            delete_token(c, &old.token)?;
        }
        c.now += if self.is_young { 0 } else { 31_000 };
        c.wait(5)?;
        let new = HostRequest { is_returning: self.is_returning, ..invite(c, name, &self.new)? };
        let former =
            self.has_proof.map(|is_right| proof_of(if is_right { &old.token } else { "" }));
        let obstacle = self.is_unfit.then(|| "unfit".into());
        let request = EnrollHost {
            host: (new.clone(), self.is_alive),
            former,
            obstacle,
            member: None,
            rival: None,
            renamed: None,
            elsewhere: None,
        };
        let request = request.encode([0; 32].map(|_| c.draws.bits() as u8));
        let answer = c.submit("", request.clone())?;
        let is_same = self.is_same_host();
        let replaced = EnrollHost::replaced(&request, &answer);
        if let Some(why) = self.refusal() {
            ensure!(answer.body.contains(why) && replaced.is_none(), "it gets {}", answer.body);
            return has_tokens(c, &new, false);
        }
        ensure_eq!(answer.decode::<EnrollHost>(), Ok(is_same), "the answer");
        ensure_eq!(replaced.as_deref(), (!is_same).then_some(name), "the replaced host");
        has_tokens(c, &old, false).and(has_tokens(c, &new, true))?;
        let host = summary(c, name)?;
        let is_kept = is_same && self.old.is_server;
        let is_heir = self.new.is_server == self.old.is_server || is_same && !self.is_deleted;
        let decisive = if is_heir && self.new.services.is_empty() { &self.old } else { &self.new };
        ensure_eq!(host.services, services(decisive), "its services");
        let due = (is_kept.then(|| node(7)), is_kept);
        ensure_eq!((host.voter(), host.cluster.is_some()), due, "its node ID and cluster");
        let old = HostRequest { is_returning: true, ..old };
        let status = c.run("", enrollment(&old))?.err().map(|refusal| refusal.status());
        ensure_eq!(status, Some(if is_kept { 403 } else { 410 }), "the former secrets");
        Ok(())
    }
}

/// Checks, for random cases, that a host can enroll again under its own name, and that a different
/// host gets the name only if that cannot harm the current holder.
pub(super) fn take_name(draws: &mut Draws) -> Checked {
    let c = &mut with_ca(draws)?;
    for n in 0..12 {
        let claim = Claim {
            old: random_terms(draws),
            new: random_terms(draws),
            is_young: draws.percent(40),
            is_deleted: draws.percent(20),
            is_alive: choose(draws, &[None, Some(true), Some(false)]),
            is_returning: draws.percent(75),
            has_proof: choose(draws, &[None, Some(true), Some(false)]),
            is_unfit: draws.percent(15),
        };
        claim.check(c, &format!("host-{n}")).map_err(|why| format!("{why}, {claim:?}"))?;
    }
    Ok(())
}

/// Checks that invitations are listed in order, with their status and uses, until a week after they
/// end.
pub(super) fn list(draws: &mut Draws) -> Checked {
    let c = &mut closed(draws, 1)?;
    let listed = |c: &mut Cluster| -> Checked<Value> {
        let all = c.manage("GET /v1/quorate/invitations", &Value::Null)?;
        let all = all.as_array().into_iter().flatten();
        Ok(all.map(|one| json!([one["Status"], one["UsesLeft"]])).collect())
    };
    let create = |c: &mut Cluster, digit: &str| {
        let hash = format!("00{}", digit.repeat(62));
        c.operate(CreateInvitation { hash, terms: terms(false) }).map(|new| text(&new, "ID"))
    };
    let id = create(c, "1")?;
    c.manage(&format!("DELETE /v1/quorate/invitation/{{}} {id}"), &Value::Null)?;
    let client = admit(c, "a", &InvitationTerms { uses: Some(3), ..terms(false) })?;
    admit(c, "b", &terms(true))?;
    create(c, "2")?;
    let due = json!([["revoked", 1], ["open", 2], ["used", 0], ["open", 1]]);
    ensure_eq!(listed(c)?, due, "the list");
    let token = secret(c);
    let management = Some(secret(c));
    let refusal = c.run("", enrollment(&HostRequest { token, management, ..client }))?.err();
    ensure!(refusal.is_some_and(|r| r.to_string().contains("only for clients")), "another role");
    let many = InvitationTerms { services: vec!["s".into(); 65], ..terms(false) };
    let short = CreateInvitation { hash: "0".repeat(20), terms: terms(false) };
    for wrong in [CreateInvitation::new("many", many), short] {
        ensure!(matches!(c.run(OPERATOR, wrong)?, Err(Refusal::Invalid(_))), "wrong terms");
    }
    c.now += 7 * DAY;
    c.wait(5)?;
    ensure_eq!(listed(c)?[3], json!(["expired", 1]), "an invitation after six days");
    c.now += DAY;
    c.wait(5)?;
    create(c, "3")?;
    ensure_eq!(listed(c)?, json!([["open", 1]]), "the list after a week");
    ensure_eq!(c.state()?.own().tree("acl/invitation/00").count(), 1, "the stored invitations");
    if draws.percent(30) { limit_revocations(c) } else { Ok(()) }
}

/// Checks that the oldest token revocations are dropped at the limit, and that those marked
/// `is_ephemeral` never displace the others.
fn limit_revocations(c: &mut Cluster) -> Checked {
    const LIMIT: u64 = 4096;
    let count = LIMIT + 5;
    let mut ops = Vec::new();
    for n in 0..count {
        let value = format!(r#"{{"is_ephemeral": {}, "index": {}}}"#, n < LIMIT + 3, count - n);
        let verb = Verb::Set(value.into(), 0);
        ops.extend(["revoked", "acl/revoked"].map(|at| op(&format!("{at}/{n}"), verb.clone())));
    }
    c.write(Command::Own(ops))?;
    c.wait(550)?;
    let own = c.state()?.own();
    let gone = Vec::from_iter((0..count).filter(|n| own.get(&format!("revoked/{n}")).is_none()));
    ensure_eq!(gone, [LIMIT, LIMIT + 1, LIMIT + 2], "the dropped revocations");
    Ok(())
}

/// Checks that the first server needs a management token instead of an invitation.
fn enroll_first(c: &mut Cluster) -> Checked {
    let rules = "operator = \"write\"\nnode_prefix \"\" { policy = \"read\" }";
    let weak = create_token(c, rules, json!({}))?;
    let host = HostRequest { node: "first".into(), token: secret(c), ..HostRequest::default() };
    let with = |secret: &str| HostRequest { management: Some(secret.into()), ..host.clone() };
    let other = secret(c);
    for (caller, management, is_due) in [
        (weak.secret(), weak.secret(), false),
        (OPERATOR, &*other, false),
        (OPERATOR, OPERATOR, true),
    ] {
        let result = c.run(caller, enrollment(&with(management)))?;
        ensure_eq!(result.is_ok(), is_due, "a first server gets {result:?}");
    }
    admit(c, "web", &InvitationTerms { services: vec!["web".into()], ..terms(false) })?;
    let all = c.run(weak.secret(), ListHosts { node: None })?.map_err(|e| e.to_string())?;
    ensure!(all.len() == 2 && all.iter().all(|h| h.services.is_empty()), "without rules: {all:?}");
    Ok(())
}

/// Checks that the leader's record of an enrolled server follows what that server reports, such as
/// its cluster ID, and that enrolling again restores the server's deleted ACL policy.
pub(super) fn report(draws: &mut Draws) -> Checked {
    let c = &mut with_ca(draws)?;
    let mut replica = AclReplica::default();
    enroll_first(c)?;
    let host = admit(c, "s", &terms(true))?;
    let management = host.management.clone().unwrap_or_default();
    for (cluster, due, writes) in
        [(Some("a"), "a", 1), (Some("a"), "a", 0), (None, "a", 0), (Some("b"), "b", 1)]
    {
        let index = c.state()?.index();
        confirm(c, &host, 7, cluster, None)?;
        ensure_eq!(c.state()?.index(), index + writes, "the index after a report of {cluster:?}");
        ensure_eq!(summary(c, "s")?.cluster, Some(due.to_owned()), "its cluster");
    }
    update(c, &mut replica)?;
    let is_host = [&host.token, &management].map(|s| replica.book.who(s, 0).map(|w| w.is_host()));
    ensure_eq!(is_host, [Some(true), Some(false)], "which of its tokens is that of a host");
    let id = summary(c, "s")?.id;
    let token = c.manage(&format!("GET /v1/acl/token/{{}} {id}"), &Value::Null)?;
    ensure_eq!(token["Description"], "Host token of s", "its description");
    // Delete the server's management token, and let the server report various secrets as its
    // initial management token. The leader may adopt one as the replacement only if it is random,
    // unrevoked, and not that of another host.
    delete_token(c, &management)?;
    let heir = secret(c);
    let spare = secret(c);
    for (initial, lacks) in
        [(&*management, 1), ("guessable", 1), (OPERATOR, 1), (&*heir, 0), (&*spare, 0)]
    {
        confirm(c, &host, 7, None, Some(initial))?;
        ensure_eq!(summary(c, "s")?.lacks.len(), lacks, "what it lacks with {initial}");
    }
    c.write(Command::Own(vec![op(&format!("acl/policy/{id}"), Verb::Delete)]))?;
    let invitation = invite(c, "s", &terms(true))?.invitation;
    let host = HostRequest { management: Some(heir), invitation, ..host };
    for (former, lacks) in [(None, 1), (Some(proof_of(&host.token)), 0)] {
        ensure!(c.operate(EnrollHost { former, ..enrollment(&host) })?, "it replaces itself");
        ensure_eq!(record(c, "s")?.map(|h| h.lacks.len()), Some(lacks), "without its policy");
    }
    c.operate(RemoveHost { node: "s".into(), keys: None })?;
    has_tokens(c, &host, false)?;
    // Removing the server must also revoke `spare`, the last initial management token it reported.
    has_tokens(c, &HostRequest { token: spare, management: None, ..host.clone() }, false)?;
    update(c, &mut replica)?;
    let tag = host_tag(&host.token);
    ensure!(replica.book.revoked().tags().any(|own| own == tag), "proxies accept its services");
    let sign = SignLeaf { service: "s".into(), key: Vec::new(), host: Some(tag.to_string()) };
    ensure_eq!(SignLeaf::host_of(&sign.encode([0; 32])), Some(tag), "the host of a certificate");
    Ok(())
}

/// Checks that a removed server's node ID is let back into Raft only if a newly enrolled server
/// reports that ID, or has the same name and has not reported its ID yet.
pub(super) fn return_server(draws: &mut Draws) -> Checked {
    let c = &mut with_ca(draws)?;
    let host = admit(c, "s", &terms(true))?;
    // ID 1 is the node ID that the next added server will have. ID 7 is that of an unrelated
    // server.
    let id = choose(draws, &[1, 1, 1, 1, 7]);
    let case = draws.below(7);
    confirm(c, &host, id, None, None)?;
    if case == 0 {
        delete_token(c, &host.token)?;
        c.write(Command::Own(vec![op("acl/host/s", Verb::Delete)]))?;
    } else {
        c.operate(RemoveHost { node: "s".into(), keys: None })?;
    }
    let (name, is_server, reported, may_join) = match case {
        0 => ("other", true, Some(8), true),
        1 => ("other", true, Some(8), false),
        2 => ("other", true, Some(1), true),
        3 => ("s", false, None, false),
        4 => ("s", true, None, true),
        5 => ("s", true, Some(8), false),
        _ => ("s", true, Some(1), true),
    };
    let next = admit(c, name, &terms(is_server))?;
    reported.map_or(Ok(()), |n| confirm(c, &next, n, None, None))?;
    let new = c.add();
    c.wait(400)?;
    let what = format!("after {name} has enrolled with {reported:?}, it joins");
    ensure_eq!(c.votes(new)?.is_some(), may_join || id != 1, "{what}");
    Ok(())
}
