//! What rustls needs from the operating system or the simulator: the time and the trust store.

use std::sync::Arc;

use quorate_host::{clock, system::trusted_cas};
use tokio_rustls::rustls::{
    ClientConfig, ConfigBuilder, ServerConfig, WantsVersions,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, UnixTime},
    time_provider::TimeProvider,
};
use x509_parser::{certificate::Validity, time::ASN1Time};

#[derive(Debug)]
struct WallClock;

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time())
    }
}

/// The time in seconds since 1970.
pub fn now() -> u64 {
    clock::since_epoch().as_secs()
}

/// The time by the clock of this host.
pub(crate) fn unix_time() -> UnixTime {
    UnixTime::since_unix_epoch(clock::since_epoch())
}

/// Whether the wall clock is within a certificate's validity period.
pub fn is_valid_now(validity: &Validity) -> bool {
    let now = i64::try_from(now()).unwrap_or(i64::MAX);
    ASN1Time::from_timestamp(now).is_ok_and(|now| validity.is_valid_at(now))
}

/// Starts a rustls client configuration whose clock the simulator can control.
pub fn client_builder(provider: Arc<CryptoProvider>) -> ConfigBuilder<ClientConfig, WantsVersions> {
    ClientConfig::builder_with_details(provider, Arc::new(WallClock))
}

/// Starts a rustls server configuration whose clock the simulator can control.
pub fn server_builder(provider: Arc<CryptoProvider>) -> ConfigBuilder<ServerConfig, WantsVersions> {
    ServerConfig::builder_with_details(provider, Arc::new(WallClock))
}

/// The CAs in the operating system's trust store. Blocks while it reads them.
pub fn trusted_by_host() -> Vec<CertificateDer<'static>> {
    trusted_cas().into_iter().map(CertificateDer::from).collect()
}
