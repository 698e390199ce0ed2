//! Certificates that renew themselves (`auto_encrypt`). The agent keeps what the cluster has issued
//! in its data directory, and asks for the next certificate after a third of its life.
//! On a full disk, it keeps them in memory until they can be saved.

use std::{error::Error, path::PathBuf, sync::Arc, time::Duration};

use quorate_base::persist::{
    PersistError,
    checksum::{Checksum, Damaged},
    on_thread, read_file, replace_file,
};
use quorate_core::Backoff;
use quorate_host::{sync::Lock as _, thread::spawn_blocking};
use rcgen::PublicKeyData as _;
use tokio::time::{Instant, sleep};

use crate::{
    issuer::{Application, IssuerSettings},
    tls::{ISSUED, UNSAVED, is_due, names_in, new_key, reread},
};

/// Time between two checks whether the certificate needs renewal.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two checks whether the servers have changed, in the pause after a failed renewal.
/// An agent's first attempt fails because gossip has not found the servers yet, and its requests to
/// them wait for the next one.
const SERVERS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a failed renewal.
const RETRY: Backoff = Backoff::linear(POLL_INTERVAL, Duration::from_secs(30));
/// Number of failures before a warning is logged. The first few are normal, because an agent that
/// has just started knows no server yet.
const WARN_AFTER_FAILURES: u32 = 5;
/// Shortest time between two renewals that are forced because a server and this agent do not trust
/// each other's CAs.
const UNKNOWN_CA_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum size of the file [`ISSUED`] in bytes.
const MAX_BYTES: usize = 4 << 20;

/// The settings of `auto_encrypt`, with which the servers issue certificates to agents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AutoEncrypt {
    /// More names and addresses for the certificate (`dns_san`, `ip_san`).
    pub names: Vec<String>,
    /// How this server issues certificates, or `None` if this agent issues none.
    pub issuer: Option<IssuerSettings>,
}

/// Renews an agent's certificate before it expires.
pub struct Renewal<N, A> {
    /// The data directory.
    dir: PathBuf,
    /// Whether the operator has given this agent a certificate. If so, only the CA certificates are
    /// fetched from the cluster.
    has_own: bool,
    is_server: bool,
    /// The names and addresses of the agent.
    names: N,
    /// Sends a certificate request ([`Application`]) to the cluster, and returns the resulting
    /// certificates.
    apply: A,
    /// The PEM text of the agent's certificate file ([`ISSUED`]), without its checksum. If empty, a
    /// renewal is due.
    saved: String,
    /// The new content of [`ISSUED`], with its checksum, as long as writing the file fails.
    unsaved: Option<Arc<str>>,
    /// Whether the certificate file was damaged at the last read, so that this is logged only once.
    is_damaged: bool,
    /// The names in the last successful request. The cluster omits reserved names from the
    /// certificate, and asking for the same names again would not change that.
    asked: Vec<String>,
    /// The names that the issuer adds by itself, such as `server.dc1.consul`.
    expected: Vec<String>,
}

