//! The CAs of agents in the log, and who gets a certificate from them.

use std::{net::SocketAddr, sync::Arc};

use quorate_certificates::tls::{check_signed, new_key};
use quorate_fixtures::TestHost;
use rcgen::PublicKeyData as _;
use serde_json::json;
use store::access::HostProof;
use tokio_rustls::rustls::{CertificateError, Error};

use super::*;
use crate::{
    rpc::keys::ServerTls,
    tests::agent::{
        Agent, OTHER_SECRET, SECRET, Setup, authority, local_token, managed, pass, server,
        server_tls, switch, timed, timed_with,
    },
};

fn application(is_server: bool) -> Application {
    Application { key: new_key().unwrap().subject_public_key_info(), names: Vec::new(), is_server }
}

fn put_ca(agent: &Agent, since: u64, ca: &Authority) {
    agent.put(&format!("{AGENT_CAS}{since:012}"), ca.to_pem());
}

#[tokio::test(start_paused = true)]
async fn a_new_ca_is_the_last_one_even_if_the_clock_was_ahead() {
    let _host = TestHost::install();
    let [old, ahead, new] = ["old", "ahead", "new"].map(authority);
    let agent = Agent::with_tls(server_tls(&new));
    put_ca(&agent, now() - 1000, &old);
    put_ca(&agent, now() + 1000, &ahead);
    let all = agent.handle.agent_cas().certify(&Application::for_authorities()).await.unwrap();
    assert_eq!(all, [old.certificate(), ahead.certificate(), new.certificate()].concat());
}

#[tokio::test(start_paused = true)]
async fn an_enrolled_server_signs_its_own_certificate_before_it_has_the_log() {
    let _host = TestHost::install();
    let ca = authority("own");
    let agent = Agent::with_tls(server_tls(&ca));
    let agent_cas = agent.handle.agent_cas();
    agent.handle.local_server().set_loading(true);
    check_signed(ca.certificate(), &agent_cas.certify(&application(true)).await.unwrap()).unwrap();
    let too_long = Application { names: vec!["a".repeat(1000)], ..application(true) };
    assert!(matches!(agent_cas.certify(&too_long).await, Err(CertifyError::Names(_))));
}

