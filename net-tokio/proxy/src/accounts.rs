//! Looks up the systemd unit of a control group, and the ID of a user. All threads share the
//! caches.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    sync::Mutex,
    time::{Duration, Instant},
};

use quorate_host::{
    fs::{inode_of_entry, metadata},
    sync::Lock as _,
};

/// The possible mount points of the cgroup v2 hierarchy.
const GROUPS: [&str; 2] = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"];
/// Maximum number of entries in each cache: control groups, and users.
const MAX_CACHED: usize = 20_000;
/// Maximum number of control groups read below `user.slice`, where users can create any number.
const MAX_USER_GROUPS: usize = 2000;
/// How long a failed lookup of a Unix user name stays cached.
const USER_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// systemd units that run arbitrary programs, so being in one does not identify a service.
const SHARED: [&str; 9] =
    ["atd", "containerd", "cron", "crond", "docker", "init", "nomad", "ssh", "sshd"];

/// Maps the inode of a control group to its systemd unit: empty if it has no unit, and `None` if
/// the group was not found.
type Units = BTreeMap<u64, Option<String>>;
/// For each user name: its ID, or the time of the lookup that failed.
type Users = BTreeMap<String, Result<u32, Instant>>;

/// The systemd unit of a control group, or an empty text if it has none. `None` if the group is
/// gone or hidden.
pub(super) fn unit(group: u64) -> Option<String> {
    static UNITS: Mutex<Units> = Mutex::new(BTreeMap::new());
    // Group 1 is the root, which has no unit. Some kernels also report it for an unknown group.
    if group <= 1 {
        return Some(String::new());
    }
    unit_in(&mut UNITS.locked(), &GROUPS, group)
}

fn unit_in(units: &mut Units, roots: &[&str], group: u64) -> Option<String> {
    if !units.contains_key(&group) {
        if units.len() >= MAX_CACHED {
            units.clear();
        }
        let root = roots.iter().map(Path::new).find(|at| at.join("cgroup.controllers").exists());
        units.insert(group, root.is_none().then(String::new));
        if let Some(root) = root {
            units.extend(metadata(root).ok().map(|root| (root.inode, Some(String::new()))));
            let mut budget = MAX_USER_GROUPS;
            read_groups(root, Some(""), &mut budget, units);
        }
    }
    units.get(&group).cloned().flatten()
}

/// Records in `to` the systemd unit of each control group below `dir`. `unit` is the unit of `dir`
/// itself. It is `None` below `user.slice`, where users choose unit names and could impersonate a
/// service. `budget` limits how many groups are read below `user.slice`.
fn read_groups(dir: &Path, unit: Option<&str>, budget: &mut usize, to: &mut Units) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            continue;
        }
        if unit.is_none() {
            let Some(rest) = budget.checked_sub(1) else { return };
            *budget = rest;
        }
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_unit =
            name.ends_with(".service") || name.ends_with(".scope") || dir.ends_with("docker");
        let unit = match unit {
            _ if name == "user.slice" => None,
            Some("") if is_unit => Some(name.as_str()),
            outer => outer,
        };
        to.insert(inode_of_entry(&entry), Some(unit.unwrap_or_default().to_owned()));
        read_groups(&entry.path(), unit, budget, to);
    }
}

/// Whether `unit` is called `name`, with or without the suffix `.service`.
pub(super) fn is_called(unit: &str, name: &str) -> bool {
    !name.is_empty() && (name == unit || Some(name) == unit.strip_suffix(".service"))
}

/// Whether a unit runs only the program that root has configured, unlike cron or sshd.
pub(super) fn is_dedicated(unit: &str) -> bool {
    let stem = unit.split(['.', '@']).next().unwrap_or(unit);
    !unit.is_empty() && !SHARED.contains(&stem)
}

/// Resolves a Unix user, given by name or numeric ID, to its ID. `None` if no user has that name.
pub(super) fn user(name: &str) -> Option<u32> {
    static USERS: Mutex<Users> = Mutex::new(BTreeMap::new());
    if name.is_empty() || name.parse::<u32>().is_ok() {
        return name.parse().ok();
    }
    user_in(&mut USERS.locked(), name)
}

fn user_in(users: &mut Users, name: &str) -> Option<u32> {
    match users.get(name) {
        Some(Ok(id)) => return Some(*id),
        Some(Err(at)) if at.elapsed() < USER_RETRY_INTERVAL => return None,
        _ => {}
    }
    if users.len() >= MAX_CACHED {
        users.clear();
    }
    let id = quorate_host::process::user_id(name);
    users.insert(name.to_owned(), id.ok_or_else(Instant::now));
    id
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_belong_to_the_outermost_unit() {
        let root = tempfile::tempdir().unwrap();
        let all = [
            ("system.slice/web.service", "web.service"),
            ("system.slice/lxc.service/payload/system.slice/web.service", "lxc.service"),
            ("system.slice/system-pg.slice/pg@15.service", "pg@15.service"),
            ("nomad.slice/share.slice/1f.api.scope", "1f.api.scope"),
            ("docker/3fa9", "3fa9"),
            ("user.slice/user-1000.slice/user@1000.service/web.service", ""),
            ("system.slice", ""),
        ];
        all.iter().for_each(|(path, _)| fs::create_dir_all(root.path().join(path)).unwrap());
        // The `web.service` under `user.slice` is three levels deep, so it is found only if the
        // budget allows reading three control groups there.
        for (mut budget, is_enough) in [(3, true), (2, false)] {
            let mut units = Units::new();
            read_groups(root.path(), Some(""), &mut budget, &mut units);
            for (path, want) in all {
                let inode = metadata(root.path().join(path)).unwrap().inode;
                let want = (is_enough || !path.starts_with("user")).then_some(want);
                assert_eq!(units.get(&inode).and_then(Option::as_deref), want, "{path}");
            }
        }
    }

    #[test]
    fn groups_are_read_again_after_20000() {
        let root = tempfile::tempdir().unwrap();
        let web = root.path().join("web.service");
        fs::create_dir(&web).unwrap();
        fs::write(root.path().join("cgroup.controllers"), "").unwrap();
        let roots = [root.path().to_str().unwrap()];
        let web = metadata(web).unwrap().inode;
        // Fill the cache with vanished groups, so that adding the root and `web` reaches its limit.
        let mut units = Units::from_iter((0..19_998).map(|n| (u64::MAX - n, None)));
        assert_eq!(unit_in(&mut units, &roots, web).unwrap(), "web.service");
        assert_eq!((unit_in(&mut units, &roots, u64::MAX), units.len()), (None, 20_000));
        assert_eq!((unit_in(&mut units, &roots, u64::MAX - 20_000), units.len()), (None, 3));
        assert_eq!(unit_in(&mut units, &roots, web).unwrap(), "web.service");
    }

    #[test]
    fn users_are_read_again_after_20000() {
        for (others, left) in [(19_999, 20_000), (20_000, 1)] {
            let mut users = Users::from_iter((0..others).map(|n| (format!("user-{n:05}"), Ok(n))));
            assert_eq!(
                (user_in(&mut users, "user-00007"), users.len()),
                (Some(7), others as usize)
            );
            assert_eq!((user_in(&mut users, "root"), users.len()), (Some(0), left));
        }
    }
}
