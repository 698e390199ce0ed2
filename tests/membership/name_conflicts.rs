//! Tests of name conflicts: two clusters with an agent of the same name are joined.

use std::time::Duration;

use crate::support::{Agent, lab};
use hickory_proto::rr::RecordType;

const SOON: Duration = Duration::from_secs(30);
const LOWER: &str = "-node-id=00000000-0000-4000-8000-000000000001";
const HIGHER: &str = "-node-id=00000000-0000-4000-8000-000000000002";

/// Waits until `agent` resolves the duplicate node name `twin`, over DNS and HTTP, to the agent
/// with the lower node ID, at 127.0.0.12.
fn finds_the_first(agent: &Agent) {
    let path = "/v1/catalog/node/twin";
    crate::support::until("the first holder is found", SOON, || {
        let found = agent.dig("twin.node.consul.", RecordType::A).answers();
        let node = agent.get(path).json()["Node"]["Address"].clone();
        let right = found == ["twin.node.consul. 0 IN A 127.0.0.12"] && node == "127.0.0.12";
        if right { Ok(()) } else { Err(format!("{found:?}, {node}\n{}", agent.tail())) }
    });
}

#[test]
fn two_agents_with_the_same_name_keep_running_and_the_first_one_is_found() {
    let Some(lab) = lab!() else { return };
    let east = lab.agent("east", "127.0.0.10").start();
    let west = lab.agent("west", "127.0.0.11").start();
    // Two agents named `twin` join separate clusters. After the clusters merge, the name must
    // resolve to the agent with the lower node ID.
    let first = lab.agent("twin", "127.0.0.12").arg(LOWER).start();
    let second = lab.agent("later", "127.0.0.13").arg("-node=twin").arg(HIGHER).start();
    assert_eq!(east.run(&["join", "127.0.0.12"]).code, Some(0));
    assert_eq!(west.run(&["join", "127.0.0.13"]).code, Some(0));
    assert_eq!(east.run(&["join", "127.0.0.11"]).code, Some(0));

    let mut all = [east, west, first, second];
    let members = [("east", "alive"), ("twin", "alive"), ("twin", "alive"), ("west", "alive")];
    for agent in &all {
        agent.sees(&members, SOON);
        let line = agent.line("name used twice: twin addr=127.0.0.12:8301 ", SOON);
        assert!(line.text.contains(" other=127.0.0.13:8301 "), "{}", line.text);
        finds_the_first(agent);
    }
    for agent in &mut all {
        assert_eq!(agent.process.ended(), None, "{}", agent.tail());
    }

    // A third agent named `twin` must be refused when it tries to join.
    let third = lab.agent("third", "127.0.0.14").arg("-node=twin").start();
    let refused = third.run(&["join", "127.0.0.10"]);
    assert_eq!(refused.code, Some(1));
    let why = "the name 'twin' is taken by a live member at 127.0.0.1";
    assert!(refused.stderr.contains(why), "{}", refused.stderr);
    all[0].sees(&members, SOON);
}
