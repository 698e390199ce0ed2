//! Tests the recovery token's permissions, before and after the agent has a copy of the ACLs.

use quorate_core::BootstrapStatus;
use store::access::Whole;

use super::*;
use crate::tests::agent::Setup;

fn config(denies: bool) -> AccessConfig {
    let switch = Some(Switch { is_on: true, denies, lists_need_rule: false });
    let tokens = AgentTokens { recovery: Some(SECRET.into()), ..AgentTokens::default() };
    AccessConfig { switch, tokens, ..AccessConfig::default() }
}

/// Starts an agent with a recovery token, and with default deny if `denies`, else default allow.
fn start(denies: bool) -> Agent {
    Agent::with_access(config(denies))
}

fn recovery(agent: &Agent) -> Who {
    let who = agent.handle.access().somebody(&Caller::new(SECRET)).unwrap();
    assert!(who.may(Kind::Agent, "agent-one", Access::Write));
    assert!(who.may(Kind::Node, "agent-two", Access::Read));
    who
}

/// Whether `who` may read a service, register one, and read the keyring.
fn extras(who: &Who) -> [bool; 3] {
    let service = |access| who.may(Kind::Service, "web", access);
    [service(Access::Read), service(Access::Write), who.may_whole(Whole::Keyring, Access::Read)]
}

fn acls_off() -> Record {
    ("acl/switch/".into(), json!({"is_on": false}))
}

#[tokio::test(start_paused = true)]
async fn the_recovery_token_has_only_its_rules_unless_default_allow_is_known() {
    let _host = TestHost::install();
    for (denies, copy, is_allowed) in [
        (true, None, false),
        (true, Some(acls_off()), false),
        (true, Some(switch(true)), false),
        (true, Some(switch(false)), true),
        // Without a copy of the ACLs, default allow does not apply, because there may be deny
        // rules.
        (false, None, false),
        (false, Some(switch(true)), false),
        (false, Some(switch(false)), true),
    ] {
        let agent = start(denies);
        if copy.is_some() {
            agent.know(copy.as_slice());
        }
        assert_eq!(extras(&recovery(&agent)), [is_allowed; 3], "{denies} {copy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_servers_the_recovery_token_also_may_do_what_anybody_may() {
    let _host = TestHost::install();
    let mut ids = BTreeSet::new();
    for (denies, expects_cluster, want) in
        [(true, false, [false; 3]), (false, false, [true; 3]), (false, true, [true, false, false])]
    {
        let agent = start(denies);
        agent.change_view(|view| {
            view.set_lead(LEADER, None);
            view.set_bootstrap(BootstrapStatus::default());
            view.is_synced = false;
        });
        agent.handle.history().expect_cluster(expects_cluster);
        sleep(CATCH_UP_TIMEOUT).await;
        let who = recovery(&agent);
        assert_eq!(extras(&who), want, "{denies} {expects_cluster}");
        // Callers with the same `rights_id` share cached responses. The callers in this test have
        // different permissions, so their IDs must all differ.
        let anybody = agent.handle.access().somebody(&Caller::Anybody);
        assert!([who].iter().chain(&anybody).all(|who| ids.insert(who.rights_id())));
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_copy_the_recovery_token_may_recover_only_a_server_that_has_no_leader() {
    let _host = TestHost::install();
    for (is_client, leader, has_copy, want) in [
        (false, None, false, [true, true]),
        (false, Some(LEADER), false, [true, false]),
        (true, None, false, [true, false]),
        (false, None, true, [false, false]),
    ] {
        let agent = Agent::start(Setup { access: config(true), is_client, ..Setup::default() });
        if has_copy {
            agent.know(&[switch(true)]);
        }
        agent.set_leader(leader, &[LEADER]);
        let who = agent.handle.access().somebody(&Caller::new(SECRET)).unwrap();
        let recovers = |secret| agent.handle.access().may_recover_quorum(&Caller::new(secret));
        assert!(!who.may_whole(Whole::Operator, Access::Write) && !recovers(OTHER_SECRET));
        let may = [who.may_whole(Whole::Operator, Access::Read), recovers(SECRET)];
        assert_eq!(may, want, "{is_client} {leader:?} {has_copy}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_token_of_a_prepared_query_does_not_count_in_a_copy_without_acls() {
    let _host = TestHost::install();
    let agent = start(true);
    let query = Prepared { token: "a".into(), ..Prepared::default() };
    for (switch, counts) in [(acls_off(), false), (switch(true), true)] {
        agent.know(&[switch, token("a", OTHER_SECRET)]);
        assert_eq!(agent.handle.access().asker(&query, recovery(&agent)).is_ok(), counts);
    }
}

#[tokio::test(start_paused = true)]
async fn default_allow_does_not_return_with_the_loss_of_the_copy() {
    let _host = TestHost::install();
    quorate_host::fs::write(Path::new(quorate_fixtures::DIR).join(file::FILE), "").unwrap();
    let agent = start(false);
    agent.change_view(|view| {
        view.set_lead(LEADER, None);
        view.set_bootstrap(BootstrapStatus::default());
    });
    assert!(agent.handle.access().somebody(&Caller::Anybody).is_some());
    agent.follow();
    sleep(CATCH_UP_TIMEOUT).await;
    assert!(agent.handle.access().somebody(&Caller::Anybody).is_none());
}
