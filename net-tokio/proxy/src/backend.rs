//! The last hop of a mesh connection: from the proxy to a service instance on the same host.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use tokio::time::timeout;

use super::{
    kernel,
    plan::{Address, Instance, Setup, Sidecar, join},
    port_owners::{Claim, OwnerError, PortOwner, PortOwners},
    socket::{Network, Socket as _},
};

const LOOPBACK_V4: &str = "127.0.0.1";
const LOOPBACK_V6: &str = "::1";

/// Why the proxy cannot pass an incoming connection to any local instance of its service.
#[derive(Debug, thiserror::Error)]
pub(super) enum BackendError {
    #[error("it has no healthy instance here")]
    NoInstance,
    #[error("it has {0} connections (max_inbound_connections)")]
    Full(usize),
    #[error("{0}: {1}")]
    At(String, HopError),
}

/// Why the proxy cannot connect to one address of a local instance.
#[derive(Debug, thiserror::Error)]
pub(super) enum HopError {
    #[error("it is a virtual address; register the address at which the service listens")]
    Virtual,
    #[error(
        "the service would take every client for a local one (run 'quorate connect prepare' as \
         root, or let it listen on 127.0.0.1)"
    )]
    LooksLocal,
    #[error(transparent)]
    Owner(#[from] OwnerError),
    #[error(transparent)]
    Connect(#[from] std::io::Error),
    #[error("no answer in time")]
    Timeout,
}

/// The Unix user and systemd unit that listen at an address, or `None` if no listener is found. An
/// error if the listener is not accepted as the service.
type Listening = Result<Option<PortOwner>, OwnerError>;

/// A service instance on this host, to which the proxy forwards incoming mesh connections.
#[derive(Debug)]
pub(super) struct Backend<'a> {
    pub(super) claim: Claim<'a>,
    /// The addresses at which the instance may listen, in the order in which to try them.
    addresses: Vec<Address>,
}

impl<'a> Backend<'a> {
    fn new(service: &'a str, defined: Option<&'a Instance>, addresses: Vec<Address>) -> Self {
        let (user, unit) = defined.map_or(("", ""), |one| (&one.user, &one.unit));
        // `PortOwners` remembers under `key` which user first listened on the port. Build the key
        // from the last address, which is loopback or explicitly registered, so that the key
        // survives a change of the host's address.
        let at = addresses.last().map(|(host, port)| join(host, *port)).unwrap_or_default();
        let key = format!("{service} {at} user={user} unit={unit}");
        Self { claim: Claim { key, service, user, unit, is_contested: false }, addresses }
    }

    /// The backend for an instance that is served by the host-wide proxy instead of a sidecar.
    /// `has_address` says whether a local interface has the host's `advertised` address, which is
    /// false behind NAT.
    pub(super) fn of_instance(
        service: &'a str,
        one: &'a Instance,
        advertised: &str,
        has_address: bool,
    ) -> Self {
        if one.port == 0 {
            return Self::new(service, Some(one), vec![(one.socket_path.clone(), 0)]);
        }
        let candidates = local_addresses(&one.address, advertised, has_address);
        let addresses = candidates.into_iter().map(|address| (address.to_owned(), one.port));
        Self::new(service, Some(one), addresses.collect())
    }

    /// The local instance to which a sidecar forwards its incoming connections.
    pub(super) fn of_sidecar(setup: &'a Setup, sidecar: &'a Sidecar) -> Self {
        let id = sidecar.settings["DestinationServiceID"].as_str().unwrap_or_default();
        let defined = setup.services.get(&sidecar.service).and_then(|all| all.instances.get(id));
        Self::new(&sidecar.service, defined, vec![sidecar.local.clone()])
    }

    /// Finds out who listens at each of the instance's addresses, and whether that is the service.
    pub(super) fn survey(&self, owners: &PortOwners) -> Vec<(&Address, Listening)> {
        let listener = |(ip, port): &Address| {
            if *port == 0 {
                return None;
            }
            PortOwner::at(SocketAddr::new(ip.parse().ok()?, *port))
        };
        let found: Vec<_> = self.addresses.iter().map(listener).collect();
        let all: Vec<_> = found.iter().flatten().collect();
        // If there are several addresses, the last is `::1`. An unrelated program may listen there
        // on the service's port number, so decide whether running as root is enough for that
        // listener to be trusted.
        let is_contested = matches!(&found[..], [ipv4 @ .., Some(ipv6)]
            if !ipv4.is_empty() && owners.is_contested(&self.claim, ipv4, ipv6));
        let claim = Claim { is_contested, ..self.claim.clone() };
        let checked = found.iter().map(|one| match one {
            Some(owner) => owners.check(&claim, owner, &all).map(|()| one.clone()),
            None => Ok(None),
        });
        self.addresses.iter().zip(checked).collect()
    }

