//! A lock in the key/value store, in the layout of Consul's client for Go. Processes of both
//! programs can compete for it.
//!
//! A lock for one holder is the key `PREFIX/.lock`, held by the session of a process. Several
//! holders are described in [`super::semaphore`].

use std::{fmt, pin::pin, time::Duration};

use hyper::Method;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{
    client::{
        error::{CommandResult, Context as _, refuse},
        http::HttpError,
        keys::{Entry, Keys, ON},
        retry,
        watch::{WAIT, timeout_for},
    },
    output,
    text::escape,
};

/// The KV flags with which Consul's client marks a key as a lock for one holder.
pub(super) const LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;
/// A session ends if it is not renewed for this time.
const SESSION_TTL: Duration = Duration::from_secs(15);
/// Time between two renewals. The rest of the TTL is how long the agent can be away, and exceeds
/// the 10 seconds for which the leader keeps the sessions of a failed node.
const RENEW_INTERVAL: Duration = Duration::from_secs(3);
/// How often a read is repeated by default if the agent refuses it, as with a deleted ACL token.
const REFUSAL_RETRIES: u32 = 3;
/// How often a semaphore repeats a read by default during an outage. Consul's clients take a slot
/// without a lock delay, so a holder gives up before the leader ends the sessions of a failed node.
const SEMAPHORE_RETRIES: u32 = 9;
/// Time to wait after a failed request.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two attempts during the lock delay that follows the expiry of a session.
const LOCK_DELAY_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// What to lock, and how.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    /// The prefix of the keys, without slashes around it.
    pub(super) prefix: String,
    /// The name of the session.
    pub(super) name: String,
    /// How many processes may hold the lock at the same time.
    pub(super) limit: u32,
    /// Number of consecutive failed requests that are tolerated (`-monitor-retry`), if given.
    pub(super) retries: Option<u32>,
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { prefix, limit, .. } = self;
        match limit {
            1 => write!(f, "Setting up lock at path: {prefix}/.lock"),
            _ => write!(f, "Setting up semaphore (limit {limit}) at prefix: {prefix}"),
        }
    }
}

/// The result of an attempt to get the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    /// This process has the lock.
    Held,
    /// Other processes hold the lock. Wait until its keys change.
    Busy,
    /// Another process has changed the keys first, or the outcome is unknown. Read them again.
    Raced,
    /// The lock is free, but its lock delay has not passed.
    Delayed,
}

/// This process as a holder of a lock, or as a contender for it.
pub(super) struct Slot<'a> {
    pub(super) keys: Keys<'a>,
    pub(super) settings: Settings,
    pub(super) session: String,
}

impl<'a> Slot<'a> {
    /// Creates a session.
    pub(super) async fn new(keys: Keys<'a>, settings: Settings) -> CommandResult<Self> {
        let behavior = if settings.limit == 1 { "release" } else { "delete" };
        let ttl = format!("{}s", SESSION_TTL.as_secs());
        let body = json!({"Name": settings.name, "TTL": ttl, "Behavior": behavior});
        let path = keys.flags.with_query("/v1/session/create", &[]);
        let step = "failed to create session";
        // If only an answer is lost, its session expires unused.
        let created = retry::briefly(step, || keys.client.create(&path, body.to_string())).await;
        Ok(Self { keys, settings, session: created.context(step)? })
    }

    async fn change_session(&self, what: &str, limit: Duration) -> Result<(), HttpError> {
        let path = format!("/v1/session/{what}/{}", escape(&self.session));
        let path = self.keys.flags.with_query(&path, &[]);
        self.keys.client.send(Method::PUT, &path, limit).await.map(drop)
    }

    /// Keeps renewing the session. Returns when it has ended, or may have ended.
    ///
    /// The TTL is counted from when the last successful renewal was sent, not from its answer. This
    /// process therefore gives up no later than the leader could expire the session.
    pub(super) async fn keep_session(&self) {
        let mut renewed = Instant::now();
        let mut pause = RENEW_INTERVAL;
        loop {
            sleep(pause).await;
            let sent = Instant::now();
            let rest = SESSION_TTL.saturating_sub(sent - renewed);
            match self.change_session("renew", rest).await {
                Ok(()) => {
                    renewed = sent;
                    pause = RENEW_INTERVAL;
                }
                Err(HttpError::Status { code: 404, .. }) => return,
                Err(_) if renewed.elapsed() >= SESSION_TTL => return,
                Err(_) => pause = RETRY_INTERVAL.min(SESSION_TTL.saturating_sub(renewed.elapsed())),
            }
        }
    }

    /// Destroys the session. If the lock was released before, other processes can acquire it
    /// without waiting for the lock delay.
    pub(super) async fn end_session(&self) {
        // If this fails, the session still expires after its TTL.
        let _ = self.change_session("destroy", SESSION_TTL).await;
    }

    /// The key that decides who has the lock.
    pub(super) fn lock_key(&self) -> String {
        format!("{}/.lock", self.settings.prefix)
    }

    const fn is_semaphore(&self) -> bool {
        self.settings.limit > 1
    }

    /// Reads the keys of the lock. An index above 0 waits until they have changed.
    pub(super) async fn read(&self, index: u64) -> Result<(u64, Vec<Entry>), HttpError> {
        let index = (index > 0).then(|| index.to_string());
        let wait = index.is_some().then(|| format!("{}s", WAIT.as_secs()));
        let wait = ("wait", wait.as_deref());
        let index = ("index", index.as_deref());
        if self.is_semaphore() {
            let tree = format!("{}/", self.settings.prefix);
            self.keys.read(&tree, &[("recurse", ON), index, wait], timeout_for(WAIT)).await
        } else {
            self.keys.read(&self.lock_key(), &[index, wait], timeout_for(WAIT)).await
        }
    }

