//! Lets the steps of OIDC logins take turns.
//!
//! A step needs no token, and costs one of the leader's limited requests to the provider. So an
//! agent passes on only a few steps at a time, and fewer for each client address. The others wait
//! in the order of their arrival. A flood therefore queues up behind itself, and does not fill the
//! leader's queue. The limits on connections and open requests bound the number that wait.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use quorate_base::task;
use quorate_host::sync::Lock as _;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::sleep,
};

const MAX_STEPS_PER_AGENT: usize = 8;
const MAX_STEPS_PER_ADDRESS: usize = 4;
/// A step whose client has hung up still waits at the leader, so it keeps its turn for this long.
const ABANDONED_TURN: Duration = Duration::from_secs(1);

pub(crate) struct LoginQueue {
    of_agent: Arc<Semaphore>,
    /// `None` stands for the clients of Unix sockets.
    by_address: Mutex<BTreeMap<Option<IpAddr>, Weak<Semaphore>>>,
}

impl LoginQueue {
    pub(crate) fn new() -> Self {
        let of_agent = Arc::new(Semaphore::new(MAX_STEPS_PER_AGENT));
        Self { of_agent, by_address: Mutex::new(BTreeMap::new()) }
    }

    fn of_address(&self, address: Option<IpAddr>) -> Arc<Semaphore> {
        let mut all = self.by_address.locked();
        if let Some(known) = all.get(&address).and_then(Weak::upgrade) {
            return known;
        }
        all.retain(|_, turns| turns.strong_count() > 0);
        let new = Arc::new(Semaphore::new(MAX_STEPS_PER_ADDRESS));
        all.insert(address, Arc::downgrade(&new));
        new
    }

    /// Waits for a turn. It is always `Some`, because the semaphores are never closed.
    async fn turn(&self, address: Option<IpAddr>) -> Option<[OwnedSemaphorePermit; 2]> {
        let of_address = self.of_address(address).acquire_owned().await.ok()?;
        let of_agent = Arc::clone(&self.of_agent).acquire_owned().await.ok()?;
        Some([of_address, of_agent])
    }

    /// Runs a step of the client at `address` when it is its turn.
    pub(crate) async fn run<T>(&self, address: Option<IpAddr>, step: impl Future<Output = T>) -> T {
        let turn = self.turn(address).await;
        let (finish, finished) = oneshot::channel::<()>();
        task::spawn(async move {
            if finished.await.is_err() {
                sleep(ABANDONED_TURN).await;
            }
            drop(turn);
        });
        let result = step.await;
        // Sending fails only while the agent stops.
        let _ = finish.send(());
        result
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, timeout};

    use super::*;

    const STEP: Duration = Duration::from_millis(100);

    #[tokio::test(start_paused = true)]
    async fn a_flood_waits_behind_itself() {
        let queue = Arc::new(LoginQueue::new());
        for _ in 0..100 * MAX_STEPS_PER_ADDRESS {
            let queue = Arc::clone(&queue);
            task::spawn(async move { queue.run(None, async { sleep(STEP).await }).await });
        }
        let began = Instant::now();
        sleep(STEP / 2).await;
        queue.run(Some(IpAddr::from([10, 0, 0, 1])), async {}).await;
        assert!(began.elapsed() < STEP);
        queue.run(None, async {}).await;
        assert!(began.elapsed() >= 100 * STEP);
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_up_or_changing_the_address_gives_no_further_turn() {
        let queue = LoginQueue::new();
        let began = Instant::now();
        for host in 0..MAX_STEPS_PER_AGENT as u8 {
            let step = queue.run(Some(IpAddr::from([10, 0, 0, host])), sleep(STEP));
            assert!(timeout(STEP / 10, step).await.is_err());
        }
        queue.run(None, async {}).await;
        assert!(began.elapsed() >= ABANDONED_TURN);
    }
}
