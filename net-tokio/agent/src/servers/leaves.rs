//! The certificates of services that this agent has asked for. The private keys never leave it.
//!
//! They are in a file, too. So an agent that restarts has them while no server can be reached.

mod active;

use std::{
    collections::BTreeMap,
    fmt,
    path::PathBuf,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use quorate_base::persist::{read_sealed, write_sealed};
use quorate_certificates::tls::{IssuedAuthority, chains_to, new_key, read_authority};
use quorate_host::{clock::now_ms, random, sync::Lock as _, thread::spawn_blocking};
use rcgen::PublicKeyData as _;
use store::{
    access::{Caller, Who, revocations::host_tag},
    authority::Root,
    manage::ops::{Refusal, SignLeaf},
};
use tokio::time::{Instant, sleep};

use super::{Store, StoreError};
use crate::catalog::history::Expiring;
use active::{ActiveServices, MAX_CERTIFICATES};

/// The file in the data directory.
const FILE: &str = "service-certificates";
/// The first version of its format.
const VERSION: u32 = 3;
/// So many bytes of the file cost a pause of one second after it was written.
const SAVED_BYTES_PER_SECOND: usize = 40_000;

/// Seconds between two certificates for a service, if clocks that differ make each one useless. For
/// those that live for minutes, a third of their life is enough.
const MIN_RENEWAL_SECONDS: u64 = 60;
/// Time until the leader is asked again, if it has given no certificate.
const RETRY_BACKOFF: Duration = Duration::from_secs(5);
/// Seconds for which a failure counts. Later, nobody seems to need the certificate any more.
const FAILURE_TTL_SECONDS: u64 = 600;
/// Seconds for which an expired certificate is remembered.
const KEEP_EXPIRED_SECONDS: u64 = 3600;

/// A certificate in the file: the service, the key, the certificate, the ID of the CA that
/// has signed it, and the index.
type Saved<T> = (T, T, T, T, u64);

/// A certificate with its key, both in PEM.
#[derive(Clone)]
pub struct Leaf {
    /// The private key in PEM.
    pub key: String,
    /// The certificate, and that of the CA if others may not know it yet.
    pub certificate: String,
    /// What is in it.
    pub content: IssuedAuthority,
    /// Changes with each certificate.
    pub index: u64,
    /// The CA that was to sign it, and the host for which. Empty: an unknown CA has signed it.
    root: String,
    /// When it has come, in seconds since 1970. After a clock step, the index can be far ahead.
    received: u64,
    /// A CA from which its chain leads to it, in PEM.
    anchor: OnceLock<String>,
}

/// Without the key.
impl fmt::Debug for Leaf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Leaf").field(&self.content.name).finish()
    }
}

impl Leaf {
    /// When half of its life is over, in seconds since 1970.
    fn half(&self) -> u64 {
        self.received + self.content.end.saturating_sub(self.received) / 2
    }

    /// Whether half of its life is over, another CA signs, or it is not valid yet because a
    /// clock was wrong. `now`: in seconds since 1970.
    fn is_due(&self, root: &str, now: u64) -> bool {
        let is_old = now > self.half();
        // As long as the clocks differ, the next one would be no better.
        let life = self.content.end.saturating_sub(self.content.begin);
        let may_repeat = now.abs_diff(self.received) > MIN_RENEWAL_SECONDS.min(life / 3);
        root != self.root || (is_old || self.content.begin > now) && may_repeat
    }

    /// Whether those who have these CAs refuse it. The leader can have had others than this agent.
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
    /// The latest one of each service.
    leaves: BTreeMap<String, Arc<Leaf>>,
    /// Why a service has got no other one, and when that was, in seconds since 1970.
    failures: BTreeMap<String, (u64, StoreError)>,
    /// Whether the file lacks some.
    has_news: bool,
    active: ActiveServices,
}

/// The certificates of services.
#[derive(Debug, Default)]
pub struct Leaves {
    known: Mutex<LeafCache>,
    /// One request to the leader at a time, so that a service has one certificate. Has the last
    /// failure that others would share.
    asking: tokio::sync::Mutex<Option<(Instant, StoreError)>>,
    /// The data directory.
    dir: OnceLock<PathBuf>,
}

