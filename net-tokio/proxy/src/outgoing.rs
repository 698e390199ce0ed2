//! Connects local programs to other services.

use std::{
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::time::{Instant, timeout};

use super::{
    handshake::{Opening, Verdict},
    incidents::{Incident, IncidentKind},
    ledger::{REVOKED, Side, forbidden},
    pipe::Pipe,
    plan::{Endpoints, Transport, join, server_name},
    revocation::peer_host,
    socket::{Network, Socket},
    state::Proxy,
    targets::{Peer, PeerSet, Targets},
    tls::Tls,
};

/// An outgoing connection tries no further instance once this multiple of the per-instance connect
/// timeout has passed.
const MAX_TIMEOUTS: u32 = 4;

/// Why an outgoing connection could not be opened.
enum Failure {
    Forbidden,
    Other(String),
}

impl Proxy {
    /// Connects a program of the service `source` to the first instance that accepts the
    /// connection. `patience` is the timeout for each instance. Returns once the connection is open
    /// and runs in its own task.
    ///
    /// # Errors
    /// Fails with a line for the log if an intention denies the connection, or no instance accepts
    /// it. The program's socket is then reset.
    pub async fn let_out<N: Network>(
        self: Arc<Self>,
        socket: impl Socket,
        (source, targets): (&str, Arc<Targets>),
        patience: Duration,
    ) -> Result<(), String> {
        self.let_out_with::<N>(socket, source, targets, patience, ()).await
    }

    /// Like [`Self::let_out`], and keeps the guard `counted` alive as long as the connection.
    pub(super) async fn let_out_with<N: Network>(
        &self,
        socket: impl Socket,
        source: &str,
        targets: Arc<Targets>,
        patience: Duration,
        counted: impl Send + 'static,
    ) -> Result<(), String> {
        targets.wait(patience).await;
        let known = match targets.latest() {
            Ok(known) => known,
            Err(why) => {
                socket.reset();
                return Err(format!("connection failed: {source} to {}: {why}", targets.name));
            }
        };
        let Endpoints { service, rules, .. } = &known.reach;
        let side = if rules.is_some() { Side::Near } else { Side::Far };
        let pair = self.ledger.pair(side, source, service);
        let line = match self.find::<N>(source, &targets, &known, patience).await {
            Ok(opening) if allows(&targets, source) => {
                let host = peer_host(&opening.tls);
                // Holding `targets` keeps the proxy subscribed to the destination, so that a later
                // change of its intentions can end this connection.
                let kept = (Arc::clone(&targets), self.connections().add(), counted);
                pair.carry(Pipe::new(socket, opening), host.clone(), kept);
                self.recheck_host(&host);
                // Check the intentions and the proxy's token again. A change to them ends only the
                // connections that `carry` has recorded, so a change during the handshake would
                // have missed this connection.
                if !allows(&targets, source) || self.setup().is_denied(source) {
                    pair.end();
                }
                return Ok(());
            }
            Ok(_) | Err(Failure::Forbidden) => {
                pair.refused.fetch_add(1, Relaxed);
                format!("connection refused: {}", forbidden(source, service))
            }
            Err(Failure::Other(why)) => {
                pair.failed.fetch_add(1, Relaxed);
                let there = &known.reach.datacenter;
                self.incidents.add(Incident {
                    is_remote: !there.is_empty() && *there != self.setup().datacenter,
                    ..Incident::new(IncidentKind::Outbound, source, service, &why)
                });
                format!("connection failed: {source} to {service}: {why}")
            }
        };
        socket.reset();
        Err(line)
    }

    /// Tries the destination's instances in turn, until one accepts the connection.
    async fn find<N: Network>(
        &self,
        source: &str,
        targets: &Targets,
        known: &PeerSet,
        patience: Duration,
    ) -> Result<Opening<N::Socket>, Failure> {
        // Plaintext to a host without a proxy is an option only if the destination's intentions
        // allow by default, because such a host cannot enforce them.
        let rules = known.reach.rules.as_ref();
        let is_open = rules.is_some_and(|rules| rules.default && rules.allow(source));
        let mut why = match (known.plain.first(), self.allows_plain_text) {
            (None, _) => "it has no healthy instance".to_owned(),
            (Some(Peer { address: (host, _), .. }), false) => format!(
                "the host {host} has no proxy (start 'quorate connect proxy' there, or this one \
                 with -plain-text)"
            ),
            (Some(Peer { address: (host, _), .. }), true) => format!(
                "the host {host} has no proxy, and rules restrict the service (start 'quorate \
                 connect proxy' there)"
            ),
        };
        let end = Instant::now() + patience * MAX_TIMEOUTS;
        for target in targets.in_turn(known, self.allows_plain_text && is_open) {
            let address = &target.address;
            let opened = timeout(patience, self.open::<N>(source, &known.reach, target)).await;
            let e = match opened {
                Ok(Ok((opening, Verdict::Accepted))) => {
                    targets.note(address, true);
                    return Ok(opening);
                }
                Ok(Ok((_, Verdict::Forbidden))) => return Err(Failure::Forbidden),
                Ok(Ok((_, Verdict::Unavailable))) => {
                    "the service behind that proxy does not accept it".into()
                }
                Ok(Err(e)) => e.to_string(),
                Err(_) => "no answer in time".to_owned(),
            };
            targets.note(address, false);
            why = format!("{}: {e}", join(&address.0, address.1));
            if Instant::now() >= end {
                break;
            }
        }
        Err(Failure::Other(why))
    }

    async fn open<N: Network>(
        &self,
        source: &str,
        reach: &Endpoints,
        Peer { address, transport, selectors, .. }: &Peer,
    ) -> io::Result<(Opening<N::Socket>, Verdict)> {
        let socket = N::connect(address, None).await?;
        let tls = match transport {
            Transport::Plain => Tls::None,
            _ => {
                let state = self.state.load();
                let own =
                    state.own.get(source).ok_or_else(|| io::Error::other("no certificate"))?;
                let name =
                    server_name(&reach.service, &reach.datacenter, &state.setup.trust_domain);
                let tls = own.identity.client(&reach.service, address, *transport, name, selectors);
                tls.map_err(io::Error::other)?
            }
        };
        let mut opening = Opening::new(socket, tls, Vec::new()).await?;
        if self.is_revoked(&peer_host(&opening.tls)) {
            return Err(io::Error::other(REVOKED));
        }
        let verdict = opening.hear().await?;
        Ok((opening, verdict))
    }
}

/// Whether the destination's latest intentions allow `source`. Also true if this proxy does not
/// know them, because the destination's proxy enforces them.
fn allows(targets: &Targets, source: &str) -> bool {
    let rules =
        |known: Arc<PeerSet>| known.reach.rules.as_ref().is_none_or(|rules| rules.allow(source));
    targets.latest().map_or(true, rules)
}
