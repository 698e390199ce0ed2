//! Accepts connections of other services.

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
    /// Lets another service in, or writes to the log why not. `sidecar`: the ID of the registration
    /// on whose port it connects. `None`: it is the port of the whole host. `from`: its address,
    /// for the log. Returns when the connection is open, which then goes on in a task of its own.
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
        let source = shown.and_then(owner).ok_or_else(|| match shown.is_some_and(is_untimely) {
            true => "its certificate has expired, or is not valid yet (compare the clocks)",
            false => "its certificate is not that of a service",
        })?;
        let host = peer_host(&opening.tls);
        if self.is_revoked(host) {
            let _ = opening.tell(Verdict::Forbidden).await;
            return Err(REVOKED.into());
        }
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
        let wanted = (sidecar, &opening.selectors[..]);
        let known = (&*state, &*self.port_owners);
        let connected = connect::<N>(known, (name, service, own), wanted, &source).await;
        let (local, inbound) = match connected {
            Ok(connected) => connected,
            Err(why) => {
                pair.failed.fetch_add(1, Relaxed);
                let _ = opening.tell(Verdict::Unavailable).await;
                return Err(format!("{name} does not accept the connection of {source}: {why}"));
            }
        };
        opening.tell(Verdict::Accepted).await.map_err(|e| e.to_string())?;
        pair.carry(Pipe::new(local, opening), host, (inbound, self.connections().add()));
        self.recheck_host(host);
        // The rules may have changed in the meantime.
        let now = self.setup();
        if now.is_denied(name) || now.services.get(name).is_some_and(|s| !s.rules.allow(&source)) {
            pair.end();
        }
        Ok(())
    }
}

/// Connects to the service itself: to the first instance on this host that answers.
async fn connect<N: Network>(
    (state, owners): (&State, &PortOwners),
    (name, service, own): (&str, &Service, &LocalService),
    (sidecar, selectors): (Option<&str>, &[String]),
    source: &str,
) -> Result<(N::Socket, CountedConnection), BackendError> {
    let setup = &state.setup;
    let max = if service.most == 0 { usize::MAX } else { service.most as usize };
    let counted = own.inbound.add_up_to(max).ok_or(BackendError::Full(max))?;
    let of_instance = |one| Backend::of_instance(name, one, (&setup.address, state.has_address));
    let backends: Vec<_> = match sidecar.map(|id| setup.sidecars.get(id)) {
        Some(found) => found.map(|one| Backend::of_sidecar(setup, one)).into_iter().collect(),
        None => own.turn.instances(service, selectors).into_iter().map(of_instance).collect(),
    };
    let patience = Duration::from_millis(service.patience_ms.into());
    let mut why = BackendError::NoInstance;
    for backend in &backends {
        match backend.connect::<N>((setup, owners), source, patience).await {
            Ok(socket) => return Ok((socket, counted)),
            Err(e) => why = e,
        }
    }
    Err(why)
}
