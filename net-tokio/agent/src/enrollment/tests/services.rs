//! Which services from files an enrolled host announces.

use quorate_catalog::doctor::SERVICE_WITHHELD;

use super::*;
use crate::{
    acl::tests::denying,
    services::{self, LocalConfig, LocalTasks, ServiceDefinition, ServiceFields},
    tests::agent::{OTHER_SECRET, policy},
};

/// An agent with these services, and without a copy of the ACLs. Its guard has not started yet.
async fn guarded(names: &[String], has_run: bool) -> (Agent, ServiceGuard, LocalTasks) {
    let mut agent = Agent::with_access(denying());
    let guard = ServiceGuard::open(&agent.handle, &enrolled(), None, has_run).await.unwrap();
    let fields = |name: &String| ServiceFields { name: Some(name.clone()), ..Default::default() };
    let services = names.iter().map(|name| ServiceDefinition::new(fields(name)).unwrap()).collect();
    let (parts, config) =
        (agent.local.take().unwrap(), LocalConfig { services, ..Default::default() });
    let tasks = services::start(agent.handle.local(), &agent.handle, parts, None, config).unwrap();
    (agent, guard, tasks)
}

async fn announced(agent: &Agent) -> Vec<String> {
    pass(1500).await;
    agent.pool().announced.iter().cloned().collect()
}

#[tokio::test(start_paused = true)]
async fn only_an_upgraded_host_announces_services_before_it_knows_its_token() {
    let _host = TestHost::install();
    let names = ["db", "web"].map(String::from);
    for (has_run, at_first) in [(false, &[][..]), (true, &names[..])] {
        let (agent, guard, _tasks) = guarded(&names, has_run).await;
        assert_eq!(announced(&agent).await, at_first);
        // This token has never allowed anything.
        set_service_tokens(&agent.handle, [(OTHER_SECRET.into(), [].into())].into());
        let _guard = guard.start();
        assert_eq!(announced(&agent).await, at_first);
        agent.know(&[switch(true), token("host", SECRET), policy("host", "web")]);
        assert_eq!(announced(&agent).await, ["web"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_changes_is_decided_together() {
    let _host = TestHost::install();
    let (agent, guard, _tasks) = guarded(&["web".into()], false).await;
    agent.know(&[switch(true), token("web", OTHER_SECRET), policy("web", "web")]);
    let _guard = guard.start();
    for has_token in [false, true].repeat(50) {
        let tokens = has_token.then(|| (OTHER_SECRET.to_owned(), [].into()));
        set_service_tokens(&agent.handle, tokens.into_iter().collect());
        pass(1).await;
    }
    assert_eq!(announced(&agent).await, ["web"]);
    let changes = *agent.handle.local().changes().borrow();
    assert!(changes < 20, "{changes}");
}

#[tokio::test(start_paused = true)]
async fn the_report_for_doctor_has_a_limited_number_of_withheld_services() {
    let _host = TestHost::install();
    let names = Vec::from_iter((0..40).map(|n| format!("web-{n}")));
    let (agent, guard, _tasks) = guarded(&names, false).await;
    agent.set_acls(&[switch(true), token("host", SECRET)]);
    agent.follow();
    let _guard = guard.start();
    assert!(announced(&agent).await.is_empty());
    let notices = agent.handle.history().notices.all();
    assert_eq!(notices.iter().filter(|notice| notice.subject == SERVICE_WITHHELD).count(), 16);
}
