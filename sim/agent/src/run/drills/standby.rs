//! A leader failover among clients that pace their connections as in a cluster of 10,000 hosts.

use std::path::Path;

use serde_json::Value;

use super::{
    Checked, World,
    access::create_token,
    servers::{connected_servers, leader},
};
use crate::{cluster::LARGE_CLUSTER_FILE, lock};

/// Milliseconds in which such a client opens one missing connection: two rounds of 20 s.
const CONNECTION_TIME: u64 = 41_000;
/// Milliseconds from the deletion of a token until all agents refuse it. Without a standby
/// connection, a client waits up to 5 s before it connects to the new leader.
const REFUSAL_TIME: u64 = 500;

/// Checks that a token which is deleted right after an election is refused without delay, and that
/// the clients return to one connection to the leader and one to a follower.
pub(super) fn fail_over(w: &mut World, _: usize) -> Checked {
    if w.scenario.servers != 3 || !w.scenario.has("acl") {
        return Ok(());
    }
    let clients = w.scenario.servers..w.scenario.primary();
    for client in clients.clone() {
        lock(&w.machines[client].disk).install(Path::new(LARGE_CLUSTER_FILE), "");
        w.terminate(client)?;
        w.bring_up(client)?;
    }
    let faults: [fn(&mut World, usize); 3] = [World::kill, World::power_off, World::kill];
    for fault in faults {
        w.pass(2 * CONNECTION_TIME)?;
        let old = leader(w)?;
        for client in clients.clone() {
            let connected = connected_servers(w, client);
            let is_prepared = connected.len() == 2 && connected.contains(&old);
            ensure!(is_prepared, "n{} is connected to {connected:?}, and {old} leads", client + 1);
        }
        delete_token_after(w, old, fault)?;
        w.pass(CONNECTION_TIME)?;
        let new = leader(w)?;
        for client in clients.clone() {
            let is_direct = connected_servers(w, client).contains(&new);
            ensure!(is_direct, "n{} stays on the detour", client + 1);
        }
        w.bring_up(old)?;
    }
    for client in clients {
        lock(&w.machines[client].disk).uninstall(Path::new(LARGE_CLUSTER_FILE));
        w.terminate(client)?;
        w.bring_up(client)?;
    }
    Ok(())
}

fn delete_token_after(w: &mut World, old_leader: usize, fault: fn(&mut World, usize)) -> Checked {
    let survivor = (old_leader + 1) % w.scenario.servers;
    let [accessor, secret] = create_token(w, survivor, r#"agent_prefix "n" { policy = "read" }"#)?;
    let all_answer = |w: &mut World, due: u16| {
        for client in w.scenario.servers..w.scenario.primary() {
            let status = w.send((client, &secret), "GET /v1/agent/self", "")?.status;
            ensure_eq!(status, due, "the status for the token at n{}", client + 1);
        }
        Ok(())
    };
    w.pass(1000)?;
    all_answer(w, 200)?;
    fault(w, old_leader);
    w.serves(survivor)?;
    w.request(survivor, &format!("DELETE /v1/acl/token/{accessor}"), &Value::Null)?;
    w.pass(REFUSAL_TIME)?;
    all_answer(w, 403)
}
