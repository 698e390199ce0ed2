//! How hosts enroll, and what the cluster keeps about removed ones.

mod credentials;
mod lists;
mod rekeying;
mod restores;
mod transitions;

use quorate_core::NodeId;

use super::*;
use crate::{
    access::revocations::{self, MAX_REVOCATIONS, PREFIX, Reason, Revocation, SAVED},
    manage::ops::{
        ConfirmServer, CreateInvitation, EnrollHost, FindHost, HoldRotation, ListHosts,
        ReadRotation, Refusal, ReleaseRotation, RemoveHost, ReportAlias, RequestRotation,
        ServerReport, proof_of,
    },
    state::{AGENT_CAS, set},
};

pub(super) fn secret(n: u8) -> String {
    format!("{n:08}-0000-4000-8000-000000000000")
}

/// Invites a host that is not alive. Its token has the secret `n`, and that of a server the next.
pub(super) fn invite(c: &mut Cluster, node: &str, n: u8, is_server: bool) -> EnrollHost {
    let terms = InvitationTerms { is_server, ttl_ms: 1000, uses: Some(1), services: Vec::new() };
    let invitation = format!("invitation {n}");
    c.run(CreateInvitation::new(&invitation, terms)).unwrap();
    let host = HostRequest {
        node: node.into(),
        token: secret(n),
        management: is_server.then(|| secret(n + 1)),
        invitation: Some(invitation),
        is_returning: false,
    };
    EnrollHost {
        host: (host, Some(false)),
        former: None,
        obstacle: None,
        member: None,
        rival: None,
        renamed: None,
        elsewhere: None,
    }
}

/// Returns whether it has replaced no other host.
pub(super) fn enroll(c: &mut Cluster, node: &str, n: u8, is_server: bool) -> bool {
    let request = invite(c, node, n, is_server);
    c.run(request).unwrap()
}

/// The server with the secret `n` reports its node ID and its initial management token.
fn confirm(c: &mut Cluster, n: u8, id: NodeId, initial: Option<u8>) {
    c.apply(vec![set(format!("{AGENT_CAS}1").into(), "CA")]);
    let (node_id, initial) = (id.to_string(), initial.map(secret));
    let report = ServerReport {
        node_id,
        cluster: None,
        ca: proof_of("CA"),
        initial,
        protocol: None,
        federates: false,
    };
    assert_eq!(c.run_as(&secret(n), ConfirmServer { report }), Ok(true));
}

fn remove(c: &mut Cluster, node: &str) {
    assert_eq!(c.run(RemoveHost { node: node.into(), keys: None }), Ok(true));
}

fn evict(c: &mut Cluster, node: &str) {
    assert_eq!(c.run(RemoveHost { node: node.into(), keys: Some("7".into()) }), Ok(true));
}

fn accessor(c: &Cluster, n: u8) -> String {
    c.acls.accessor(&secret(n)).unwrap().to_owned()
}

/// The writes of a request that is still on its way through the Raft log.
fn planned(c: &Cluster, operation: impl ops::Operation) -> Vec<Op> {
    let who = Who::unrestricted();
    match plan(&c.plan_context(&who, ""), &operation.encode([0; 32])) {
        Plan::Write(ops, _) => ops,
        other => panic!("{other:?}"),
    }
}

/// Whether the state machine refuses `ops`, so that the leader plans their request again.
fn is_outdated(c: &mut Cluster, ops: Vec<Op>) -> bool {
    c.index += 1;
    let (outcome, _) = c.state.apply(c.index, Command::Own(ops));
    matches!(outcome, Outcome::Refused(_))
}

#[test]
fn only_one_of_two_concurrent_enrollments_gets_a_name() {
    let mut c = Cluster::new();
    // The name is free at first, and then that of a failed host.
    for n in [1, 3] {
        let slow = invite(&mut c, "WEB", n, false);
        let late = planned(&c, slow);
        enroll(&mut c, "web", n + 1, false);
        assert!(is_outdated(&mut c, late));
    }
}

