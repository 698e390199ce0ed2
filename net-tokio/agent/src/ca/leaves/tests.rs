//! When the certificates of services are renewed, saved and forgotten.

use std::os::unix::fs::PermissionsExt as _;

use quorate_core::{Label, NodeId};
use quorate_fixtures::{DIR, TestHost};
use store::{access::revocations::host_tag, server::Response};

use super::*;
use crate::{
    servers::Store,
    tests::{
        agent::{Agent, OTHER_SECRET, SECRET, Setup, local_token, pass, switch, timed, token},
        idle_store,
    },
};
use quorate_catalog::view::View;
use quorate_certificates::tls::for_authority;

/// Creates the store client of an agent that knows no server, so that every signing request fails.
fn store() -> Arc<Store> {
    let id = NodeId::from_bytes([1; 16]);
    let view = View::new(1, id, Label::new("dc1").unwrap(), Vec::new());
    Arc::new(idle_store(view, None))
}

/// A certificate that was issued `age` seconds ago, and expires in `rest` seconds.
fn leaf(age: u64, rest: u64) -> Arc<Leaf> {
    let key = new_key().unwrap();
    let params = for_authority("web", Duration::from_secs(rest)).unwrap();
    let certificate = params.self_signed(&key).unwrap().pem();
    let content = read_authority(&certificate).unwrap();
    let key = key.serialize_pem();
    let root = "r".to_owned();
    let index = now_ms() - age * 1000;
    Arc::new(Leaf {
        key,
        certificate,
        content,
        index,
        root,
        received: index / 1000,
        anchor: OnceLock::new(),
        names: Vec::new(),
        term: 0,
    })
}

#[tokio::test(start_paused = true)]
async fn a_certificate_that_cannot_be_renewed_is_a_problem() {
    let store = store();
    store.leaves.keep("new", &leaf(100, 5000));
    store.leaves.keep("old", &leaf(5000, 100));
    let caller = &Caller::Anybody;
    for service in ["new", "old"] {
        let found = store.leaves.get(&store, (service, "r"), caller).await;
        assert!(found.is_ok(), "{found:?}");
    }
    let late = store.leaves.expiring();
    assert_eq!(late.keys().collect::<Vec<_>>(), ["old"]);
    assert!(late["old"].why.starts_with("No cluster leader: "), "{late:?}");
    assert!(late["old"].since + 2000 < late["old"].end, "{late:?}");
    store.leaves.keep("old", &leaf(0, 5000));
    assert!(store.leaves.expiring().is_empty());
}

#[test]
fn a_file_has_the_certificates_for_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let opened = || {
        let leaves = Leaves::default();
        leaves.open(dir.path().to_owned());
        leaves
    };
    let first = opened();
    let web = leaf(10, 5000);
    first.keep("web", &web);
    first.keep("expired", &leaf(10, 0));
    save(&first.known, &first.dir);
    let path = dir.path().join(FILE);
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let (found, is_fresh) = opened().find("web", "r");
    let found = found.unwrap();
    assert_eq!((&found.key, &found.certificate), (&web.key, &web.certificate));
    assert_eq!((found.index, is_fresh), (web.index, true));
    assert_eq!(opened().known.locked().leaves.len(), 1, "the other one is useless");
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    for damaged in [&bytes[..], &bytes[..middle], b""] {
        std::fs::write(&path, damaged).unwrap();
        assert!(opened().known.locked().leaves.is_empty());
    }
}

#[test]
fn half_of_its_life_is_enough_for_a_certificate() {
    const NOW: u64 = 1_800_000_000;
    for life in [10, 60, 259_200] {
        let content = IssuedAuthority {
            id: String::new(),
            name: String::new(),
            begin: NOW - (life / 4).min(3600),
            end: NOW + life,
            serial: Vec::new(),
            key_id: String::new(),
            pem: String::new(),
        };
        let key = String::new();
        let certificate = String::new();
        let root = "one".to_owned();
        // A certificate's index is a timestamp in milliseconds. Take it from a clock that was a
        // year ahead, which must not affect the time of renewal.
        let index = (NOW + 365 * 86_400) * 1000;
        let leaf = Leaf {
            key,
            certificate,
            content,
            index,
            root,
            received: NOW,
            anchor: OnceLock::new(),
            names: Vec::new(),
            term: 0,
        };
        assert!(leaf.is_due("one", NOW - 2 * 86_400), "not valid yet: {life}");
        assert!(!leaf.is_due("one", NOW + life / 2), "{life}");
        assert!(leaf.is_due("one", NOW + life / 2 + 1), "{life}");
        assert!(leaf.is_due("two", NOW), "{life}");
    }
}

