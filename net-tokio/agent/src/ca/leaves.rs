//! The certificates of services that this agent has asked for. The private keys never leave it.
//!
//! The certificates are also saved to a file, so that they survive a restart while no server can be
//! reached.

mod active;

use std::{
    collections::BTreeMap,
    fmt,
    path::PathBuf,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use quorate_base::persist::{read_sealed, write_sealed};
use quorate_certificates::tls::{IssuedAuthority, chains_to, names_in, new_key, read_authority};
use quorate_host::{clock::now_ms, sync::Lock as _, thread::spawn_blocking};
use rcgen::PublicKeyData as _;
use store::{
    access::Caller,
    authority::Root,
    manage::ops::{Refusal, SignLeaf},
};
use tokio::time::{Instant, sleep};

use crate::{
    catalog::history::{Expiring, History},
    leader::LeaderClient,
    own_host::OwnHost,
    store_error::StoreError,
};
use active::{ActiveServices, MAX_CERTIFICATES};

/// The file in the data directory that holds the service certificates and their private keys.
const FILE: &str = "service-certificates";
/// The first format version of [`FILE`].
const VERSION: u32 = 3;
/// Limits the average rate of disk writes: the larger the saved file, the later the next save.
const SAVED_BYTES_PER_SECOND: usize = 40_000;

/// Minimum seconds between renewals of a service's certificate, in case clock skew makes each new
/// one look due immediately. It is capped at a third of the certificate's lifetime.
const MIN_RENEWAL_SECONDS: u64 = 60;
/// Time before a failed signing request to the leader is retried.
const RETRY_BACKOFF: Duration = Duration::from_secs(5);
/// Seconds for which a failed renewal is reported. Without a new attempt in that time, the
/// certificate is presumably no longer needed.
const FAILURE_TTL_SECONDS: u64 = 600;
/// Seconds for which an expired certificate stays cached, so that its failed renewal is reported.
const KEEP_EXPIRED_SECONDS: u64 = 3600;

/// Time between checks of whether a certificate that a client is watching needs renewal.
pub const LEAF_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A leaf certificate as saved on disk: the service name, the private key, the certificate, the ID
/// of the signing CA, and the index for blocking queries.
type Saved<T> = (T, T, T, T, u64);

/// A certificate with its key, both in PEM.
#[derive(Clone)]
pub struct Leaf {
    /// The private key in PEM.
    pub key: String,
    /// The leaf certificate in PEM, followed by its CA's certificate if peers may not know that CA
    /// yet.
    pub certificate: String,
    /// The parsed fields of the certificate.
    pub content: IssuedAuthority,
    /// The index for blocking queries, which grows with each renewal.
    pub index: u64,
    /// The ID of the CA that was active when the certificate was requested. On a host that joined
    /// by invitation, a tag derived from the host's token is appended. The certificate is renewed
    /// when either changes. Emptied to force a renewal if an unknown CA has signed it.
    root: String,
    /// When the certificate arrived, in seconds since 1970. `index` cannot serve for this, because
    /// it can be far ahead after a clock step.
    received: u64,
    /// Caches the CA, in PEM, against which the certificate's chain has been verified.
    anchor: OnceLock<String>,
    /// The DNS names in the certificate.
    names: Vec<String>,
    /// The Raft term in which the certificate was requested, or 0 if that is unknown.
    term: u64,
}

/// Omits the private key.
impl fmt::Debug for Leaf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Leaf").field(&self.content.name).finish()
    }
}

impl Leaf {
    /// When half of the certificate's lifetime is over, in seconds since 1970.
    fn half(&self) -> u64 {
        self.received + self.content.end.saturating_sub(self.received) / 2
    }

    /// Whether the certificate needs renewal: half of its lifetime is over, the active CA has
    /// changed, or a wrong clock has made it not valid yet. `now` is in seconds since 1970.
    fn is_due(&self, root: &str, now: u64) -> bool {
        let is_old = now > self.half();
        // Limit the rate of renewals, because under clock skew a new certificate is no better.
        let life = self.content.end.saturating_sub(self.content.begin);
        let may_repeat = now.abs_diff(self.received) > MIN_RENEWAL_SECONDS.min(life / 3);
        let is_not_yet_valid = self.content.begin > now;
        root != self.root || (may_repeat && (is_old || is_not_yet_valid))
    }