    /// Connects to the instance on behalf of the service `source`. Tries each address in turn, with
    /// `patience` as the timeout for each.
    pub(super) async fn connect<N: Network>(
        &self,
        setup: &Setup,
        owners: &PortOwners,
        source: &str,
        patience: Duration,
    ) -> Result<N::Socket, BackendError> {
        let mut failed = None;
        let mut refused = None;
        for (address, listening) in self.survey(owners) {
            let from = origin(setup, address, source);
            let at = |cause| BackendError::At(join(&address.0, address.1), cause);
            let is_fallback = self.addresses.len() > 1 && address.0 == LOOPBACK_V6;
            let before = match listening {
                _ if address.0.parse().is_ok_and(|ip| is_virtual(setup, ip)) => {
                    Err(HopError::Virtual)
                }
                Ok(None) if is_fallback => continue,
                Ok(_) if is_fallback && from.and_then(kernel::source_v6).is_none() => {
                    Err(HopError::LooksLocal)
                }
                other => other.map_err(HopError::Owner),
            };
            let attempt = async {
                let before = before?;
                let connected = timeout(patience, N::connect(address, from)).await;
                let socket = connected.map_err(|_| HopError::Timeout)??;
                match socket.ends() {
                    // A DNS name can resolve to a virtual address, which would loop back into this
                    // proxy, so also check the address that was actually reached.
                    Some((_, to)) if is_virtual(setup, to.ip()) => return Err(HopError::Virtual),
                    Some(ends) => owners.confirm(&self.claim, ends, before)?,
                    None => {}
                }
                Ok(socket)
            };
            match attempt.await {
                Ok(socket) => return Ok(socket),
                Err(why @ (HopError::Timeout | HopError::Connect(_))) => failed = Some(at(why)),
                Err(why) => refused = Some(at(why)),
            }
        }
        Err(refused.or(failed).unwrap_or(BackendError::NoInstance))
    }
}

/// The addresses at which the host proxy tries to reach an instance with the `registered` address.
/// `has_address` says whether a local interface has the host's `advertised` address.
#[doc(hidden)]
pub fn local_addresses<'a>(
    registered: &'a str,
    advertised: &'a str,
    has_address: bool,
) -> Vec<&'a str> {
    let is_any = |given: &str| given.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
    // Also try loopback, where a service listens if only the proxy should reach it.
    match registered {
        "localhost" => vec![LOOPBACK_V4, LOOPBACK_V6],
        given if !given.is_empty() && given != advertised && !is_any(given) => vec![given],
        _ if has_address => vec![advertised, LOOPBACK_V4, LOOPBACK_V6],
        _ => vec![LOOPBACK_V4, LOOPBACK_V6],
    }
}

/// Whether this proxy serves the whole host and `ip` is a service's virtual address (240.0.0.0/8).
/// Connecting there would loop back into the proxy, and give the remote client this host's mesh
/// identity.
fn is_virtual(setup: &Setup, ip: IpAddr) -> bool {
    let IpAddr::V4(ip) = ip.to_canonical() else { return false };
    ip.octets()[0] == store::addresses::NETWORK
        && !setup.host.is_empty()
        && setup.address.parse() != Ok(ip)
}

/// The source address for the host proxy's connection to a local instance: the virtual address of
/// the client's service. Many programs trust 127.0.0.1, and would give every client all rights.
fn origin(setup: &Setup, (target, _): &Address, source: &str) -> Option<Ipv4Addr> {
    let is_here =
        *target == setup.address || target.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    if !is_here || setup.host.is_empty() {
        return None;
    }
    Some(setup.moved.get(source).copied().unwrap_or_else(|| store::addresses::usual(source)))
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    const VIRTUAL: &str = "register the address at which the service listens";
    use crate::socket::Stream;

    /// A network in which no connection succeeds.
    struct Closed;

    impl Network for Closed {
        type Socket = Stream;

        fn connect(
            _: &Address,
            _: Option<Ipv4Addr>,
        ) -> impl Future<Output = io::Result<Stream>> + Send {
            std::future::ready(Err(io::Error::other("closed")))
        }
    }

    #[tokio::test]
    async fn the_proxy_of_a_host_leads_no_client_to_a_virtual_address() {
        let setup = Setup { host: "one.node".into(), ..Setup::default() };
        let owners = PortOwners::default();
        let patience = Duration::from_secs(1);
        for (address, want) in
            [("240.1.2.3", VIRTUAL), ("::ffff:240.1.2.3", VIRTUAL), ("192.0.2.1", "closed")]
        {
            let one = Instance { address: address.into(), port: 1, ..Instance::default() };
            let backend = Backend::of_instance("web", &one, "10.0.0.1", true);
            let tried = backend.connect::<Closed>(&setup, &owners, "client", patience).await;
            let why = tried.unwrap_err().to_string();
            assert!(why.ends_with(want), "{why}");
        }
    }
}
