//! What this agent knows of its own enrollment, and whether its cluster enforces host policies. The
//! module `enrollment` keeps this state current.
//!
//! - `signing` has the credential with which this host signs its gossip.

pub(crate) mod signing;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex, OnceLock},
};

use quorate_base::task::BoxFuture;
use quorate_core::{
    NodeId,
    signed::{PublicKey, SecretKey},
};
use store::access::{AclState, Caller, Sender, Who, revocations::host_tag};
use tokio::sync::watch;

use crate::{acl::AclResolver, rpc::keys::Keys};
use signing::Signing;

/// Maximum number of servers that an agent asks, besides the configured ones.
pub(crate) const MAX_SERVERS: usize = 16;

/// The secrets of the ACL tokens in service definitions, each with the names of its services in
/// lower case.
#[doc(hidden)]
pub type ServiceTokens = BTreeMap<String, BTreeSet<String>>;

/// What the leader has last said about the token of this host.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Standing {
    #[default]
    Enrolled,
    /// The cluster does not know the token.
    Unknown,
    /// This host was removed, or has a successor.
    Removed,
    /// An ephemeral host has taken the name of this host.
    Replaced,
}

/// Asks the member with an ID and a gossip address to fetch the gossip key with an ID. Returns
/// whether the member has that key now.
pub(crate) type KeyPrompt =
    dyn Fn(NodeId, SocketAddr, u32) -> BoxFuture<'static, bool> + Send + Sync;

/// The enrollment of this host.
pub(crate) struct OwnHost {
    keys: Keys,
    pub(crate) access: Arc<AclResolver>,
    /// The number that identifies this host in the certificates of its services.
    pub(crate) tag: OnceLock<u64>,
    /// The secret of the host token.
    pub(crate) token: OnceLock<String>,
    /// Comes from the module `doctor`, which has the connections between clients.
    pub(crate) key_prompt: Mutex<Option<Arc<KeyPrompt>>>,
    /// The server ports at which this host can ask for the gossip key, besides the configured ones.
    pub(crate) servers: watch::Sender<Vec<SocketAddr>>,
    pub(crate) standing: watch::Sender<Standing>,
    /// The ACL tokens in this host's service definitions.
    pub(crate) service_tokens: watch::Sender<ServiceTokens>,
    pub(crate) signing: Signing,
    /// After `init -restore`: the agent CA, in PEM, with which the lost Raft log has begun.
    pub(crate) first_ca: OnceLock<String>,
}

impl OwnHost {
    pub(crate) fn new(keys: Keys, access: Arc<AclResolver>) -> Self {
        Self {
            keys,
            access,
            tag: OnceLock::new(),
            token: OnceLock::new(),
            key_prompt: Mutex::default(),
            servers: watch::Sender::default(),
            standing: watch::Sender::default(),
            service_tokens: watch::Sender::default(),
            signing: Signing::default(),
            first_ca: OnceLock::new(),
        }
    }

    /// Adds to the known servers, as long as there is room.
    pub(crate) fn add_servers(&self, new: impl IntoIterator<Item = SocketAddr>) {
        self.servers.send_if_modified(|known| {
            let before = known.len();
            for addr in new {
                if known.len() < MAX_SERVERS && !known.contains(&addr) {
                    known.push(addr);
                }
            }
            known.len() > before
        });
    }

    /// Whether this agent belongs to a cluster that admits hosts by invitation.
    pub(crate) fn is_enrolled(&self) -> bool {
        self.keys.tls().is_some_and(|tls| tls.is_enrolled)
    }

    /// Whether the cluster checks what hosts say against their policies.
    pub(crate) fn enforces_hosts(&self) -> bool {
        let saved = self.signing.credentials.borrow().verifier.as_ref().map(|v| v.is_enforced);
        saved.unwrap_or_else(|| self.access.with_book(AclState::enforces_hosts))
    }

    /// The key that verifies what the servers sign. `None` while this agent has none.
    pub(crate) fn authority(&self) -> Option<PublicKey> {
        Some(self.signing.credentials.borrow().verifier.as_ref()?.authority)
    }

    /// The key with which the servers sign. `None` on a client.
    pub(crate) fn authority_secret(&self) -> Option<SecretKey> {
        self.signing.credentials.borrow().issued.as_ref()?.authority_seed.map(SecretKey::from_seed)
    }

    /// Whether `sender` is limited to what its host may do. A new server answers before it has a
    /// replica of the ACLs, and meanwhile goes by what it has learned at its enrollment.
    pub(crate) fn confines(&self, sender: &Sender) -> bool {
        if self.access.with_book(AclState::enforcement).is_none() {
            return !sender.is_server() && self.enforces_hosts();
        }
        self.access.with_book(|acls| acls.confines(sender))
    }

    /// Whether the caller uses a host token (issued when a host joins by invitation) that is not
    /// this host's own.
    pub(crate) fn is_other_host(&self, who: &Who, caller: &Caller) -> bool {
        if !who.is_host() {
            return false;
        }
        let tag = Some(host_tag(caller.secret()));
        tag != self.tag.get().copied() && tag != self.access.former_host_token().map(host_tag)
    }

    /// Refuses certificates to the token of another enrolled host, because certificates from this
    /// agent would stay valid after that host is removed.
    ///
    /// # Errors
    /// Returns the denial message if the token belongs to another host.
    pub(crate) fn permit_leaves(&self, who: &Who, caller: &Caller) -> Result<(), String> {
        const REFUSAL: &str = "Permission denied: a host gets certificates only from its own agent";
        if self.is_other_host(who, caller) { Err(REFUSAL.into()) } else { Ok(()) }
    }
}
