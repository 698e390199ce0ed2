//! What the servers sign for a host, and what agents make of it after the ACLs have changed.

use std::collections::BTreeMap;

use quorate_core::{
    catalog::MAX_GRANTS,
    signed::{SecretKey, Verifier},
};
use serde_json::json;

use super::*;
use crate::{
    access::{HostProof, Sender, bindings},
    manage::ops::{BindHost, CredentialRequest, Issued, Rivals, authority_of, self_issue},
    server::amendments::BindingReview,
    state::own::FIRST,
};

fn authority() -> SecretKey {
    ops::authority_from("CA")
}

fn id(n: u8) -> NodeId {
    NodeId::from_random([n; 16])
}

/// The request of the host whose secret and node ID have the number `n`.
fn request(node: &str, n: u8) -> CredentialRequest {
    CredentialRequest {
        node: node.into(),
        token: secret(n),
        member: id(n),
        key: SecretKey::from_seed([n; 32]).public(),
        ca: None,
        cluster: None,
        services: None,
        tokens: BTreeMap::new(),
        held: ops::HeldGrants::default(),
    }
}

fn issue_among(c: &mut Cluster, request: CredentialRequest, rivals: Rivals) -> Result<Issued, u16> {
    let approval = c.run(BindHost { host: (request.clone(), rivals) }).map_err(|e| e.status())?;
    Ok(approval.sign(&authority(), &request).unwrap())
}

fn issue(c: &mut Cluster, request: CredentialRequest) -> Result<Issued, u16> {
    issue_among(c, request, Rivals::default())
}

/// The grants that the host `web` with the secret `n` gets for `services`, by showing the first
/// of `tokens` for each.
fn granted(c: &mut Cluster, n: u8, services: &[&str], tokens: &[u8]) -> Vec<String> {
    let offer = |name: &&str| Some((name.to_ascii_lowercase(), secret(*tokens.first()?)));
    let tokens = services.iter().filter_map(offer).collect();
    let services = Some(services.iter().map(ToString::to_string).collect());
    let issued = issue(c, CredentialRequest { services, tokens, ..request("web", n) }).unwrap();
    issued.grants.into_iter().map(|grant| grant.service).collect()
}

