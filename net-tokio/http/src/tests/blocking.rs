//! Tests of blocking queries in paused time.

use tokio::time::Instant;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_blocking_query_waits_for_a_change_or_timeout() {
    let rig = rig();
    let index = |reply: Reply| reply.meta.unwrap().index;
    let start = Instant::now();
    assert_eq!(index(rig.ask(Method::GET, "/v1/catalog/nodes?index=19").await), 20);
    assert_eq!(start.elapsed(), Duration::ZERO);
    // Index 21 is ahead of this agent's index, 20, but too low to have come from another agent. The
    // query therefore returns after 1 s instead of 10 min.
    assert_eq!(index(rig.ask(Method::GET, "/v1/catalog/nodes?index=21&wait=10m").await), 20);
    assert_eq!(start.elapsed(), Duration::from_secs(1));
    let start = Instant::now();
    // The timeout is the requested time plus up to 1/16.
    assert_eq!(index(rig.ask(Method::GET, "/v1/health/state/any?index=20&wait=16s").await), 20);
    let waited = start.elapsed();
    assert!(waited >= Duration::from_secs(16) && waited < Duration::from_millis(17_010));
    // Changes to checks or services do not wake a query for the node list. A change to the node
    // list does, and the reply has the new index.
    let api = Arc::clone(&rig.api);
    let uri: Uri = "/v1/catalog/nodes?index=20".parse().unwrap();
    let waiting =
        tokio::spawn(async move { api.answer(&Method::GET, &uri, &HeaderMap::new(), b"").await });
    tokio::time::sleep(Duration::from_secs(250)).await;
    rig.publish(20 + 1024, &[Topic::node("agent-two"), Topic::Checks, Topic::Services]);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!waiting.is_finished());
    rig.publish(20 + 2048, &[Topic::Nodes]);
    assert_eq!(index(waiting.await.unwrap()), 20 + 2048);
    // Each result has the index of its own last change.
    for (path, own) in [("node/Agent-Two", 1024), ("node/agent-one", 0), ("services", 1024)] {
        let reply = rig.ask(Method::GET, &format!("/v1/catalog/{path}")).await;
        assert_eq!(index(reply), 20 + own, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_ends_when_the_agent_stops() {
    let rig = rig();
    let api = Arc::clone(&rig.api);
    let uri: Uri = "/v1/catalog/nodes?index=20".parse().unwrap();
    let waiting =
        tokio::spawn(async move { api.answer(&Method::GET, &uri, &HeaderMap::new(), b"").await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    let start = Instant::now();
    rig.stop.send(true).unwrap();
    // The query fails, so that the client keeps its last result instead of getting one without the
    // services of the stopping agent.
    let reply = waiting.await.unwrap();
    assert_eq!((reply.status.as_u16(), &reply.body[..]), (500, &b"the agent is shutting down"[..]));
    assert!(start.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_is_answered_before_a_restart() {
    let rig = rig();
    let api = Arc::clone(&rig.api);
    let uri: Uri = "/v1/catalog/nodes?index=20".parse().unwrap();
    let waiting =
        tokio::spawn(async move { api.answer(&Method::GET, &uri, &HeaderMap::new(), b"").await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!waiting.is_finished());
    let start = Instant::now();
    rig.api.drain.send_replace(true);
    assert_eq!(waiting.await.unwrap().status.as_u16(), 200);
    assert!(start.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn nobody_gets_an_empty_list_from_an_agent_that_has_left() {
    let rig = rig();
    let members = vec![member("agent-one", 10, SERVER, Status::Left)];
    let id = NodeId::from_bytes([10; 16]);
    let label = Label::new("dc1").unwrap();
    let api = Arc::clone(&rig.api);
    let uri: Uri = "/v1/health/service/consul?index=20".parse().unwrap();
    let waiting =
        tokio::spawn(async move { api.answer(&Method::GET, &uri, &HeaderMap::new(), b"").await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    rig.view.store(Arc::new(View::new(20 + 1024, id, label, members)));
    let mut touched = Touched::default();
    touched.forget(Topic::service("consul"));
    rig.changes.publish(20 + 1024, touched);
    assert_eq!(waiting.await.unwrap().status.as_u16(), 500);
    for path in ["/v1/health/service/consul", "/v1/catalog/services", "/v1/catalog/nodes"] {
        assert_eq!(rig.code(Method::GET, path).await.0, 500, "{path}");
    }
}
