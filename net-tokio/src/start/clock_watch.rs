//! Notices that the clock of this host jumps.
//!
//! A virtual machine that is restored or cloned from a snapshot repeats its random numbers, and the
//! keys and nonces with which it encrypts gossip. Its clock jumps as soon as it is corrected, so a
//! jump is the signal to reseed the node.

use std::time::Duration;

use quorate_agent::pool::node::NodeHandle;
use quorate_host::{clock, random};
use tokio::time::{Instant, sleep};

/// Time between two looks at the clock.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The smallest change that counts as a jump. Routine corrections by NTP are smaller.
const MIN_CLOCK_JUMP: Duration = Duration::from_secs(1);

/// Reseeds the gossip node after each clock jump, so that it derives new keys.
pub(super) async fn follow(node: NodeHandle) {
    let start = Instant::now();
    let offset = || clock::since_epoch().saturating_sub(start.elapsed());
    let mut last = offset();
    loop {
        sleep(CLOCK_POLL_INTERVAL).await;
        let now = offset();
        let jump = now.abs_diff(last);
        last = now;
        let mut seed = [0; 32];
        if jump < MIN_CLOCK_JUMP || random::fill(&mut seed).is_err() {
            continue;
        }
        let member = &node.info.name;
        tracing::debug!(?jump, %member, "clock changed by {jump:?}: gossip gets a new key");
        if node.reseed(seed).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_agent::{handle::AgentHandle, pool::node::Request};
    use quorate_base::task::Task;
    use quorate_catalog::testing;

    #[tokio::test(start_paused = true)]
    async fn a_jump_of_the_clock_gives_the_node_new_random_numbers() {
        let (handle, mut parts) = AgentHandle::new(
            testing::info(),
            testing::view(20),
            quorate_agent::servers::access::AccessConfig::default(),
        );
        let _task = Task::start(follow(handle.node().clone()));
        // Paused tokio time runs ahead of the wall clock, so each poll sees a jump.
        let mut seeds = Vec::new();
        while seeds.len() < 2 {
            if let Some(Request::Reseed { seed, reply }) = parts.requests.recv().await {
                seeds.push(seed);
                reply.send(Ok(())).unwrap();
            }
        }
        assert_ne!(seeds[0], seeds[1]);
    }
}
