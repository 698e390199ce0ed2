//! An operator's request for a new gossip key.

use std::{collections::BTreeSet, time::Duration};

use quorate_core::wire::Key;
use store::{
    access::Caller,
    manage::ops::{ReadRotation, Refusal, RequestRotation},
};
use tokio::time::{Instant, sleep};

use super::{
    lease::{Driver, rotate_alone},
    rotation::{Rotator, TURN_WAIT, await_members, incomplete},
};
use crate::{handle::AgentHandle, keyring::KeyringError};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Replaces the gossip key, and returns the new one. In a cluster from `init`, the leader does the
/// work. If it is still evicting the host `evicted`, the rotation of that eviction is enough.
///
/// # Errors
/// Fails if the old key still works. The error says whether the leader goes on by itself.
pub async fn rotate_key(
    handle: &AgentHandle,
    caller: &Caller,
    evicted: Option<&str>,
) -> Result<Key, KeyringError> {
    let rotator = Rotator::new(handle, caller, BTreeSet::new());
    // Without enrollment, the operator must put the new key into all configuration files, so no
    // rotation may happen after the command has ended.
    if !handle.own_host().is_enrolled() {
        return rotator.run().await;
    }
    // Without a leader, check the members first, because that error names the failed servers.
    if handle.view().lead().is_none() {
        await_members(handle).await?;
    }
    match ask_leader(handle, caller, evicted).await? {
        Ok(()) => {
            let primary = handle.keys().get().and_then(|ring| ring.keys().next().cloned());
            primary.ok_or_else(|| incomplete("this agent has no gossip key"))
        }
        Err(Refusal::Unsupported(_)) => rotate_alone(rotator, Driver::AskedAgent).await,
        Err(refusal) => Err(incomplete(refusal)),
    }
}

/// Requests a rotation, and waits until the leader has completed it or names an obstacle.
async fn ask_leader(
    handle: &AgentHandle,
    caller: &Caller,
    evicted: Option<&str>,
) -> Result<Result<(), Refusal>, KeyringError> {
    let request = RequestRotation { evicted: evicted.map(str::to_owned) };
    let number = match handle.leader().run(caller, request).await? {
        Ok(number) => number,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let end = Instant::now() + 2 * TURN_WAIT;
    let obstacle = loop {
        sleep(PROGRESS_INTERVAL).await;
        let progress = match handle.leader().run(caller, ReadRotation {}).await {
            Ok(Ok(progress)) => progress,
            Ok(Err(refusal)) => return Ok(Err(refusal)),
            Err(e) => break e.to_string(),
        };
        if progress.completed >= number {
            return Ok(Ok(()));
        } else if let Some(obstacle) = progress.obstacle {
            break obstacle;
        } else if Instant::now() >= end {
            break "the rotation takes unusually long".into();
        }
    };
    Err(incomplete(format!(
        "{obstacle}; the leader rotates the key as soon as it can (see 'quorate hosts')"
    )))
}
