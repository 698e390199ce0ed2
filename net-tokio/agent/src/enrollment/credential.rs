//! Keeps this host's [`GossipCredentials`] in the data directory, in the gossip node, and equal to
//! the ACLs.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_base::{
    persist::{read_file, read_sealed, write_sealed, write_until_saved},
    task::Task,
};
use quorate_catalog::{topics::Topic, view::AgentInfo};
use quorate_core::{
    Instant, Name, Node,
    signed::{Credential, SecretKey, Terms, Verifier},
};
use quorate_host::thread::spawn_blocking;
use sha2::{Digest as _, Sha256};
use store::{
    access::AclState,
    manage::ops::{Issued, authority_of, proof_of, self_issue},
    state::AGENT_CAS,
};
use tokio::time::{sleep, timeout};

use super::{
    EnrollmentConfig, POLL_INTERVAL, founding::FIRST_CA, grants, install, refusals,
    renewal::Applicant,
};
use crate::{
    handle::AgentHandle,
    own_host::signing::GossipCredentials,
    rpc::{
        enroll::Anchor,
        keys::{FormerReach, Keys},
    },
};

const FILE: &str = "gossip-credential";
const VERSION: u32 = 4;
/// Maximum size of a file that `init` or `join` has left for the agent.
const MAX_SETUP_BYTES: usize = 1 << 20;
/// How long a new agent waits for its credential before it starts gossip without one.
const FIRST_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest time for which the gossip node misses a change of the wall clock.
const CLOCK_INTERVAL: Duration = Duration::from_secs(30);

/// The keys of an enrolled agent that is starting.
pub struct HostKeys {
    applicant: Applicant,
    dir: Option<PathBuf>,
    first_ca: Option<String>,
    saved: GossipCredentials,
    credentials: GossipCredentials,
}

store::shows!(HostKeys { dir });

/// A host's key follows from its secrets, so it survives the loss of the data directory. A server's
/// key also needs the CA, because a leaked host token must not be enough to sign as a server.
fn host_key(token: &str, ca: Option<&str>) -> SecretKey {
    let hash = Sha256::new_with_prefix("quorate gossip host").chain_update(token);
    SecretKey::from_seed(hash.chain_update(ca.unwrap_or_default()).finalize().into())
}

fn fits(issued: &Issued, info: &AgentInfo) -> bool {
    let terms = &issued.credential.terms;
    terms.id == info.id && terms.name == info.name && (terms.is_server || !info.role.is_server())
}

/// Signs a server's credential anew, for its present node ID and name.
fn reissue(issued: &mut Issued, authority: &SecretKey, info: &AgentInfo) {
    let terms = Terms { id: info.id, name: info.name.clone(), ..issued.credential.terms.clone() };
    issued.credential = Credential::issue(authority, terms);
    issued.authority = authority.public();
    issued.authority_seed = Some(authority.seed());
}

/// Until a leader has answered, a server takes the authority from its own Raft data. After a
/// rotation of the CA, its settings lead to another one, and the quorum may need this server.
async fn recover_authority(handle: AgentHandle) {
    let host = handle.own_host();
    handle.keys().former_narrowed(FormerReach::Servers).await;
    while handle.info.role.is_server() && !host.signing.credentials.borrow().knows_authority() {
        sleep(POLL_INTERVAL).await;
        let cas = handle
            .local_server()
            .own_entries(AGENT_CAS, true, POLL_INTERVAL)
            .await
            .unwrap_or_default();
        let Some(authority) = authority_of(&cas) else { continue };
        let mut verifier = handle.access().with_book(|acls| acls.verifier(authority.public()));
        if !handle.access().is_confirmed() {
            verifier.is_enforced |= host.enforces_hosts();
        }
        host.signing.credentials.send_modify(|credentials| {
            if !credentials.knows_authority()
                && let Some(issued) = &mut credentials.issued
            {
                reissue(issued, &authority, &handle.info);
                credentials.verifier = Some(verifier);
                credentials.is_presumed = false;
            }
        });
    }
}

