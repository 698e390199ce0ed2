//! The keyring on each host's disk, and operators who change the keys.

use quorate_core::{
    KeyringReport, PersistToken,
    wire::{KeyOp, Keyring},
};

use super::{World, host::Order};
use crate::{
    program::{key, keyring},
    scenario::{KeyNo, KeyVerb, NodeSet, StartOptions},
};

impl World {
    /// Every key that a scenario can name, to decrypt any packet.
    pub(super) fn all_keys() -> Option<Keyring> {
        keyring(&(1..=KeyNo::MAX).map(KeyNo).collect::<Vec<_>>())
    }

    /// Sets the keyring of a starting process. Keys in `options` come first, then the keyring on
    /// the host's disk, then the scenario's initial keys.
    pub(super) fn starts_with_keys(&mut self, h: usize, options: &StartOptions) {
        if self.ring.is_none() {
            return;
        }
        let first = keyring(&self.scenario.first_keys());
        let host = &mut self.hosts[h];
        host.keys_asked.clear();
        if let Some(told) = keyring(&options.keys) {
            host.keys = Some(told);
        } else if options.fresh || host.keys.is_none() {
            host.keys = first;
        }
    }

    /// Notes that the disk writes of `h` up to `token` are done, and keeps the last keyring among
    /// them for the next start.
    pub(super) fn keys_written(&mut self, h: usize, token: PersistToken) {
        let host = &mut self.hosts[h];
        let written = host.keys_asked.extract_if(.., |(t, _)| *t <= token);
        if let Some((_, keys)) = written.last() {
            host.keys = Some(keys);
        }
    }

    /// An operator changes the keys at the named nodes, or at the first one that runs.
    pub(super) fn key_step(&mut self, verb: KeyVerb, k: KeyNo, on: Option<&NodeSet>) {
        let op = match verb {
            KeyVerb::Install => KeyOp::Install(key(k)),
            KeyVerb::Use => KeyOp::Use(key(k)),
            KeyVerb::Remove => KeyOp::Remove(key(k)),
        };
        let last = self.hosts.len() as u32 - 1;
        let at: Vec<usize> = match on {
            Some(set) => set.numbers(last).into_iter().map(|n| n as usize).collect(),
            None => (1..self.hosts.len()).find(|h| self.takes_part(*h)).into_iter().collect(),
        };
        for h in at {
            if h < self.hosts.len() {
                self.order(h, Order::Keyring(op.clone()));
            }
        }
    }

    /// Describes a finished keyring operation: its name for `sometimes` and `never` lines, and its
    /// text for the trace.
    pub(super) fn keyring_ended(report: &KeyringReport) -> (&'static str, String) {
        let goal = if report.is_complete() { "keyring-done" } else { "keyring-refused" };
        (goal, report.to_string())
    }
}
