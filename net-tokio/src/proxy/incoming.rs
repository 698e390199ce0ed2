//! Accepts connections of other services.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::time::timeout;

use super::{
    handshake::{Opening, Verdict, hello},
    identity::owner,
    ledger::{Side, forbidden},
    pipe::Pipe,
    plan::{Address, Instance, Service, Setup, join},
    socket::{Network, Socket},
    state::{Own, Proxy, State},
};

/// Time for a handshake.
const HANDSHAKE: Duration = Duration::from_secs(10);
const LOOPBACK: &str = "127.0.0.1";

impl Proxy {
    /// Lets another service in, or writes to the log why not. `sidecar`: the ID of the registration
    /// on whose port it connects. `None`: it is the port of the whole host. `from`: its address,
    /// for the log. Returns when the connection is open, which then goes on in a task of its own.
    pub async fn let_in<N: Network>(
        self: Arc<Self>,
        socket: impl Socket,
        sidecar: Option<&str>,
        from: IpAddr,
    ) {
        let greeted = timeout(HANDSHAKE, self.greet(socket, sidecar)).await;
        let done = match greeted.unwrap_or_else(|_| Err("no handshake in time".into())) {
            Ok(Some((opening, service))) => self.admit::<N>(opening, &service, sidecar).await,
            other => other.map(drop),
        };
        if let Err(why) = done {
            self.warn(format!("connection refused: from={from} {why}"));
        }
    }

    /// Shows the certificate of the service that a client wants, and returns its name, too.
    async fn greet<S: Socket>(
        &self,
        mut socket: S,
        sidecar: Option<&str>,
    ) -> Result<Option<(Opening<S>, String)>, String> {
        let Some(hello) = hello(&mut socket).await.map_err(|e| e.to_string())? else {
            return Ok(None);
        };
        let state = self.state.load_full();
        let service = match sidecar {
            Some(id) => state.setup.sidecars.get(id).map_or("", |sidecar| &sidecar.service),
            None => hello.name.rsplit_once(".default.").map_or("", |(service, _)| service),
        };
        let own = state.own.get(service);
        let own = own.ok_or_else(|| format!("this proxy has no service {service:?}"))?;
        let tls = own.identity.server(hello.is_quorate).map_err(|e| e.to_string())?;
        let opening = Opening::new(socket, tls, hello.bytes).await.map_err(|e| e.to_string())?;
        Ok(Some((Opening { selectors: hello.selectors, ..opening }, service.to_owned())))
    }

    /// Connects a client with the service, if it may.
    async fn admit<N: Network>(
        &self,
        mut opening: Opening<impl Socket>,
        name: &str,
        sidecar: Option<&str>,
    ) -> Result<(), String> {
        let shown = opening.tls.state().and_then(|state| state.peer_certificates()?.first());
        let source = shown.and_then(owner).ok_or("its certificate is not that of a service")?;
        let state = self.state.load_full();
        let known = state.setup.services.get(name).zip(state.own.get(name));
        let (service, own) = known.ok_or_else(|| format!("{name} is gone"))?;
        let pair = self.ledger.pair(Side::Here, &source, name);
        if !service.rules.allow(&source) {
            pair.refused.fetch_add(1, Relaxed);
            // A client that is gone needs no reason.
            let _ = opening.tell(Verdict::Forbidden).await;
            return Err(forbidden(&source, name));
        }
        let place = Arc::clone(&own.turn);
        let wanted = (sidecar, &opening.selectors[..]);
        let local = match connect::<N>(&state, (service, own), wanted, &source).await {
            Ok(local) => local,
            Err(why) => {
                pair.failed.fetch_add(1, Relaxed);
                let _ = opening.tell(Verdict::Unavailable).await;
                return Err(format!("{name} does not accept the connection of {source}: {why}"));
            }
        };
        opening.tell(Verdict::Accepted).await.map_err(|e| e.to_string())?;
        pair.carry(Pipe::new(local, opening), place);
        // The rules may have changed in the meantime.
        if self.setup().services.get(name).is_some_and(|now| !now.rules.allow(&source)) {
            pair.end();
        }
        Ok(())
    }
}

/// Connects to the service itself: to the first instance on this host that answers.
async fn connect<N: Network>(
    state: &State,
    (service, own): (&Service, &Own),
    (sidecar, selectors): (Option<&str>, &[String]),
    source: &str,
) -> Result<N::Socket, String> {
    let setup = &state.setup;
    // The state has one clone, and this connection another.
    if service.most > 0 && Arc::strong_count(&own.turn) - 1 > service.most as usize {
        return Err(format!("it has {} connections (max_inbound_connections)", service.most));
    }
    let addresses = match sidecar {
        Some(id) => setup.sidecars.get(id).map(|one| one.local.clone()).into_iter().collect(),
        None => instances(state, own.turn.instances(service, selectors)),
    };
    let mut why = "it has no healthy instance here".to_owned();
    for address in &addresses {
        let patience = Duration::from_millis(service.patience_ms.into());
        let e = match timeout(patience, N::connect(address, origin(setup, address, source))).await {
            Ok(Ok(socket)) => return Ok(socket),
            Ok(Err(e)) => e.to_string(),
            Err(_) => "no answer in time".to_owned(),
        };
        why = format!("{}: {e}", join(&address.0, address.1));
    }
    Err(why)
}

/// Where these instances on this host may listen.
fn instances(state: &State, all: Vec<&Instance>) -> Vec<Address> {
    let State { setup, has_address, .. } = state;
    let each = all.into_iter().flat_map(|one| {
        // A program that only proxies may reach listens on the loopback address.
        let hosts = match one.address.as_str() {
            "localhost" => vec![LOOPBACK],
            own if !own.is_empty() && own != setup.address => vec![own],
            _ if *has_address => vec![&setup.address, LOOPBACK],
            _ => vec![LOOPBACK],
        };
        hosts.into_iter().map(|host| (host.to_owned(), one.port))
    });
    each.collect()
}

/// The address from which the proxy of a host connects to a program there: that of the client's
/// service. Many programs trust 127.0.0.1, and would give every client all rights.
fn origin(setup: &Setup, (host, _): &Address, source: &str) -> Option<Ipv4Addr> {
    let is_here = *host == setup.address || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let address =
        || setup.moved.get(source).copied().unwrap_or_else(|| store::addresses::usual(source));
    (is_here && !setup.host.is_empty()).then(address)
}
