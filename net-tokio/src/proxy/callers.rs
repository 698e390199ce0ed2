//! Finds out to which service a program belongs that connects to a virtual address.
//!
//! The kernel knows the user and the control group of its socket. The first of these that fits any
//! service decides: the unit in a definition, the user in a definition, the unit that holds the
//! port of a service, and the unit with its name. If it fits several services, or none fits, the
//! program counts as the host itself. A container with a network of its own is known by its
//! address.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{Ipv4Addr, SocketAddrV4},
    os::unix::fs::DirEntryExt as _,
    path::Path,
};

use ipnet::{IpNet, Ipv4Net};
use nix::{ifaddrs::getifaddrs, unistd::User};

use super::{
    kernel::{self, Owner},
    plan::{Instance, Setup},
};

/// Where the control groups of version 2 may be.
const GROUPS: [&str; 2] = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"];
/// Most control groups that are remembered.
const MOST: usize = 20_000;
/// Units that run the programs of others.
const SHARED: [&str; 9] =
    ["atd", "containerd", "cron", "crond", "docker", "init", "nomad", "ssh", "sshd"];
/// The beginnings of the names that container engines give their bridges.
const BRIDGES: [&str; 7] = ["cni", "docker", "incusbr", "lxcbr", "lxdbr", "nomad", "podman"];

/// The units that held the ports of instances when the proxy first saw them: the port and the unit,
/// by the ID of the instance.
pub type Holders = BTreeMap<String, (u16, String)>;

/// See the module documentation.
#[derive(Debug, Default)]
pub struct Callers {
    /// A proxy passes them on to the one that replaces it.
    pub holders: Holders,
    /// Networks of containers beside those of known bridges.
    pub containers: Vec<IpNet>,
    /// The units by the inodes of their control groups. Empty: it is none.
    units: BTreeMap<u64, String>,
    /// The users that definitions name.
    users: BTreeMap<String, u32>,
}

fn instances(setup: &Setup) -> impl Iterator<Item = (&String, &String, &Instance)> {
    let all = setup.services.iter();
    all.flat_map(|(name, service)| service.instances.iter().map(move |(id, one)| (name, id, one)))
}

/// The services with an instance that fits.
fn services(setup: &Setup, fits: impl Fn(&str, &str, &Instance) -> bool) -> BTreeSet<&String> {
    instances(setup).filter(|(name, id, one)| fits(name, id, one)).map(|(name, ..)| name).collect()
}