impl Leaves {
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
            oldest.and_then(|service| leaves.remove(&service));
        }
    }

    /// Notes why a service has got no other certificate.
    fn fail(&self, service: &str, why: &StoreError) {
        let mut known = self.known.locked();
        if known.leaves.contains_key(service) {
            known.failures.insert(service.to_owned(), (now_ms() / 1000, why.clone()));
        }
    }

    /// The certificates that cannot be renewed in time, by service. Forgets those that have
    /// expired.
    fn expiring(&self) -> BTreeMap<String, Expiring> {
        let (now, mut known) = (now_ms() / 1000, self.known.locked());
        let LeafCache { leaves, failures, .. } = &mut *known;
        leaves.retain(|_, leaf| leaf.content.end + KEEP_EXPIRED_SECONDS > now);
        failures.retain(|service, (at, why)| {
            // Who lacks the right may not ask again.
            let counts = matches!(why, StoreError::Denied(_)) || *at + FAILURE_TTL_SECONDS > now;
            counts && leaves.contains_key(service)
        });
        let late = failures.iter().filter_map(|(service, (_, why))| {
            let leaf = leaves.get(service).filter(|leaf| leaf.half() < now)?;
            let (since, end, why) = (leaf.half(), leaf.content.end, why.to_string());
            Some((service.clone(), Expiring { since, end, why }))
        });
        late.collect()
    }

    /// Reads what an earlier run has saved, and saves others there. It waits for the disk.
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
            let leaf = Leaf { key, certificate, content, index, root, received, anchor };
            Some((service, Arc::new(leaf)))
        });
        self.known.locked().leaves = leaves.collect();
        // It is opened once.
        let _ = self.dir.set(dir);
    }

    /// Writes the file. It waits for the disk. Returns the time until the next write, which is
    /// longer for a large file.
    fn save(&self) -> Duration {
        let Some(dir) = self.dir.get() else { return LEAF_POLL_INTERVAL };
        let leaves = {
            let mut known = self.known.locked();
            known.has_news = false;
            known.leaves.clone()
        };
        let saved = leaves.iter().map(|(service, leaf)| -> Saved<&str> {
            (service, &leaf.key, &leaf.certificate, &leaf.root, leaf.index)
        });
        match write_sealed(dir, FILE, VERSION, &saved.collect::<Vec<_>>()) {
            Ok(bytes) => {
                LEAF_POLL_INTERVAL.mul_f64(1.0 + bytes as f64 / SAVED_BYTES_PER_SECOND as f64)
            }
            Err(e) => {
                tracing::warn!(error = %e, "certificates of services not saved, trying again: {e}");
                self.known.locked().has_news = true;
                Duration::from_secs(MIN_RENEWAL_SECONDS)
            }
        }
    }

    /// The same as [`Leaves::get`], for the CAs that this agent has, with the latest one last. A
    /// certificate from none of them is renewed, too.
    ///
    /// # Errors
    /// There is none, and the leader gives none.
    #[doc(hidden)]
    pub async fn get_from(
        &self,
        store: &Store,
        (service, roots): (&str, &[Root]),
        caller: &Caller,
    ) -> Result<Arc<Leaf>, StoreError> {
        let known = self.known.locked().leaves.get(service).cloned();
        // A CA that has signed a moment ago may be on its way.
        let is_settled =
            |leaf: &Leaf| (now_ms() / 1000).abs_diff(leaf.received) > RETRY_BACKOFF.as_secs();
        let suspect = known.filter(|leaf| !leaf.root.is_empty() && is_settled(leaf));
        if let Some(leaf) = suspect.filter(|leaf| leaf.is_foreign(roots)) {
            self.keep(service, &Arc::new(Leaf { root: String::new(), ..Leaf::clone(&leaf) }));
        }
        self.get(store, (service, roots.last().map_or("", |root| &root.id)), caller).await
    }

    /// The certificate of a service. `root`: the ID of the CA that signs now. The caller
    /// must have the right to change the service, and the leader checks that again. While none can
    /// sign, the old certificate counts as long as it lives.
    ///
    /// # Errors
    /// There is none, and the leader gives none.
    pub async fn get(
        &self,
        store: &Store,
        (service, root): (&str, &str),
        caller: &Caller,
    ) -> Result<Arc<Leaf>, StoreError> {
        // A host that has enrolled again needs new certificates, as after a rotation of the CA.
        let root = &*store.host.tag.get().map_or(root.to_owned(), |tag| format!("{root}/{tag}"));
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
                let applied = apply(store, (service, root), caller).await;
                let shared = |e: &&StoreError| old.is_some() && !matches!(e, StoreError::Denied(_));
                let why = applied.as_ref().err().filter(shared);
                *failed = why.map(|why| (Instant::now(), why.clone()));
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
        old.filter(|_| !matches!(why, StoreError::Denied(_))).ok_or(why)
    }
}

