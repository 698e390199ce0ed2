//! Identifies the service of a program that connects to a virtual address.
//!
//! The kernel reports the Unix user and the control group, and so the systemd unit, of the
//! program's socket. The first of these rules that matches any service decides: the service's
//! `connect.unit`, its `connect.user`, the unit that listens on its port, and a unit named like the
//! service. If several services match, or none, the program gets the host's own mesh identity. If
//! the decision needs a user or unit that the kernel does not report, the connection is refused. A
//! container with its own network is identified by its IP address.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddrV4},
    sync::Arc,
};

use ipnet::IpNet;
use quorate_host::net::{Interface, interfaces};

use super::{
    accounts,
    backend::Backend,
    kernel::{self, Owner},
    plan::{Instance, Setup, join},
    port_owners::PortOwners,
};

/// The beginnings of the names that container engines give their bridges.
const BRIDGES: [&str; 7] = ["cni", "docker", "incusbr", "lxcbr", "lxdbr", "nomad", "podman"];

/// Why a connection to a virtual address is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallerError {
    /// The kernel no longer reports the user or control group of the connecting program, usually
    /// because the program has exited.
    #[error(
        "the program was gone before it could be identified (let it wait for an answer, or see \
         what 'quorate connect prepare' says)"
    )]
    Gone,
    /// The connection comes from another host.
    #[error(
        "it comes from neither this host nor one of its containers (name other networks of \
         containers with -containers)"
    )]
    Foreign,
    /// The program has tried too many virtual addresses that belong to no service. The values are a
    /// description of the program, and the seconds that it must wait.
    #[error(
        "{0} it has tried too many virtual addresses without a service (new ones work again in \
         {1} seconds)"
    )]
    Scanning(String, u64),
}

/// For each instance ID: its port, and the systemd unit that the proxy first saw listening there.
pub type Holders = BTreeMap<String, (u16, String)>;

/// Identifies the service of a local program by its Unix user and systemd unit.
#[derive(Debug, Default)]
pub struct Callers {
    /// The systemd unit first seen listening on each instance's port. Programs in that unit connect
    /// as the instance's service. The map is passed to the new process in an upgrade.
    pub holders: Holders,
    /// Container networks, in addition to those of the known bridge interfaces.
    pub containers: Vec<IpNet>,
    /// Decides whether the process on a port really is the service. Only then is its unit recorded
    /// in `holders`.
    pub port_owners: Arc<PortOwners>,
}

/// A local program that opens a mesh connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// The mesh identity under which the program connects: a service's name, or the host's.
    pub name: String,
    /// A description for the log, such as the program's user and unit.
    pub about: String,
    /// The services that match the program, if several do and it therefore gets the host's
    /// identity. Otherwise empty.
    pub candidates: Vec<String>,
}

fn instances(setup: &Setup) -> impl Iterator<Item = (&String, &String, &Instance)> {
    let all = setup.services.iter().map(|(name, service)| (name, &service.instances));
    let all = all.chain(&setup.left_out);
    all.flat_map(|(name, all)| all.iter().map(move |(id, one)| (name, id, one)))
}

/// The names of the services that have an instance for which `fits` is true.
fn services(setup: &Setup, fits: impl Fn(&str, &str, &Instance) -> bool) -> BTreeSet<&String> {
    instances(setup).filter(|(name, id, one)| fits(name, id, one)).map(|(name, ..)| name).collect()
}