    /// How many consecutive failed reads are tolerated, if the last one has this error.
    fn retries(&self, error: &HttpError) -> u32 {
        match self.settings.retries {
            Some(given) => given,
            None if !error.is_temporary() => REFUSAL_RETRIES,
            None if self.is_semaphore() => SEMAPHORE_RETRIES,
            // `keep_session` gives up within the TTL. Even if the session ends earlier, the lock
            // delay keeps others from the lock for that long.
            None => u32::MAX,
        }
    }

    /// Waits until the agent and the servers answer, or would have to be given up.
    pub(super) async fn await_agent(&self) {
        let _ = self.changed(&mut 0).await;
    }

    /// Waits for a change after the `known` index, updates that index, and returns the keys.
    async fn changed(&self, known: &mut u64) -> Result<Vec<Entry>, HttpError> {
        let mut failures = 0;
        loop {
            match self.read(*known).await {
                Ok((index, entries)) => {
                    // If the index goes backwards, as with a new cluster, restart the blocking
                    // query from 0.
                    *known = if index < *known { 0 } else { index };
                    return Ok(entries);
                }
                Err(e) if failures >= self.retries(&e) => return Err(e),
                Err(_) => {
                    failures += 1;
                    *known = 0;
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Waits for the lock. Returns `false` if `is_over` completes first.
    ///
    /// # Errors
    /// Fails if the agent does not answer, or the keys are not those of this kind of lock.
    pub(super) async fn acquire(&self, is_over: impl Future<Output = ()>) -> CommandResult<bool> {
        let mut is_over = pin!(is_over);
        if self.is_semaphore() {
            self.enter().await?;
        }
        let mut index = 0;
        loop {
            let entries = tokio::select! {
                () = &mut is_over => return Ok(false),
                entries = self.changed(&mut index) => entries.context("failed to read lock")?,
            };
            let attempt = match self.is_semaphore() {
                true => self.take_slot(&entries).await,
                false => self.take_lock(entries.first()).await,
            };
            let attempt = match attempt {
                Err(e) if e.is_temporary() => {
                    output::note(&format!("{e}; retrying\n"));
                    sleep(RETRY_INTERVAL).await;
                    Attempt::Raced
                }
                attempt => attempt?,
            };
            match attempt {
                Attempt::Held => return Ok(true),
                Attempt::Busy => continue,
                Attempt::Raced => {}
                Attempt::Delayed => tokio::select! {
                    () = &mut is_over => return Ok(false),
                    () = sleep(LOCK_DELAY_POLL_INTERVAL) => {}
                },
            }
            index = 0;
        }
    }

    async fn take_lock(&self, entry: Option<&Entry>) -> CommandResult<Attempt> {
        if entry.is_some_and(|e| e.flags != LOCK_FLAGS) {
            return refuse("Existing key does not match lock use");
        }
        match entry.and_then(|e| e.session.as_ref()) {
            Some(session) if *session == self.session => return Ok(Attempt::Held),
            Some(_) => return Ok(Attempt::Busy),
            None => {}
        }
        let step = "failed to acquire lock";
        if self.put_lock("acquire").await.context(step)? {
            return Ok(Attempt::Held);
        }
        let (_, now) = self.read(0).await.context(step)?;
        let is_held = now.iter().any(|e| e.session.is_some());
        Ok(if is_held { Attempt::Raced } else { Attempt::Delayed })
    }

    async fn put_lock(&self, verb: &str) -> Result<bool, HttpError> {
        let flags = LOCK_FLAGS.to_string();
        let parameters = [(verb, Some(&*self.session)), ("flags", Some(&*flags))];
        self.keys.put(&self.lock_key(), &parameters, Vec::new()).await
    }

    /// Waits until this process does not have the lock any more, or cannot be sure of it.
    pub(super) async fn lost(&self) {
        let mut index = 0;
        while let Ok(entries) = self.changed(&mut index).await {
            let is_held = match self.is_semaphore() {
                true => self.has_slot(&entries),
                false => entries.iter().any(|e| e.session.as_ref() == Some(&self.session)),
            };
            if !is_held {
                return;
            }
        }
    }

    pub(super) async fn release(&self) -> Result<(), HttpError> {
        let release = || async {
            match self.is_semaphore() {
                true => self.leave().await,
                false => self.put_lock("release").await.map(drop),
            }
        };
        retry::briefly("failed to release lock", release).await
    }

    /// Deletes the lock's key if nobody holds the lock. Returns whether the key is gone.
    ///
    /// # Errors
    /// Fails if the agent does not answer, or the keys are not those of this kind of lock.
    pub(super) async fn clean_up(&self) -> CommandResult<bool> {
        let step = "failed to remove lock";
        let (_, entries) = retry::briefly(step, || self.read(0)).await.context(step)?;
        let lock_key = self.lock_key();
        let Some(lock) = entries.iter().find(|e| e.key == lock_key) else { return Ok(true) };
        let is_free = match self.is_semaphore() {
            true => self.is_free(&entries)?,
            false => lock.session.is_none(),
        };
        if !is_free {
            return Ok(false);
        }
        let index = lock.modify_index.to_string();
        let cas = [("cas", Some(&*index))];
        retry::briefly(step, || self.keys.delete(&lock_key, &cas)).await.context(step)
    }
}