    /// Whether a renewal may give the certificate the names of the DNS domain `domain`, which it
    /// lacks. The leader chooses the names by its own domain, which changes only with a restart, so
    /// one attempt in each Raft term is enough.
    fn may_gain_domain(&self, domain: &str, term: u64) -> bool {
        let is_inside = |name: &String| {
            name.strip_suffix(domain).is_some_and(|rest| rest.ends_with("service."))
        };
        term > self.term && !self.names.is_empty() && !self.names.iter().any(is_inside)
    }

    /// Whether the certificate chains to none of `roots`, so that peers would refuse it. The leader
    /// that signed it may have had other CAs than this agent has now.
    fn is_foreign(&self, roots: &[Root]) -> bool {
        let mut cas = roots.iter().rev().map(|root| &root.certificate);
        if cas.clone().any(|ca| self.anchor.get() == Some(ca)) {
            return false;
        }
        cas.all(|ca| {
            let chains = chains_to(ca, &self.certificate);
            if chains == Some(true) {
                self.anchor.get_or_init(|| ca.clone());
            }
            chains == Some(false)
        })
    }
}

#[derive(Debug, Default)]
struct LeafCache {
    /// The latest certificate of each service.
    leaves: BTreeMap<String, Arc<Leaf>>,
    /// The time (seconds since 1970) and the error of each service's last failed renewal.
    failures: BTreeMap<String, (u64, StoreError)>,
    /// Whether some certificates are not saved yet.
    has_news: bool,
    active: ActiveServices,
}

/// Caches and renews the leaf certificates of mesh services.
#[derive(Debug, Default)]
pub struct Leaves {
    known: Arc<Mutex<LeafCache>>,
    /// Serializes signing requests, so that concurrent callers get the same certificate. Holds the
    /// last failed renewal, unless ACLs denied it. For a short time, other renewals reuse that
    /// error instead of each waiting for an unavailable leader.
    asking: tokio::sync::Mutex<Option<(Instant, StoreError)>>,
    /// The data directory.
    dir: Arc<OnceLock<PathBuf>>,
}

impl Leaves {
    /// Returns the cached certificate if it is usable, and whether it needs no renewal yet.
    fn find(&self, service: &str, root: &str) -> (Option<Arc<Leaf>>, bool) {
        let now = now_ms() / 1000;
        let known = self.known.locked().leaves.get(service).cloned();
        let is_fresh = known.as_ref().is_some_and(|leaf| !leaf.is_due(root, now));
        let known = known.filter(|leaf| is_fresh || leaf.content.end > now);
        (known, is_fresh)
    }

    /// Whether a service has a certificate, however old.
    pub fn has(&self, service: &str) -> bool {
        self.known.locked().leaves.contains_key(service)
    }

    fn keep(&self, service: &str, leaf: &Arc<Leaf>) {
        let mut known = self.known.locked();
        known.has_news = true;
        known.failures.remove(service);
        let leaves = &mut known.leaves;
        leaves.insert(service.to_owned(), Arc::clone(leaf));
        if leaves.len() > MAX_CERTIFICATES {
            let oldest = leaves.iter().min_by_key(|(_, leaf)| leaf.index);
            let oldest = oldest.map(|(service, _)| service.clone());
            if let Some(service) = oldest {
                leaves.remove(&service);
            }
        }
    }

    /// Records why the renewal of a service's certificate has failed.
    fn fail(&self, service: &str, why: &StoreError) {
        let mut known = self.known.locked();
        if known.leaves.contains_key(service) {
            known.failures.insert(service.to_owned(), (now_ms() / 1000, why.clone()));
        }
    }

    /// The certificates past half of their lifetime whose renewal has failed, by service. Also
    /// drops those that expired more than `KEEP_EXPIRED_SECONDS` ago.
    fn expiring(&self) -> BTreeMap<String, Expiring> {
        let now = now_ms() / 1000;
        let mut known = self.known.locked();
        let LeafCache { leaves, failures, .. } = &mut *known;
        leaves.retain(|_, leaf| leaf.content.end + KEEP_EXPIRED_SECONDS > now);
        failures.retain(|service, (at, why)| {
            // Failed renewals are forgotten after a while, except for ACL denials: a denied client
            // might never retry, and its certificate would expire unreported.
            let counts = matches!(why, StoreError::Denied(_)) || *at + FAILURE_TTL_SECONDS > now;
            counts && leaves.contains_key(service)
        });
        let late = failures.iter().filter_map(|(service, (_, why))| {
            let leaf = leaves.get(service).filter(|leaf| leaf.half() < now)?;
            let since = leaf.half();
            let end = leaf.content.end;
            let why = why.to_string();
            Some((service.clone(), Expiring { since, end, why }))
        });
        late.collect()
    }

