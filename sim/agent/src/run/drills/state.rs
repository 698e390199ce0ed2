//! Tests the files that say who an agent is: its generation (a counter that rises with each start),
//! node ID, cluster ID and gossip keys.

use std::path::Path;

use quorate_host::simulated::WriteOptions;
use serde_json::json;

use super::{
    Checked, World,
    data_dir::{contains, inode},
    tools::data_path,
};
use crate::{
    cluster::{DATA_DIR, gossip_key},
    lock,
};

const SLOTS: [&str; 2] = ["state.0", "state.1"];
const KEYRING: &str = "serf/local.keyring";
/// The offset of the sequence number in a state file. Each save increments that number.
const SEQUENCE_AT: usize = 20;
const OTHER_ID: &str = "00000000-0000-4000-8000-000000000098";

/// A fault that is applied while the host is off. The number is the index of a state file in
/// `SLOTS`.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Lost(usize),
    Outdated(usize),
    Damaged(usize),
    FullDisk,
}

/// Starts the agent, waits until it has saved its new generation (a counter that rises with each
/// start), and returns that generation.
fn boot(w: &mut World, host: usize) -> Checked<u64> {
    w.forget_logs();
    w.bring_up(host)?;
    w.pass(700)?;
    generation(w, host)
}

fn generation(w: &mut World, host: usize) -> Checked<u64> {
    let shown = &w.get(host, "agent/self")?["Stats"]["serf_lan"]["generation"];
    Ok(shown.as_str().and_then(|text| text.parse().ok()).ok_or("no generation")?)
}

/// Checks that saves alternate between the two state files, so that none overwrites the only copy
/// of the previous state.
fn alternates(w: &World, host: usize) -> Checked {
    let sequence = |name| -> Checked<u64> {
        let file = w.data_file(host, name)?;
        let bytes = file.get(SEQUENCE_AT..).and_then(<[u8]>::first_chunk);
        Ok(u64::from_le_bytes(*bytes.ok_or("a state file is too short")?))
    };
    let first = sequence(SLOTS[0])?;
    let second = sequence(SLOTS[1])?;
    ensure!(first.abs_diff(second) == 1, "n{} keeps the saves {first} and {second}", host + 1);
    Ok(())
}

/// Checks that the agent's generation, the counter by which gossip tells its runs apart, rises with
/// each start, whatever happens to one of the two state files. The host is isolated, so that it
/// cannot learn its last generation from another member.
fn use_generations(w: &mut World, host: usize) -> Checked {
    let old = [w.data_file(host, SLOTS[0])?, w.data_file(host, SLOTS[1])?];
    let mut last = generation(w, host)?;
    let slot = w.random.pick(&[0, 1]);
    w.set_isolated(host, true);
    let lost = [Fault::Lost(slot), Fault::Lost(slot)];
    let outdated = [Fault::Outdated(0), Fault::Outdated(1)];
    for fault in lost.into_iter().chain(outdated).chain([Fault::Damaged(slot), Fault::FullDisk]) {
        w.power_off(host);
        match fault {
            Fault::Lost(n) => w.set_data_file(host, SLOTS[n], None),
            Fault::Outdated(n) => w.set_data_file(host, SLOTS[n], Some(old[n].clone())),
            Fault::Damaged(n) => lock(&w.machines[host].disk).damage(&data_path(SLOTS[n]), false),
            Fault::FullDisk => lock(&w.machines[host].disk).is_full = true,
        }
        // The damaged file may have held a higher generation (start counter) than the intact one,
        // so the agent must skip a number.
        let margin = u64::from(matches!(fault, Fault::Damaged(_)));
        let next = boot(w, host)?;
        ensure!(next > last + margin, "{fault:?}: the generation {next} follows {last}");
        ensure_eq!(w.logged(host, "cluster ID: "), 1, "{fault:?}: log lines with the cluster ID");
        ensure_eq!(w.logged(host, "local.keyring"), 0, "{fault:?}: log lines about the keyring");
        alternates(w, host)?;
        last = next;
    }
    w.power_off(host);
    w.heal();
    let next = boot(w, host)?;
    ensure!(next > last, "after a full disk, the generation {next} follows {last}");
    w.serves(host)
}

