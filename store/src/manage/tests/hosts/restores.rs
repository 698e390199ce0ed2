//! What the restore of a snapshot does to enrolled hosts.

use super::*;
use crate::state::{ADDS_HOSTS, KEEPS_HOSTS};

pub(super) fn save(c: &Cluster) -> Vec<u8> {
    c.state.public().to_bytes()
}

/// Restores a snapshot, without the repairs that a leader would make afterwards.
pub(super) fn restore(c: &mut Cluster, snapshot: &[u8], flags: u64) {
    c.index += 1;
    let command = Command::Restore { offset: flags, part: snapshot.to_vec().into(), is_last: true };
    assert_eq!(command.since(), crate::versions::WHOLE_RESTORES);
    assert_eq!(c.state.apply(c.index, command).0, Outcome::Done);
    c.acls = AclState::new("dc1");
    for (key, entry) in c.state.own().tree("acl/").chain(c.state.own().tree(PREFIX)) {
        c.acls.set(key, &entry.value);
    }
}

/// The numbers of the secrets that have a stored token.
fn stored(c: &Cluster) -> Vec<u8> {
    (1..30).filter(|n| c.acls.has_hash(&crate::access::records::hash(&secret(*n)))).collect()
}

fn hosts(c: &mut Cluster) -> Value {
    serde_json::json!(c.run(ListHosts { node: None }).unwrap())
}

/// An empty cluster, whose IDs differ from those of a [`Cluster::new`].
fn another_cluster() -> Cluster {
    Cluster { random: 64, ..Cluster::new() }
}

#[test]
fn a_restore_changes_no_host_that_the_cluster_knows() {
    for flags in [KEEPS_HOSTS, KEEPS_HOSTS | ADDS_HOSTS] {
        let mut c = Cluster::new();
        let root = c.first();
        let names = ["same", "removed", "replaced", "renewed", "renamed", "expired", "deleted"];
        for (n, node) in (1..).zip(names) {
            enroll(&mut c, node, n, false);
        }
        let snapshot = save(&c);
        remove(&mut c, "removed");
        enroll(&mut c, "replaced", 13, false);
        renew(&mut c, "renewed", (4, 14), false);
        renew(&mut c, "other-name", (5, 15), false);
        expire(&mut c, "expired");
        assert_eq!(c.ask(&root, "DELETE", &format!("token/{{{}}}", accessor(&c, 7)), "").0, 200);
        enroll(&mut c, "newer", 20, true);
        let before = hosts(&mut c);
        restore(&mut c, &snapshot, flags);
        assert_eq!(hosts(&mut c), before);
        assert_eq!(stored(&c), [1, 13, 14, 15, 20, 21]);
    }
}

/// Version 0.5 has recorded no revocations, and later versions keep only the latest ones.
#[test]
fn a_snapshot_of_the_same_log_brings_no_host_back_even_without_its_revocation() {
    let mut c = Cluster::new();
    enroll(&mut c, "web", 1, true);
    let snapshot = save(&c);
    c.apply(EnrolledHost::removal(c.state.own().get(&key("host", "web")).unwrap()));
    restore(&mut c, &snapshot, KEEPS_HOSTS);
    assert_eq!((hosts(&mut c), stored(&c)), (serde_json::json!([]), Vec::new()));
}

#[test]
fn a_rebuilt_cluster_gets_the_newest_hosts_of_its_snapshots_in_any_order() {
    let mut lost = Cluster::new();
    let id = NodeId::from_random([1; 16]);
    enroll(&mut lost, "s1", 1, true);
    confirm(&mut lost, 1, id, None);
    enroll(&mut lost, "renewed", 3, false);
    enroll(&mut lost, "removed", 4, false);
    let older = save(&lost);
    renew(&mut lost, "renewed", (3, 5), false);
    remove(&mut lost, "removed");
    let newer = save(&lost);
    for order in [[&older, &newer], [&newer, &older]] {
        let mut c = another_cluster();
        enroll(&mut c, "s1", 10, true);
        confirm(&mut c, 10, NodeId::from_random([2; 16]), None);
        for snapshot in order {
            restore(&mut c, snapshot, KEEPS_HOSTS | ADDS_HOSTS);
        }
        assert_eq!(stored(&c), [5, 10, 11]);
        assert_eq!([1, 2].map(|n| c.acls.revoked().reason(&secret(n))), [Some(Reason::Removed); 2]);
        assert!(is_removed_server(&c.state, &c.acls, id));
    }
}

#[test]
fn a_server_that_has_lost_its_log_gets_its_own_record_back() {
    let mut lost = Cluster::new();
    enroll(&mut lost, "s1", 1, true);
    let mut c = another_cluster();
    enroll(&mut c, "s1", 1, true);
    restore(&mut c, &save(&lost), KEEPS_HOSTS | ADDS_HOSTS);
    assert_eq!(hosts(&mut c), hosts(&mut lost));
    assert!(c.acls.revoked().by_accessor.is_empty());
}

#[test]
fn a_host_keeps_the_roles_and_policies_that_are_newer_than_the_snapshot() {
    let mut c = Cluster::new();
    let root = c.first();
    enroll(&mut c, "web", 1, false);
    let create = |c: &mut Cluster, kind: &str, body: &str| c.get(&root, "PUT", kind, body, "ID");
    let old = create(&mut c, "policy", r#"{"Name": "limit"}"#);
    let snapshot = save(&c);
    assert_eq!(c.ask(&root, "DELETE", &format!("policy/{{{old}}}"), "").0, 200);
    let limit = r#"{"Name": "limit", "Rules": "service \"db\" { policy = \"deny\" }"}"#;
    let new = create(&mut c, "policy", limit);
    let unused = create(&mut c, "policy", r#"{"Name": "unused"}"#);
    create(&mut c, "role", r#"{"Name": "limited", "Policies": [{"Name": "limit"}]}"#);
    let id = accessor(&c, 1);
    let token = serde_json::json!({
        "Local": true, "Policies": [{"ID": id}], "Roles": [{"Name": "limited"}]
    });
    c.get(&root, "PUT", &format!("token/{{{id}}}"), &token.to_string(), "AccessorID");
    restore(&mut c, &snapshot, KEEPS_HOSTS);
    assert_eq!(hosts(&mut c)[0]["Services"], serde_json::json!(["*", "!db"]));
    let names = [&old, &new, &unused].map(|id| c.acls.policy_name(id).map(|name| name.to_string()));
    assert_eq!(names, [Some("limit".to_owned()), Some(format!("limit-{new}")), None]);
}
