//! What protects connections between agents: the keys of gossip, and certificates.

use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_certificates::{issuer::Issuer, names::stable_server_name, tls::Certificates};
use quorate_core::wire::Keyring;
use store::access::{Caller, HostProof};

use crate::rpc::failures::Failures;

/// The gossip keys and TLS certificates that protect RPC connections between agents.
#[derive(Clone, Debug, Default)]
pub struct Keys {
    /// The gossip keyring. `None` if gossip is not encrypted.
    ring: Arc<RwLock<Option<Keyring>>>,
    /// The ID of the gossip key in the `encrypt` setting.
    configured: Arc<RwLock<Option<[u8; 4]>>>,
    tls: Option<Arc<ServerTls>>,
    /// The token of this host, if it is enrolled.
    host: Arc<OnceLock<(Caller, HostProof)>>,
    /// Recent failures of the connections that use these keys.
    pub(crate) failures: Failures,
}

/// The certificates for the server port.
#[derive(Debug)]
pub struct ServerTls {
    /// The certificates of this agent.
    pub certificates: Arc<Certificates>,
    /// The domain in `server.DATACENTER.DOMAIN`, the name that a server's certificate must have.
    pub domain: String,
    /// The issuer of agent certificates. Set only on servers that issue them.
    pub issuer: Option<Issuer>,
    /// Whether hosts join the cluster by invitation (enrollment). If so, knowing the gossip key
    /// does not prove that a peer is a server: servers sign their own certificates, and every
    /// connection has TLS.
    pub is_enrolled: bool,
}

impl ServerTls {
    /// The name for which the servers of a datacenter need a certificate.
    pub fn server_name(&self, datacenter: &str) -> String {
        format!("server.{datacenter}.{}", self.domain)
    }

    /// The names in a certificate that the cluster issues to a server of `datacenter`. One of them
    /// does not depend on the DNS domain.
    pub fn issued_server_names(&self, datacenter: &str) -> Vec<String> {
        let name = self.server_name(datacenter);
        stable_server_name(&name).into_iter().chain([name]).collect()
    }
}

impl Keys {
    /// Starts without gossip keys. `tls` has the certificates for the server port, if there are
    /// any.
    pub fn new(tls: Option<ServerTls>) -> Self {
        Self { tls: tls.map(Arc::new), ..Self::default() }
    }

    /// Returns keys that share these certificates, but have a separate, empty keyring.
    pub fn with_own_ring(&self) -> Self {
        Self { tls: self.tls.clone(), ..Self::default() }
    }

    /// Sets the token that this host shows to the servers of its datacenter.
    #[doc(hidden)]
    pub fn set_host_token(&self, secret: &str) {
        self.host.get_or_init(|| (Caller::new(secret), HostProof::new(secret)));
    }

    pub(crate) fn host_token(&self) -> Option<&str> {
        self.host.get().map(|(token, _)| token.secret())
    }

    pub(crate) fn host_proof(&self) -> Option<HostProof> {
        self.host.get().map(|(_, proof)| proof.clone())
    }

    /// The gossip keys, if traffic is encrypted.
    pub fn get(&self) -> Option<Keyring> {
        self.ring.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The gossip keys as a server sends them to a host, the primary one first.
    pub(crate) fn in_base64(&self) -> Vec<String> {
        let ring = self.get();
        ring.iter().flat_map(|ring| ring.keys()).map(|key| STANDARD.encode(key.reveal())).collect()
    }

    /// Remembers the key in the `encrypt` setting, to notice later if it leaves the keyring.
    pub fn set_configured(&self, keys: Option<&Keyring>) {
        let id = keys.and_then(|keys| keys.keys().next()).map(|key| key.id().0);
        *self.configured.write().unwrap_or_else(PoisonError::into_inner) = id;
    }

    /// Whether the key in the `encrypt` setting has been removed from the keyring.
    pub(crate) fn is_configured_key_gone(&self) -> bool {
        let id = *self.configured.read().unwrap_or_else(PoisonError::into_inner);
        // An outdated `encrypt` setting does not matter to an agent that joined by invitation,
        // because that agent can always fetch the current gossip key.
        if self.tls().is_some_and(|tls| tls.is_enrolled) {
            return false;
        }
        id.zip(self.get()).is_some_and(|(id, ring)| ring.keys().all(|key| key.id().0 != id))
    }

    /// Replaces the gossip keyring. Takes the write lock only if the keyring has changed.
    #[doc(hidden)]
    pub fn set(&self, keys: Option<&Keyring>) {
        if self.ring.read().unwrap_or_else(PoisonError::into_inner).as_ref() != keys {
            *self.ring.write().unwrap_or_else(PoisonError::into_inner) = keys.cloned();
        }
    }

    pub(crate) fn issuer(&self) -> Option<&Issuer> {
        self.tls()?.issuer.as_ref()
    }

    /// The certificates for the server port.
    pub fn tls(&self) -> Option<&ServerTls> {
        self.tls.as_deref()
    }
}
