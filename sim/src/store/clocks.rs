//! Runs in which wall clocks step by hours, and what must hold for TTLs.
//!
//! One key has a TTL that is longer than the run and shorter than a clock step, so it expires only
//! if a step is mishandled. The clients' keys have TTLs of less than a second.
//!
//! With `--profile clock-steps`, seeds that end in 3 or 7 have clock steps instead of crashes and
//! partitions. Three times in a run, the wall clock of one server or of all servers jumps by hours.
//! The leader also changes.
//!
//! # Invariants
//!
//! - `wrong-ttl`: In spite of the clock steps, a key with a TTL of ten minutes is still there at
//!   the end, and has the right time left.

use store::{
    server::{Call, Request},
    state::{Command, Op, Verb},
};

use super::{
    Event, HEAL, World,
    faults::Fault,
    host::{OPERATOR, StoreHost},
};

/// The wall clock at the start of a run, in milliseconds since 1970.
const START_MS: u64 = 1_800_000_000_000;
const HOUR_MS: i64 = 3_600_000;
const LONG_KEY: &str = "long";
const LONG_TTL_MS: u64 = 600_000;
/// The allowed error in the remaining TTL of `LONG_KEY`, in milliseconds.
const TOLERANCE_MS: u64 = 2_500;

impl World {
    /// The wall clock and the monotonic clock of a host, in milliseconds.
    fn clocks(&self, n: usize) -> (u64, u64) {
        let now = self.now / 1000;
        ((START_MS + now).saturating_add_signed(self.hosts[n].clock_error), now + 777 * n as u64)
    }

    /// Passes server `n` its wall and monotonic time, but only in runs that simulate clock jumps.
    pub(super) fn read_clocks(&mut self, n: usize) {
        let (wall, monotonic) = self.clocks(n);
        if self.has_clock_steps
            && let Some(server) = self.hosts[n].server.as_mut()
        {
            server.set_clocks(wall, monotonic);
        }
    }

    /// Schedules jumps of the wall clock on one host or all, a change of leader, and further jumps.
    /// No server restarts, because after a restart it could not tell a jump from elapsed time.
    pub(super) fn plan_clock_steps(&mut self) {
        self.after(500_000, Event::Fault(Fault::WriteLongKey));
        for (from, to) in [(2_000_000, HEAL), (2_000_000, HEAL), (7_000_000, 8_000_000)] {
            let at = self.draws.between(from, to);
            let n = self.draws.below(self.hosts.len() as u64);
            let host = if self.draws.percent(70) { Some(n as usize) } else { None };
            let error = (self.draws.below(5).cast_signed() - 2) * HOUR_MS;
            self.after(at, Event::Fault(Fault::ClockStep(host, error)));
        }
        self.after(HEAL, Event::Fault(Fault::Heal));
        let at = self.draws.between(HEAL, 8_000_000);
        self.after(at, Event::Fault(Fault::HandOver));
    }

    /// Writes the key with the long TTL, again and again until a server has it.
    pub(super) fn write_long_key(&mut self) {
        let mut replicas = self.hosts.iter().filter_map(StoreHost::replica);
        if replicas.any(|replica| replica.state().keys().get(LONG_KEY).is_some()) {
            self.long_key_since = Some(self.now / 1000);
            return;
        }
        self.after(200_000, Event::Fault(Fault::WriteLongKey));
        let Some(n) = self.hosts.iter().position(StoreHost::leads) else { return };
        let expire = Verb::Expire { after_ms: LONG_TTL_MS, now_ms: 0 };
        let ops =
            [Verb::Cas("long".into(), 0, 0), expire].map(|verb| Op { key: LONG_KEY.into(), verb });
        let request = Request::Write(Command::Keys(ops.into()));
        self.on_request(n, OPERATOR, Call { caller: self.agents.client(), ..request.into() });
    }

    /// Checks at the end of a run that all short TTLs have expired, and that `LONG_KEY` has the
    /// correct remaining TTL.
    pub(super) fn check_ttls(&mut self) {
        let Some(since) = self.long_key_since else { return };
        let Some(n) = self.hosts.iter().position(StoreHost::leads) else { return };
        let Some(expiry) = self.hosts[n].replica().map(|r| r.state().keys().expiry()) else {
            return;
        };
        if let Some(key) = expiry.over(u64::MAX).find(|key| &***key != LONG_KEY) {
            self.checks.fail("not-expired", key.to_string());
        }
        let expected = LONG_TTL_MS - (self.now / 1000 - since);
        let left = expiry.of(LONG_KEY).map(|end| end.saturating_sub(self.clocks(n).0));
        if left.is_none_or(|left| left.abs_diff(expected) > TOLERANCE_MS) {
            self.checks.fail("wrong-ttl", format!("{left:?} ms are left instead of {expected}"));
        }
    }
}
