//! Agents that idle, stop, join, or are away for a while.

use std::time::UNIX_EPOCH;

use serde_json::{Value, json};

use super::{Checked, World};
use crate::{cluster::WEB_PORT, lock};

/// Checks that an idle cluster logs nothing, writes nothing to Raft, and hardly touches its disks.
pub(super) fn idle(w: &mut World, _: usize) -> Checked {
    w.pass(20_000)?;
    let hosts = 0..w.scenario.members();
    let before: Vec<_> = hosts.clone().map(|host| w.usage(host)).collect();
    w.forget_logs();
    w.pass(20_000)?;
    ensure_eq!(w.forget_logs(), [], "the log");
    for host in hosts {
        let [datagrams, segments, connections, syncs] =
            std::array::from_fn(|n| w.usage(host)[n] - before[host][n]);
        let is_client = (w.scenario.servers..w.scenario.primary()).contains(&host);
        let is_quiet = datagrams <= 90
            && segments <= if is_client { 25 } else { 1000 }
            && connections <= 2
            && syncs <= if is_client { 4 } else { 9 };
        let used = format!("{datagrams} datagrams, {segments} segments, {connections} connections");
        ensure!(is_quiet, "in 20 s, n{} has {used} and {syncs} syncs", host + 1);
    }
    Ok(())
}

fn lists_web(w: &mut World, at: usize, of: usize, is_due: bool) -> Checked {
    let is_listed = w.resolve(at, "web.service")?.contains(&(WEB_PORT + of as u16));
    ensure_eq!(is_listed, is_due, "n{} has the instance of n{} in DNS", at + 1, of + 1);
    Ok(())
}

/// Checks that the services of a gracefully stopped agent stay in DNS for 10 s, and that its first
/// answer after a restart is quick and current.
pub(super) fn stop_briefly(w: &mut World, host: usize) -> Checked {
    let other = w.neighbor(host);
    w.terminate(host)?;
    w.put(other, "agent/service/register", json!({"Name": "news", "Port": 1}))?;
    w.pass(8500)?;
    lists_web(w, other, host, true)?;
    w.within(4000, |w| lists_web(w, other, host, false))?;
    let began = w.ms();
    w.start(host);
    w.within(3000, |w| {
        let ports = w.resolve(host, "news.service")?;
        lock(&w.checks).check("grace", ports == [1], || "a restarted agent misses news".into());
        Ok(())
    })?;
    ensure!(w.ms() - began < 1800, "its first answer takes {} ms", w.ms() - began);
    w.pass(3000)?;
    w.kill(host);
    w.within(2500, |w| lists_web(w, other, host, false))?;
    w.deregister(other, "news")
}

/// Kills the agents of `hosts`, so that the only survivor learns of each exit. An agent has three
/// observers, so only the last three can end at once.
fn kill_observed(w: &mut World, hosts: &[usize]) -> Checked {
    let (first, last) = hosts.split_at(hosts.len() - 3);
    for host in first {
        w.kill(*host);
        w.pass(5000)?;
    }
    last.iter().for_each(|host| w.kill(*host));
    Ok(())
}

/// Checks DNS on an agent that reaches no other member. It returns only its own instance of `web`
/// while that is healthy. Otherwise it assumes that it is cut off, and returns the instances of
/// hosts that do not answer at all, until it reaches one of them again. It never returns those of
/// killed agents whose exit it knows of.
pub(super) fn cut_off(w: &mut World, host: usize) -> Checked {
    let others: Vec<_> = (0..w.scenario.primary()).filter(|other| *other != host).collect();
    if others.len() < 3 {
        return Ok(());
    }
    w.pass(5000)?;
    let is_silent = w.random.percent(70);
    if is_silent {
        others.iter().for_each(|other| w.power_off(*other));
    } else {
        kill_observed(w, &others)?;
    }
    w.pass(40_000)?;
    others.iter().try_for_each(|other| lists_web(w, host, *other, false))?;
    w.toggle(host);
    w.pass(3000)?;
    others.iter().try_for_each(|other| lists_web(w, host, *other, is_silent))?;
    let cause = if is_silent { "silent hosts" } else { "killed agents" };
    ensure_eq!(w.logged(host, "probably cut off"), usize::from(is_silent), "warnings for {cause}");
    w.start(others[0]);
    w.within(6000, |w| lists_web(w, host, others[1], false))?;
    w.toggle(host);
    w.within(3000, |w| lists_web(w, host, host, true))
}

