//! Tests of certificate renewal, with a closure in place of the servers.

use std::{
    cell::{Cell, RefCell},
    future::ready,
    io,
};

use tokio::time::timeout;

use super::*;
use crate::{issuer::Issuer, tls::Authority};

fn authority() -> Authority {
    Authority::create("dc1.consul", Duration::from_secs(1 << 28)).unwrap()
}

#[tokio::test(start_paused = true)]
async fn an_unknown_ca_causes_a_renewal_every_ten_seconds() {
    let settings = IssuerSettings::default();
    let known = [(0, authority())];
    let issuer =
        Issuer { settings, domain: "dc1.consul".into(), zones: vec![], serves_servers: true };
    for (is_unknown, want) in [(false, 1), (true, 3)] {
        let dir = tempfile::tempdir().unwrap();
        let signed = Cell::new(0);
        let apply = |application: Application| {
            if application.is_for_authorities() {
                return ready(Ok(known[0].1.certificate().to_owned()));
            }
            signed.set(signed.get() + 1);
            ready(issuer.sign(&known, &application))
        };
        let renewal = Renewal::new(dir.path().into(), false, false, Vec::new, apply);
        timeout(Duration::from_secs(25), renewal.run(|| is_unknown)).await.unwrap_err();
        assert_eq!(signed.get(), want, "{is_unknown}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_backoff_starts_over_when_a_server_returns() {
    let dir = tempfile::tempdir().unwrap();
    let start = Instant::now();
    let second = || start.elapsed().as_secs();
    let attempts = RefCell::new(Vec::new());
    let apply = |_| {
        attempts.borrow_mut().push(second());
        ready(Err(io::Error::other("no answer")))
    };
    let renewal = Renewal::new(dir.path().into(), false, false, Vec::new, apply);
    let run = renewal.run_with_servers(|| false, || second() >= 17);
    timeout(Duration::from_secs(25), run).await.unwrap_err();
    assert_eq!(*attempts.borrow(), [0, 1, 3, 6, 10, 15, 17, 18, 20, 23]);
}

#[tokio::test]
async fn an_agent_with_its_own_certificate_saves_only_the_cas() {
    let dir = tempfile::tempdir().unwrap();
    let cas = RefCell::new(String::new());
    let apply = |application: Application| {
        assert!(application.is_for_authorities());
        ready(io::Result::Ok(cas.borrow().clone()))
    };
    let mut renewal = Renewal::new(dir.path().into(), true, false, Vec::new, apply);
    for _ in 0..2 {
        cas.borrow_mut().push_str(authority().certificate());
        renewal.load().await;
        renewal.renew().await.unwrap();
        let file = std::fs::read(dir.path().join(ISSUED)).unwrap();
        assert_eq!(Checksum::LINE.verify(&file), Ok(Some(cas.borrow().as_bytes())));
    }
}

#[tokio::test]
async fn damage_counts_as_reported_until_the_file_is_intact() {
    let dir = tempfile::tempdir().unwrap();
    let apply = |_| ready(io::Result::Ok(String::new()));
    let mut renewal = Renewal::new(dir.path().into(), false, false, Vec::new, apply);
    let intact = authority().certificate().to_owned();
    for (text, is_reported) in [(&intact[..50], true), (&intact, false)] {
        std::fs::write(dir.path().join(ISSUED), text).unwrap();
        renewal.load().await;
        assert_eq!(renewal.is_damaged, is_reported);
    }
}
