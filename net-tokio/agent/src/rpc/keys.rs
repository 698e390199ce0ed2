//! What protects connections between agents: the keys of gossip, and certificates.

use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_certificates::{issuer::Issuer, names::stable_server_name, tls::Certificates};
use quorate_core::wire::Keyring;
use store::{
    access::{Caller, HostProof},
    manage::ops::{Adoption, AdoptionSecrets, Phase},
};
use tokio::sync::watch;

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
    /// During an adoption: the certificates that this server has had before, if it has had any.
    former_tls: Option<Arc<ServerTls>>,
    former_reach: watch::Sender<FormerReach>,
    /// Recent failures of the connections that use these keys.
    pub(crate) failures: Failures,
}

/// Who may connect to a server with the TLS settings from before its adoption. It only narrows.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum FormerReach {
    /// All agents. The servers also use these settings with each other.
    Servers,
    /// The clients that have not joined yet.
    Clients,
    /// Nobody, as in a cluster from `init`.
    #[default]
    Nobody,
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
        let Self { tls, former_tls, former_reach, .. } = self.clone();
        Self { tls, former_tls, former_reach, ..Self::default() }
    }

    /// Adds the certificates that this server has had before its adoption.
    #[doc(hidden)]
    #[must_use]
    pub fn with_former(self, tls: Option<ServerTls>, reach: FormerReach) -> Self {
        Self { former_tls: tls.map(Arc::new), former_reach: watch::Sender::new(reach), ..self }
    }

    /// The keys with which this server would run if it had not joined an adoption.
    pub(crate) fn former(&self) -> Self {
        Self { tls: self.former_tls.clone(), host: Arc::default(), ..self.clone() }
    }

    /// Who may still connect with the TLS settings from before an adoption.
    #[doc(hidden)]
    pub fn former_reach(&self) -> FormerReach {
        *self.former_reach.borrow()
    }

    /// During a rekeying, the certificates from the CA that has leaked.
    pub(crate) fn exposed(&self) -> Option<&Arc<Certificates>> {
        let former = self.former_tls.as_ref().filter(|former| former.is_enrolled)?;
        (self.former_reach() != FormerReach::Nobody).then_some(&former.certificates)
    }

    /// Whether another datacenter has not got this one's new CA in an adoption, and so knows only
    /// the former TLS settings. After a leak, those could belong to the thief.
    pub(crate) fn is_former_towards(&self, datacenter: &str) -> bool {
        self.former_reach() != FormerReach::Nobody
            && self.exposed().is_none()
            && self.tls().is_none_or(|tls| !tls.certificates.is_federated(datacenter))
    }

    /// Whether this enrolled server takes part in `adoption`. In the first phase, its CA may be
    /// that of an aborted one, or the one that a rekeying replaces.
    pub(crate) fn takes_part_in(&self, adoption: &Adoption) -> bool {
        if self.former_reach() > FormerReach::Servers && adoption.phase > Phase::Servers {
            return true;
        }
        let ca = self.issuer().and_then(|issuer| issuer.settings.authority.as_ref());
        ca.is_some_and(|ca| AdoptionSecrets::new(&ca.to_pem()).fingerprint() == adoption.ca)
    }

    /// Narrows [`Self::former_reach`]. Returns whether it was wider.
    pub(crate) fn narrow_former(&self, reach: FormerReach) -> bool {
        self.former_reach.send_if_modified(|own| {
            let is_wider = *own < reach;
            *own = reach.max(*own);
            is_wider
        })
    }

    /// Returns once [`Self::former_reach`] is narrower than `reach`.
    #[doc(hidden)]
    pub async fn former_narrowed(&self, reach: FormerReach) {
        // This cannot fail, because `self` has the sender.
        let _ = self.former_reach.subscribe().wait_for(|now| *now > reach).await;
    }

    /// Whether only those who know a secret can gossip with this agent.
    pub(crate) fn has_secret_key(&self) -> bool {
        self.get().is_some_and(|ring| !ring.accepts_plaintext())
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