impl Callers {
    /// Records which systemd units listen on the ports of local service instances. Call it whenever
    /// the agent sends a new `setup`, and periodically. Returns warnings about unknown Unix users,
    /// and about ports that changed owner.
    pub fn learn(&mut self, setup: &Setup) -> Vec<String> {
        let mut old = std::mem::take(&mut self.holders);
        let mut warnings = Vec::new();
        let mut keys = BTreeSet::new();
        // `survey` returns the systemd unit in which the service listens on the backend's port, and
        // adds a warning for each listener there that is not the service.
        let mut survey = |backend: Backend<'_>, warnings: &mut Vec<String>| {
            let mut unit = None;
            for ((host, port), listening) in backend.survey(&self.port_owners) {
                match listening {
                    Ok(owner) => unit = unit.or(owner.map(|owner| owner.unit)),
                    Err(why) => warnings.push(format!(
                        "port of a service held by another user: {} {}: {why}",
                        backend.claim.service,
                        join(host, *port)
                    )),
                }
            }
            keys.insert(backend.claim.key);
            unit
        };
        for sidecar in setup.sidecars.values() {
            survey(Backend::of_sidecar(setup, sidecar), &mut warnings);
        }
        for (name, id, one) in instances(setup) {
            if !one.user.is_empty() && accounts::user(&one.user).is_none() {
                warnings.push(format!(
                    "user does not exist: {} (no program connects as {name}; see its connect.user)",
                    one.user
                ));
            }
            let now = survey(Backend::of_instance(name, one, &setup.address, true), &mut warnings);
            if one.port == 0 || !one.unit.is_empty() || !one.user.is_empty() {
                continue;
            }
            let now = now.filter(|unit| accounts::is_dedicated(unit));
            let before = old.remove(id).filter(|(port, _)| *port == one.port).map(|(_, unit)| unit);
            let is_container = |unit: &str| !unit.ends_with(".service");
            // Keep the unit that listened first, because anybody can take a port while its service
            // restarts. A container may replace a container, since its unit gets a new name each
            // time.
            let holder = match (before, now) {
                (Some(before), Some(now)) if is_container(&before) && is_container(&now) => {
                    Some(now)
                }
                (Some(before), Some(now)) if before != now => {
                    warnings.push(format!(
                        "port of a service held by another unit: {name} unit={now} (only {before} \
                         connects as {name}; set connect.unit to change that)"
                    ));
                    Some(before)
                }
                (before, now) => before.or(now),
            };
            self.holders.extend(holder.map(|unit| (id.clone(), (one.port, unit))));
        }
        self.port_owners.keep(&keys);
        warnings
    }

    /// Like [`Callers::identify`], but returns only the caller's name and description.
    ///
    /// # Errors
    /// Fails if the connection comes from another host, or the kernel cannot identify its program.
    pub fn name(
        &mut self,
        setup: &Setup,
        from: SocketAddrV4,
        to: SocketAddrV4,
    ) -> Result<(String, String), String> {
        let caller = self.identify(setup, from, to).map_err(|e| e.to_string())?;
        Ok((caller.name, caller.about))
    }

    /// Identifies the program that has opened a connection to a virtual address. Call it right
    /// after accepting, because the program's control group may vanish when it exits.
    ///
    /// # Errors
    /// Fails if the connection comes from another host, or the kernel cannot identify its program.
    pub fn identify(
        &mut self,
        setup: &Setup,
        from: SocketAddrV4,
        to: SocketAddrV4,
    ) -> Result<Caller, CallerError> {
        let socket = kernel::owner(from.into(), Some(to.into()), kernel::LOOPBACK);
        let open = socket.filter(|owner| owner.user.is_some());
        let closed = || kernel::opener(from, to).or(socket.filter(|owner| owner.group > 0));
        let mut about = format!("from={}", from.ip());
        let mut found = match open.or_else(closed) {
            Some(Owner { user, group }) => {
                // A control group with a live process cannot be removed. So if the socket is still
                // open and its group is not found, the group is only invisible to the proxy. Treat
                // the program as having no systemd unit, instead of refusing it.
                let known = accounts::unit(group).or(open.map(|_| String::new()));
                let unit = known.as_deref().unwrap_or_default();
                let number = user.map_or("unknown".into(), |user| user.to_string());
                about =
                    format!("uid={number} unit={}", if unit.is_empty() { "none" } else { unit });
                if !unit.is_empty() && self.of_program(setup, user, unit).is_empty() {
                    // No service matches this unit. Look again at which units listen on the
                    // services' ports, because the service may have started a moment ago.
                    self.learn(setup);
                }
                self.decide(setup, user, known.as_deref()).ok_or(CallerError::Gone)?
            }
            None if kernel::local_interface((*from.ip()).into()).is_some() => {
                return Err(CallerError::Gone);
            }
            None if self.is_container(*from.ip()) => {
                services(setup, |_, _, one| one.address.parse() == Ok(*from.ip()))
            }
            None => return Err(CallerError::Foreign),
        };
        if found.iter().any(|name| setup.services.contains_key(*name)) {
            found.retain(|name| setup.services.contains_key(*name));
        }
        let is_clear = found.len() == 1 || found.iter().any(|n| setup.left_out.contains_key(*n));
        if is_clear && let Some(&name) = found.first() {
            return Ok(Caller { name: name.clone(), about, candidates: Vec::new() });
        }
        let candidates = found.into_iter().cloned().collect();
        Ok(Caller { name: setup.host.clone(), about, candidates })
    }

    /// Finds the services that match a program's Unix user and systemd unit. Returns `None` if
    /// `user` or `unit` is unknown and could change the result.
    fn decide<'a>(
        &self,
        setup: &'a Setup,
        user: Option<u32>,
        unit: Option<&str>,
    ) -> Option<BTreeSet<&'a String>> {
        let found = self.of_program(setup, user, unit.unwrap_or_default());
        let needs_user = || instances(setup).any(|(.., one)| !one.user.is_empty());
        let needs_unit =
            || found.is_empty() || instances(setup).any(|(.., one)| !one.unit.is_empty());
        if user.is_none() && needs_user() {
            return None;
        }
        if unit.is_none() && needs_unit() {
            return None;
        }
        Some(found)
    }

    fn of_program<'a>(
        &self,
        setup: &'a Setup,
        user: Option<u32>,
        unit: &str,
    ) -> BTreeSet<&'a String> {
        let is_unit = |name: &str| accounts::is_called(unit, name);
        let is_user = |name: &str| user.is_some() && accounts::user(name) == user;
        let is_open = |one: &Instance| one.unit.is_empty() && one.user.is_empty();
        let rank = |name: &str, id: &str, one: &Instance| {
            let all = [
                is_unit(&one.unit) && (one.user.is_empty() || is_user(&one.user)),
                one.unit.is_empty() && is_user(&one.user),
                is_open(one) && self.holders.get(id).is_some_and(|(_, holder)| holder == unit),
                is_open(one) && is_unit(name) && accounts::is_dedicated(unit),
            ];
            all.iter().position(|fits| *fits)
        };
        let best = instances(setup).filter_map(|(name, id, one)| rank(name, id, one)).min();
        services(setup, |name, id, one| best.is_some() && rank(name, id, one) == best)
    }

    /// Whether an address is in a network of this host's containers. Other machines on the LAN can
    /// also send packets to virtual addresses, and must not get a mesh identity that way.
    fn is_container(&self, ip: Ipv4Addr) -> bool {
        let ip = IpAddr::V4(ip);
        let is_behind = |interface: &Interface| {
            let net = interface.address.and_then(|(own, prefix)| IpNet::new(own, prefix).ok());
            is_bridge(&interface.name) && net.is_some_and(|net| net.contains(&ip))
        };
        self.containers.iter().any(|net| net.contains(&ip)) || interfaces().iter().any(is_behind)
    }
}