impl Callers {
    /// Looks who holds the ports of instances. Call it after each change, and now and then. Returns
    /// warnings about unknown users, and about ports that another unit holds now.
    pub fn learn(&mut self, setup: &Setup) -> Vec<String> {
        let mut old = std::mem::take(&mut self.holders);
        let mut warnings = Vec::new();
        for (name, id, one) in instances(setup) {
            if !one.user.is_empty() && !self.users.contains_key(&one.user) {
                let named = || Some(User::from_name(&one.user).ok()??.uid.as_raw());
                self.users
                    .extend(one.user.parse().ok().or_else(named).map(|n| (one.user.clone(), n)));
            }
            if !one.user.is_empty() && !self.users.contains_key(&one.user) {
                warnings.push(format!(
                    "user does not exist: {} (no program connects as {name}; see its connect.user)",
                    one.user
                ));
            }
            if one.port == 0 || !one.unit.is_empty() || !one.user.is_empty() {
                continue;
            }
            let hosts = [one.address.as_str(), "127.0.0.1", &setup.address];
            let hosts = if one.address.is_empty() { &hosts[1..] } else { &hosts[..1] };
            let anybody = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);
            let listener = |host: &&str| {
                kernel::owner(SocketAddrV4::new(host.parse().ok()?, one.port), anybody)
            };
            let now = hosts.iter().find_map(listener).map(|owner| self.unit(owner.group));
            let now = now.filter(|unit| !unit.is_empty() && !SHARED.contains(&stem(unit)));
            let before = old.remove(id).filter(|(port, _)| *port == one.port).map(|(_, unit)| unit);
            let holder = match (before, now) {
                // Anybody can take a port while its service restarts. Only containers get new
                // names.
                (Some(before), Some(now)) if before != now => {
                    let is_replaced =
                        [&before, &now].iter().all(|unit| !unit.ends_with(".service"));
                    if !is_replaced {
                        warnings.push(format!(
                            "port of a service held by another unit: {name} unit={now} (only \
                             {before} connects as {name}; set connect.unit to change that)"
                        ));
                    }
                    Some(if is_replaced { now } else { before })
                }
                (before, now) => before.or(now),
            };
            self.holders.extend(holder.map(|unit| (id.clone(), (one.port, unit))));
        }
        warnings
    }

    /// The name under which a program connects, and what is known of it, for the log. Call it at
    /// once: the kernel soon forgets a socket that was closed.
    ///
    /// # Errors
    /// The connection comes from another host.
    pub fn name(
        &mut self,
        setup: &Setup,
        from: SocketAddrV4,
        to: SocketAddrV4,
    ) -> Result<(String, String), String> {
        let mut about = format!("from={}", from.ip());
        let found = match kernel::owner(from, to) {
            Some(Owner { user, group }) => {
                let unit = self.unit(group);
                let number = user.map_or("unknown".into(), |user| user.to_string());
                about =
                    format!("uid={number} unit={}", if unit.is_empty() { "none" } else { &unit });
                if !unit.is_empty() && self.of_program(setup, user, &unit).is_empty() {
                    // The service may have started a moment ago.
                    self.learn(setup);
                }
                self.of_program(setup, user, &unit)
            }
            None if from.ip().is_loopback() => BTreeSet::new(),
            None if self.is_container(*from.ip()) => {
                services(setup, |_, _, one| one.address.parse() == Ok(*from.ip()))
            }
            None => {
                return Err("it comes from neither this host nor one of its containers (name \
                            other networks of containers with -containers)"
                    .into());
            }
        };
        let name = found.first().filter(|_| found.len() == 1).map_or(&setup.host, |name| name);
        Ok((name.clone(), about))
    }

    fn of_program<'a>(
        &self,
        setup: &'a Setup,
        user: Option<u32>,
        unit: &str,
    ) -> BTreeSet<&'a String> {
        let is_unit = |name: &str| {
            !name.is_empty() && (name == unit || Some(name) == unit.strip_suffix(".service"))
        };
        let is_user = |name: &str| user.is_some() && self.users.get(name).copied() == user;
        let is_open = |one: &Instance| one.unit.is_empty() && one.user.is_empty();
        let rank = |name: &str, id: &str, one: &Instance| {
            let all = [
                is_unit(&one.unit) && (one.user.is_empty() || is_user(&one.user)),
                one.unit.is_empty() && is_user(&one.user),
                is_open(one) && self.holders.get(id).is_some_and(|(_, holder)| holder == unit),
                is_open(one) && is_unit(name) && !SHARED.contains(&name),
            ];
            all.iter().position(|fits| *fits)
        };
        let best = instances(setup).filter_map(|(name, id, one)| rank(name, id, one)).min();
        services(setup, |name, id, one| best.is_some() && rank(name, id, one) == best)
    }

    /// The unit of a control group, or an empty text.
    fn unit(&mut self, group: u64) -> String {
        // Number 1 is the root, which some kernels say if they do not know.
        if group > 1 && !self.units.contains_key(&group) {
            if self.units.len() > MOST {
                self.units.clear();
            }
            self.units.insert(group, String::new());
            let mut roots = GROUPS.iter().map(Path::new);
            if let Some(root) = roots.find(|root| root.join("cgroup.controllers").exists()) {
                read_groups(root, "", &mut self.units);
            }
        }
        self.units.get(&group).cloned().unwrap_or_default()
    }

    /// Whether an address is in a network of this host's containers. Neighbors can send packets for
    /// virtual addresses, too, and must not get a certificate's rights.
    fn is_container(&self, ip: Ipv4Addr) -> bool {
        let is_behind = |interface: nix::ifaddrs::InterfaceAddress| {
            let v4 = |address: Option<nix::sys::socket::SockaddrStorage>| {
                Some(address?.as_sockaddr_in()?.ip())
            };
            let net = Ipv4Net::with_netmask(v4(interface.address)?, v4(interface.netmask)?).ok()?;
            Some(is_bridge(&interface.interface_name) && net.contains(&ip))
        };
        self.containers.iter().any(|net| net.contains(&std::net::IpAddr::V4(ip)))
            || getifaddrs().is_ok_and(|mut all| all.any(|one| is_behind(one) == Some(true)))
    }
}

