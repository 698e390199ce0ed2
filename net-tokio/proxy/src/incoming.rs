//! Accepts incoming mesh connections, and forwards them to service instances on this host.

use std::{
    net::IpAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use quorate_base::limit::CountedConnection;
use tokio::time::timeout;

use super::{
    backend::{Backend, BackendError},
    handshake::{Opening, Verdict, hello},
    identity::{is_untimely, owner},
    incidents::{Incident, IncidentKind},
    ledger::{REVOKED, Side, forbidden},
    pipe::Pipe,
    plan::Service,
    port_owners::PortOwners,
    revocation::peer_host,
    socket::{Network, Socket},
    state::{LocalService, Proxy, State},
};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

impl Proxy {
    /// Handles an incoming mesh connection, and logs the reason if it is refused. `sidecar` is the
    /// ID of the sidecar whose port it has reached, or `None` for the host proxy's port. Returns
    /// once the connection is open and runs in its own task.
    pub async fn let_in<N: Network>(
        self: Arc<Self>,
        socket: impl Socket,
        sidecar: Option<&str>,
        from: IpAddr,
    ) {
        let greeted = tokio::select! {
            biased;
            greeted = timeout(HANDSHAKE_TIMEOUT, self.greet(socket, sidecar)) => {
                greeted.unwrap_or_else(|_| Err("no handshake in time".into()))
            }
            () = self.shares.displaced(self.connections().get()) => {
                Err("no handshake yet, and the proxy is short of open files".into())
            }
        };
        let done = match greeted {
            Ok(Some((opening, service))) => self.admit::<N>(opening, &service, sidecar).await,
            other => other.map(drop),
        };
        if let Err(why) = done {
            let line = format!("connection refused: from={from} {why}");
            if self.ledger.admit_warning(&line) {
                tracing::warn!(%from, error = %why, "{line}");
            }
        }
    }

    /// Runs the TLS handshake as the service that the client asks for. Returns the connection and
    /// the service's name, or `None` if the client has sent nothing.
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

    /// Checks the client's certificate and the intentions, and connects it to a local instance.
    ///
    /// A change of intentions or revoked hosts ends only the connections that `self.ledger` tracks
    /// as open, so it misses one that is still being opened. The checks are therefore repeated
    /// after the connection is added there: either the change or the second check ends it.
    async fn admit<N: Network>(
        &self,
        mut opening: Opening<impl Socket>,
        name: &str,
        sidecar: Option<&str>,
    ) -> Result<(), String> {
        let shown = opening.tls.state().and_then(|state| state.peer_certificates()?.first());
        let source = shown.and_then(owner).ok_or_else(|| match shown.is_some_and(is_untimely) {
            true => "its certificate has expired, or is not valid yet (compare the clocks)",
            false => "its certificate is not that of a service",
        })?;
        let host = peer_host(&opening.tls);
        if self.is_revoked(&host) {
            let _ = opening.tell(Verdict::Forbidden).await;
            return Err(REVOKED.into());
        }
        let state = self.state.load_full();
        let known = state.setup.services.get(name).zip(state.own.get(name));
        let (service, own) = known.ok_or_else(|| format!("{name} is gone"))?;
        let pair = self.ledger.pair(Side::Here, &source, name);
        if !service.rules.allow(&source) {
            pair.refused.fetch_add(1, Relaxed);
            // Ignore a failure to send the verdict, because the client is then gone anyway.
            let _ = opening.tell(Verdict::Forbidden).await;
            return Err(forbidden(&source, name));
        }
        let request =
            Inbound { source: &source, destination: name, sidecar, selectors: &opening.selectors };
        let connected = connect::<N>(&state, &self.port_owners, service, own, request).await;
        let (local, inbound) = match connected {
            Ok(connected) => connected,
            Err(why) => {
                pair.failed.fetch_add(1, Relaxed);
                let error = why.to_string();
                self.incidents.add(Incident::new(IncidentKind::Inbound, name, &source, &error));
                let _ = opening.tell(Verdict::Unavailable).await;
                return Err(format!("{name} does not accept the connection of {source}: {why}"));
            }
        };
        opening.tell(Verdict::Accepted).await.map_err(|e| e.to_string())?;
        pair.carry(Pipe::new(local, opening), host.clone(), (inbound, self.connections().add()));
        self.recheck_host(&host);
        // Check the intentions and the proxy's token again, because they may have changed while the
        // proxy was connecting to the local instance.
        let now = self.setup();
        if now.is_denied(name) || now.services.get(name).is_some_and(|s| !s.rules.allow(&source)) {
            pair.end();
        }
        Ok(())
    }
}

/// What an incoming connection asks for.
struct Inbound<'a> {
    source: &'a str,
    destination: &'a str,
    /// The ID of the sidecar whose port the client has reached. `None` for the host proxy's port.
    sidecar: Option<&'a str>,
    /// The hashed IDs of the service instances that the client asks for. Empty if any instance will
    /// do.
    selectors: &'a [String],
}

/// Connects to the first instance of the destination service on this host that accepts the
/// connection.
async fn connect<N: Network>(
    state: &State,
    owners: &PortOwners,
    service: &Service,
    own: &LocalService,
    Inbound { source, destination, sidecar, selectors }: Inbound<'_>,
) -> Result<(N::Socket, CountedConnection), BackendError> {
    let setup = &state.setup;
    let max = if service.most == 0 { usize::MAX } else { service.most as usize };
    let counted = own.inbound.add_up_to(max).ok_or(BackendError::Full(max))?;
    let of_instance =
        |one| Backend::of_instance(destination, one, &setup.address, state.has_address);
    let backends: Vec<_> = match sidecar.map(|id| setup.sidecars.get(id)) {
        Some(found) => found.map(|one| Backend::of_sidecar(setup, one)).into_iter().collect(),
        None => own.turn.instances(service, selectors).into_iter().map(of_instance).collect(),
    };
    let patience = Duration::from_millis(service.patience_ms.into());
    let mut why = BackendError::NoInstance;
    for backend in &backends {
        match backend.connect::<N>(setup, owners, source, patience).await {
            Ok(socket) => return Ok((socket, counted)),
            Err(e) => why = e,
        }
    }
    Err(why)
}
