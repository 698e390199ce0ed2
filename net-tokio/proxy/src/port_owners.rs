//! Decides whether the process that listens on a local port is the service.
//!
//! Any user can listen on a service's port if it is above 1023: at another address, or while the
//! service restarts. The proxy trusts root, its own user, and whoever the service's definition
//! names. Otherwise it trusts the user who listened first. On the agent's port, being first is
//! never enough to get the proxy's token.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    ops::RangeInclusive,
    sync::{Mutex, MutexGuard},
};

use quorate_host::{process, sync::Lock as _};
use serde::{Deserialize, Serialize};

use super::{
    accounts,
    kernel::{self, Owner},
};

/// The IDs that systemd gives to units with `DynamicUser`. They can change with each start.
const DYNAMIC_USERS: RangeInclusive<u32> = 61_184..=65_519;
/// The key under which [`PortOwners`] records the owner of the agent's HTTP port.
const AGENT: &str = "agent";
/// The Unix users and systemd units that are trusted to be the agent, and the environment variables
/// that can name further ones.
const AGENT_OWNERS: [&str; 2] = ["quorate", "consul"];
const AGENT_OWNER_VARIABLES: [&str; 2] = ["QUORATE_AGENT_USER", "SUDO_UID"];

/// Why the proxy refuses to connect to the process that listens on a local port.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OwnerError {
    /// The listening process has exited.
    #[error("whoever listened there is gone")]
    Gone,
    /// The user with this ID listens on the agent's port, but is not accepted as the agent.
    #[error("uid={0} listens there, but {1} (if that is the agent, restart the proxy)")]
    NotAgent(u32, OwnerConflict),
    /// The user with this ID listens on a service's port, but is not accepted as the service.
    #[error(
        "uid={0} listens there, but {1} (if that is the service, name it in connect.user, or \
         restart the proxy)"
    )]
    NotService(u32, OwnerConflict),
    /// The user with this ID listens on the agent's port, but is not trusted to receive the proxy's
    /// ACL token.
    #[error(
        "uid={0} listens there, and gets no token (if that is the agent, set \
         QUORATE_AGENT_USER={0} for the proxy)"
    )]
    Untrusted(u32),
}

/// Why the process that listens on a port is not accepted as its rightful owner.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OwnerConflict {
    /// A trusted process listens on the same port at another address.
    #[error("the service listens on another address")]
    OtherAddress,
    /// Another user, with this ID, was seen listening on the port first.
    #[error("uid={0} had the port first")]
    NotFirst(u32),
    /// Several users listen on the port at different addresses, and nothing shows which is the
    /// service.
    #[error("another user has the same port")]
    SharedPort,
    /// The process does not match the service's `connect.user` or `connect.unit`.
    #[error("the definition names somebody else")]
    NotNamed,
}

/// The Unix user and systemd unit of a process that listens on a port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortOwner {
    user: u32,
    /// The process's systemd unit, or empty if it has none.
    pub(super) unit: String,
}

impl PortOwner {
    fn of(owner: Owner) -> Option<Self> {
        Some(Self { user: owner.user?, unit: accounts::unit(owner.group).unwrap_or_default() })
    }

    /// Asks the kernel which user and unit listen at a local address. `None` if the address is not
    /// local, or no listener is found.
    pub fn at(address: SocketAddr) -> Option<Self> {
        Self::of(kernel::owner(address, None, kernel::local_interface(address.ip())?)?)
    }

    /// Finds the user and unit at the other end of a connection, or `None` if that is no process of
    /// this host. `ends` has our address and the peer's. `before` is the listener seen before
    /// connecting, and is returned if the kernel no longer reports an owner.
    fn of_peer(
        ends: (SocketAddr, SocketAddr),
        before: Option<Self>,
    ) -> Result<Option<Self>, OwnerError> {
        let [own, other] = [ends.0, ends.1].map(|at| (at.ip().to_canonical(), at.port()).into());
        let other: SocketAddr = other;
        let Some(interface) = kernel::local_interface(other.ip()) else { return Ok(None) };
        // Prefer the listening socket's owner, because a worker of another user may accept
        // connections.
        let found = kernel::owner(other, None, interface);
        let found = found.or_else(|| kernel::owner(other, Some(own), interface));
        match found.and_then(Self::of).or(before) {
            None if found.is_some() => Err(OwnerError::Gone),
            // If no local socket is found, NAT has sent the connection to a container. That is
            // safe, because only root can set up NAT.
            owner => Ok(owner),
        }
    }