    /// Loads the certificates saved in `dir`, where new ones will be saved too. Blocks on disk IO.
    pub fn open(&self, dir: PathBuf) {
        let path = dir.join(FILE);
        let saved = read_sealed::<Vec<Saved<String>>>(&path, VERSION).unwrap_or_else(|why| {
            let name = path.display();
            tracing::warn!(
                path = %name, error = %why,
                "certificates of services not read: {name}: {why} (they get new ones)"
            );
            None
        });
        let now = now_ms() / 1000;
        let leaves = saved.into_iter().flatten().filter_map(|saved| {
            let (service, key, certificate, root, index) = saved;
            let content = read_authority(&certificate).filter(|content| content.end > now)?;
            let received = now.min(index / 1000);
            let anchor = OnceLock::new();
            let names = names_in(&certificate);
            let leaf =
                Leaf { key, certificate, content, index, root, received, anchor, names, term: 0 };
            Some((service, Arc::new(leaf)))
        });
        self.known.locked().leaves = leaves.collect();
        // Setting cannot fail, because `open` is called only once.
        let _ = self.dir.set(dir);
    }

    /// Periodically saves new certificates to disk, and reports to `history` those whose renewal is
    /// failing. Never returns.
    pub(crate) async fn keep_saved(&self, history: &History) {
        let mut next = Instant::now();
        loop {
            sleep(LEAF_POLL_INTERVAL).await;
            history.note_expiring(self.expiring());
            if Instant::now() >= next {
                next = Instant::now() + self.save_news().await;
            }
        }
    }

    /// Saves new certificates, if there are any. Returns the time until the next write.
    pub(crate) async fn save_news(&self) -> Duration {
        if !self.known.locked().has_news {
            return Duration::ZERO;
        }
        let known = Arc::clone(&self.known);
        let dir = Arc::clone(&self.dir);
        // The task fails only by panicking, and the panic is logged.
        spawn_blocking(move || save(&known, &dir)).await.unwrap_or(RETRY_BACKOFF)
    }

    /// Like [`Self::certificate`], but also renews a certificate that is for another DNS domain, or
    /// chains to none of `roots`. These are the CAs that this agent knows, with the active CA last.
    ///
    /// # Errors
    /// Fails if the request is denied, or if no valid certificate is cached and the leader cannot
    /// sign a new one.
    pub(crate) async fn verified_certificate(
        &self,
        signer: &LeafSigner,
        service: &str,
        roots: &[Root],
        caller: &Caller,
    ) -> Result<Arc<Leaf>, StoreError> {
        let known = self.known.locked().leaves.get(service).cloned();
        // Force a renewal if the cached certificate chains to none of `roots`. Exempt a brand-new
        // certificate, because its CA may not have been replicated to this agent yet.
        let is_settled =
            |leaf: &Leaf| (now_ms() / 1000).abs_diff(leaf.received) > RETRY_BACKOFF.as_secs();
        if let Some(leaf) = known
            && !leaf.root.is_empty()
            && is_settled(&leaf)
            && (leaf.is_foreign(roots)
                || leaf.may_gain_domain(&signer.domain, signer.leader_term()))
        {
            self.keep(service, &Arc::new(Leaf { root: String::new(), ..Leaf::clone(&leaf) }));
        }
        let root = roots.last().map_or("", |root| &root.id);
        self.certificate(signer, service, root, caller).await
    }

