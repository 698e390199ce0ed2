//! A lock for several holders.
//!
//! - `PREFIX/SESSION` exists for each process that has the lock or waits for it. It disappears with
//!   the session.
//! - `PREFIX/.lock` lists the holders. It changes only if nobody else has changed it meanwhile.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::slot::{Attempt, Slot};
use crate::client::{
    error::{CommandResult, Context as _, refuse},
    http::HttpError,
    keys::Entry,
};

/// The KV flags with which Consul's client marks the keys of a semaphore.
const SEMAPHORE_FLAGS: u64 = 0xe0f6_9a2b_aa41_4de0;

/// The value of `PREFIX/.lock`.
#[derive(Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Holders {
    limit: u32,
    /// The IDs of the sessions. The values are always true.
    holders: BTreeMap<String, bool>,
}

impl Holders {
    /// Parses the semaphore's holders from its KV entries, without those whose session has ended.
    /// Also returns the `ModifyIndex` of `PREFIX/.lock`, or 0 if that key does not exist.
    fn find(slot: &Slot<'_>, entries: &[Entry]) -> CommandResult<(Self, u64)> {
        let lock_key = slot.lock_key();
        let Some(entry) = entries.iter().find(|e| e.key == lock_key) else {
            return Ok((Self { limit: slot.settings.limit, holders: BTreeMap::new() }, 0));
        };
        if entry.flags != SEMAPHORE_FLAGS {
            return refuse("Existing key does not match semaphore use");
        }
        let mut found: Self =
            serde_json::from_slice(&entry.value).context("lock decoding failed")?;
        found.holders.retain(|id, _| entries.iter().any(|e| e.session.as_ref() == Some(id)));
        Ok((found, entry.modify_index))
    }
}

impl Slot<'_> {
    fn own_key(&self) -> String {
        format!("{}/{}", self.settings.prefix, self.session)
    }

    /// Creates the key `PREFIX/SESSION`, which marks this process as a contender for a slot.
    pub(super) async fn enter(&self) -> CommandResult<()> {
        let flags = SEMAPHORE_FLAGS.to_string();
        let parameters = [("acquire", Some(&*self.session)), ("flags", Some(&*flags))];
        let answer = self.keys.put(&self.own_key(), &parameters, Vec::new()).await;
        let step = "failed to make contender entry";
        if answer.context(step)? { Ok(()) } else { refuse(step) }
    }

    /// Takes a slot if one is free.
    pub(super) async fn take_slot(&self, entries: &[Entry]) -> CommandResult<Attempt> {
        let (mut list, index) = Holders::find(self, entries)?;
        let limit = self.settings.limit;
        if list.limit != limit {
            let theirs = list.limit;
            return refuse(format!("semaphore limit conflict (lock: {theirs}, local: {limit})"));
        }
        if list.holders.len() >= limit as usize {
            return Ok(Attempt::Busy);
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
        Holders::find(self, entries).is_ok_and(|(list, _)| list.holders.contains_key(&self.session))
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
            if list.holders.remove(&self.session).is_none() || self.write(&list, index).await? {
                break;
            }
        }
        self.keys.delete(&self.own_key(), &[]).await.map(drop)
    }
}
