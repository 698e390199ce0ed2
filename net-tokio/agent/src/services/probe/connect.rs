//! TCP, UDP and listening-port checks. Their error messages follow Consul's wording.

use std::{error::Error, fmt::Display, io, net::SocketAddr};

use quorate_base::{
    connect::{dial, first, resolve},
    request::Secure,
};
use quorate_catalog::{
    record::CheckStatus,
    services::{definition::Tls, listening::parse_target},
};
use quorate_host::{net::UdpClient, thread::spawn_blocking};

use super::{
    ProbeContext, ProbeError, ProbeResult,
    tls::{self, Stream, Trust},
};
use crate::services::listening::{Socket, covers, sockets};

/// Connects to `host:port`, and closes the connection again.
pub(super) async fn tcp(target: &str, tls: Option<&Tls>, context: ProbeContext<'_>) -> ProbeResult {
    open(target, tls, &[], context).await?;
    let kind = if tls.is_some() { "TCP+TLS" } else { "TCP" };
    Ok((CheckStatus::Passing, format!("{kind} connect {target}: Success")))
}

/// Sends an empty datagram to `host:port`, and waits for an answer.
pub(super) async fn udp(target: &str, context: ProbeContext<'_>) -> ProbeResult {
    let failed =
        |what: &dyn Display| ProbeError::Udp { target: target.into(), cause: what.to_string() };
    let addresses = resolve(target, context.limit).await.map_err(|e| failed(&e))?;
    let ask = |address: SocketAddr| async move {
        let socket = UdpClient::connect(address).await?;
        socket.send(&[]).await?;
        socket.recv(&mut [0]).await
    };
    let answer = context.limit.wait("no answer to a datagram", first(&addresses, &ask)).await;
    match answer.map_err(|e| failed(&e))? {
        Ok(_) => Ok((CheckStatus::Passing, format!("UDP connect {target}: Success"))),
        Err(all) => Err(failed(&all.last().map(|e| words(e)).unwrap_or_default())),
    }
}

/// Looks whether a socket of this host is open at `ip:port` or `ip:port/udp`.
pub(super) async fn listening(target: &str) -> ProbeResult {
    let (at, protocol) =
        parse_target(target).ok_or_else(|| ProbeError::ListenAddress(target.into()))?;
    let takes = move |s: &Socket| s.address.port() == at.port() && covers(s.address.ip(), at.ip());
    let look = move || sockets(protocol).map(|all| all.iter().any(takes));
    // Look twice, because the kernel's table can skip a line while other sockets are being closed.
    let found = spawn_blocking(move || io::Result::Ok(look()? || look()?)).await;
    match found.map_err(io::Error::other).flatten().map_err(ProbeError::SocketTable)? {
        true => Ok((CheckStatus::Passing, format!("A program listens on {target}"))),
        false => Err(ProbeError::NotListening(target.into())),
    }
}

/// Connects to `host:port`. With TLS, offers `protocols` through ALPN.
pub(super) async fn open(
    target: &str,
    tls: Option<&Tls>,
    protocols: &[&str],
    context: ProbeContext<'_>,
) -> Result<Box<dyn Stream>, ProbeError> {
    let stream = Box::new(dial(target, context.limit).await?);
    let Some(tls) = tls else { return Ok(stream) };
    let host = target.rsplit_once(':').map_or(target, |(host, _)| host);
    let trust = Trust { tls, own: context.tls, is_anonymous: context.is_confined };
    Ok(trust.start(stream, host, protocols, context.limit).await?.stream)
}

/// The innermost cause of an error.
pub(super) fn words(e: &(dyn Error + 'static)) -> String {
    quorate_base::connect::words(e, tls::words)
}
