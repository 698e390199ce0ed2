//! Tests in which cases a proxy is told that its token is unknown.

use quorate_fixtures::TestHost;

use super::*;
use crate::{
    acl::tests::denying,
    tests::agent::{Agent, LEADER, SECRET, pass, switch},
};

#[tokio::test(start_paused = true)]
async fn without_a_leader_only_a_confirmed_copy_says_that_a_token_does_not_exist() {
    let _host = TestHost::install();
    for (is_confirmed, secret, is_unknown) in
        [(true, SECRET, true), (false, SECRET, false), (true, "chosen", false), (false, "", true)]
    {
        let agent = Agent::with_access(denying());
        agent.know(&[switch(true)]);
        if is_confirmed {
            agent.follow();
            pass(100).await;
        }
        agent.set_leader(None, &[LEADER]);
        match resolve(&agent.handle, &Caller::new(secret)).await {
            Err(ProxyConfigError::Token(AccessError::Unknown)) if is_unknown => {}
            Err(ProxyConfigError::TokenUnchecked(_)) if !is_unknown => {}
            other => panic!("{is_confirmed} {secret:?}: {other:?}"),
        }
    }
}