#[tokio::test(start_paused = true)]
async fn only_a_known_server_gets_the_certificate_of_a_server() {
    let _host = TestHost::install();
    let ca = authority("own");
    let [server, client, stranger] = [10, 11, 99];
    for (from, is_server, serves_servers, is_signed) in [
        (server, true, true, true),
        (server, true, false, false),
        (client, true, true, false),
        (stranger, true, true, false),
        (client, false, false, true),
    ] {
        let agent = Agent::start(Setup::default());
        let issuer = server_tls(&ca).issuer.unwrap();
        put_ca(&agent, now(), &ca);
        let issuer = Issuer { serves_servers, ..issuer };
        let wanted = application(is_server);
        let agent_cas = agent.handle.agent_cas();
        let ip = [127, 0, 0, from].into();
        let answer = agent_cas.answer_application(&issuer, ip, &wanted).await;
        let case = (from, is_server, serves_servers);
        assert_eq!(matches!(answer, Response::Signed(_)), is_signed, "{case:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_snapshot_of_an_enrolled_cluster_waits_for_the_first_ca() {
    let _host = TestHost::install();
    let ca = authority("own");
    for (is_enrolled, ca_after, count, waits) in
        [(false, 500, 0, 0..1), (true, 500, 1, 500..700), (true, 60_000, 0, 5000..10_000)]
    {
        let agent = Agent::with_tls(ServerTls { is_enrolled, ..server_tls(&ca) });
        let export = agent.handle.agent_cas().export_agent_cas();
        let (cas, ms) = timed_with(export, ca_after, || put_ca(&agent, now(), &ca)).await;
        assert!(
            cas.unwrap().len() == count && waits.contains(&ms),
            "{is_enrolled} {ca_after}: {ms}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_restore_fails_if_its_cas_are_refused_unless_the_leader_is_too_old() {
    let _host = TestHost::install();
    let agent = Agent::start(Setup::default());
    let agent_cas = agent.handle.agent_cas();
    let cas = [("key".into(), "CA".to_owned())];
    assert_eq!(timed(agent_cas.adopt_agent_cas(&Caller::Anybody, &[])).await, (Ok(true), 0));
    let denied = Err(StoreError::Denied("true".into()));
    for (status, result) in [(200, Ok(true)), (501, Ok(true)), (409, Ok(false)), (403, denied)] {
        agent.answer(&RestoreAgentCas::ROUTE, managed(status, true));
        assert_eq!(agent_cas.adopt_agent_cas(&Caller::Anybody, &cas).await, result);
        assert_eq!(agent.take(&RestoreAgentCas::ROUTE).len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn failed_connections_tell_which_side_lacks_a_ca() {
    let _host = TestHost::install();
    let agent = Agent::start(Setup { is_client: true, ..Setup::default() });
    let agent_cas = agent.handle.agent_cas();
    let leader = SocketAddr::from(([127, 0, 0, 10], 8300));
    let signs = || (agent_cas.is_distrusted(), agent_cas.meets_unknown_ca());
    agent.handle.keys().failures.add("connection", leader, &io::ErrorKind::UnexpectedEof.into());
    assert_eq!(signs(), (false, false), "it may be starting");
    pass(10_000).await;
    assert_eq!(signs(), (true, false));
    agent.handle.keys().failures.clear(leader.ip());
    let unknown = Error::InvalidCertificate(CertificateError::UnknownIssuer);
    let unknown = io::Error::new(io::ErrorKind::InvalidData, unknown);
    agent.handle.keys().failures.add("connection", leader, &unknown);
    assert_eq!(signs(), (false, true));
}

#[tokio::test(start_paused = true)]
async fn a_host_that_is_down_or_reaped_keeps_its_names_to_itself() {
    let _host = TestHost::install();
    let agent = Agent::start(Setup::default());
    let mut records = vec![switch(true), ("enforcement/".into(), json!({"is_enforced": true}))];
    for (id, secret) in [("own", SECRET), ("reaped", OTHER_SECRET)] {
        let rules = format!(r#"node "{id}" {{ policy = "write" }}"#);
        records.push((format!("acl/policy/{id}"), json!({"id": id, "rules": rules})));
        records.push(local_token(id, secret));
    }
    agent.know(&records);
    for (name, last, status) in [("failed", 50, Status::Failed), ("left", 51, Status::Left)] {
        let mut member = server(name, last, 7, status);
        Arc::make_mut(&mut member.record).addr.set_ip([10, 0, 0, last].into());
        agent.set_member(member);
    }
    let issuer = server_tls(&authority("own")).issuer.unwrap();
    let kept = |secret, last: u8, names: &str| {
        let sender = Sender::new(false, Some(HostProof::new(secret)), String::new());
        let names = names.split(' ').map(str::to_owned).collect();
        let mut wanted = Application { names, ..application(false) };
        let from = [10, 0, 0, last].into();
        agent.handle.agent_cas().drop_foreign_names(&issuer, &sender, from, &mut wanted);
        wanted.names.join(" ")
    };
    let free = "own own.node.consul localhost lb.example.com 10.0.0.1 10.0.0.99";
    assert_eq!(kept(SECRET, 1, free), free);
    assert_eq!(kept(SECRET, 1, "reaped Reaped.node.dc1.consul failed.node.consul"), "");
    assert_eq!(kept(SECRET, 1, "10.0.0.50 10.0.0.51 0a000032.addr.dc1.consul"), "");
    assert_eq!(kept(SECRET, 50, "failed 10.0.0.50"), "10.0.0.50", "the address is reused");
    assert_eq!(kept(OTHER_SECRET, 2, "reaped"), "reaped");
    assert_eq!(kept("not replicated yet", 3, "new.node.consul"), "new.node.consul");
}