impl Store {
    /// Whether the caller has the token of another enrolled host.
    pub fn is_other_host(&self, who: &Who, caller: &Caller) -> bool {
        who.is_host() && self.host.tag.get() != Some(&host_tag(caller.secret()))
    }

    /// Refuses the token of another host. This agent's certificates outlast its removal.
    ///
    /// # Errors
    /// The text for the caller.
    pub fn permit_leaves(&self, who: &Who, caller: &Caller) -> Result<(), String> {
        const REFUSAL: &str = "Permission denied: a host gets certificates only from its own agent";
        if self.is_other_host(who, caller) { Err(REFUSAL.into()) } else { Ok(()) }
    }

    /// Saves new certificates soon after they have come, and notes which ones cannot be renewed.
    /// Never returns.
    pub async fn keep_leaves(self: Arc<Self>) {
        let mut next = Instant::now();
        loop {
            sleep(LEAF_POLL_INTERVAL).await;
            self.history.note_expiring(self.leaves.expiring());
            if Instant::now() >= next {
                next = Instant::now() + self.save_leaves().await;
            }
        }
    }

    /// Saves new certificates, if there are any. Returns the time until the next write.
    pub async fn save_leaves(self: &Arc<Self>) -> Duration {
        if !self.leaves.known.locked().has_news {
            return Duration::ZERO;
        }
        let store = Arc::clone(self);
        // It fails only if it panics, which is in the log.
        spawn_blocking(move || store.leaves.save()).await.unwrap_or(RETRY_BACKOFF)
    }
}

/// Time between two looks at a certificate for which somebody waits.
pub const LEAF_POLL_INTERVAL: Duration = Duration::from_secs(1);

async fn apply(
    store: &Store,
    (service, root): (&str, &str),
    caller: &Caller,
) -> Result<Leaf, StoreError> {
    let broken = |e: String| StoreError::NoLeader(format!("no certificate for {service}: {e}"));
    let key = new_key().map_err(|e| broken(e.to_string()))?;
    let host = store.host.tag.get().map(u64::to_string);
    let sign = SignLeaf { service: service.into(), key: key.subject_public_key_info(), host };
    let certificate = match store.run(caller, sign).await? {
        Ok(signed) => signed.pem,
        Err(Refusal::Denied(why)) => return Err(StoreError::Denied(why)),
        Err(e) => return Err(broken(e.to_string())),
    };
    let content = read_authority(&certificate);
    let content = content.ok_or_else(|| broken("the leader has sent none".into()))?;
    let (key, root, now) = (key.serialize_pem(), root.to_owned(), now_ms());
    let (received, anchor) = (now / 1000, OnceLock::new());
    Ok(Leaf { key, certificate, content, index: now, root, received, anchor })
}

/// Random bytes for new IDs.
pub fn random() -> Result<[u8; 32], StoreError> {
    let mut bytes = [0; 32];
    random::fill(&mut bytes).map_err(|e| StoreError::NoLeader(e.to_string()))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests;