#[test]
fn a_host_that_replaces_another_one_revokes_only_the_token_of_that_one() {
    let mut c = Cluster::new();
    assert!(enroll(&mut c, "web", 1, false));
    assert!(c.acls.revoked().by_accessor.is_empty());
    let old = accessor(&c, 1);
    assert!(!enroll(&mut c, "web", 2, false));
    assert!(!c.acls.has_token(&old) && c.acls.policy_name(&old).is_none());
    assert_eq!([1, 2].map(|n| c.acls.revoked().reason(&secret(n))), [Some(Reason::Removed), None]);
    assert!(c.acls.who(&secret(2), NOW).unwrap().may(Kind::Node, "web", Access::Write));
}

#[test]
fn under_enforcement_a_group_takes_a_name_of_another_group_only_with_its_address() {
    for (is_on, is_widened, successor, has_address, is_replaced) in [
        (true, false, "web", false, false),
        (true, false, "web", true, true),
        (false, false, "web", false, true),
        (true, false, "next db", false, true),
        (true, true, "next db", false, false),
        (true, true, "db", false, true),
    ] {
        let mut c = Cluster::new();
        for (secret, service) in [("db", "db"), ("next db", "db"), ("web", "web")] {
            let services = vec![service.into()];
            let terms = InvitationTerms { is_server: false, ttl_ms: 1000, uses: None, services };
            c.run(CreateInvitation::new(secret, terms)).unwrap();
        }
        let join = |c: &mut Cluster, n, invitation: &str| {
            let mut request = invite(c, "vm", n, false);
            request.host.0.invitation = Some(invitation.into());
            request.elsewhere = (!has_address).then(|| "10.0.0.1".into());
            c.run(request).map_err(|e| e.status())
        };
        assert_eq!(join(&mut c, 1, "db"), Ok(true));
        c.run(ops::SetEnforcement { is_on }).unwrap();
        if is_widened {
            let id = accessor(&c, 1);
            let rules = r#"service_prefix "db" { policy = "write" }"#.into();
            let policy = Policy { id: id.clone(), rules, ..Policy::default() };
            c.apply(vec![set(key("policy", &id), serde_json::to_vec(&policy).unwrap())]);
        }
        let due = if is_replaced { Ok(false) } else { Err(409) };
        assert_eq!(join(&mut c, 2, successor), due, "{is_on} {is_widened} {successor}");
    }
}

#[test]
fn a_member_without_a_token_gives_up_its_name_once_the_enrolled_host_has_asked_for_it() {
    let mut c = Cluster::new();
    enroll(&mut c, "web", 1, false);
    let mut ask = |n: u8, member: Option<&str>, rival: Option<&str>| {
        let (node, token) = ("web".into(), secret(n));
        let host = HostRequest { node, token, is_returning: true, ..HostRequest::default() };
        let [member, rival] = [member, rival].map(|id| id.map(String::from));
        let host = (host, Some(true));
        let request = EnrollHost {
            host,
            former: None,
            obstacle: None,
            member,
            rival,
            renamed: None,
            elsewhere: None,
        };
        c.run(request).map_err(|e| e.status())
    };
    assert_eq!([ask(3, None, Some("old")), ask(2, Some("old"), None)], [Err(403), Err(403)]);
    assert_eq!(ask(1, None, Some("old")), Ok(true));
    assert_eq!([ask(2, Some("old"), None), ask(2, Some("new"), None)], [Err(410), Err(403)]);
    // The host itself may have another address for its connections.
    assert_eq!(ask(1, Some("old"), None), Ok(true));
}

#[test]
fn no_host_enrolls_in_a_datacenter_without_acls() {
    let mut c = Cluster::new();
    let request = invite(&mut c, "web", 1, false);
    c.apply(vec![delete(key("switch", ""))]);
    assert_eq!(
        c.run(request),
        Err(Refusal::Failed("this datacenter has no ACLs of its own".into()))
    );
}

