//! A dishonest client, which has all secrets of one enrolled host, and speaks to the servers and
//! members as it likes. It must get nothing beyond that host's policy, and honest hosts must see no
//! change.
//!
//! - `gossip` watches the honest hosts while `impostor` takes part in gossip.
//! - `failures` watches them while `accuser` reports them as failed.
//! - `rivalry` sends requests that compete with those of other hosts and of the leader.
//! - `client` sends the requests, and judges the responses.
//! - `enrollment` does both for the requests with which hosts enroll and get credentials.
//! - `requests` generates them, with values from `arbitrary`.
//! - `records` gives the client tokens of a service, with which it writes the catalog.
//! - `targets` has what belongs to others.

mod accuser;
mod arbitrary;
mod client;
mod enrollment;
mod failures;
mod gossip;
mod impostor;
mod records;
mod requests;
mod rivalry;
mod targets;

use std::io;

use serde_json::{Value, json};
use store::manage::ops::binding_seed;
use tokio::sync::oneshot;

use super::{Checked, World, enrolled::limit};
use crate::{cluster::MANAGEMENT, lock, process::Process};
pub(super) use failures::accuse;
pub(super) use gossip::forge;
pub(in crate::run) use impostor::pose_as_datacenter;
pub(super) use rivalry::contend;
use targets::{EXTERNAL_NODE, Knowledge, SECRET_VALUE};

const KEYRING_FILE: &str = "serf/local.keyring";

type Running<T> = oneshot::Receiver<io::Result<T>>;

/// Starts `program` as a process on `host`, with access to that host's disk and network.
pub(in crate::run) fn start<T: 'static>(
    w: &mut World,
    host: usize,
    program: impl Future<Output = io::Result<T>> + 'static,
) -> Running<T> {
    let name = format!("n{}-root-{}", host + 1, w.ms());
    let process = Process::new(&w.machines[host], name.clone(), w.scenario.seed);
    let (done, running) = oneshot::channel();
    w.sim.client(&name, async move {
        process.enter();
        drop(done.send(program.await));
        Ok(())
    });
    running
}

pub(in crate::run) fn finish<T>(w: &mut World, mut running: Running<T>) -> Checked<T> {
    loop {
        w.pass(100)?;
        if let Ok(result) = running.try_recv() {
            return result.map_err(|e| format!("the dishonest client: {e}"));
        }
    }
}

/// Gives the servers a default token, or removes it. It must not serve other hosts.
fn set_default_token(w: &mut World, token: &str) -> Checked {
    for server in 0..w.scenario.servers {
        w.put(server, "agent/token/default", json!({"Token": token}))?;
    }
    Ok(())
}

/// Root on a host that may only register `web` tries every request, and is then evicted.
pub(super) fn overreach(w: &mut World, _: usize) -> Checked {
    if !w.scenario.has("invite") || w.scenario.servers < 3 {
        return Ok(());
    }
    let host = w.scenario.primary() - 1;
    if w.scenario.enforces() {
        overhear_rotation(w, host)?;
    }
    limit(w, host, true)?;
    set_default_token(w, MANAGEMENT)?;
    let known = targets::prepare(w, host)?;
    let mut secrets = Vec::from([MANAGEMENT, SECRET_VALUE, "PRIVATE KEY"].map(String::from));
    secrets.extend([binding_seed(MANAGEMENT), targets::host_token(w, 0)?]);
    w.pass(5000)?;
    let before = targets::observe(w, &known)?;
    let running = start(w, host, client::try_everything(known.clone(), secrets));
    let mut gains = finish(w, running)?;
    w.pass(2000)?;
    for (what, seen) in targets::observe(w, &known)? {
        if before[&what] != seen {
            gains.forbidden.insert(format!("a change of {what} to {seen:.300}"));
        }
    }
    ensure!(gains.forbidden.is_empty(), "root on {} gets {:?}", known.name, gains.forbidden);
    ensure!(gains.has_own_leaf && gains.has_own_name, "the host lacks its own certificates");
    enrollment::apply(w, host, &known)?;
    records::contest(w, host, &known)?;
    set_default_token(w, "")?;
    w.put(host, "catalog/deregister", json!({"Node": EXTERNAL_NODE}))?;
    evict(w, host, &known)?;
    replace(w, host, &known)
}

/// Ends the drill's session, and sets the evicted host up anew.
fn replace(w: &mut World, host: usize, known: &Knowledge) -> Checked {
    w.put(0, &format!("session/destroy/{}", known.session), Value::Null)?;
    w.power_off(host);
    w.heal();
    w.replace_disk(host);
    Ok(w.add(host).ok_or("it does not join again")?)
}

/// A host that only hears gossip gets no new key, because each host fetches that from the leader.
fn overhear_rotation(w: &mut World, host: usize) -> Checked {
    let before = w.data_file(host, KEYRING_FILE);
    let cuts = (0..w.scenario.servers).map(|server| (server, Some(8300)));
    lock(&w.network).links[host].faults.cuts = cuts.collect();
    ensure!(w.put(0, "operator/keyring/rotate", Value::Null).is_err(), "the host is locked out");
    ensure!(w.data_file(host, KEYRING_FILE) == before, "gossip has carried the new key");
    w.heal();
    w.within(120_000, |w| w.put(0, "operator/keyring/rotate", Value::Null).map(drop))?;
    ensure!(w.data_file(host, KEYRING_FILE) != before, "the host has not fetched the new key");
    Ok(())
}

fn rotations(w: &World) -> usize {
    (0..w.scenario.servers).map(|at| w.logged(at, "gossip key rotated")).sum()
}

/// Evicts the host while it stays connected to the leader.
fn evict(w: &mut World, host: usize, known: &Knowledge) -> Checked {
    let running = start(w, host, client::outstay_eviction(known.clone()));
    let before = rotations(w);
    w.pass(1000)?;
    w.put(0, &format!("agent/force-leave/{}?evict", known.name), Value::Null)?;
    w.within(40_000, |w| {
        ensure!(rotations(w) > before, "the gossip key is not rotated");
        Ok(())
    })?;
    let new = targets::rotated_key(w, &known.gossip_key)?;
    let keyring = w.data_file(host, KEYRING_FILE).unwrap_or_default();
    ensure!(!String::from_utf8_lossy(&keyring).contains(&new), "the evicted agent has the new key");
    let fetched = Vec::from_iter(finish(w, running)?);
    ensure_eq!(fetched, [known.gossip_key.as_str()], "the keys of the evicted host");
    Ok(())
}