/// An agent whose certificates for `web` and `db` are due for renewal.
fn with_old_leaves() -> Agent {
    let agent = Agent::start(Setup::default());
    for service in ["web", "db"] {
        agent.handle.leaves().keep(service, &leaf(5000, 2000));
    }
    agent
}

async fn get(store: &Store, service: &str) -> Result<Arc<Leaf>, StoreError> {
    store.leaves.get(store, (service, "r"), &Caller::Anybody).await
}

#[tokio::test(start_paused = true)]
async fn renewals_share_a_failure_of_the_leader_but_not_a_refusal() {
    let _host = TestHost::install();
    for (response, keeps_old, requests) in
        [(Response::Busy, true, 1), (Response::Denied("no".into()), false, 2)]
    {
        let agent = with_old_leaves();
        agent.answer(&SignLeaf::ROUTE, response);
        for service in ["web", "db"] {
            assert_eq!(get(agent.handle.store(), service).await.is_ok(), keeps_old);
        }
        assert_eq!(agent.take(&SignLeaf::ROUTE).len(), requests);
    }
}

#[tokio::test(start_paused = true)]
async fn a_fresh_certificate_does_not_wait_for_the_renewal_of_another_one() {
    let _host = TestHost::install();
    let agent = with_old_leaves();
    let store = agent.handle.store();
    store.leaves.keep("fresh", &leaf(0, 5000));
    let (_, (fresh, ms)) = tokio::join!(biased; get(store, "web"), timed(get(store, "fresh")));
    assert!(fresh.is_ok() && ms == 0, "{ms}");
}

#[tokio::test(start_paused = true)]
async fn failures_and_expired_certificates_are_forgotten() {
    let _host = TestHost::install();
    let leaves = Leaves::default();
    let denied = || StoreError::Denied("no".into());
    for (service, why) in [("busy", StoreError::Busy), ("denied", denied()), ("renewed", denied())]
    {
        leaves.keep(service, &leaf(5000, 2000));
        leaves.fail(service, &why);
    }
    leaves.keep("renewed", &leaf(0, 100));
    let late = || Vec::from_iter(leaves.expiring().into_keys());
    assert_eq!(late(), ["busy", "denied"]);
    pass(1000 * (FAILURE_TTL_SECONDS + 1)).await;
    assert_eq!(late(), ["denied"]);
    assert!(leaves.has("busy"));
    pass(1000 * (2000 + KEEP_EXPIRED_SECONDS)).await;
    assert!(late().is_empty() && !leaves.has("busy"));
}

#[test]
fn the_oldest_certificate_makes_room() {
    let leaves = Leaves::default();
    let new = leaf(0, 5000);
    leaves.keep("oldest", &leaf(100, 5000));
    (0..MAX_CERTIFICATES).for_each(|n| leaves.keep(&n.to_string(), &new));
    assert!(!leaves.has("oldest"));
    assert_eq!(leaves.known.locked().leaves.len(), MAX_CERTIFICATES);
}

#[tokio::test(start_paused = true)]
async fn a_new_certificate_is_saved_once_and_again_a_minute_after_a_failure() {
    let host = TestHost::install();
    let store = store();
    store.leaves.open(DIR.into());
    tokio::spawn(Arc::clone(&store).keep_leaves());
    store.leaves.keep("web", &leaf(0, 5000));
    pass(30_000).await;
    assert_eq!(host.writes(FILE), 1);
    host.state().is_full = true;
    store.leaves.keep("db", &leaf(0, 5000));
    pass(30_000).await;
    assert_eq!(host.writes(FILE), 2);
    host.state().is_full = false;
    pass(60_000).await;
    let next = Leaves::default();
    next.open(DIR.into());
    assert!(next.has("web") && next.has("db"));
}

#[tokio::test(start_paused = true)]
async fn the_token_of_another_host_gets_no_certificate() {
    let _host = TestHost::install();
    let agent = Agent::start(Setup::default());
    let store = agent.handle.store();
    store.own_host.tag.set(host_tag(SECRET)).unwrap();
    for (record, secret, is_allowed) in [
        (local_token("own", SECRET), SECRET, true),
        (token("operator", OTHER_SECRET), OTHER_SECRET, true),
        (local_token("other", OTHER_SECRET), OTHER_SECRET, false),
    ] {
        agent.know(&[switch(true), record]);
        let caller = Caller::new(secret);
        let who = agent.handle.access().somebody(&caller).unwrap();
        assert_eq!(store.permit_leaves(&who, &caller).is_ok(), is_allowed, "{who:?}");
    }
}