async fn load(dir: Option<&PathBuf>) -> Option<GossipCredentials> {
    let path = dir?.join(FILE);
    let read = spawn_blocking(move || read_sealed(&path, VERSION)).await.ok()?;
    read.unwrap_or_else(|e| {
        tracing::warn!(error = %e, "saved gossip credential not used: {e} (asking a server)");
        None
    })
}

/// The node name under which an enrolled agent has last run in the data directory `dir`.
pub fn saved_name(dir: &Path) -> Option<Name> {
    let path = dir.join(FILE);
    // Root calls this, too, and the agent's user may have put a link or a FIFO there.
    quorate_host::fs::open_guarded(&path).ok()?;
    let saved: GossipCredentials = read_sealed(&path, VERSION).ok()??;
    Some(saved.issued?.credential.terms.name)
}

/// Reads a file that `init` or `join` may have written.
async fn read_setup<T>(path: Option<PathBuf>, parse: fn(Vec<u8>) -> Option<T>) -> Option<T> {
    let path = path?;
    let damaged = format!("{} is damaged", path.display());
    let read = spawn_blocking(move || read_file(&path, MAX_SETUP_BYTES)).await.ok()?.transpose()?;
    let parsed = read.map_err(|e| e.to_string()).and_then(|bytes| parse(bytes).ok_or(damaged));
    parsed.inspect_err(|e| tracing::warn!(error = %e, "gossip authority not read: {e}")).ok()
}

impl HostKeys {
    /// Reads what the last run has saved in `dir`. A server without a credential issues its own,
    /// because there may be no leader without it. The [`Anchor`] beside the `ca_file` stands in for
    /// a missing verifier. `None` if the host is not enrolled.
    pub async fn open(
        config: &EnrollmentConfig,
        info: &AgentInfo,
        keys: &Keys,
        dir: Option<PathBuf>,
        ca_file: Option<&Path>,
    ) -> Option<Self> {
        let token = config.host_token.clone()?;
        let ca =
            keys.issuer().and_then(|issuer| Some(issuer.settings.authority.as_ref()?.to_pem()));
        let key = host_key(&token, ca.as_deref());
        let saved = load(dir.as_ref()).await.unwrap_or_default();
        let mut credentials = saved.clone();
        if let Some(issued) = &mut credentials.issued
            && let Some(seed) = issued.authority_seed
        {
            reissue(issued, &SecretKey::from_seed(seed), info);
        }
        credentials.issued.take_if(|issued| !fits(issued, info));
        if credentials.verifier.is_none() {
            let path = ca_file.map(|file| file.with_file_name(Anchor::FILE));
            let anchor =
                read_setup(path, |json| serde_json::from_slice::<Anchor>(&json).ok()).await;
            credentials.verifier =
                anchor.map(|anchor| Verifier::new(anchor.authority, anchor.is_enforced));
            credentials.is_presumed = true;
        }
        let path = dir.as_ref().map(|dir| dir.join(FIRST_CA));
        let first_ca = read_setup(path, |pem| String::from_utf8(pem).ok()).await;
        if credentials.issued.is_none()
            && let Some(ca) = first_ca.as_ref().or(ca.as_ref())
        {
            credentials.issued = self_issue(ca, &token, info.id, info.name.as_str(), key.public());
            credentials.seed = key.seed();
        }
        let ca = ca.as_deref().map(proof_of);
        let applicant = Applicant { token, key, ca, servers: config.all_servers() };
        Some(Self { applicant, dir, first_ca, saved, credentials })
    }

    /// Whom this agent believes at its start.
    pub fn verifier(&self) -> Option<Verifier> {
        self.credentials.verifier.clone()
    }

    /// Gives the keys to a gossip node that does not run yet.
    pub fn apply(&self, node: &mut Node, now: Instant) {
        self.credentials.apply(node, now);
    }