/// Whether an interface is a container engine's bridge. Docker names those of custom networks
/// `br-ID`.
fn is_bridge(name: &str) -> bool {
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|b| b.is_ascii_hexdigit());
    BRIDGES.iter().any(|start| name.starts_with(start))
        || name.strip_prefix("br-").is_some_and(is_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_unknown_must_not_matter() {
        let with = |unit: &str, user: &str| {
            let one = Instance { unit: unit.into(), user: user.into(), ..Instance::default() };
            let left_out = [("job".into(), [("job".into(), one)].into())].into();
            Setup { left_out, ..Setup::default() }
        };
        for (setup, user, unit, want) in [
            (with("", "7"), None, Some(""), None),
            (with("", "7"), Some(7), None, Some(1)),
            (with("", "7"), Some(8), Some(""), Some(0)),
            (with("", ""), Some(8), None, None),
            (with("job", ""), Some(8), None, None),
            (with("job", ""), None, Some("job.service"), Some(1)),
            (with("job", ""), None, Some(""), Some(0)),
        ] {
            let found = Callers::default().decide(&setup, user, unit);
            assert_eq!(found.map(|all| all.len()), want, "{user:?} {unit:?} {setup:?}");
        }
    }

    #[test]
    fn a_definition_counts_before_a_port_and_a_name() {
        let mut setup = Setup::default();
        for (name, unit, user) in [
            ("shop", "php-fpm", ""),
            ("jobs", "", "7"),
            ("both", "both.service", "7"),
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
        let callers = Callers { holders, ..Callers::default() };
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
