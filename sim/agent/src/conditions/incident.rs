//! The bounds that apply during and just after a fault, with no time to recover.
//!
//! Overlapping faults can excuse almost any delay. But while only one host of a calm cluster is
//! hit, the manual makes promises to all other hosts from the first moment on.
//!
//! Those other hosts are *spared*, if the faults leave a quorum. For a spared host, the invariants
//! `failover-time`, `stable-leader` and `dead-instance` apply without time to recover.
//!
//! A slow disk on one host, slow links and bursts of writes leave all hosts spared. Packet loss, a
//! blocked link or port, lost connections and a changed address leave none spared, because a leader
//! can then stay in office although some agents cannot reach it. `sim agent --links` checks the
//! bounds for blocked links and ports.

use std::time::Duration;

use super::{Conditions, HostState};

/// Time within which other agents must take the instances of a killed agent out of DNS.
const EXIT_DETECTION: Duration = Duration::from_secs(1);

/// A period that began in a calm cluster, and in which at most one host has had faults.
#[derive(Clone, Copy, Debug)]
pub(super) struct Incident {
    since: Duration,
    victim: Option<usize>,
    /// Whether the victim has had a worse fault than a slow disk.
    is_serious: bool,
}

impl Conditions {
    /// Notes that `host` is about to get the state `next`.
    pub(super) fn extend_incident(&mut self, host: usize, next: &HostState) {
        let Some(incident) = &mut self.incident else { return };
        let old = &self.hosts[host];
        incident.is_serious |=
            *old != HostState { has_slow_disk: old.has_slow_disk, ..next.clone() };
        // With these faults, a leader can stay in office although some agents cannot use it.
        let is_partial = next.has_bad_link()
            || next.blocks_a_port()
            || !next.faults.cuts.is_empty()
            || next.address != old.address;
        let takes_quorum = incident.is_serious && host < self.servers && self.servers < 3;
        if *incident.victim.get_or_insert(host) != host || is_partial || takes_quorum {
            self.incident = None;
        }
    }

    /// Forgets the last incident if the cluster is calm again.
    pub(super) fn close_incident(&mut self) {
        let has_had_faults = self.incident.is_none_or(|incident| incident.victim.is_some());
        if has_had_faults && self.calm_since().is_some() {
            self.incident = Some(Incident { since: self.now, victim: None, is_serious: false });
        }
    }

    /// Since when `host` and a quorum of the servers have had no fault, apart from one slow disk,
    /// slow links and overload.
    pub(crate) fn spared_since(&self, host: usize) -> Option<Duration> {
        let Incident { since, victim, is_serious } = self.incident?;
        let is_hit = victim == Some(host) && is_serious;
        (host < self.hosts.len() && !is_hit && !self.is_suspended).then_some(since)
    }

    /// Notes that the latest step has killed the agent of a host, or with `None`, that it has not.
    pub(crate) fn set_crash(&mut self, host: Option<usize>) {
        let is_calm = self.calm_since().is_some() && self.incident.is_some();
        self.crash = if is_calm { host.map(|host| (host, self.now)) } else { None };
    }

    /// Whether the agent of `host` must know from closed connections that that of `gone` is dead.
    pub(crate) fn has_seen_exit(&self, host: usize, gone: usize) -> bool {
        self.spared_since(host).is_some()
            && self.crash.is_some_and(|(dead, at)| dead == gone && at + EXIT_DETECTION <= self.now)
            && self.hosts.get(gone).is_some_and(|state| state.started_at.is_none())
    }
}
