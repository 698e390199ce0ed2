//! A lock for several holders.
//!
//! - `PREFIX/SESSION` exists for each process that has the lock or waits for it. It disappears with
//!   the session.
//! - `PREFIX/.lock` lists the holders. It changes only if nobody else has changed it meanwhile.
//!
//! A session can end while its program still runs, as when its agent leaves. The holder then stays
//! in the list until the lock delay of its key has passed, which gives it time to stop the program.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::slot::{Attempt, Slot};
use crate::client::{
    error::{CommandResult, Context as _, refuse},
    http::HttpError,
    keys::Entry,
    retry,
};

/// The KV flags with which Consul's client marks the keys of a semaphore.
pub(super) const SEMAPHORE_FLAGS: u64 = 0xe0f6_9a2b_aa41_4de0;

/// The value of `PREFIX/.lock`.
#[derive(Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Holders {
    limit: u32,
    /// The IDs of the sessions. The values are always true.
    holders: BTreeMap<String, bool>,
}

impl Holders {
    /// Parses the semaphore's holders from its KV entries, even those whose session has ended.
    /// Also returns the `ModifyIndex` of `PREFIX/.lock`, or 0 if that key does not exist.
    fn find(slot: &Slot<'_>, entries: &[Entry]) -> CommandResult<(Self, u64)> {
        let lock_key = slot.lock_key();
        let Some(entry) = entries.iter().find(|e| e.key == lock_key) else {
            return Ok((Self { limit: slot.settings.limit, holders: BTreeMap::new() }, 0));
        };
        if entry.flags != SEMAPHORE_FLAGS {
            return refuse("Existing key does not match semaphore use");
        }
        let found: Self = serde_json::from_slice(&entry.value).context("lock decoding failed")?;
        Ok((found, entry.modify_index))
    }
}

fn is_alive(entries: &[Entry], session: &str) -> bool {
    entries.iter().any(|e| e.session.as_deref() == Some(session))
}

impl Slot<'_> {
    fn own_key(&self) -> String {
        format!("{}/{}", self.settings.prefix, self.session)
    }

    /// Creates the key `PREFIX/SESSION`, which marks this process as a contender for a slot.
    pub(super) async fn enter(&self) -> CommandResult<()> {
        let key = self.own_key();
        let step = "failed to make contender entry";
        let answer = retry::briefly(step, || self.acquire_key(&key)).await;
        if answer.context(step)? { Ok(()) } else { refuse(step) }
    }

    async fn acquire_key(&self, key: &str) -> Result<bool, HttpError> {
        let flags = SEMAPHORE_FLAGS.to_string();
        let parameters = [("acquire", Some(&*self.session)), ("flags", Some(&*flags))];
        self.keys.put(key, &parameters, Vec::new()).await
    }

    /// Whether the lock delay of an ended session has passed. Only acquiring its key shows that.
    async fn has_delay_passed(&self, session: &str) -> Result<bool, HttpError> {
        let key = format!("{}/{session}", self.settings.prefix);
        let has_passed = self.acquire_key(&key).await?;
        if has_passed {
            self.keys.delete(&key, &[]).await?;
        }
        Ok(has_passed)
    }

    /// Removes the holders whose sessions have ended, once their lock delay has passed.
    async fn drop_ended(&self, list: &mut Holders, entries: &[Entry]) -> Result<(), HttpError> {
        let ended = list.holders.keys().filter(|id| !is_alive(entries, id));
        for session in Vec::from_iter(ended.cloned()) {
            if self.has_delay_passed(&session).await? {
                list.holders.remove(&session);
            }
        }
        Ok(())
    }

    /// Takes a slot if one is free.
    pub(super) async fn take_slot(&self, entries: &[Entry]) -> CommandResult<Attempt> {
        let (mut list, index) = Holders::find(self, entries)?;
        let limit = self.settings.limit;
        if list.limit != limit {
            let theirs = list.limit;
            return refuse(format!("semaphore limit conflict (lock: {theirs}, local: {limit})"));
        }
        // An earlier attempt may have succeeded, although its answer was lost.
        if self.has_slot(entries) {
            return Ok(Attempt::Held);
        }
        self.drop_ended(&mut list, entries).await.context("failed to update lock")?;
        if list.holders.len() >= limit as usize {
            let are_all_alive = list.holders.keys().all(|id| is_alive(entries, id));
            return Ok(if are_all_alive { Attempt::Busy } else { Attempt::Delayed });
        }
        list.holders.insert(self.session.clone(), true);
        let is_held = self.write(&list, index).await.context("failed to update lock")?;
        Ok(if is_held { Attempt::Held } else { Attempt::Raced })
    }

    /// Writes the list of holders with check-and-set. Returns `false` if it has changed since
    /// `index`.
    async fn write(&self, list: &Holders, index: u64) -> Result<bool, HttpError> {
        let value = serde_json::to_vec(list)?;
        let index = index.to_string();
        let flags = SEMAPHORE_FLAGS.to_string();
        let parameters = [("cas", Some(&*index)), ("flags", Some(&*flags))];
        self.keys.put(&self.lock_key(), &parameters, value).await
    }

    /// Whether this process is among the holders.
    pub(super) fn has_slot(&self, entries: &[Entry]) -> bool {
        is_alive(entries, &self.session)
            && Holders::find(self, entries)
                .is_ok_and(|(list, _)| list.holders.contains_key(&self.session))
    }

    /// Whether there are no holders.
    pub(super) fn is_free(&self, entries: &[Entry]) -> CommandResult<bool> {
        Holders::find(self, entries).map(|(list, _)| list.holders.is_empty())
    }

    /// Gives the slot back.
    pub(super) async fn leave(&self) -> Result<(), HttpError> {
        loop {
            let (_, entries) = self.read(0).await?;
            let Ok((mut list, index)) = Holders::find(self, &entries) else { break };
            if list.holders.remove(&self.session).is_none() {
                break;
            }
            // A crashed holder would keep the list from being deleted. Asking needs a session.
            if is_alive(&entries, &self.session) {
                self.drop_ended(&mut list, &entries).await?;
            }
            if self.write(&list, index).await? {
                break;
            }
        }
        self.keys.delete(&self.own_key(), &[]).await.map(drop)
    }
}