/// Checks that a gossip key that is installed on a full disk is saved later, with few attempts.
fn install_key(w: &mut World, host: usize, key: &str) -> Checked {
    let client = w.users[0].client.clone();
    let body = json!({"Key": key}).to_string();
    lock(&w.machines[host].disk).is_full = true;
    let refused = lock(&w.machines[host].disk).refused;
    w.spawn(async move { drop(client.ask("POST /v1/operator/keyring", body).await) });
    w.pass(4000)?;
    let attempts = lock(&w.machines[host].disk).refused - refused;
    ensure!(attempts <= 18, "{attempts} writes in 4 s meet the full disk");
    ensure_eq!(w.logged(host, "the state is not saved"), 1, "errors about the state");
    w.heal();
    w.within(6000, |w| contains(w, host, KEYRING, key))?;
    w.pass(3000)
}

/// Checks that a new node ID is kept, wherever a crash interrupts the change.
fn change_id(w: &mut World, host: usize) -> Checked {
    let id = w.data_file(host, "node-id")?;
    let slot = w.data_file(host, SLOTS[0])?;
    w.set_settings(host, &json!({"node_id": OTHER_ID}));
    w.start(host);
    let end = w.ms() + 3000;
    while w.data_file(host, "node-id")? == id {
        ensure!(w.ms() < end, "a new node ID is not saved");
        w.pass(1)?;
    }
    w.set_settings(host, &json!({}));
    for is_half_done in [false, true] {
        w.kill(host);
        if is_half_done {
            w.set_data_file(host, "node-id", Some(id.clone()));
            w.set_data_file(host, SLOTS[0], Some(slot.clone()));
        }
        boot(w, host)?;
        ensure_eq!(w.get(host, "agent/self")?["Config"]["NodeID"], OTHER_ID, "the node ID");
    }
    Ok(())
}

/// Checks that an agent starts without errors if files are missing, and copes with files that a
/// crash or another version has left.
fn start_over(w: &mut World, host: usize) -> Checked {
    let missing = ["catalog", "services.json", "services.journal"];
    SLOTS.iter().chain(&missing).for_each(|name| w.set_data_file(host, name, None));
    let remains = data_path("services.json.tmp");
    let public = WriteOptions { create: true, ..WriteOptions::default() };
    lock(&w.machines[host].disk).open(&remains, Some(public)).map_err(|e| e.to_string())?;
    boot(w, host)?;
    for name in missing {
        ensure_eq!(w.logged(host, &data_path(name).to_string_lossy()), 0, "log lines about {name}");
    }
    ensure_eq!(w.logged(host, "cluster ID: "), 0, "log lines with the former cluster ID");
    let open = lock(&w.machines[host].disk).readable_by_all(Path::new(DATA_DIR));
    ensure!(!open.contains(&data_path("services.json")), "everybody can read {open:?}");
    w.kill(host);
    // A state file has the same header and checksum as a catalog, so it serves as a catalog of
    // another format version.
    let other = w.data_file(host, SLOTS[0])?;
    w.set_data_file(host, "catalog.unreadable", None);
    w.set_data_file(host, "catalog", Some(other.clone()));
    boot(w, host)?;
    ensure!(w.data_file(host, "catalog.unreadable")? == other, "it keeps another catalog");
    Ok(())
}

/// Checks that an agent keeps its identity through faults of its files, and writes only what has
/// changed.
pub(super) fn keep_identity(w: &mut World, _: usize) -> Checked {
    let host = w.scenario.primary() - 1;
    let key = gossip_key(200);
    w.pass(2000)?;
    install_key(w, host, &key)?;
    let files = |w: &World| ["cluster", KEYRING].map(|name| inode(w, 0, name));
    let before = files(w);
    (0..=host).try_for_each(|host| alternates(w, host))?;
    use_generations(w, host)?;
    w.pass(2000)?;
    w.power_off(host);
    // Keep a copy of the disk, to undo the following tests. That is safe because the host is
    // isolated meanwhile, so no other member sees its changed identity.
    let disk = lock(&w.machines[host].disk).clone();
    w.set_isolated(host, true);
    if !w.scenario.has("invite") {
        change_id(w, host)?;
        w.kill(host);
        start_over(w, host)?;
    }
    w.power_off(host);
    *lock(&w.machines[host].disk) = disk;
    w.heal();
    w.bring_up(host)?;
    w.terminate(0)?;
    ensure_eq!(files(w), before, "the inodes of unchanged files");
    w.bring_up(0).and_then(|()| w.serves(host))?;
    let body = json!({"Key": key});
    w.within(15_000, |w| w.request(0, "DELETE /v1/operator/keyring", &body).map(drop))
}