#[test]
fn a_host_does_not_get_the_id_of_another_token_or_policy() {
    for (kind, body) in [("token", "{}"), ("policy", WRITES_A)] {
        let mut c = Cluster::new();
        let (root, request) = (c.first(), invite(&mut c, "web", 1, false));
        assert_eq!(c.ask(&root, "PUT", kind, body).0, 200);
        // The same random bytes again.
        c.random -= 1;
        let refusal = c.run(request).unwrap_err().to_string();
        assert!(refusal.contains("is in use"), "{kind}: {refusal}");
    }
}

#[test]
fn a_server_owns_its_earlier_initial_tokens_until_they_are_deleted() {
    let (mut c, id) = (Cluster::new(), NodeId::from_random([1; 16]));
    let delete_token = |c: &mut Cluster, n| c.apply(vec![delete(key("token", &accessor(c, n)))]);
    enroll(&mut c, "db", 1, true);
    delete_token(&mut c, 2);
    (3..=5).for_each(|n| confirm(&mut c, 1, id, Some(n)));
    delete_token(&mut c, 3);
    confirm(&mut c, 1, id, Some(6));
    let host = EnrolledHost::of(c.state.own().get(&key("host", "db")).unwrap());
    assert_eq!(host.former, [4, 5].map(|n| accessor(&c, n)));
    remove(&mut c, "db");
    assert!((4..=6).all(|n| c.acls.who(&secret(n), NOW).is_none()));
}

#[test]
fn a_first_server_without_its_host_token_owns_its_management_token_after_a_restore() {
    let mut c = Cluster::new();
    let root = c.first();
    let (token, management) = (secret(1), Some(root.clone()));
    let host = HostRequest { node: "db".into(), token, management, ..HostRequest::default() };
    let request = || EnrollHost {
        host: (host.clone(), None),
        former: None,
        obstacle: None,
        member: None,
        rival: None,
        renamed: None,
        elsewhere: None,
    };
    assert_eq!(c.run_as(&root, request()), Ok(true));
    let id = accessor(&c, 1);
    assert_eq!(c.ask(&root, "DELETE", &format!("token/{{{id}}}"), "").0, 200);
    assert!(matches!(c.run_as(&root, request()), Err(Refusal::Denied(_))));

    c.apply(vec![delete(key("host", "db")), delete(key("policy", &id))]);
    assert!(matches!(c.run(request()), Err(Refusal::Denied(_))));
    assert_eq!(c.run_as(&root, request()), Ok(true));
    assert!(!c.acls.has_token(&id) && c.acls.who(&secret(1), NOW).is_none());
    remove(&mut c, "db");
    assert!(c.acls.who(&root, NOW).is_none());
}

#[test]
fn a_removed_server_counts_as_that_until_it_enrolls_as_a_server_again() {
    let [old, new] = [1, 2].map(|n| NodeId::from_random([n; 16]));
    for (is_server, reported, stays_removed) in [
        (false, None, true),
        (true, None, false),
        (true, Some(old), false),
        (true, Some(new), true),
    ] {
        let mut c = Cluster::new();
        let is_removed = |c: &Cluster| is_removed_server(&c.state, &c.acls, old);
        enroll(&mut c, "db", 1, true);
        confirm(&mut c, 1, old, None);
        assert!(!is_removed(&c));
        remove(&mut c, "db");
        assert!(is_removed(&c));
        enroll(&mut c, "db", 3, is_server);
        if let Some(id) = reported {
            confirm(&mut c, 3, id, None);
        }
        assert_eq!(is_removed(&c), stays_removed, "{is_server} {reported:?}");
    }
}

/// The oldest ones go first when there are too many.
#[test]
fn a_revocation_has_a_higher_index_than_all_earlier_ones() {
    let mut c = Cluster::new();
    let [first, second] = [1, 2].map(|n| {
        enroll(&mut c, "web", n, false);
        let id = accessor(&c, n);
        remove(&mut c, "web");
        c.acls.revoked().by_accessor[&id].index
    });
    assert!(first < second, "{first} {second}");
}