/// Checks that `start_join` is tried once, and `retry_join` once in each interval, up to
/// `retry_max` times.
pub(super) fn join(w: &mut World, _: usize) -> Checked {
    let host = w.scenario.primary() - 1;
    if w.scenario.has("invite") || host < w.scenario.servers {
        return Ok(());
    }
    (0..host).for_each(|other| w.kill(other));
    w.replace_disk(host);
    w.set_settings(host, &json!({"start_join": ["n1"]}));
    w.start(host);
    let output = w.exits(host, 2000)?;
    ensure!(output.contains("connection refused"), "start_join gives no reason: {output}");
    let rounds = w.random.between(2, 4);
    let began = w.ms();
    w.set_settings(host, &json!({"retry_max": rounds}));
    w.start(host);
    w.exits(host, 2000 * rounds + 500)?;
    ensure!(w.ms() - began >= 2000 * (rounds - 1), "{rounds} rounds take {} ms", w.ms() - began);
    ensure_eq!(w.logged(host, "[WARN] retry_join: n1: 10.0.0.1") as u64, rounds, "warnings");
    w.set_settings(host, &json!({"retry_join": ["n1:9"]}));
    w.start(host);
    w.pass(1000)?;
    let node = json!({"Node": "early", "Address": "192.0.2.1"});
    let error = w.put(host, "catalog/register", node).err().unwrap_or_default();
    let is_denied = w.scenario.has("acl") && error.contains("Permission denied");
    ensure!(
        error.contains("connection refused") || is_denied,
        "an external node before the join: {error:?}"
    );
    let answer = w.resolve(host, "unknown.service");
    ensure!(answer.is_err(), "before it has joined, it says that a service does not exist");
    let error = w.put(host, "kv/ready", Value::Null).err().unwrap_or_default();
    ensure!(error.contains("connection refused"), "a write does not name the cause: {error}");
    (0..host).for_each(|other| w.start(other));
    w.serves(host)?;
    // Once the agent has joined, it must retry the dead address with backoff and without logging.
    w.pass(12_000)?;
    let before = w.usage(host)[2];
    w.forget_logs();
    w.pass(20_000)?;
    let attempts = w.usage(host)[2] - before;
    let lines = w.logged(host, "retry_join");
    ensure!((1..=4).contains(&attempts) && lines == 0, "{attempts} connections, {lines} log lines");
    w.reconfigure(host, json!({"start_join": ["n1"], "retry_max": 1}))?;
    w.pass(3000)?;
    ensure_eq!(w.logged(host, "start_join: joined the cluster"), 1, "log lines of a join");
    w.reconfigure(host, json!({}))
}

/// Checks that agents exchange the history of changes that one of them has missed, and that the
/// history survives a power failure.
pub(super) fn miss_history(w: &mut World, host: usize) -> Checked {
    let other = w.neighbor(host);
    w.pass(6000)?;
    let since = w.machines[host].now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let is_off = w.random.percent(60);
    if is_off {
        w.power_off(host)
    } else {
        w.set_isolated(host, true)
    }
    w.pass(2000)?;
    let owner = if is_off { other } else { host };
    let count = w.random.pick(&[1, 3, 110]);
    let ids: Vec<_> = (0..count).map(|number| format!("app-{number}")).collect();
    for id in &ids {
        w.put(owner, "agent/service/register", json!({"ID": id, "Name": "app"}))?;
    }
    // The history's timestamps have a resolution of one second, so wait to give the deregistrations
    // a later time than the registrations.
    w.pass(2000)?;
    ids.iter().try_for_each(|id| w.deregister(owner, id))?;
    w.pass(2000)?;
    let history = |w: &mut World, host| w.history(host, since).ok_or("no history")?;
    let due = history(w, owner)?;
    ensure!(due.len() == 2 * count, "its own history is {due:?}");
    w.heal();
    w.bring_up(host)?;
    let has_it = |w: &mut World, host| {
        ensure_eq!(history(w, host)?.len(), due.len(), "changes in the history of n{}", host + 1);
        Ok(())
    };
    w.within(75_000, |w| has_it(w, host).and_then(|()| has_it(w, other)))?;
    w.pass(2000)?;
    w.power_off(host);
    w.set_isolated(host, true);
    w.bring_up(host)?;
    has_it(w, host)
}

/// Checks that a host that has joined by invitation, and was down during a rotation of the gossip
/// key, ends up with the same keyring as a server.
pub(super) fn miss_rotation(w: &mut World, _: usize) -> Checked {
    if !w.scenario.has("invite") {
        return Ok(());
    }
    let host = w.scenario.primary() - 1;
    let other = 0;
    w.kill(host);
    w.pass(8000)?;
    w.within(30_000, |w| w.put(other, "operator/keyring/rotate", Value::Null).map(drop))?;
    w.start(host);
    w.within(15_000, |w| lists_web(w, other, host, true))?;
    w.within(15_000, |w| {
        let [own, theirs] = [host, other].map(|host| w.data_file(host, "serf/local.keyring"));
        ensure!(own? == theirs?, "it has another keyring");
        Ok(())
    })?;
    let lines = [host, other].map(|host| w.logged(host, "missed a rotation"));
    ensure_eq!(lines, [1, 0], "log lines about the rotation");
    Ok(())
}
