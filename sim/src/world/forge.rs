//! Packets that no node sent: one forged packet of a scenario, and those that a test injects.

use std::sync::Arc;

use quorate_core::{
    Claim, Record, Statement, Version,
    wire::{self, Message},
};

use super::{World, drive::label, events::is_running, host::address};
use crate::scenario::Forgery;

/// A forged address change raises the incarnation by this much, more than the member would itself.
const MOVE_AHEAD: u32 = 100;

/// A datagram that was recorded during a run, or that a test injects into one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Injected {
    /// When it was sent, or is to arrive: virtual time, nanoseconds.
    pub at: u64,
    /// Number of the sending host. Injection uses the address that it had at the start of the run.
    pub from: u32,
    /// Number of the receiving host. Injection uses the address that it had at the start of the
    /// run.
    pub to: u32,
    /// The datagram.
    pub bytes: Vec<u8>,
}

impl World {
    /// Simulates an attacker without the gossip key, who sends one false statement about member
    /// `about` from the address of `h`. It goes to a third running node, or to `about` if there is
    /// none.
    pub(super) fn forge(&mut self, h: usize, about: usize, forgery: Forgery, highest: bool) {
        if h == about || !is_running(&self.hosts[about]) {
            return;
        }
        let running = (1..self.hosts.len()).filter(|n| *n != h && self.takes_part(*n));
        let Some(receiver) = running.min_by_key(|n| *n == about) else { return };
        let (Some(by), Some(subject)) = (&self.hosts[h].node, &self.hosts[about].node) else {
            return;
        };
        let by = by.record().id;
        let own = subject.record();
        let from = self.hosts[h].addr;
        let mut record = Record::clone(own);
        if highest {
            record.version = Version { generation: u64::MAX, incarnation: u32::MAX };
        }
        if forgery == Forgery::Move {
            record.version.incarnation = record.version.incarnation.saturating_add(MOVE_AHEAD);
            record.addr = from;
        }
        let statement = match forgery {
            Forgery::Accuse => Statement::Failed { by },
            Forgery::Leave => Statement::Left { by, prune: false },
            Forgery::Prune => Statement::Left { by, prune: true },
            Forgery::Move => Statement::Alive,
        };
        if !self.hosts[receiver].node.as_ref().is_some_and(|node| node.is_enforcing()) {
            let member = self.hosts[about].identity;
            self.checker.forged(member, record.version);
            if matches!(statement, Statement::Left { .. }) {
                self.checker.forged_leave(member, record.version);
            }
        }
        let claim = Claim { record: Arc::new(record), statement };
        let mut bytes = self.packets.buffer();
        let mut envelope = wire::Envelope::new(label(), None);
        envelope.begin(&mut bytes);
        wire::append_message(&Message::Claim(claim), &mut bytes);
        envelope.finish(&mut bytes);
        let to = self.hosts[receiver].addr;
        self.travel(h, receiver as u32, from, to, bytes);
    }

    /// Schedules the datagrams that a test injects, each to arrive at its time `at`.
    pub(super) fn plan_injections(&mut self, all: Vec<Injected>) {
        for x in all {
            let from = address(x.from, 0);
            let to = address(x.to, 0);
            self.arrives_in(x.at, from, to, x.bytes);
        }
    }
}