fn allow(c: &mut Cluster, policy: &str, service_rule: &str) {
    let rules = format!(r#"{service_rule} {{ policy = "write" }}"#);
    c.apply(vec![set(key("policy", policy), json!({ "id": policy, "rules": rules }).to_string())]);
}

/// The host `web` may announce `web`. The token with the secret 7 has `job-*` from a role.
fn limited_host() -> Cluster {
    let mut c = Cluster::new();
    enroll(&mut c, "web", 1, false);
    let own = accessor(&c, 1);
    allow(&mut c, &own, r#"service "web""#);
    allow(&mut c, "jobs", r#"service_prefix "job-""#);
    let token = json!({ "accessor": "job", "secret": secret(7), "roles": ["worker"] });
    c.apply(vec![
        set(key("role", "worker"), r#"{"policies": ["jobs"]}"#),
        set(key("token", "job"), token.to_string()),
    ]);
    c
}

/// The verifier of an agent that has saved its replica, and has restarted.
fn verifier(c: &Cluster) -> Verifier {
    let mut replica = AclState::new("dc1");
    for (key, entry) in c.state.own().tree("") {
        match bindings::is_holder(key) {
            true => replica.set(key, &bindings::for_agents(&entry.value)),
            false => replica.set(key, &entry.value),
        }
    }
    let mut restarted = AclState::new("dc1");
    replica.entries().for_each(|(key, value)| restarted.set(&key, &value));
    restarted.verifier(authority().public())
}

/// Runs the review of a new leader.
fn review(c: &mut Cluster) {
    c.apply(BindingReview::default().run(&c.state, &c.acls, NOW));
}

#[test]
fn a_host_gets_only_its_own_name_and_a_free_node_id() {
    let mut c = limited_host();
    enroll(&mut c, "db", 2, false);
    let issued = issue(&mut c, request("Web", 1)).unwrap();
    assert!(issued.credential.is_issued_by(&issued.authority) && issued.authority_seed.is_none());
    let index = c.index;
    assert_eq!(issue(&mut c, request("Web", 1)), Ok(issued));
    assert_eq!(c.index, index, "a repeated request writes nothing");
    assert!(verifier(&c).amendments.is_empty());
    for (node, n) in [("db", 1), ("unknown", 1), ("web", 7), ("web", 8)] {
        assert_eq!(issue(&mut c, request(node, n)), Err(403));
    }
    assert_eq!(issue(&mut c, CredentialRequest { member: id(1), ..request("db", 2) }), Err(409));
    let unbound = Rivals { id_holder: Some("DB".into()), name_holder: None };
    let with_its_id = CredentialRequest { member: id(2), ..request("web", 1) };
    assert_eq!(issue_among(&mut c, with_its_id, unbound), Err(409));
    expire(&mut c, "web");
    let heir = CredentialRequest { member: id(1), ..request("db", 2) };
    assert_eq!(issue(&mut c, heir.clone()), Err(409));
    remove(&mut c, "web");
    assert!(issue(&mut c, heir).is_ok());
}

#[test]
fn a_server_takes_its_node_id_from_a_client() {
    for is_expired in [false, true] {
        let mut c = limited_host();
        let taken = CredentialRequest { member: id(2), ..request("web", 1) };
        let client = issue(&mut c, taken.clone()).unwrap().credential.terms;
        if is_expired {
            expire(&mut c, "web");
        }
        enroll(&mut c, "s1", 2, true);
        c.apply(vec![set(format!("{AGENT_CAS}1").into(), "CA")]);
        let mut leader = BindingReview::default();
        assert!(leader.run(&c.state, &c.acls, NOW).is_empty());
        let own = CredentialRequest { ca: Some(proof_of("CA")), ..request("s1", 2) };
        let server = issue(&mut c, own).unwrap().credential.terms;
        leader.note(&key("host", "s1"));
        assert_eq!(leader.run(&c.state, &c.acls, NOW).len(), 1, "this write is lost");
        c.apply(leader.run(&c.state, &c.acls, NOW));
        assert!(leader.run(&c.state, &c.acls, NOW).is_empty());
        let revoked = [client, server].map(|one| verifier(&c).is_revoked(one.id, &one.identity()));
        assert_eq!(revoked, [true, false]);
        if !is_expired {
            assert_eq!(issue(&mut c, taken), Err(409));
            let new = issue(&mut c, request("web", 1)).unwrap().credential.terms;
            assert!(verifier(&c).allows(&new, "web"));
        }
    }
}

#[test]
fn a_client_gets_no_node_id_that_another_host_has_bound_since_its_plan() {
    for is_server in [false, true] {
        let mut c = limited_host();
        enroll(&mut c, "db", 2, is_server);
        c.apply(vec![set(format!("{AGENT_CAS}1").into(), "CA")]);
        for member in [id(5), id(6)] {
            let slow = CredentialRequest { member, ..request("web", 1) };
            let late = planned(&c, BindHost { host: (slow.clone(), Rivals::default()) });
            let fast = CredentialRequest { member, ca: Some(proof_of("CA")), ..request("db", 2) };
            issue(&mut c, fast).unwrap();
            assert!(is_outdated(&mut c, late));
            assert_eq!(issue(&mut c, slow), Err(409));
        }
    }
}

#[test]
fn a_client_does_not_hold_up_the_binding_of_a_server() {
    let mut c = limited_host();
    enroll(&mut c, "s1", 2, true);
    c.apply(vec![set(format!("{AGENT_CAS}1").into(), "CA")]);
    let own = CredentialRequest { ca: Some(proof_of("CA")), ..request("s1", 2) };
    let late = planned(&c, BindHost { host: (own, Rivals::default()) });
    issue(&mut c, CredentialRequest { member: id(2), ..request("web", 1) }).unwrap();
    assert!(!is_outdated(&mut c, late));
}

#[test]
fn one_client_keeps_a_node_id_that_two_have_after_a_restore() {
    let mut c = limited_host();
    enroll(&mut c, "db", 2, false);
    let rival = CredentialRequest { member: id(1), ..request("db", 2) };
    let mut restored = planned(&c, BindHost { host: (rival.clone(), Rivals::default()) });
    restored.retain(|op| op.key == key("host", "db"));
    let first = issue(&mut c, request("web", 1)).unwrap().credential.terms;
    c.apply(restored);
    let second = issue(&mut c, rival).unwrap().credential.terms;
    review(&mut c);
    let revoked = [first, second].map(|one| verifier(&c).is_revoked(one.id, &one.identity()));
    assert_ne!(revoked[0], revoked[1]);
}

#[test]
fn a_restored_cluster_can_limit_a_host_that_has_changed_its_binding_very_often() {
    let mut lost = limited_host();
    for n in 2..100 {
        issue(&mut lost, CredentialRequest { member: id(n), ..request("web", 1) }).unwrap();
    }
    let held = issue(&mut lost, request("web", 1)).unwrap().credential.terms;

    let mut restored = limited_host();
    issue(&mut restored, request("web", 1)).unwrap();
    assert!(verifier(&restored).allows(&held, "web"));
    let own = accessor(&restored, 1);
    allow(&mut restored, &own, r#"service "other""#);
    restored.apply(BindingReview::default().run(&restored.state, &restored.acls, NOW + 1000));
    assert!(!verifier(&restored).allows(&held, "web"));
}

#[test]
fn a_confined_host_starts_no_migration_after_a_snapshot_from_consul() {
    let mut c = limited_host();
    c.apply(vec![set(FIRST.into(), r#""consul""#)]);
    let sender = &Sender::new(false, Some(HostProof::new(&secret(1))), String::new());
    let request = ops::Operation::encode(ops::ReplaceMigrationToken { secret: vec![1] }, [0; 32]);
    let nobody = Who::default();
    for is_on in [false, true] {
        c.run(ops::SetEnforcement { is_on }).unwrap();
        assert!(c.acls.host(sender).is_some());
        let planned = plan(&PlanContext { sender, ..c.plan_context(&nobody, "") }, &request);
        assert_eq!(matches!(planned, Plan::Write(..)), !is_on);
    }
}

#[test]
fn a_new_node_id_voids_the_old_one_unless_that_is_alive() {
    let mut c = limited_host();
    let old = issue(&mut c, request("web", 1)).unwrap().credential.terms;
    let wiped = CredentialRequest { member: id(5), ..request("web", 1) };
    let original = Rivals { id_holder: None, name_holder: Some(id(1)) };
    assert_eq!(issue_among(&mut c, wiped.clone(), original), Err(409));
    let new = issue(&mut c, wiped).unwrap().credential.terms;
    assert_eq!([&old, &new].map(|terms| verifier(&c).allows(terms, "web")), [false, true]);
    remove(&mut c, "web");
    assert!(verifier(&c).is_revoked(new.id, &new.identity()));
}

#[test]
fn a_server_needs_the_ca_and_can_issue_the_same_by_itself() {
    let mut c = Cluster::new();
    enroll(&mut c, "s1", 1, true);
    // A rotation adds a CA with a later time, and a restore one with an earlier time.
    for (time, ca) in [(5, "first"), (9, "rotated"), (1, "restored")] {
        c.apply(vec![set(format!("{AGENT_CAS}{time}").into(), ca)]);
    }
    let with = |ca: Option<&str>| CredentialRequest { ca: ca.map(proof_of), ..request("s1", 1) };
    assert_eq!([None, Some("other")].map(|ca| issue(&mut c, with(ca))), [Err(403), Err(403)]);
    let asked = with(Some("rotated"));
    let approval = c.run(BindHost { host: (asked.clone(), Rivals::default()) }).unwrap();
    let cas = Vec::from_iter(c.state.own().tree(AGENT_CAS).map(|(k, ca)| (k.clone(), ca.clone())));
    let issued = approval.sign(&authority_of(&cas).unwrap(), &asked).unwrap();
    assert_eq!(self_issue("first", &secret(1), id(1), "s1", asked.key), Some(issued));
}

#[test]
fn an_old_credential_follows_the_policy_and_allows_nothing_while_its_host_is_expired() {
    let mut c = Cluster::new();
    enroll(&mut c, "web", 1, false);
    let wide = issue(&mut c, request("web", 1)).unwrap().credential.terms;
    let allowed = |c: &Cluster| ["web", "db"].map(|name| verifier(c).allows(&wide, name));
    assert_eq!(allowed(&c), [true, true]);
    let own = accessor(&c, 1);
    allow(&mut c, &own, r#"service "web""#);
    review(&mut c);
    assert_eq!(allowed(&c), [true, false]);
    expire(&mut c, "web");
    assert_eq!(allowed(&c), [false, false]);
    let mut returning = invite(&mut c, "web", 2, false);
    returning.host.0.token = secret(1);
    returning.host.0.is_returning = true;
    assert_eq!(c.run(returning), Ok(true));
    review(&mut c);
    assert_eq!(allowed(&c), [true, false]);
}

#[test]
fn a_host_whose_token_was_deleted_keeps_its_grants_and_its_place_in_dns() {
    let mut c = limited_host();
    granted(&mut c, 1, &["job-a"], &[7]);
    let old = issue(&mut c, request("web", 1)).unwrap().credential.terms;
    let (root, path) = (c.first(), format!("token/{{{}}}", accessor(&c, 1)));
    assert_eq!(c.ask(&root, "DELETE", &path, "").0, 200);
    renew(&mut c, "web", (1, 2), false);
    assert!(verifier(&c).allows(&old, "web"));
    assert_eq!(granted(&mut c, 2, &["job-a"], &[]), ["job-a"]);
    enroll(&mut c, "web", 3, false);
    assert_eq!(granted(&mut c, 3, &["job-a"], &[]), [""; 0], "that is another machine");
}

#[test]
fn an_expired_host_gets_its_grants_back_without_their_tokens() {
    let mut c = limited_host();
    assert_eq!(granted(&mut c, 1, &["job-a"], &[7]), ["job-a"]);
    expire(&mut c, "web");
    let mut returning = invite(&mut c, "web", 2, false);
    returning.host.0.token = secret(1);
    returning.host.0.is_returning = true;
    assert_eq!(c.run(returning), Ok(true));
    let own = accessor(&c, 1);
    allow(&mut c, &own, r#"service "web""#);
    assert_eq!(granted(&mut c, 1, &["job-a", "job-b"], &[]), ["job-a"]);
}

#[test]
fn a_grant_needs_its_token_once_and_ends_with_the_service() {
    let mut c = limited_host();
    assert_eq!(granted(&mut c, 1, &["job-a"], &[8]), [""; 0]);
    assert_eq!(granted(&mut c, 1, &["Job-A", "job-b", "db", "web"], &[7]), ["job-a", "job-b"]);
    c.apply(vec![delete(key("token", "job"))]);
    review(&mut c);
    renew(&mut c, "web", (1, 2), false);
    let own = accessor(&c, 2);
    allow(&mut c, &own, r#"service "web""#);
    let old = issue(&mut c, request("web", 2)).unwrap().grants;
    assert_eq!(granted(&mut c, 2, &["job-a", "job-c"], &[7]), ["job-a"]);
    let rules = verifier(&c).amendment(old[1].host, old[1].serial).unwrap().services.clone();
    assert_eq!(["web", "job-a", "job-b"].map(|name| rules.allows(name)), [true, true, false]);
}

#[test]
fn a_limit_ends_the_grants_that_its_preview_has_shown_and_no_receipt_revives_them() {
    let mut c = limited_host();
    c.apply(vec![
        set(key("policy", "admin"), json!({"id": "admin", "rules": "acl = \"write\""}).to_string()),
        set(
            key("token", "admin"),
            json!({"accessor": "admin", "secret": secret(9), "policies": ["admin"]}).to_string(),
        ),
    ]);
    let listed = |c: &mut Cluster| c.run(ListHosts { node: None }).unwrap().remove(0).grants;
    let jobs = ["job-gone", "job-gone-sidecar-proxy", "job-live", "job-new"];
    granted(&mut c, 1, &jobs[..3], &[7]);
    let services = ["web", "job-live"].map(String::from).into();
    let hosts = vec![ops::Announcer { node: "web".into(), member: None, services }];
    let limit = c.run(ops::PreviewLimits { hosts }).unwrap().remove(0);
    assert_eq!(limit.before, ["web", "+job-gone", "+job-live"]);
    assert_eq!(limit.after, ["web", "+job-live"]);

    granted(&mut c, 1, &jobs, &[7]);
    let last = issue(&mut c, request("web", 1)).unwrap();
    c.apply(vec![delete(key("token", "job"))]);
    review(&mut c);
    assert_eq!(listed(&mut c), ["job-gone", "job-live", "job-new"]);
    let body = json!({"Services": limit.services, "EndedGrants": limit.ended_grants}).to_string();
    let answer = c.send(&secret(9), "PUT", "/v1/quorate/host-limit/{}", "web", &body);
    assert_eq!(answer.0, 200, "{answer:?}");
    let allowed = jobs.map(|name| verifier(&c).allows(&last.credential.terms, name));
    assert_eq!(allowed, [false, false, true, true]);
    assert_eq!(recovered(&mut c, request("web", 1), &last), jobs[2..]);
    assert_eq!(granted(&mut c, 1, &jobs, &[7]), jobs[2..]);
    assert_eq!(listed(&mut c), jobs[2..]);
}

#[test]
fn a_token_counts_only_for_the_service_that_was_registered_with_it() {
    let mut c = limited_host();
    let services = Some(["job-a", "job-b"].map(String::from).into());
    let tokens = [("job-b".to_owned(), secret(7))].into();
    let asked = CredentialRequest { services, tokens, ..request("web", 1) };
    let grants = issue(&mut c, asked).unwrap().grants;
    assert_eq!(Vec::from_iter(grants.into_iter().map(|grant| grant.service)), ["job-b"]);
}

#[test]
fn the_leader_withdraws_a_grant_when_a_role_of_its_token_is_narrowed() {
    let mut c = limited_host();
    granted(&mut c, 1, &["job-a", "job-b"], &[7]);
    let mut review = BindingReview::default();
    assert_eq!(review.run(&c.state, &c.acls, NOW), []);
    allow(&mut c, "jobs", r#"service "job-a""#);
    review.note(&key("policy", "jobs"));
    let lost = review.run(&c.state, &c.acls, NOW);
    assert_eq!(review.run(&c.state, &c.acls, NOW), lost);
    c.apply(lost);
    let (_, amendment) = verifier(&c).amendments.pop_first().unwrap();
    assert_eq!(["job-a", "job-b"].map(|name| amendment.services.allows(name)), [true, false]);
    assert_eq!(granted(&mut c, 1, &["job-a", "job-b"], &[]), ["job-a"]);
    allow(&mut c, "jobs", r#"service_prefix "job-""#);
    assert_eq!(granted(&mut c, 1, &["job-a", "job-b", "job-c"], &[]), ["job-a", "job-b"]);
}

#[test]
fn a_withdrawn_grant_does_not_return_after_its_service_was_removed() {
    for is_removed in [false, true] {
        let mut c = limited_host();
        assert_eq!(granted(&mut c, 1, &["job-a"], &[7]), ["job-a"]);
        allow(&mut c, "jobs", r#"service "other""#);
        review(&mut c);
        if is_removed {
            let remove = vec!["job-a".into()];
            let edit = ops::ListEdit { node: "web".into(), remove, ..ops::ListEdit::default() };
            c.run(ops::EditList { edit }).unwrap();
        }
        allow(&mut c, "jobs", r#"service_prefix "job-""#);
        review(&mut c);
        assert_eq!(granted(&mut c, 1, &["job-a"], &[]).is_empty(), is_removed);
    }
}

#[test]
fn a_grant_outlasts_the_policy_of_a_later_instance() {
    let mut c = limited_host();
    allow(&mut c, "canary", r#"service "job-a""#);
    let token = json!({ "accessor": "later", "secret": secret(8), "policies": ["canary"] });
    c.apply(vec![set(key("token", "later"), token.to_string())]);
    granted(&mut c, 1, &["job-a"], &[7]);
    granted(&mut c, 1, &["job-a"], &[8]);
    for (policy, left) in [("canary", 1), ("jobs", 0)] {
        allow(&mut c, policy, r#"service "other""#);
        review(&mut c);
        assert_eq!(granted(&mut c, 1, &["job-a"], &[]).len(), left);
    }
}

/// The last answer of a lost Raft log, in which the host has got `job-a` and `job-b`.
fn lost_answer() -> Issued {
    let mut lost = limited_host();
    granted(&mut lost, 1, &["job-a", "job-b"], &[7]);
    issue(&mut lost, request("web", 1)).unwrap()
}

/// The grants after a request that shows the receipt in `last`.
fn recovered(c: &mut Cluster, request: CredentialRequest, last: &Issued) -> Vec<String> {
    c.apply(vec![set(format!("{AGENT_CAS}1").into(), "CA")]);
    let issued = issue(c, CredentialRequest { held: last.held(), ..request }).unwrap();
    issued.grants.into_iter().map(|grant| grant.service).collect()
}

#[test]
fn the_grants_of_a_lost_log_return_once_and_follow_their_tokens() {
    let last = lost_answer();
    for host in ["unbound", "bound", "amended"] {
        let mut c = limited_host();
        if host != "unbound" {
            issue(&mut c, request("web", 1)).unwrap();
        }
        if host == "amended" {
            let own = accessor(&c, 1);
            allow(&mut c, &own, r#"service "shop""#);
            review(&mut c);
        }
        assert_eq!(recovered(&mut c, request("web", 1), &last), ["job-a", "job-b"], "{host}");
        allow(&mut c, "jobs", r#"service "job-a""#);
        review(&mut c);
        let terms = &last.credential.terms;
        assert_eq!(["job-a", "job-b"].map(|name| verifier(&c).allows(terms, name)), [true, false]);
        granted(&mut c, 1, &[], &[]);
        assert_eq!(recovered(&mut c, request("web", 1), &last), [""; 0], "{host}");
    }
}

#[test]
fn a_receipt_counts_only_unchanged_and_for_its_own_machine() {
    let last = lost_answer();
    let mut changed = last.clone();
    changed.grants[0].service = "job-c".into();
    let mut c = limited_host();
    assert_eq!(recovered(&mut c, request("web", 1), &changed), [""; 0]);
    let heir = |node| CredentialRequest { member: id(1), ..request(node, 2) };
    remove(&mut c, "web");
    enroll(&mut c, "web", 2, false);
    assert_eq!(recovered(&mut c, heir("web"), &last), [""; 0], "its host was removed");
    // The snapshot lacks the host, which joins again.
    for (asked, count) in [(heir("web"), 2), (heir("db"), 0), (request("web", 2), 0)] {
        let mut c = Cluster::new();
        enroll(&mut c, &asked.node, 2, false);
        assert_eq!(recovered(&mut c, asked, &last).len(), count);
    }
}

#[test]
fn an_expired_host_cannot_use_its_old_receipt_with_a_new_secret() {
    let mut c = limited_host();
    granted(&mut c, 1, &["job-a"], &[7]);
    let last = issue(&mut c, request("web", 1)).unwrap();
    expire(&mut c, "web");
    let mut returning = invite(&mut c, "web", 2, false);
    returning.host.0.is_returning = true;
    c.run(returning).unwrap();
    let asked = CredentialRequest { member: id(1), ..request("web", 2) };
    assert_eq!(recovered(&mut c, asked, &last), [""; 0]);
}

#[test]
fn a_forgotten_host_stays_out_and_a_host_that_was_off_stays_in() {
    for is_expired in [false, true] {
        let mut c = Cluster::new();
        let [off, gone] = [("off", 1), ("gone", 2)].map(|(node, n)| {
            enroll(&mut c, node, n, false);
            issue(&mut c, request(node, n)).unwrap().credential.terms
        });
        let (prefix, later) = if is_expired {
            expire(&mut c, "gone");
            ("enrolled/h/", r#"{"revocation": {"is_ephemeral": true}}"#)
        } else {
            remove(&mut c, "gone");
            (PREFIX, r#"{"index": 1000}"#)
        };
        c.apply((0..MAX_REVOCATIONS).map(|n| set(format!("{prefix}{n}").into(), later)).collect());
        for upkeep in [keep_revoked, forget_excess].repeat(12) {
            c.apply(upkeep(&c.state, &c.acls));
            let verifier = c.acls.verifier(authority().public());
            assert_eq!([&off, &gone].map(|terms| verifier.allows(terms, "web")), [true, false]);
        }
        enroll(&mut c, "new", 3, false);
        let new = issue(&mut c, request("new", 3)).unwrap().credential.terms;
        let verifier = verifier(&c);
        assert!(verifier.revoked.is_empty() && verifier.amendments.keys().eq([&off.host]));
        let allowed = [&off, &gone, &new].map(|terms| verifier.allows(terms, "web"));
        assert_eq!(allowed, [true, false, true]);
    }
}

#[test]
fn the_credential_of_a_replaced_token_ends_after_a_handover_or_with_its_host() {
    for is_removed in [false, true] {
        let mut c = limited_host();
        let old = issue(&mut c, request("web", 1)).unwrap().credential.terms;
        renew(&mut c, "web", (1, 2), false);
        assert_eq!(issue(&mut c, request("web", 1)), Err(403));
        assert_eq!(crate::manage::end_handovers(&c.state, &c.acls, NOW + 14_999), []);
        assert!(verifier(&c).allows(&old, "web"));
        if is_removed {
            remove(&mut c, "web");
        } else {
            c.apply(crate::manage::end_handovers(&c.state, &c.acls, NOW + 15_000));
        }
        assert!(verifier(&c).is_revoked(old.id, &old.identity()));
    }
}

#[test]
fn the_largest_answer_fits_into_a_message() {
    let mut c = limited_host();
    let own = accessor(&c, 1);
    let rules = Vec::from_iter((0..100).map(|n| format!("service \"{n:060}\"")));
    allow(&mut c, &own, &rules.join(" { policy = \"write\" }\n"));
    let names = Vec::from_iter((0..MAX_GRANTS).map(|n| format!("job-{n:040}")));
    let names = Vec::from_iter(names.iter().map(String::as_str));
    assert_eq!(granted(&mut c, 1, &names, &[7]).len(), MAX_GRANTS);
    let issued = issue(&mut c, request("web", 1)).unwrap();
    assert!(json!(issued.held()).to_string().len() < 24 << 10);
    assert!(json!(ops::Binary(issued)).to_string().len() < 60 << 10);
}

#[test]
fn grants_complete_a_large_policy_up_to_their_limit() {
    let mut c = limited_host();
    let names = Vec::from_iter((0..1000).map(|n| format!("service-{n:04}")));
    let rules = Vec::from_iter(names.iter().map(|name| format!("service {name:?}")));
    let own = accessor(&c, 1);
    allow(&mut c, &own, &rules.join(" { policy = \"write\" }\n"));
    let names = Vec::from_iter(names.iter().map(String::as_str));
    assert_eq!(granted(&mut c, 1, &[names[0], names[999]], &[]), [names[999]]);
    assert_eq!(granted(&mut c, 1, &names, &[]).len(), MAX_GRANTS);
    let issued = issue(&mut c, request("web", 1)).unwrap();
    assert!(json!(ops::Binary(issued)).to_string().len() < usize::from(u16::MAX));
}

/// Whether the leader would sign for the agent with the secret `sender`, and the token `caller`.
fn signs(c: &Cluster, [sender, caller]: [u8; 2], service: &str) -> bool {
    let sender = &Sender::new(false, Some(HostProof::new(&secret(sender))), String::new());
    let who = c.acls.who(&secret(caller), NOW).unwrap();
    let sign = ops::SignLeaf { service: service.into(), key: vec![1], host: None };
    let request = ops::Operation::encode(sign, [0; 32]);
    matches!(plan(&PlanContext { sender, ..c.plan_context(&who, "") }, &request), Plan::Ask(_))
}

#[test]
fn a_grant_gives_its_host_a_certificate_only_while_its_token_allows_that() {
    let ends: [fn(&mut Cluster); 2] = [
        |c| c.apply(vec![delete(key("token", "job"))]),
        |c| allow(c, "jobs", r#"service "other""#),
    ];
    for end in ends {
        let mut c = limited_host();
        enroll(&mut c, "db", 2, false);
        let other = accessor(&c, 2);
        allow(&mut c, &other, r#"service "db""#);
        assert_eq!(granted(&mut c, 1, &["job-a", "job-b.node"], &[7]).len(), 2);
        assert!(signs(&c, [1, 1], "Job-A"));
        assert!(!signs(&c, [1, 1], "job-c"), "it has no grant");
        assert!(!signs(&c, [1, 1], "job-b.node"), "that is the identity of a host");
        assert!([[2, 1], [1, 2], [2, 2]].iter().all(|pair| !signs(&c, *pair, "job-a")));
        end(&mut c);
        assert!(!signs(&c, [1, 1], "job-a"));
    }
}