    /// Returns the certificate of a service, renewed if it is due. `root` is the ID of the active
    /// CA. The caller needs `service:write`, which the leader checks again. While no leader can
    /// sign, the old certificate is returned until it expires.
    ///
    /// # Errors
    /// Fails if the request is denied, or if no valid certificate is cached and the leader cannot
    /// sign a new one.
    pub(crate) async fn certificate(
        &self,
        signer: &LeafSigner,
        service: &str,
        root: &str,
        caller: &Caller,
    ) -> Result<Arc<Leaf>, StoreError> {
        // The tag identifies this host's token. Append it to the CA's ID, so that a host that has
        // rejoined with a new token renews its certificates, as it does after a CA rotation.
        let root = &*signer.host.tag.get().map_or(root.to_owned(), |tag| format!("{root}/{tag}"));
        let admitted = self.known.locked().active.admit(service);
        if let (Some(leaf), true) = self.find(service, root) {
            return Ok(leaf);
        }
        if let Err(e) = admitted
            && !self.has(service)
        {
            return Err(StoreError::Denied(e.to_string()));
        }
        let mut failed = self.asking.lock().await;
        let old = match self.find(service, root) {
            (Some(leaf), true) => return Ok(leaf),
            (old, _) => old,
        };
        let recent =
            failed.as_ref().filter(|(at, _)| old.is_some() && at.elapsed() < RETRY_BACKOFF);
        let applied = match recent {
            Some((_, why)) => Err(why.clone()),
            None => {
                let applied = signer.request_leaf(service, root, caller).await;
                *failed = match &applied {
                    Err(StoreError::Denied(_)) => None,
                    Err(why) if old.is_some() => Some((Instant::now(), why.clone())),
                    _ => None,
                };
                applied
            }
        };
        let why = match applied {
            Ok(leaf) => {
                let index = leaf.index.max(old.map_or(0, |old| old.index + 1));
                let leaf = Arc::new(Leaf { index, ..leaf });
                self.keep(service, &leaf);
                return Ok(leaf);
            }
            Err(why) => why,
        };
        self.fail(service, &why);
        if matches!(why, StoreError::Denied(_)) {
            return Err(why);
        }
        old.ok_or(why)
    }
}

/// Saves the certificates, blocking on disk IO. Returns the time until the next save, which is
/// longer for a large file.
fn save(known: &Mutex<LeafCache>, dir: &OnceLock<PathBuf>) -> Duration {
    let Some(dir) = dir.get() else { return LEAF_POLL_INTERVAL };
    let leaves = {
        let mut known = known.locked();
        known.has_news = false;
        known.leaves.clone()
    };
    let saved = leaves.iter().map(|(service, leaf)| -> Saved<&str> {
        (service, &leaf.key, &leaf.certificate, &leaf.root, leaf.index)
    });
    match write_sealed(dir, FILE, VERSION, &saved.collect::<Vec<_>>()) {
        Ok(bytes) => LEAF_POLL_INTERVAL.mul_f64(1.0 + bytes as f64 / SAVED_BYTES_PER_SECOND as f64),
        Err(e) => {
            tracing::warn!(error = %e, "certificates of services not saved, trying again: {e}");
            known.locked().has_news = true;
            Duration::from_secs(MIN_RENEWAL_SECONDS)
        }
    }
}

/// Asks the leader to sign the certificates of this host's services.
pub(crate) struct LeafSigner {
    leader: Arc<LeaderClient>,
    host: Arc<OwnHost>,
    /// The DNS domain whose names a certificate should have.
    domain: String,
}

impl LeafSigner {
    pub(crate) const fn new(leader: Arc<LeaderClient>, host: Arc<OwnHost>, domain: String) -> Self {
        Self { leader, host, domain }
    }

    /// The Raft term of the current leader, or 0 without a leader.
    fn leader_term(&self) -> u64 {
        self.leader.servers.view.load().lead().map_or(0, |(_, lead)| lead.term)
    }

    /// Creates a private key, and lets the leader sign a certificate for it.
    async fn request_leaf(
        &self,
        service: &str,
        root: &str,
        caller: &Caller,
    ) -> Result<Leaf, StoreError> {
        let broken = |e: String| StoreError::NoLeader(format!("no certificate for {service}: {e}"));
        let key = new_key().map_err(|e| broken(e.to_string()))?;
        let host = self.host.tag.get().map(u64::to_string);
        let sign = SignLeaf { service: service.into(), key: key.subject_public_key_info(), host };
        let term = self.leader_term();
        let certificate = match self.leader.run(caller, sign).await? {
            Ok(signed) => signed.pem,
            Err(Refusal::Denied(why)) => return Err(StoreError::Denied(why)),
            Err(e) => return Err(broken(e.to_string())),
        };
        let content = read_authority(&certificate);
        let content = content.ok_or_else(|| broken("the leader has sent none".into()))?;
        let key = key.serialize_pem();
        let root = root.to_owned();
        let now = now_ms();
        let received = now / 1000;
        let anchor = OnceLock::new();
        let names = names_in(&certificate);
        Ok(Leaf { key, certificate, content, index: now, root, received, anchor, names, term })
    }
}

#[cfg(test)]
mod tests;
