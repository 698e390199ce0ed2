//! Two callers that compete for the servers' links with writes of different sizes.
//!
//! At the step `compete n4 n2 128`, the servers' links carry 20 Mbit/s. For 8 s, a caller at n4
//! keeps writing values of 128 KiB, and one at n2 values of 32 KiB. With ACLs, the callers have
//! different tokens, and may share an agent.
//!
//! # Invariants
//!
//! - `fair-share`: Two callers with waiting writes get the same number of bytes, whatever the size
//!   and number of their writes. The tolerance is two writes of each.

use std::{cell::Cell, ops::Range, rc::Rc, time::Duration};

use hyper::body::Bytes;
use serde_json::json;
use tokio::{task::JoinSet, time::sleep};

use super::User;
use crate::{client::Client, cluster::MANAGEMENT, lock};

/// The part of the competition in which the bytes are counted. The writes before it have found the
/// window empty, so they were taken in their order of arrival.
const MEASURED: Range<Duration> = Duration::from_secs(2)..Duration::from_secs(8);
/// The KiB that each caller keeps in progress. Both amounts exceed the smallest window, so both
/// callers always have waiting writes. They differ, so that one queue for all would be unfair.
const PENDING_KIB: [usize; 2] = [3840, 1280];
/// The writes of the first caller are this much larger, so that taking turns would be unfair.
const SIZE_RATIO: usize = 4;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A token at an agent, and the writes that it sends there.
struct Caller {
    client: Client,
    token: String,
    kib: usize,
    /// The KiB that were acknowledged during [`MEASURED`].
    written_kib: Cell<usize>,
}

impl User {
    /// Lets a caller at this agent write values of `kib` KiB, and a caller at the agent of `rival`
    /// smaller ones. Checks that they get equal shares of the bytes.
    pub(crate) async fn compete(&self, rival: Client, kib: usize) -> Option<()> {
        let epoch = self.checks().begin()?;
        let mut rival_token = MANAGEMENT.to_owned();
        if self.scenario.has("acl") {
            let body = json!({"Policies": [{"Name": "global-management"}]}).to_string();
            let token = rival.ask("PUT /v1/acl/token", body).await.ok()?.json();
            rival_token = token["SecretID"].as_str()?.into();
        } else if rival.stack.host == self.host() {
            // Without tokens, all programs on a host are one caller.
            return None;
        }
        let caller =
            |client, token, kib| Rc::new(Caller { client, token, kib, written_kib: Cell::new(0) });
        let callers = [
            caller(self.client.clone(), MANAGEMENT.into(), kib),
            caller(rival, rival_token, kib / SIZE_RATIO),
        ];

        let began = self.now();
        self.checks().conditions.set_overloaded(true);
        let mut writers = JoinSet::new();
        for (caller, pending_kib) in callers.iter().zip(PENDING_KIB) {
            for _ in 0..pending_kib / caller.kib {
                let line = format!("PUT /v1/kv/compete/{}", writers.len());
                writers.spawn_local(self.clone().keep_writing(Rc::clone(caller), line, began));
            }
        }
        sleep(MEASURED.end).await;
        let is_judged = self.are_servers_throttled() && self.is_only_overloaded_since(began);
        writers.join_all().await;
        self.checks().conditions.set_overloaded(false);

        let [large, small] = callers.map(|caller| caller.written_kib.get());
        self.see(format!("the callers have written {large} KiB and {small} KiB"));
        if is_judged {
            // Fair queuing lets each caller be one write ahead. That can happen in the queue of the
            // agent and in that of the leader.
            let tolerance = 2 * (kib + kib / SIZE_RATIO);
            let is_fair = large.min(small) > 0 && large.abs_diff(small) <= tolerance;
            self.check_in(epoch, "fair-share", is_fair, || {
                format!("writes of {kib} KiB get {large} KiB, and smaller ones {small} KiB")
            });
        }
        self.client.ask("DELETE /v1/kv/compete/?recurse", "").await.ok().map(drop)
    }

    /// Repeats one write until the competition ends. It also ends if the links are fast again,
    /// because the writers would then fill the simulator's memory.
    async fn keep_writing(self, caller: Rc<Caller>, line: String, began: Duration) {
        let value = Bytes::from(vec![b'x'; caller.kib << 10]);
        while self.now() < began + MEASURED.end && self.are_servers_throttled() {
            let response = caller.client.send(&line, &caller.token, value.clone()).await;
            if !response.is_ok_and(|response| response.status == 200) {
                sleep(RETRY_PAUSE).await;
            } else if MEASURED.contains(&(self.now() - began)) {
                caller.written_kib.set(caller.written_kib.get() + caller.kib);
            }
        }
    }

    fn are_servers_throttled(&self) -> bool {
        let network = lock(&self.client.stack.network);
        network.links[..self.scenario.servers].iter().all(|link| link.bandwidth.is_some())
    }

    /// Whether no host has had a fault since `time`, apart from slow links.
    fn is_only_overloaded_since(&self, time: Duration) -> bool {
        let conditions = &self.checks().conditions;
        let is_linked = |host| conditions.linked_since(0, host).is_some_and(|since| since <= time);
        (0..self.scenario.primary()).all(is_linked)
    }
}