impl<N, A, F, E> Renewal<N, A>
where
    N: Fn() -> Vec<String>,
    A: Fn(Application) -> F,
    F: Future<Output = Result<String, E>>,
    E: Error,
{
    /// Creates the renewal task. `names` returns the agent's names and addresses. `apply` sends a
    /// certificate request to a server, and returns the issued certificates in PEM, or only the CAs
    /// if the request has no key. `has_own` says that the operator supplies the agent's
    /// certificate.
    pub fn new(dir: PathBuf, has_own: bool, is_server: bool, names: N, apply: A) -> Self {
        Self {
            dir,
            has_own,
            is_server,
            names,
            apply,
            saved: String::new(),
            unsaved: None,
            is_damaged: false,
            asked: Vec::new(),
            expected: Vec::new(),
        }
    }

    /// Also renews a saved certificate that lacks one of these names, which the issuer adds by
    /// itself. That happens after a change of the DNS domain.
    #[must_use]
    pub fn expecting(self, expected: Vec<String>) -> Self {
        Self { expected, ..self }
    }

    /// Renews the certificate forever. `meets_unknown_ca` forces a renewal by reporting that a
    /// server and this agent do not trust each other's CAs, as after all servers were replaced.
    pub async fn run(self, meets_unknown_ca: impl Fn() -> bool) {
        self.run_with_servers(meets_unknown_ca, || ()).await;
    }

    /// Like [`Self::run`]. `servers` describes the servers that can be asked, and the backoff
    /// starts over whenever its result changes.
    ///
    /// Failures say nothing about a server that was down at the time. An agent whose certificate
    /// has expired during an outage can reach no server without a new one, so it must not sit out
    /// a pause that has grown in that outage.
    pub async fn run_with_servers<S: PartialEq>(
        mut self,
        meets_unknown_ca: impl Fn() -> bool,
        servers: impl Fn() -> S,
    ) {
        let mut failures = 0;
        let mut backoff = RETRY;
        let mut next = Instant::now();
        loop {
            self.load().await;
            if Instant::now() >= next && !self.has_own && meets_unknown_ca() {
                next = Instant::now() + UNKNOWN_CA_INTERVAL;
                self.saved.clear();
            }
            let asked = servers();
            let Err(why) = self.renew().await else {
                failures = 0;
                backoff.reset();
                sleep(POLL_INTERVAL).await;
                continue;
            };
            failures += 1;
            if failures == WARN_AFTER_FAILURES {
                tracing::warn!(error = %why, "no certificate from the cluster: {why}");
            }
            let end = Instant::now() + backoff.next_pause();
            loop {
                sleep(SERVERS_POLL_INTERVAL).await;
                if servers() != asked {
                    backoff.reset();
                    break;
                }
                if Instant::now() >= end {
                    break;
                }
            }
        }
    }

    /// Rereads the agent's certificate file ([`ISSUED`]), because it may be damaged or removed
    /// while the agent runs, or retries a failed write. A file without a checksum stays in use
    /// until it is replaced.
    async fn load(&mut self) {
        let bytes = match self.unsaved.clone() {
            Some(text) => {
                if self.write(&text).await.is_ok() {
                    self.unsaved = None;
                }
                text.as_bytes().to_vec()
            }
            None => {
                let path = self.dir.join(ISSUED);
                let read = spawn_blocking(move || read_file(&path, MAX_BYTES).ok().flatten()).await;
                read.ok().flatten().unwrap_or_default()
            }
        };
        let is_whole = bytes.is_empty() || bytes.trim_ascii_end().ends_with(b"-----");
        let content = match Checksum::LINE.verify(&bytes) {
            Ok(None) if !is_whole => Err(Damaged),
            verified => verified,
        };
        if let Err(e) = content
            && !self.is_damaged
        {
            let path = self.dir.join(ISSUED);
            tracing::warn!(
                path = %path.display(), error = %e,
                "certificates not read: {}: {e} (getting new ones)",
                path.display()
            );
        }
        self.is_damaged = content.is_err();
        self.saved = String::from_utf8_lossy(content.ok().flatten().unwrap_or_default()).into();
    }

    async fn renew(&mut self) -> Result<(), String> {
        let cas = (self.apply)(Application::for_authorities()).await.map_err(|e| e.to_string())?;
        let is_outdated = !self.saved.ends_with(&cas);
        if self.has_own {
            if is_outdated {
                self.save(cas).await;
            }
            return Ok(());
        }
        let names = (self.names)();
        let known_names = names_in(&self.saved);
        let mut wanted = names.iter().chain(&self.expected);
        let has_all = self.asked == names || wanted.all(|name| known_names.contains(name));
        if !is_outdated && has_all && !is_due(&self.saved) {
            return Ok(());
        }
        let key = new_key().map_err(|e| e.to_string())?;
        let application = Application {
            key: key.subject_public_key_info(),
            names: names.clone(),
            is_server: self.is_server,
        };
        let signed = (self.apply)(application).await.map_err(|e| e.to_string())?;
        self.save(key.serialize_pem() + &signed).await;
        self.asked = names;
        Ok(())
    }

    /// Puts new certificates to use, whether or not they can be saved.
    async fn save(&mut self, text: String) {
        let checksum = Checksum::LINE.of(text.as_bytes());
        let text = Arc::from(text + &checksum);
        let failure = self.write(&text).await.err();
        if let Some(e) = &failure {
            if self.unsaved.is_none() {
                tracing::warn!(error = %e, "certificates not saved: {e} (in use, trying again)");
            }
            UNSAVED.get().locked().insert(self.dir.join(ISSUED), Arc::downgrade(&text));
        }
        self.unsaved = if failure.is_some() { Some(text) } else { None };
        reread();
    }

    async fn write(&self, text: &Arc<str>) -> Result<(), PersistError> {
        let dir = self.dir.clone();
        let text = Arc::clone(text);
        on_thread(move || replace_file(&dir, ISSUED, text.as_bytes(), true)).await
    }
}

#[cfg(test)]
mod tests;
