//! The files of scheduled snapshots, as docs/reference/snapshots.md describes them.

use std::time::{Duration, UNIX_EPOCH};

use quorate_catalog::doctor::FindingId;
use serde_json::json;

use super::{
    Checked, World,
    data_dir::{inode, metric},
    tools::data_path,
};
use crate::{cluster::MANAGEMENT, lock};

fn saves(w: &mut World, host: usize, time: u64, count: usize) -> Checked {
    w.within(time, |w| {
        ensure_eq!(w.logged(host, "snapshot saved"), count, "saved snapshots");
        Ok(())
    })
}

fn own_files(w: &World, host: usize) -> Vec<String> {
    w.data_files(host, "snapshots").into_iter().filter(|name| name.starts_with("dc1")).collect()
}

/// The name of a snapshot file without its timestamp and its Raft index.
fn series(name: &str) -> &str {
    name.rsplitn(3, '-').last().unwrap_or_default()
}

/// Makes a server look as if it was set up this long ago.
fn set_age(w: &World, host: usize, age: Duration) -> Checked {
    let id = w.data_file(host, "node-id")?;
    let at = w.machines[host].now() - age;
    let file = inode(w, host, "node-id").ok_or("no node ID")?;
    let mut disk = lock(&w.machines[host].disk);
    disk.write(file, 0, &id, at).map_err(|e| e.to_string())?;
    disk.sync_file(file);
    Ok(())
}

/// Checks that the metric shows the time of the first snapshot, and that `doctor` reminds the
/// operator to copy snapshots elsewhere.
fn save_first(w: &mut World, host: usize) -> Checked {
    let began = w.machines[host].now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    w.bring_up(host)?;
    saves(w, host, 8000, 1)?;
    let at = metric(w, host, &["snapshot_last_success"])?;
    ensure!((began..began + 15).contains(&at), "the last success is at {at}, the start at {began}");
    // Do not expect `doctor`'s first-day reminder to copy snapshots if `quorate init` has set up
    // several servers: the others save snapshots too, and may be over a day old.
    if w.scenario.servers > 1 && w.scenario.has("invite") {
        return Ok(());
    }
    w.within(3000, |w| {
        let reminders = w.get(host, "quorate/doctor")?["Reminders"].to_string();
        ensure!(
            reminders.contains(FindingId::SnapshotsNotCopied.as_str()),
            "on the first day, the reminders are {reminders}"
        );
        Ok(())
    })
}

/// Checks that a restore triggers one snapshot ahead of schedule, which removes this server's
/// partial files and no others.
fn restore(w: &mut World, host: usize, node: &str) -> Checked {
    let own = w.data_files(host, "snapshots").concat();
    let content = w.data_file(host, &format!("snapshots/{own}"))?;
    let series = series(&own);
    let remains = format!("snapshots/.{series}-partial.1f");
    let foreign =
        [format!("snapshots/other-{own}"), format!("snapshots/.other-{series}-partial.1")];
    for name in foreign.iter().chain([&remains]) {
        w.set_data_file(host, name, Some(content.clone()));
    }
    w.put(host, "catalog/deregister", json!({"Node": node}))?;
    ensure_eq!(w.send((host, MANAGEMENT), "PUT /v1/snapshot", content)?.status, 200, "a restore");
    w.pass(1500)?;
    saves(w, host, 0, 1)?;
    saves(w, host, 4000, 2)?;
    w.resolves(host, &format!("{node}.service"), &[1])?;
    w.pass(4000)?;
    saves(w, host, 0, 2)?;
    ensure!(w.data_file(host, &remains).is_err(), "an interrupted snapshot stays");
    foreign.iter().try_for_each(|name| w.data_file(host, name).map(drop))
}

/// Checks that a lower `retain` deletes old snapshots even on a full disk, and that the log says
/// what is wrong with a corrupt one.
fn fail(w: &mut World, host: usize) -> Checked {
    w.terminate(host)?;
    let newest = format!("snapshots/{}", own_files(w, host).last().ok_or("no snapshot")?);
    lock(&w.machines[host].disk).damage(&data_path(&newest), true);
    w.set_settings(host, &json!({"snapshots": {"interval": "2s", "retain": 1}}));
    // Fill the disk only if the cluster has a single server. With several, the server with the full
    // disk would fall behind in Raft, and not even try to save a snapshot.
    lock(&w.machines[host].disk).is_full = w.scenario.servers == 1;
    w.bring_up(host)?;
    w.within(8000, |w| {
        ensure_eq!(own_files(w, host).len(), 1, "retained snapshots");
        Ok(())
    })?;
    let lines = ["last snapshot ignored", "its content cannot be read"].map(|l| w.logged(host, l));
    ensure_eq!(lines, [1, 0], "warnings about a cut file, and those without a cause");
    w.heal();
    saves(w, host, 4000, 3)
}

/// Checks that a server keeps a snapshot whose index is ahead of its Raft log, because it may hold
/// lost data. New snapshots get another name prefix.
fn lose_data(w: &mut World, host: usize) -> Checked {
    w.terminate(host)?;
    let last = own_files(w, host).pop().ok_or("no snapshot")?;
    let content = w.data_file(host, &format!("snapshots/{last}"))?;
    let (start, _) = last.rsplit_once('-').ok_or("it has no index")?;
    let later = format!("{start}-999999999.snap");
    w.set_data_file(host, "snapshots", None);
    w.set_data_file(host, &format!("snapshots/{later}"), Some(content));
    w.forget_logs();
    w.bring_up(host)?;
    saves(w, host, 8000, 1)?;
    let all = own_files(w, host);
    let is_apart = matches!(&all[..], [a, b] if series(a) != series(b));
    ensure!(is_apart && all.contains(&later), "beside {later}, it leaves {all:?}");
    Ok(())
}

/// Checks that a scheduled snapshot can be restored, and that metrics and `doctor` say when it was
/// saved and that it has not been copied off the server.
pub(super) fn keep(w: &mut World, host: usize) -> Checked {
    let host = host % w.scenario.servers;
    let node = format!("saved-{}", w.ms());
    let service = json!({"Service": node, "Port": 1});
    let body = json!({"Node": node, "Address": "192.0.2.1", "Service": service});
    w.put(host, "catalog/register", body)?;
    w.terminate(host)?;
    w.forget_logs();
    w.set_data_file(host, "snapshots", None);
    w.set_settings(host, &json!({"snapshots": {"interval": "1h", "retain": 2}}));
    set_age(w, host, Duration::from_secs(24 * 3600 - 13))?;
    save_first(w, host)?;
    restore(w, host, &node)?;
    w.within(15_000, |w| w.finds(host, FindingId::SnapshotsNotCopied, true))?;
    fail(w, host)?;
    lose_data(w, host)?;
    w.terminate(host)?;
    w.set_data_file(host, "snapshots", None);
    w.set_settings(host, &json!({}));
    set_age(w, host, Duration::ZERO)
}