    /// Shares the keys with the rest of the agent. A new agent, or one with new secrets, then asks
    /// for its credential, so that it signs and checks from its first packet on. An upgraded agent
    /// (`has_run`) without an anchor does not, because its servers may be too old.
    pub async fn complete(&mut self, handle: &AgentHandle, has_run: bool) {
        let shared = &handle.own_host().signing.credentials;
        shared.send_replace(self.credentials.clone());
        if let Some(ca) = self.first_ca.take() {
            handle.own_host().first_ca.get_or_init(|| ca);
        }
        let must_ask = if self.credentials.knows_authority() {
            self.credentials.issued.is_none() || self.credentials.seed != self.applicant.key.seed()
        } else {
            !has_run || self.credentials.verifier.is_some()
        };
        if must_ask && handle.keys().former_reach() != FormerReach::Servers {
            // After a failure, the task for renewals tries again and reports it.
            let _ = timeout(FIRST_TIMEOUT, self.applicant.ask_others(handle)).await;
            self.credentials = shared.borrow().clone();
        }
    }

    /// Starts the tasks that keep the keys current. Gossip and the local services must be running.
    pub fn start(self, handle: &AgentHandle) -> Vec<Task> {
        grants::restore(handle, &self.credentials);
        let mut tasks = vec![
            Task::start(feed_node(handle.clone())),
            Task::start(recover_authority(handle.clone())),
            Task::start(follow_acls(handle.clone())),
            Task::start(self.applicant.renew(handle.clone())),
            Task::start(refusals::report(handle.clone())),
        ];
        tasks.extend(self.dir.map(|dir| Task::start(save(handle.clone(), dir, self.saved))));
        tasks
    }
}

async fn feed_node(handle: AgentHandle) {
    let mut credentials = handle.own_host().signing.credentials.subscribe();
    loop {
        install(&handle).await;
        while timeout(CLOCK_INTERVAL, credentials.changed()).await.is_err() {
            let set = |node: &mut Node, now| {
                node.set_wall_clock(now, quorate_host::clock::since_epoch());
            };
            handle.changes().jobs().run(set).await;
        }
    }
}

/// Takes the switch, the revocations and the amendments from the replica of the ACLs. A saved
/// replica may be older than the saved verifier, so only a confirmed one counts.
async fn follow_acls(handle: AgentHandle) {
    let signing = &handle.own_host().signing;
    let mut changes = signing.credentials.subscribe();
    let source = || {
        if !handle.access().is_confirmed() {
            return None;
        }
        Some((handle.own_host().authority()?, handle.access().with_book(AclState::trust_version)))
    };
    let topic = Topic::acls();
    let mut followed = None;
    loop {
        let current = source();
        if current != followed
            && let Some((authority, _)) = current
        {
            let new = Some(handle.access().with_book(|acls| acls.verifier(authority)));
            signing.credentials.send_if_modified(|credentials| {
                std::mem::replace(&mut credentials.verifier, new) != credentials.verifier
            });
            signing.wake.notify_one();
        }
        followed = current;
        // The confirmation of an unchanged replica changes no topic.
        let limit = if current.is_some() { CLOCK_INTERVAL } else { POLL_INTERVAL };
        tokio::select! {
            biased;
            _ = changes.changed() => {}
            () = handle.changes().wait_until(&topic, limit, || source() != current) => {}
        }
    }
}

async fn save(handle: AgentHandle, dir: PathBuf, mut saved: GossipCredentials) {
    let mut credentials = handle.own_host().signing.credentials.subscribe();
    loop {
        let mut current = credentials.borrow_and_update().clone();
        if !current.knows_authority() {
            // The anchor, and a credential that a server has issued to itself, may be wrong.
            current =
                GossipCredentials { pending: current.pending, ..GossipCredentials::default() };
        }
        if current != saved {
            saved = current.clone();
            let dir = dir.clone();
            let write = move || write_sealed(&dir, FILE, VERSION, &current).map(drop);
            let report =
                |e| tracing::warn!(error = %e, "gossip credential not saved: {e} (trying again)");
            write_until_saved(write, report).await;
        }
        handle.own_host().signing.saved.send_replace(Some(saved.claimed().cloned().collect()));
        if credentials.changed().await.is_err() {
            return;
        }
    }
}
