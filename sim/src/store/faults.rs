//! What goes wrong in a run of the store.

use store::{replica::Replica, server::Request};

use super::{Event, HEAL, World, client::Client, host::StoreHost, members, node};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The process starts.
    Start(usize),
    /// The process is killed, and comes back after this time.
    Crash(usize, u64),
    /// The host loses power, and comes back after this time.
    PowerLoss(usize, u64),
    /// All hosts lose power at the same moment, and come back after about this many microseconds.
    Blackout(u64),
    /// The process is stopped for this time.
    Pause(usize, u64),
    /// The network splits in two. Bit `n` of the value is the side that host `n` is on.
    Partition(u64),
    /// The host's disk is full (`true`), or takes up to 0.3 s for each write (`false`).
    Disk(usize, bool),
    /// The host can send only this many bytes per millisecond.
    Throttle(usize, usize),
    /// Gossip wrongly reports this host as failed for a while.
    FalseAlarm(usize),
    /// The host's disk is backed up, so that `LoseDisk` can restore an outdated copy.
    BackUp(usize),
    /// The host comes back without its disk, or with an old copy of it.
    LoseDisk(usize, bool),
    /// All hosts lose power. Only the given host keeps its disk, and it restarts after the given
    /// time.
    LoseDisks(usize, u64),
    /// A new server joins.
    Join,
    /// A server leaves for good.
    Leave(usize),
    /// All but one server are lost for good. An operator lets the last one continue.
    LoseMajority(usize),
    /// The wall clock of a host, or of all, is this many milliseconds ahead from now on.
    ClockStep(Option<usize>, i64),
    /// The leader lets another server lead.
    HandOver,
    /// An operator writes a key with a long TTL.
    WriteLongKey,
    /// All faults end.
    Heal,
    /// An operator lets this server continue alone.
    Recover(usize),
    /// Not a fault: once the clients have stopped, records the index that all servers must reach.
    None,
}

impl World {
    pub(super) fn plan_faults(&mut self) {
        if self.has_clock_steps {
            return self.plan_clock_steps();
        }
        let servers = self.hosts.len() as u64;
        let n = self.draws.below(servers) as usize;
        let at = self.draws.between(1_000_000, HEAL - 1_000_000);
        // A run has at most one of the following faults. They can destroy a server's Raft log, and
        // Raft may lose acknowledged writes if that happens to several servers.
        let once = match self.draws.below(20) {
            0..3 if servers > 2 => Some(Fault::LoseDisk(n, false)),
            3..6 if servers > 2 => Some(Fault::LoseDisk(n, true)),
            6..9 => Some(Fault::Join),
            9..12 if servers > 1 => Some(Fault::Leave(n)),
            12 if servers > 2 => Some(Fault::LoseMajority(n)),
            13 | 14 if servers > 1 => Some(Fault::LoseDisks(n, self.draws.below(2_000_000))),
            _ => None,
        };
        if let Some(once) = once {
            self.after(at / 2, Event::Fault(Fault::BackUp(n)));
            self.after(at, Event::Fault(once));
        }
        self.after(HEAL, Event::Fault(Fault::Heal));
        if matches!(once, Some(Fault::Join | Fault::Leave(_))) && self.draws.percent(50) {
            // Change the membership a second time, so that some runs end without any initial
            // server.
            let later = self.draws.between(at, HEAL);
            let other = (n + 1) % servers as usize;
            let again = if servers > 2 && self.draws.percent(50) {
                Fault::Leave(other)
            } else {
                Fault::Join
            };
            self.after(later, Event::Fault(again));
        }
        if matches!(once, Some(Fault::LoseDisk(_, true) | Fault::LoseDisks(..))) {
            // Add no further faults. Only another server can detect an outdated disk, and if that
            // server were down too, two copies of the log would be missing.
            return;
        }
        if self.has_congestion {
            for n in 0..self.hosts.len() {
                let at = self.draws.between(300_000, HEAL - 1_000_000);
                let rate = 1 << self.draws.between(3, 9);
                self.after(at, Event::Fault(Fault::Throttle(n, rate)));
            }
        }
        for _ in 0..self.draws.below(7) {
            let at = self.draws.between(300_000, HEAL - 1_000_000);
            let n = self.draws.below(servers) as usize;
            let long = self.draws.between(1, 2_500_000);
            let fault = match self.draws.below(10) {
                0 | 1 => Fault::Crash(n, long),
                2 => Fault::PowerLoss(n, long),
                3 => Fault::Blackout(long / 2),
                4 | 5 => Fault::Pause(n, long),
                6 | 7 => Fault::Partition(self.draws.bits()),
                8 => Fault::Disk(n, self.draws.percent(50)),
                _ => Fault::FalseAlarm(n),
            };
            self.after(at, Event::Fault(fault));
        }
    }

    fn restart_later(&mut self, n: usize, after: u64) {
        self.tell_others(n, 300_000);
        self.after(after, Event::Fault(Fault::Start(n)));
    }