    /// Whether the process runs as `user` or in `unit`. An empty name matches nothing.
    pub fn runs_as(&self, user: &str, unit: &str) -> bool {
        accounts::user(user) == Some(self.user) || accounts::is_called(&self.unit, unit)
    }

    /// Whether the process runs as root, or as the proxy's own user.
    fn is_privileged(&self) -> bool {
        self.user == 0 || Some(self.user) == quorate_host::user::own_id()
    }

    fn is_same(&self, other: &Self) -> bool {
        let is_dynamic = DYNAMIC_USERS.contains(&other.user) && !self.unit.is_empty();
        self.user == other.user || is_dynamic && self.unit == other.unit
    }
}

/// What a service's definition says about who may listen on its port.
#[derive(Clone, Debug, Default)]
pub(super) struct Claim<'a> {
    /// Identifies the port in [`PortOwners`]. The key changes with the definition, so that the
    /// owner is learned anew.
    pub(super) key: String,
    pub(super) service: &'a str,
    pub(super) user: &'a str,
    pub(super) unit: &'a str,
    /// If true, running as root or as the proxy's user is not enough for a listener to count as the
    /// service, because another user has the same port. See [`PortOwners::is_contested`].
    pub(super) is_contested: bool,
}

impl Claim<'_> {
    fn names(&self, owner: &PortOwner) -> bool {
        owner.is_privileged() && !self.is_contested
            || owner.runs_as(self.user, self.unit)
            || accounts::is_called(&owner.unit, self.service) && accounts::is_dedicated(&owner.unit)
    }

    fn is_open(&self) -> bool {
        self.user.is_empty() && self.unit.is_empty()
    }

    /// Picks the service among the listeners on a port that has no recorded owner yet. `None` if no
    /// listener qualifies, or several users tie.
    fn choose<'a>(&self, all: &[&'a PortOwner]) -> Option<&'a PortOwner> {
        // A listener in a single-program systemd unit can be the service even if `connect.unit`
        // names another unit. That setting names the programs that connect out, which need not
        // include the listener.
        let is_open = self.is_open();
        let rank = |owner: &PortOwner| {
            let fits = [self.names(owner), accounts::is_dedicated(&owner.unit), is_open];
            fits.iter().position(|fits| *fits)
        };
        let best = all.iter().filter_map(|owner| rank(owner)).min()?;
        let mut equal = all.iter().copied().filter(|owner| rank(owner) == Some(best));
        let first = equal.next()?;
        (best == 0 || equal.all(|other| other.user == first.user)).then_some(first)
    }
}

/// The user and unit first seen listening on each port. A proxy passes them on to its replacement.
#[derive(Debug, Default)]
pub struct PortOwners(Mutex<BTreeMap<String, PortOwner>>);

