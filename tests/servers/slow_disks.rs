//! Servers whose disks are slow or hang. `strace` delays their syncs.

use std::time::Duration;

use super::failover::{leader, server, write};
use crate::support::{Agent, Process, eventually, lab, place::find, require};

const SOON: Duration = Duration::from_secs(120);

/// Delays each sync of `agent` by `delay`, such as `2s`, until the returned process is killed.
fn delay_syncs(agent: &Agent, delay: &str) -> Process {
    let pid = agent.process.pid().to_string();
    let inject = format!("--inject=fsync,fdatasync:delay_enter={delay}");
    let args = ["-f", "-p", &pid, "-o", "/dev/null", "--trace=fsync,fdatasync", &inject];
    let strace = Process::start(&find(&["strace"]).unwrap(), &args);
    strace.line("attached", SOON);
    strace
}

/// The names of the servers that autopilot's endpoint calls unhealthy, and the failure tolerance.
fn health(agent: &Agent) -> Option<(Vec<String>, u64)> {
    let body = agent.get("/v1/operator/autopilot/health").body;
    let json: serde_json::Value = serde_json::from_str(&body).ok()?;
    let unhealthy = json["Servers"].as_array()?.iter().filter(|s| s["Healthy"] == false);
    let names = unhealthy.map(|s| s["Name"].as_str().unwrap().to_owned()).collect();
    Some((names, json["FailureTolerance"].as_u64()?))
}

#[test]
#[ignore = "needs strace"]
fn metrics_autopilot_doctor_and_leave_agree_on_a_hanging_disk() {
    let Some(lab) = lab!() else { return };
    require(&["strace"]);
    let servers: Vec<Agent> = (11..=13).map(|n| server(&lab, n).start()).collect();
    write(&servers[0], "a", "1");
    let all_healthy = || servers.iter().all(|s| health(s) == Some((Vec::new(), 1)));
    eventually("all are healthy", SOON, all_healthy);
    let first = leader(&servers);
    let hung = &servers[(first + 1) % 3];
    let sound = &servers[(first + 2) % 3];

    let mut strace = delay_syncs(hung, "900s");
    write(sound, "a", "2");
    let expected = Some((vec![hung.name.clone()], 0));
    eventually("autopilot names it", SOON, || health(sound) == expected);
    eventually("the metrics agree", SOON, || {
        let text = servers[leader(&servers)].get("/v1/agent/metrics?format=prometheus").body;
        text.contains("\nconsul_autopilot_failure_tolerance 0")
    });
    hung.line("store.redb take more than a second", SOON);
    hung.line("store.redb hangs", SOON);
    eventually("doctor names it", SOON, || {
        let is_it = |line: &str| line.contains("disk-failed") && line.contains(&hung.name);
        sound.run(&["doctor"]).stdout.lines().any(is_it)
    });

    strace.kill();
    hung.line("store.redb are fast again", SOON);
    eventually("it has recovered", SOON, all_healthy);

    let _strace = delay_syncs(hung, "900s");
    write(sound, "a", "3");
    eventually("autopilot names it again", SOON, || health(sound) == expected);
    let warning = sound.run(&["leave"]).stderr;
    assert!(warning.contains(&format!("The server {} ", hung.name)), "{warning}");
}

#[test]
#[ignore = "needs strace"]
fn servers_whose_disks_are_all_slow_elect_a_leader() {
    let Some(lab) = lab!() else { return };
    require(&["strace"]);
    let mut servers: Vec<Agent> = (11..=13).map(|n| server(&lab, n).start()).collect();
    write(&servers[0], "a", "1");
    eventually("all are healthy", SOON, || health(&servers[0]) == Some((Vec::new(), 1)));
    let _straces: Vec<Process> = servers.iter().map(|s| delay_syncs(s, "3500ms")).collect();
    write(&servers[0], "a", "2");
    eventually("doctor names the disks", SOON, || {
        servers[0].run(&["doctor"]).stdout.contains("disk-slow")
    });
    servers.remove(leader(&servers)).kill();
    write(&servers[0], "a", "3");
}