#[test]
fn restored_revocations_join_those_of_the_cluster_up_to_the_limit() {
    let (mut cluster, count) = (Cluster::new(), MAX_REVOCATIONS as u64 + 1000);
    let entry = |index: u64| {
        let one = Revocation { index, hash: index.to_string(), ..Revocation::default() };
        // Only the snapshot has every other one.
        put(revocations::keys(&format!("{index:05}"))[index as usize % 2].clone(), &one, None)
    };
    cluster.apply((0..count).map(entry).collect());
    for _ in 0..20 {
        cluster.apply(keep_revoked(&cluster.state, &cluster.acls));
    }
    assert!(keep_revoked(&cluster.state, &cluster.acls).is_empty());
    for prefix in [PREFIX, SAVED] {
        let kept = cluster.state.own().tree(prefix).map(|(key, _)| key[prefix.len()..].parse());
        assert!(kept.eq((1000..count).map(Ok)), "{prefix}");
    }
    assert_eq!(cluster.acls.revoked().by_accessor.len(), MAX_REVOCATIONS);
}

/// The host with the secret `old` enrolls as `node` with the secret `new`, as a server would ask.
fn renew(c: &mut Cluster, node: &str, (old, new): (u8, u8), is_server: bool) {
    let found = c.run(FindHost { tag: revocations::host_tag(&secret(old)) }).unwrap();
    let (former, renamed) = (Some(proof_of(&secret(old))), found.map(|(name, _)| name));
    let request = EnrollHost { former, renamed, ..invite(c, node, new, is_server) };
    assert_eq!(c.run(request), Ok(true));
}

#[test]
fn a_rename_revokes_the_old_tokens_even_if_one_is_deleted_or_a_restore_has_dropped_them() {
    for loss in ["none", "deleted", "dropped"] {
        let mut c = Cluster::new();
        let root = c.first();
        enroll(&mut c, "old", 1, true);
        let ids = [1, 2].map(|n| accessor(&c, n));
        if loss == "deleted" {
            assert_eq!(c.ask(&root, "DELETE", &format!("token/{{{}}}", ids[0]), "").0, 200);
        } else if loss == "dropped" {
            c.apply(crate::manage::remember_hosts(&c.state, &c.acls));
            let tokens = ids.iter().map(|id| key("token", id));
            c.apply(tokens.chain([key("host", "old")]).map(delete).collect());
        }
        renew(&mut c, "new", (1, 3), true);
        let reasons = [1, 2, 3].map(|n| c.acls.revoked().reason(&secret(n)));
        assert_eq!(reasons, [Some(Reason::Renewed), Some(Reason::Renewed), None], "{loss}");
        assert!(c.state.own().get(&key("host", "old")).is_none(), "{loss}");
    }
}