impl PortOwners {
    /// Locks and returns the recorded owners.
    pub fn all(&self) -> MutexGuard<'_, BTreeMap<String, PortOwner>> {
        self.0.locked()
    }

    /// Forgets the recorded owners of all ports, except the agent's port and those in `keys`.
    pub(super) fn keep(&self, keys: &BTreeSet<String>) {
        self.all().retain(|key, _| key == AGENT || keys.contains(key));
    }

    /// Whether the listener on `::1` may be an unrelated program that has the same port as a
    /// service on IPv4. If so, running as root does not make that listener the service. If it runs
    /// in a single-program systemd unit, only IPv4 listeners that also have such a unit are
    /// considered.
    pub(super) fn is_contested(
        &self,
        claim: &Claim<'_>,
        ipv4: &[Option<PortOwner>],
        ipv6: &PortOwner,
    ) -> bool {
        let has_unit = |owner: &PortOwner| accounts::is_dedicated(&owner.unit);
        let is_rival =
            |other: &PortOwner| !other.is_privileged() && (has_unit(other) || !has_unit(ipv6));
        claim.is_open()
            && !ipv4.iter().flatten().any(PortOwner::is_privileged)
            && ipv4.iter().flatten().chain(self.all().get(&claim.key)).any(is_rival)
    }

    /// Fails unless the listening process `owner` is accepted as the service that `claim`
    /// describes. `all` has the listeners on all of the instance's addresses. Records the port's
    /// first owner if none is known.
    pub(super) fn check(
        &self,
        claim: &Claim<'_>,
        owner: &PortOwner,
        all: &[&PortOwner],
    ) -> Result<(), OwnerError> {
        let mut first = self.all().get(&claim.key).cloned();
        if first.is_none()
            && let Some(chosen) = claim.choose(all)
        {
            first = Some(self.all().entry(claim.key.clone()).or_insert(chosen.clone()).clone());
        }
        let why = match first {
            _ if claim.names(owner) => return Ok(()),
            _ if all.iter().any(|other| claim.names(other)) => OwnerConflict::OtherAddress,
            Some(first) if first.is_same(owner) => return Ok(()),
            Some(first) => OwnerConflict::NotFirst(first.user),
            None if all.len() > 1 => OwnerConflict::SharedPort,
            None => OwnerConflict::NotNamed,
        };
        Err(match claim.key.as_str() {
            AGENT => OwnerError::NotAgent(owner.user, why),
            _ => OwnerError::NotService(owner.user, why),
        })
    }

    /// Checks the owner of a new connection's other end before any data is sent, because the port
    /// may have changed hands since `before` was seen listening.
    pub(super) fn confirm(
        &self,
        claim: &Claim<'_>,
        ends: (SocketAddr, SocketAddr),
        before: Option<PortOwner>,
    ) -> Result<(), OwnerError> {
        PortOwner::of_peer(ends, before)?
            .map_or(Ok(()), |owner| self.check(claim, &owner, &[&owner]))
    }

    /// Checks that the process at the other end of a connection from `own` to `other` can be
    /// trusted as the agent. That process will configure where the proxy sends traffic, and
    /// receives the proxy's ACL token if there is one.
    ///
    /// # Errors
    /// Fails if an untrusted user listens on the agent's port, or the listener has exited.
    pub fn confirm_agent(
        &self,
        own: SocketAddr,
        other: SocketAddr,
        has_token: bool,
    ) -> Result<(), OwnerError> {
        let Some(owner) = PortOwner::of_peer((own, other), None)? else { return Ok(()) };
        if !has_token {
            return self.check(&Claim { key: AGENT.into(), ..Claim::default() }, &owner, &[&owner]);
        }
        let given = AGENT_OWNER_VARIABLES.map(|name| process::variable(name).unwrap_or_default());
        let mut names = given.iter().map(String::as_str).chain(AGENT_OWNERS);
        if owner.is_privileged() || names.any(|name| owner.runs_as(name, name)) {
            return Ok(());
        }
        Err(OwnerError::Untrusted(owner.user))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The simultaneous listeners on a port: user, unit, and whether the proxy should accept each.
    type Step<'a> = &'a [(u32, &'a str, bool)];

    fn run((user, unit): (&str, &str), steps: &[Step<'_>]) {
        let claim = Claim { key: "db".into(), service: "db", user, unit, is_contested: false };
        let ports = PortOwners::default();
        for step in steps {
            let all = step.iter().map(|&(user, unit, _)| PortOwner { user, unit: unit.into() });
            let all: Vec<_> = all.collect();
            for (owner, (.., want)) in all.iter().zip(*step) {
                let got = ports.check(&claim, owner, &Vec::from_iter(&all));
                assert_eq!(got.is_ok(), *want, "{owner:?} in {steps:?}: {got:?}");
            }
        }
    }

    #[test]
    fn the_first_user_keeps_a_port() {
        let db = (7001, "", true);
        let other = (7002, "", false);
        run(("", ""), &[&[db], &[other, db], &[other], &[(0, "", true)], &[db]]);
        run(("", ""), &[&[(0, "", true)], &[other], &[(7002, "db.service", true)]]);
        let dynamic = (61_200, "a.service", true);
        let next = (61_300, "a.service", true);
        run(("", ""), &[&[dynamic], &[next], &[(61_400, "b.service", false)]]);
        run(("", ""), &[&[(7001, "ci.service", true)], &[(7002, "ci.service", false)]]);
    }

    #[test]
    fn among_several_first_users_only_a_unit_or_root_wins() {
        let other = (7002, "cron.service", false);
        run(("", ""), &[&[other, (7001, "", false)], &[(7001, "", true)], &[other]]);
        run(("", ""), &[&[other, (7001, "postgresql@15.service", true)], &[other]]);
        run(("", ""), &[&[(7002, "", true)], &[other, (0, "", true)]]);
    }

    #[test]
    fn a_definition_keeps_others_out_from_the_start() {
        let other = (7002, "", false);
        run(("7001", ""), &[&[other], &[other, (7001, "", true)]]);
        run(("", "pg"), &[&[other], &[(7003, "pg.service", true)]]);
        run(("", "php-fpm"), &[&[(7003, "caddy.service", true)], &[other]]);
    }
}
