//! Tests of quotas and limits on records, also for records that an earlier version stored above a
//! limit.

use serde_json::json;

use super::{Cluster, key, put};
use crate::{
    access::{Who, initial, records::Role},
    authority::Account,
    manage::{Manage, Plan, limits::check, ops, plan, request::done},
    state::{AGENT_CAS, Command, Outcome, delete},
};

const ID: &str = "11111111-1111-1111-1111-111111111111";

#[test]
fn a_record_above_a_limit_can_be_changed_but_cannot_grow() {
    let mut cluster = Cluster::new();
    let token = json!({ "accessor": "a", "secret": "root", "policies": [super::MANAGEMENT] });
    let long = "x".repeat(17 << 20);
    let role =
        Role { id: ID.into(), name: "old".into(), description: long.clone(), ..Role::default() };
    cluster.apply(vec![put(key("token", "a"), &token, None), put(key("role", ID), &role, None)]);
    let path = format!("role/{{{ID}}}");
    let mut write = |path: &str, name: &str, description: &str| {
        let body = format!(r#"{{"Name": "{name}", "Description": "{description}"}}"#);
        let (status, body) = cluster.ask("root", "PUT", path, &body);
        if status == 200 { Ok(()) } else { Err(body) }
    };
    assert_eq!(write(&path, "o", &long), Ok(()));
    let e = write(&path, "o", &long[..5000]).unwrap_err();
    assert_eq!(e, "Description has 5000 bytes; the limit is 4096");
    let e = write("role", "new", "").unwrap_err();
    assert!(e.starts_with("too many roles: the limit is 16 MiB"), "{e}");
    assert_eq!(write(&path, "o", "short"), Ok(()));
    assert_eq!(write("role", "new", ""), Ok(()));
}

#[test]
fn each_quota_is_exact() {
    let mut cluster = Cluster::new();
    let who = Who::unrestricted();
    for (kind, mib) in [
        ("token", 128),
        ("policy", 64),
        ("role", 16),
        ("method", 16),
        ("binding", 16),
        ("query", 16),
        ("intention", 128),
        ("config", 64),
        ("acme", 32),
    ] {
        let usage = &mut cluster.acls.usage;
        usage.set(kind, "others", (mib << 20) - usage.of(kind) - "100".len());
        let write = |record: u32| {
            let plan = done(vec![put(key(kind, "new"), &record, None)]).unwrap();
            check(&cluster.plan_context(&who, ""), &Manage::default(), plan).err().map(|e| e.body)
        };
        assert_eq!(write(100), None, "{kind}");
        assert!(write(1000).unwrap().contains(&format!("the limit is {mib} MiB")), "{kind}");
    }
}

#[test]
fn a_snapshot_has_a_limited_number_and_size_of_agent_cas() {
    let cluster = Cluster::new();
    let who = Who::unrestricted();
    for (count, bytes, fits) in
        [(256, 1 << 20, true), (257, 1 << 20, false), (1, 1 << 20 | 1, false)]
    {
        let cas = (1000..1000 + count).map(|n| (format!("{AGENT_CAS}{n}"), n.to_string()));
        let mut body = serde_json::to_vec(&Vec::from_iter(cas)).unwrap();
        body.resize(bytes, b' ');
        let request = Manage { body, ..ops::RestoreAgentCas::ROUTE.request([0; 32]) };
        let planned = plan(&cluster.plan_context(&who, ""), &request);
        assert_eq!(matches!(planned, Plan::Write(..)), fits, "{count} in {bytes} bytes");
    }
}

#[test]
fn the_oldest_of_1001_initial_management_tokens_is_forgotten() {
    let mut cluster = Cluster::new();
    let hashes = Vec::from_iter((0..999).map(|n| crate::access::records::hash(&n.to_string())));
    cluster.apply(vec![put(key("initial", ""), &hashes, None)]);
    for (secret, is_forgotten) in [("999", false), ("1000", true)] {
        cluster.apply(Vec::from_iter(initial::record_use(&cluster.state, secret)));
        assert_eq!(initial::record_use(&cluster.state, "0").is_some(), is_forgotten);
    }
}

#[test]
fn the_oldest_of_20001_virtual_addresses_is_released() {
    let mut cluster = Cluster::new();
    let who = Who::unrestricted();
    let mut give = |item: String| {
        let request = Manage { item, ..ops::AssignAddress::ROUTE.request([0; 32]) };
        let planned = plan(&cluster.plan_context(&who, ""), &request);
        let Plan::Write(ops, _) = planned else { panic!("{planned:?}") };
        cluster.apply(ops);
        cluster.acls.addresses().of("s0").is_some()
    };
    assert!((0..20_000).all(|n| give(format!("s{n}"))));
    assert!(!give("one-more".into()));

    let concurrent = ["a", "b"].map(|item| {
        let request = Manage { item: item.into(), ..ops::AssignAddress::ROUTE.request([0; 32]) };
        plan(&cluster.plan_context(&who, ""), &request)
    });
    let [Plan::Write(first, _), Plan::Write(second, _)] = concurrent else { panic!("no writes") };
    cluster.apply(first);
    let (outcome, _) = cluster.state.apply(cluster.index + 1, Command::Own(second));
    assert!(matches!(outcome, Outcome::Refused(_)), "both have released the same address");
}

#[test]
fn only_a_stored_record_can_have_a_long_key() {
    let mut cluster = Cluster::new();
    let root = cluster.first();
    let accessor = cluster.acls.accessor(&root).unwrap().to_owned();
    let jwk = json!({ "crv": "Ed25519", "kty": "OKP", "x": "a" });
    let account = Account { key: jwk, accessor, created: 0 };
    let long = "a".repeat(2048);
    let write = || ops::PutAcmeAccount { id: long.clone(), account: account.clone(), signer: None };
    for refused in [
        cluster.run(write()),
        cluster.run(ops::RevokeAcmeLeaf { serial: long.clone(), record: account.clone() }),
        cluster.run(ops::AssignAddress { service: long.clone() }),
    ] {
        assert!(refused.unwrap_err().to_string().ends_with("the limit is 2048"));
    }
    cluster.apply(vec![put(key("acme", &long), &account, None)]);
    assert_eq!(cluster.run(write()), Ok(true));
}

#[test]
fn a_check_and_set_that_its_own_write_defeats_is_refused() {
    let mut cluster = Cluster::new();
    let sources = ["É", "é"].map(|name| json!({ "Name": name, "Action": "allow" }));
    let entry = json!({ "Kind": "service-intentions", "Name": "db", "Sources": sources });
    let write = ops::WriteConfigEntry { entry: entry.to_string().into_bytes(), cas: None };
    assert!(cluster.run(write).unwrap_err().to_string().contains("twice"));

    cluster.apply(vec![put("a".into(), &0, None)]);
    let who = Who::unrestricted();
    let write = |value: u8| put("a".into(), &value, cluster.state.own().get("a"));
    for (ops, is_possible) in [
        (vec![write(1), write(1)], false),
        (vec![write(0), write(1)], true),
        (vec![write(1), delete("a".into()), put("a".into(), &2, None)], true),
    ] {
        let plan = done(ops.clone()).unwrap();
        let checked = check(&cluster.plan_context(&who, ""), &Manage::default(), plan);
        assert_eq!(checked.is_ok(), is_possible, "{ops:?}");
        let (outcome, _) = cluster.state.clone().apply(cluster.index + 1, Command::Own(ops));
        assert_eq!(matches!(outcome, Outcome::Found(_)), is_possible);
    }
}

#[test]
fn a_change_of_external_nodes_with_a_huge_list_is_not_decoded() {
    use crate::{manage::ops::Operation as _, state::external::ExternalChange};

    let key = quorate_core::catalog::RecordKey::service("a").unwrap();
    for (count, fits) in [(300_000, true), (1_100_000, false)] {
        let change =
            ExternalChange { forget: vec![key.clone(); count], ..ExternalChange::default() };
        assert_eq!(ExternalChange::find(&[change.to_op()]).is_some(), fits);
        let request = ops::WriteExternal { change }.encode([0; 32]);
        assert_eq!(ops::WriteExternal::decode(&request).is_some(), fits);
    }
}
