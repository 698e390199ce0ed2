//! Runs a rotation of the gossip key under the lease that keeps other rotations out.

use quorate_core::wire::Key;
use quorate_host::{clock::now_ms, random};
use store::{
    access::Caller,
    manage::ops::{HoldRotation, Refusal, ReleaseRotation, RotationLease},
};
use tokio::time::{Instant, sleep};

use super::{
    records,
    rotation::{POLL_INTERVAL, Rotator, TURN_WAIT, incomplete},
};
use crate::{handle::AgentHandle, keyring::KeyringError};

/// Who carries out a rotation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Driver {
    /// The leader, which writes the lease itself, and stops when it is deposed.
    Leader,
    /// The agent that the operator has asked, because the leader has version 0.6 or older.
    AskedAgent,
}

struct Lease<'a> {
    handle: &'a AgentHandle,
    caller: &'a Caller,
    driver: Driver,
    holder: u64,
}

impl Lease<'_> {
    /// Takes or renews the lease. Returns `false` if another rotation holds it.
    async fn hold(&self) -> Result<bool, KeyringError> {
        let Self { handle, caller, driver, holder } = *self;
        if driver == Driver::AskedAgent {
            return match handle.leader().run(caller, HoldRotation { holder }).await? {
                // A leader of version 0.5.0 does not know the lease, so go ahead without it.
                Err(Refusal::Unsupported(_)) => Ok(true),
                answer => answer.map_err(incomplete),
            };
        }
        let entry = records::read(handle, RotationLease::KEY).await?;
        match RotationLease::hold(entry.as_ref(), holder, now_ms()) {
            Some(op) => Ok(records::write(handle, op).await?),
            None => Ok(false),
        }
    }

    /// Renews the lease until it is lost, and returns why.
    async fn keep(&self) -> KeyringError {
        loop {
            sleep(POLL_INTERVAL).await;
            match self.hold().await {
                Ok(false) => return busy(),
                Err(e) if self.driver == Driver::Leader => return e,
                // The lease outlasts an election, so an agent that does not lead can go on.
                Ok(true) | Err(_) => {}
            }
        }
    }

    /// Releases the lease. A failure does no harm, because the lease also expires.
    async fn release(&self) {
        let Self { handle, caller, driver, holder } = *self;
        if driver == Driver::AskedAgent {
            let _ = handle.leader().run(caller, ReleaseRotation { holder }).await;
        } else if let Ok(entry) = records::read(handle, RotationLease::KEY).await
            && let Some(op) = RotationLease::release(entry.as_ref(), holder)
        {
            let _ = records::write(handle, op).await;
        }
    }
}

fn busy() -> KeyringError {
    incomplete("another rotation of the gossip key runs; repeat this")
}

/// Waits for the lease, and runs the rotation while it holds the lease. Returns the new key.
pub(super) async fn rotate_alone(
    rotator: Rotator<'_>,
    driver: Driver,
) -> Result<Key, KeyringError> {
    let holder = random::u64().map_err(incomplete)?;
    let lease = Lease { handle: rotator.handle, caller: rotator.caller, driver, holder };
    let end = Instant::now() + TURN_WAIT;
    while !lease.hold().await? {
        if Instant::now() >= end {
            return Err(busy());
        }
        sleep(POLL_INTERVAL).await;
    }
    let rotated = tokio::select! {
        biased;
        lost = lease.keep() => Err(lost),
        rotated = Box::pin(rotator.run()) => rotated,
    };
    lease.release().await;
    rotated
}
