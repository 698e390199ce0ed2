//! Helpers with which scripted tests inspect an agent's data directory and metrics. All times are
//! in milliseconds.

use serde_json::Value;

use super::{Checked, World, tools::data_path};
use crate::{cluster::MANAGEMENT, lock};

/// The inode of a file in the data directory, which changes when the file is replaced. `None` if
/// the file does not exist.
pub(super) fn inode(w: &World, host: usize, name: &str) -> Option<usize> {
    lock(&w.machines[host].disk).open(&data_path(name), None).ok().flatten()
}

pub(super) fn text(w: &World, host: usize, name: &str) -> Checked<String> {
    Ok(String::from_utf8_lossy(&w.data_file(host, name)?).into())
}

pub(super) fn json_file(w: &World, host: usize, name: &str) -> Checked<Value> {
    serde_json::from_slice(&w.data_file(host, name)?).map_err(|e| e.to_string())
}

pub(super) fn contains(w: &World, host: usize, name: &str, part: &str) -> Checked {
    ensure!(text(w, host, name)?.contains(part), "{name} lacks {part}");
    Ok(())
}

/// Waits for `time`, and checks that no file in `limits` is replaced more often than its limit.
pub(super) fn rests(w: &mut World, host: usize, time: u64, limits: &[(&str, usize)]) -> Checked {
    let look = |w: &World| Vec::from_iter(limits.iter().map(|(name, _)| inode(w, host, name)));
    let mut seen = vec![look(w)];
    for _ in 0..time / 500 {
        w.pass(500)?;
        seen.push(look(w));
    }
    for (n, (name, limit)) in limits.iter().enumerate() {
        let count = seen.windows(2).filter(|pair| pair[0][n] != pair[1][n]).count();
        ensure!(count <= *limit, "in {time} ms, {name} is replaced {count} times");
    }
    Ok(())
}

/// Sums the agent's Prometheus series whose name and labels contain every string in `parts`.
pub(super) fn metric(w: &mut World, host: usize, parts: &[&str]) -> Checked<u64> {
    let all = w.send((host, MANAGEMENT), "GET /v1/agent/metrics?format=prometheus", "")?.text();
    let series = all.lines().filter(|l| !l.starts_with('#') && parts.iter().all(|p| l.contains(p)));
    Ok(series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>() as u64)
}