#[test]
fn new_secrets_keep_the_rules_that_an_operator_has_added() {
    let rules = |node: &str, services: &str| {
        let own =
            ["agent", "node", "session"].map(|k| format!(r#"{k} "{node}" {{ policy = "write" }}"#));
        own.concat()
            + services
            + r#"node_prefix "" { policy = "read" } operator = "read" mesh = "read"
            key_prefix "A\"\u0024{\n" { policy = "list" } service "db" { policy = "deny" }
            service "x1" { policy = "write" } service "a" { policy = "write", intentions = "write" }
            service_prefix "x" { policy = "read", intentions = "write" }"#
    };
    let mut c = Cluster::new();
    let root = c.first();
    enroll(&mut c, "old", 1, false);
    let limit = r#"service_prefix "" { policy = "read" } service "web" { policy = "write" }"#;
    let body = serde_json::json!({"Name": "edited", "Rules": rules("old", limit)}).to_string();
    assert_eq!(c.ask(&root, "PUT", &format!("policy/{{{}}}", accessor(&c, 1)), &body).0, 200);
    renew(&mut c, "new", (1, 2), false);
    let due = crate::access::Rules::parse(&rules("new", limit));
    assert_eq!(c.acls.rules_of(&accessor(&c, 2)), Some(&due.unwrap()));

    for (n, loss) in (2..).zip(["token", "record", "disk"]) {
        let id = accessor(&c, n);
        if loss == "token" {
            assert_eq!(c.ask(&root, "DELETE", &format!("token/{{{id}}}"), "").0, 200);
        } else if loss == "record" {
            c.apply(crate::manage::remember_hosts(&c.state, &c.acls));
            c.apply([key("token", &id), key("policy", &id), key("host", "new")].map(delete).into());
        }
        match loss {
            "disk" => assert!(!enroll(&mut c, "new", n + 1, false)),
            _ => renew(&mut c, "new", (n, n + 1), false),
        }
        let left = c.acls.rules_of(&accessor(&c, n + 1)).unwrap();
        assert_eq!(left.of(Kind::Service, "db"), Some(Access::Deny), "{loss}");
        assert!(!left.allows_some(Kind::Key, Access::Read), "{loss}");
    }
    remove(&mut c, "new");
    enroll(&mut c, "new", 9, false);
    assert!(c.acls.who(&secret(9), NOW).unwrap().may(Kind::Service, "db", Access::Write));
}

#[test]
fn the_eviction_of_a_pruned_host_notes_the_gossip_keys_that_it_has() {
    let mut c = Cluster::new();
    enroll(&mut c, "web", 1, false);
    remove(&mut c, "web");
    assert!(c.acls.revoked().key_holders(&[7].into()).is_empty());
    assert_eq!(c.run(RemoveHost { node: "web".into(), keys: Some("7".into()) }), Ok(true));
    remove(&mut c, "web");
    assert_eq!(c.acls.revoked().key_holders(&[7].into()), ["web".to_owned()].into());
}

#[test]
fn the_services_of_a_host_follow_all_policies_and_identities_of_its_token() {
    let mut c = Cluster::new();
    let admin = c.first();
    enroll(&mut c, "web", 1, false);
    let rules = r#"service_prefix \"\" { policy = \"deny\" } service \"a\" { policy = \"read\" }"#;
    c.get(&admin, "PUT", "policy", &format!(r#"{{"Name": "a", "Rules": "{rules}"}}"#), "ID");
    let id = accessor(&c, 1);
    let grants = format!(
        r#"{{"Local": true, "Policies": [{{"ID": "{id}"}}, {{"Name": "a"}}],
            "ServiceIdentities": [{{"ServiceName": "db"}}]}}"#
    );
    c.get(&admin, "PUT", &format!("token/{{{id}}}"), &grants, "AccessorID");
    assert_eq!(c.run(ListHosts { node: None }).unwrap()[0].services, ["db"]);
    let rules = r#"service "a" { policy = "read" } service_prefix "b" { policy = "deny" }"#.into();
    let other = c.acls.policies().find(|policy| policy.name == "a").unwrap().clone();
    let key = key("policy", &other.id);
    c.apply(vec![set(key, serde_json::to_vec(&Policy { rules, ..other }).unwrap())]);
    assert_eq!(c.run(ListHosts { node: None }).unwrap()[0].services, ["*", "!b*", "!a", "db"]);
}

#[test]
fn one_rotation_has_the_lease_until_it_releases_it_or_stops_renewing_it() {
    let mut c = Cluster::new();
    enroll(&mut c, "web", 1, false);
    let hold = |c: &mut Cluster, holder| c.run(HoldRotation { holder }).unwrap();
    assert_eq!([1, 2, 1].map(|holder| hold(&mut c, holder)), [true, false, true]);
    assert!(matches!(c.run_as(&secret(1), HoldRotation { holder: 1 }), Err(Refusal::Denied(_))));
    assert!(matches!(c.run_as(&secret(1), ReleaseRotation { holder: 1 }), Err(Refusal::Denied(_))));
    for (holder, is_free) in [(2, false), (1, true)] {
        c.run(ReleaseRotation { holder }).unwrap();
        assert_eq!(hold(&mut c, 3), is_free);
    }
    for (renewed, is_free) in [(NOW - 14_999, false), (NOW - 15_000, true), (NOW + 15_000, true)] {
        let lease = format!(r#"{{"holder": 1, "renewed": {renewed}}}"#);
        c.apply(vec![set("key-rotation".into(), lease)]);
        assert_eq!(hold(&mut c, 2), is_free);
    }
}

#[test]
fn an_eviction_ends_only_with_a_rotation_that_has_begun_after_it() {
    let mut c = Cluster::new();
    enroll(&mut c, "db", 1, true);
    enroll(&mut c, "web", 3, false);
    let request = |evicted: &str| RequestRotation { evicted: Some(evicted.into()) };
    assert!(matches!(c.run_as(&secret(3), request("db")), Err(Refusal::Denied(_))));
    assert!(matches!(c.run_as(&secret(3), ReadRotation {}), Err(Refusal::Denied(_))));
    evict(&mut c, "db");
    evict(&mut c, "web");
    assert_eq!(["DB", "web", "other"].map(|node| c.run(request(node)).unwrap()), [1, 2, 3]);

    let mut rotation = c.run(ReadRotation {}).unwrap();
    assert_eq!(Vec::from_iter(rotation.evictions.iter().map(|one| one.server)), [true, false]);
    rotation.complete(1);
    assert!(rotation.eviction("db").is_none() && rotation.eviction("web").is_some());
    for (request, obstacle) in [(2, None), (3, Some("a voter"))] {
        rotation.block(request, "a voter");
        assert_eq!(rotation.obstacle.as_deref(), obstacle);
    }
    rotation.complete(3);
    assert!(!rotation.is_pending() && rotation.evictions.is_empty() && rotation.obstacle.is_none());
}

#[test]
fn an_eviction_names_the_member_of_a_renamed_host_even_if_it_is_repeated() {
    let mut c = Cluster::new();
    enroll(&mut c, "web", 1, false);
    let member = NodeId::from_random([1; 16]);
    assert_eq!(c.run_as(&secret(1), ReportAlias { member }), Ok(true));
    for _ in 0..2 {
        evict(&mut c, "web");
        let rotation = c.run(ReadRotation {}).unwrap();
        assert_eq!(rotation.eviction("web").unwrap().alias, Some(member.to_string()));
    }
}

fn expire(c: &mut Cluster, node: &str) {
    let entry = c.state.own().get(&key("host", node)).unwrap();
    let credentials = EnrolledHost::of(entry).credential_keys().map(|key| c.state.own().get(&key));
    c.apply(EnrolledHost::expiry(entry, credentials));
}

#[test]
fn an_expired_host_enrolls_again_with_its_secret_until_it_is_removed_or_replaced() {
    let ends: [fn(&mut Cluster); 2] = [|c| remove(c, "web"), |c| _ = enroll(c, "web", 9, false)];
    for end in ends {
        let mut c = Cluster::new();
        enroll(&mut c, "web", 1, false);
        for (n, rules) in [(2, r#"service "db" { policy = "deny" }"#), (3, "")] {
            let id = accessor(&c, 1);
            let all = format!(r#"service_prefix "" {{ policy = "write" }} {rules}"#);
            let policy = Policy { id: id.clone(), rules: all, ..Policy::default() };
            c.apply(vec![set(key("policy", &id), serde_json::to_vec(&policy).unwrap())]);
            expire(&mut c, "web");
            assert!(c.acls.who(&secret(1), NOW).is_none());
            let mut again = invite(&mut c, "web", n, false);
            (again.host.0.token, again.host.0.is_returning) = (secret(1), true);
            assert_eq!(c.run(again), Ok(true));
            let who = c.acls.who(&secret(1), NOW).unwrap();
            assert_eq!(who.may(Kind::Service, "db", Access::Write), rules.is_empty());
        }
        expire(&mut c, "web");
        end(&mut c);
        assert_eq!(c.acls.revoked().reason(&secret(1)), Some(Reason::Removed));
    }
}

#[test]
fn expired_hosts_displace_no_host_that_a_restore_has_dropped() {
    let mut c = Cluster::new();
    for n in 0..=MAX_REVOCATIONS {
        let one = format!(r#"{{"revocation": {{"is_ephemeral": {}}}}}"#, n > 0);
        c.apply(vec![set(format!("enrolled/h/{n}").into(), one)]);
    }
    assert_eq!(forget_excess(&c.state, &c.acls), [delete("enrolled/h/1".into())]);
}