    pub(super) fn on_fault(&mut self, fault: Fault) {
        match fault {
            Fault::Start(n) => {
                self.start(n);
                self.tell_others(n, 60_000);
            }
            Fault::Crash(n, after) => {
                self.crash(n, false);
                self.restart_later(n, after);
            }
            Fault::PowerLoss(n, after) => {
                self.crash(n, true);
                self.restart_later(n, after);
            }
            Fault::Blackout(after) => {
                for n in 0..self.hosts.len() {
                    self.crash(n, true);
                    let after = after + self.draws.below(300_000);
                    self.restart_later(n, after);
                }
            }
            Fault::Pause(n, long) => self.hosts[n].paused_until = self.now + long,
            Fault::Partition(bits) => {
                for (n, group) in self.groups.iter_mut().enumerate() {
                    *group = bits >> n & 1;
                }
                self.agents.separate(bits);
                (0..self.hosts.len()).for_each(|n| self.tell_others(n, 1_000_000));
            }
            Fault::Disk(n, true) => self.hosts[n].is_full = true,
            Fault::Disk(n, false) => self.hosts[n].is_slow = true,
            Fault::Throttle(n, rate) => self.hosts[n].uplink.rate = Some(rate),
            Fault::FalseAlarm(n) => {
                self.hosts[n].accused_until = self.now + 500_000;
                self.tell_others(n, 1_000);
                self.tell_others(n, 500_000);
            }
            Fault::BackUp(n) => self.hosts[n].disk.back_up(),
            Fault::LoseDisk(n, restores) => {
                self.crash(n, true);
                self.hosts[n].disk.lose(restores);
                self.restart_later(n, 400_000);
            }
            Fault::LoseDisks(last, after) => self.lose_disks(last, after),
            Fault::Join => self.join(),
            Fault::Leave(n) => self.leave(n),
            Fault::LoseMajority(n) => self.lose_majority(n),
            Fault::ClockStep(Some(n), error) => self.hosts[n].clock_error = error,
            Fault::ClockStep(None, error) => {
                self.hosts.iter_mut().for_each(|host| host.clock_error = error);
            }
            Fault::HandOver => {
                if let Some(n) = self.hosts.iter().position(StoreHost::leads) {
                    self.tell(n, Request::Retire);
                }
            }
            Fault::WriteLongKey => self.write_long_key(),
            Fault::Heal => self.heal(),
            Fault::Recover(n) => self.recover(n),
            Fault::None => self.last_index = self.highest(),
        }
    }

    fn join(&mut self) {
        let n = self.hosts.len();
        let is_model = self.draws.percent(90);
        let members = members(node(n), &self.voters);
        let version = self.agents.version();
        self.hosts.push(StoreHost::new(members, 50_000, is_model, version));
        self.groups.push(0);
        self.after(0, Event::Fault(Fault::Start(n)));
    }

    /// Makes server `n` leave gracefully: it gives up Raft leadership and asks the leader to remove
    /// it. This repeats until the server is no longer a voter, and then its process stops.
    fn leave(&mut self, n: usize) {
        self.tell(n, Request::Leave);
        let node = self.hosts[n].node;
        if let Some(leader) = self.hosts.iter().position(StoreHost::leads).filter(|l| *l != n) {
            self.tell(leader, Request::Remove(node));
        }
        if self.hosts[n].server.is_some() && !self.hosts[n].votes() {
            self.crash(n, false);
            self.hosts[n].has_left = true;
            self.tell_others(n, 100_000);
        }
        if !self.hosts[n].has_left {
            self.after(200_000, Event::Fault(Fault::Leave(n)));
        }
    }

    fn lose_majority(&mut self, last: usize) {
        self.survivor = Some(last);
        for n in (0..self.hosts.len()).filter(|n| *n != last) {
            self.crash(n, true);
            self.hosts[n].disk.lose(false);
            self.hosts[n].is_lost = true;
            self.tell_others(n, 300_000);
        }
    }

    /// Powers off all hosts, and wipes every disk except that of `last`. The wiped servers may
    /// return first, and must not begin a new log without `last`.
    fn lose_disks(&mut self, last: usize, after: u64) {
        self.survivor = Some(last);
        for n in 0..self.hosts.len() {
            self.crash(n, true);
            if n != last {
                self.hosts[n].disk.lose(false);
            }
            let after = if n == last { after } else { self.draws.below(1_000_000) };
            self.restart_later(n, after);
        }
    }

    fn heal(&mut self) {
        self.groups.fill(0);
        self.agents.separate(0);
        self.loss = 0;
        for n in 0..self.hosts.len() {
            let host = &mut self.hosts[n];
            host.paused_until = host.paused_until.min(self.now);
            host.is_full = false;
            host.is_slow = false;
            host.uplink.rate = None;
            self.on_fault(Fault::Start(n));
        }
        if let Some(last) = self.survivor {
            self.after(500_000, Event::Fault(Fault::Recover(last)));
        }
    }

    /// Lets server `last` continue alone. Writes that only the lost servers had may disappear, as
    /// documented, so the checks start over from the state of `last`.
    fn recover(&mut self, last: usize) {
        match self.hosts[last].replica().filter(|r| !r.has_job()).map(Replica::state) {
            Some(state) => self.checks.continue_from(state),
            // The server is still starting or applying, so the operator tries again.
            None => return self.after(100_000, Event::Fault(Fault::Recover(last))),
        }
        self.clients.iter_mut().for_each(Client::forget);
        self.agents.forget();
        self.tell(last, Request::Recover);
        let lost = self.hosts.iter().filter(|h| h.is_lost).count();
        (0..lost.min(2)).for_each(|_| self.join());
    }
}