/// Whether a container engine has made an interface. Docker calls those of its networks `br-ID`.
fn is_bridge(name: &str) -> bool {
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|b| b.is_ascii_hexdigit());
    BRIDGES.iter().any(|start| name.starts_with(start))
        || name.strip_prefix("br-").is_some_and(is_id)
}

/// The name of a unit without its kind and instance.
fn stem(unit: &str) -> &str {
    unit.split(['.', '@']).next().unwrap_or(unit)
}

/// Notes the unit of each control group below a directory. `unit`: that of the directory. Users can
/// name their own groups as they like, so these do not count.
fn read_groups(dir: &Path, unit: &str, to: &mut BTreeMap<u64, String>) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if !entry.file_type().is_ok_and(|kind| kind.is_dir()) || name == "user.slice" {
            continue;
        }
        let is_unit =
            name.ends_with(".service") || name.ends_with(".scope") || dir.ends_with("docker");
        let unit = if unit.is_empty() && is_unit { &name } else { unit };
        to.insert(entry.ino(), unit.to_owned());
        read_groups(&entry.path(), unit, to);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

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
        let mut units = BTreeMap::new();
        read_groups(root.path(), "", &mut units);
        for (path, want) in all {
            let inode = fs::metadata(root.path().join(path)).unwrap().ino();
            assert_eq!(units.get(&inode).map_or("", String::as_str), want, "{path}");
        }
    }

    #[test]
    fn a_definition_counts_before_a_port_and_a_name() {
        let mut setup = Setup::default();
        for (name, unit, user) in [
            ("shop", "php-fpm", ""),
            ("jobs", "", "worker"),
            ("both", "both.service", "worker"),
            ("web", "", ""),
            ("git", "", ""),
            ("wiki", "", ""),
            ("cron", "", ""),
        ] {
            let one = Instance { unit: unit.into(), user: user.into(), ..Instance::default() };
            setup.services.entry(name.into()).or_default().instances.insert(name.into(), one);
        }
        let held = [("web", "php-fpm.service"), ("git", "all.service"), ("wiki", "all.service")];
        let holders = held.map(|(id, unit)| (id.to_owned(), (80, unit.to_owned()))).into();
        let callers =
            Callers { holders, users: [("worker".into(), 7)].into(), ..Callers::default() };
        for (user, unit, want) in [
            (Some(7), "php-fpm.service", &["shop"][..]),
            (Some(7), "all.service", &["jobs"]),
            (Some(7), "both.service", &["both"]),
            (None, "both.service", &[]),
            (Some(1), "all.service", &["git", "wiki"]),
            (Some(1), "web.service", &["web"]),
            (Some(1), "cron.service", &[]),
            (None, "", &[]),
        ] {
            assert_eq!(
                Vec::from_iter(callers.of_program(&setup, user, unit)),
                want,
                "{user:?} {unit}"
            );
        }
    }

    #[test]
    fn only_bridges_of_containers_count() {
        assert!(["docker0", "br-0123456789ab", "podman1", "nomad"].into_iter().all(is_bridge));
        assert!(!["eth0", "br0", "br-ex", "wg0", "vmbr0"].into_iter().any(is_bridge));
    }
}
