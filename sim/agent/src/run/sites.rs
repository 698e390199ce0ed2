//! The feature `datacenters`: an operator sets up two or three secure datacenters with the commands
//! that ship, between faults of their hosts and of the links between them.
//!
//! A site is the index of a datacenter: 0 is the primary, `dc1`. All sites have the same number of
//! hosts, and use the same node names, so that records which are keyed by a name would collide. A
//! step that does not apply does nothing. After the last step, the operator sets up what is
//! missing.
//!
//! - `intruder` is the dishonest client, and `handmade` adopts sites that were set up by hand.
//! - `links` creates, links and removes sites.
//! - `audit` checks all sites once the faults have ended.
//! - `upkeep` has what an operator does within one site.
//! - `console` runs commands and sends requests.
//!
//! Each datacenter has as many hosts as the first line says. With `handmade`, the datacenters begin
//! with a gossip key, the operator's own CA and ACL replication, and the operator first adopts
//! them.
//!
//! ```text
//! servers 1 clients 1 seed 7 datacenters third   # dc1 is n1 and n2, dc2 is n3 and n4, and so on
//! at 1s link n3 12        # `invite -datacenter=dc2`; `join` is killed at its 12th write
//! at 2s link n5 400       # `invite` is killed after each tick in turn, and `join` at each write
//! at 3s split n3 n3       # dc2 is cut off from all others; `split n3 n5` parts only dc2 and dc3
//! at 4s turn-over n4      # dc2 evicts n4, and enrolls it again with an empty disk
//! at 5s back-up n1        # save a snapshot of dc1
//! at 6s unlink n5 0       # `hosts -remove-datacenter=dc3`
//! at 7s roll-back n1      # restore the snapshot
//! at 8s settle            # all faults end, and all datacenters are checked
//! ```
//!
//! The number of `link` selects the interruption. From 100, the power fails at a write of `join`.
//! From 200, both commands are killed after some ticks. From 300, the power fails while the agent
//! stores the link. An interrupted command is repeated.
//!
//! # Invariants
//!
//! - `site-command`: While nothing is wrong, `invite -datacenter` and `join` succeed at their first
//!   attempt. After an interruption or a fault, the same command succeeds within 120 s. Each linked
//!   datacenter can write global tokens and intentions.
//! - `site-reaches`: Within 120 s after the faults, and without a repair, each host finds the
//!   services of all linked datacenters with its own token, in DNS and over HTTP. The WAN pool has
//!   exactly their servers.
//! - `site-replicates`: Within 120 s after the faults, each host has the primary's intention,
//!   accepts its new global token, and refuses the deleted ones. The primary has the token of each
//!   linked datacenter, even if a restore has deleted it.
//! - `site-alone`: A datacenter that is cut off or removed serves, enrolls and evicts its hosts,
//!   and drops the gossip key that an evicted host has.
//! - `site-hosts`: Each host keeps the record, the list of services, the policy and the tokens that
//!   it had after its enrollment. No datacenter has the record of another one's host.
//! - `site-intruder`: Root on a client has that host's token, certificate and gossip key. In other
//!   datacenters, it cannot read the KV store, write, announce a service, or claim rules for
//!   itself. It cannot join the WAN pool, whose keys no client has ever had.
//! - `site-removed`: No request passes between a removed datacenter and a linked one, not even with
//!   a global management token or after the restore of an older snapshot. The removed datacenter's
//!   token and WAN keys are void.
//! - `site-refusal`: `join` refuses a cluster that was created separately, a fresh host for a name
//!   in use, and a host with another `datacenter`. It names the reason, and changes the tokens and
//!   the WAN pool of neither side.
//! - `site-adoption`: The adoption of a federation ends in each datacenter. With three servers in
//!   each, no DNS lookup of another datacenter fails meanwhile, except on the host that is joining.

mod audit;
mod console;
mod handmade;
mod intruder;
mod links;
mod upkeep;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use serde_json::Value;

use super::World;
use crate::{
    lock,
    network::Faults,
    scenario::{Kind, Step},
};

/// A KV key of each site, whose value no other site's client may read.
const SECRET_KEY: &str = "vault";
const SECRET_VALUE: &str = "only-for-operators";

/// A site's place in the federation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Standing {
    #[default]
    Absent,
    Linked,
    Removed,
}

/// What the primary has to replicate to all linked sites.
#[derive(Clone, Debug, Default)]
struct Globals {
    /// The number of the one published token that is valid. 0 before the first.
    token: u64,
    /// Whether an intention lets `web` connect to `db`.
    is_allowed: bool,
}

#[derive(Default)]
struct Site {
    standing: Standing,
    /// The latest snapshot of the site, and the global data at that time.
    backup: Option<(Vec<u8>, Globals)>,
    /// The secrets of the site's token before a restore in the primary, unless the site has been
    /// seen to get that token back. The primary stores only a hash of the link's secret, so it can
    /// write the token again only when the site next reaches it.
    tokens_before_restore: Vec<String>,
}

struct Federation {
    world: World,
    sites: Vec<Site>,
    /// The hosts that are set up.
    enrolled: BTreeSet<usize>,
    /// The record, token and policy of each host, as its site had them after its enrollment.
    records: BTreeMap<usize, Value>,
    /// The gossip keys that clients have been seen to hold.
    client_keys: BTreeSet<String>,
    /// The tokens that removed sites had, which must never work again.
    revoked: Vec<String>,
    globals: Globals,
    /// The number of tokens that have been published.
    published: u64,
    /// Whether nothing has disturbed the sites since their last audit.
    is_calm: bool,
}

/// Runs a scenario with the feature `datacenters`.
pub(super) fn run(mut world: World) -> Option<()> {
    world.open_shell();
    let sites = (0..world.scenario.sites()).map(|_| Site::default()).collect();
    let mut federation = Federation {
        world,
        sites,
        enrolled: BTreeSet::new(),
        records: BTreeMap::new(),
        client_keys: BTreeSet::new(),
        revoked: Vec::new(),
        globals: Globals::default(),
        published: 0,
        is_calm: false,
    };
    federation.work()
}

fn datacenter(site: usize) -> String {
    format!("dc{}", site + 1)
}

impl Federation {
    fn work(&mut self) -> Option<()> {
        if self.world.scenario.has("handmade") {
            self.adopt_federation()?;
        } else {
            self.found_primary()?;
        }
        let mut last_ms = 0;
        for step in self.world.scenario.steps.clone() {
            self.world.wait(Duration::from_millis(step.at_ms - last_ms))?;
            last_ms = step.at_ms;
            lock(&self.world.checks).see("world", step.to_string());
            lock(&self.world.checks).outcome.reached.insert(step.kind.form().0);
            self.step(step)?;
        }
        for site in self.sites_that_are(Standing::Absent) {
            self.link(self.hosts_of(site).start, 0)?;
        }
        self.settle()
    }

    fn step(&mut self, step: Step) -> Option<()> {
        use Kind::{Age, Crash, Forget, Isolate, Lose, Poweroff, Restart, Tear};
        let Step { kind, host, peer, number, .. } = step;
        let site = self.site_of(host);
        match kind {
            Kind::Link => self.link(host, number)?,
            Kind::Split => self.split(site, self.site_of(peer)),
            Kind::Heal => self.world.heal(),
            Kind::Settle => self.settle()?,
            _ if self.sites[site].standing == Standing::Absent => {}
            Kind::Mislink => self.mislink(number)?,
            Kind::Unlink => self.unlink(site, number)?,
            Kind::TurnOver => self.turn_over(host)?,
            Kind::Publish => self.publish(site, number == 1)?,
            Kind::Rekey if number == 0 => self.rotate_gossip_key(site)?,
            Kind::Rekey if !self.world.scenario.has("handmade") => self.rotate_agent_ca(site)?,
            Kind::Intrude => self.intrude(site)?,
            Kind::BackUp => self.back_up(site)?,
            Kind::RollBack => self.roll_back(site)?,
            Kind::Outage => self.outage(number),
            Age | Crash | Forget | Isolate | Lose | Poweroff | Restart | Tear
                if self.enrolled.contains(&host) =>
            {
                self.is_calm = false;
                self.world.apply(step)?;
            }
            _ => {}
        }
        Some(())
    }

    fn site_of(&self, host: usize) -> usize {
        host / self.world.scenario.primary()
    }

    fn hosts_of(&self, site: usize) -> Range<usize> {
        let size = self.world.scenario.primary();
        site * size..(site + 1) * size
    }

    fn enrolled_in(&self, site: usize) -> Vec<usize> {
        self.enrolled.range(self.hosts_of(site)).copied().collect()
    }

    fn is_server(&self, host: usize) -> bool {
        host % self.world.scenario.primary() < self.world.scenario.servers
    }

    fn servers_of(&self, site: usize) -> Vec<usize> {
        self.enrolled_in(site).into_iter().filter(|host| self.is_server(*host)).collect()
    }

    fn node_name(&self, host: usize) -> String {
        format!("h{}", host % self.world.scenario.primary() + 1)
    }

    fn sites_that_are(&self, standing: Standing) -> Vec<usize> {
        (0..self.sites.len()).filter(|site| self.sites[*site].standing == standing).collect()
    }

    fn linked_secondaries(&self) -> Vec<usize> {
        self.sites_that_are(Standing::Linked).into_iter().filter(|site| *site != 0).collect()
    }

    /// Ends all traffic between two sites. If they are the same, cuts it off from all others.
    fn split(&mut self, site: usize, peer: usize) {
        self.is_calm = false;
        let is_across = |host: &usize| {
            let other = self.site_of(*host);
            other != site && (other == peer || site == peer)
        };
        let mut network = lock(&self.world.network);
        for far in (0..self.world.scenario.members()).filter(is_across) {
            for near in self.hosts_of(site) {
                network.links[near].faults.cuts.push((far, None));
                network.links[far].faults.cuts.push((near, None));
            }
        }
    }

    fn is_split_from_primary(&self, site: usize) -> bool {
        let first = self.hosts_of(site).start;
        lock(&self.world.network).links[0].faults.cuts.contains(&(first, None))
    }

    /// Ends the faults of a site's hosts, and starts them. Partitions between sites stay.
    fn repair(&mut self, site: usize) {
        for host in self.hosts_of(site) {
            let mut network = lock(&self.world.network);
            let faults = &mut network.links[host].faults;
            *faults = Faults { cuts: std::mem::take(&mut faults.cuts), ..Faults::default() };
            lock(&self.world.machines[host].disk).operations_left = None;
        }
        self.enrolled_in(site).into_iter().for_each(|host| self.world.start(host));
    }

    /// Ends all faults, also the partitions between sites.
    fn repair_all(&mut self) {
        self.world.heal();
        (0..self.sites.len()).for_each(|site| self.repair(site));
    }

    fn outage(&mut self, hours: i64) {
        self.is_calm = false;
        self.enrolled.iter().for_each(|host| self.world.power_off(*host));
        self.world.jump(Duration::from_secs(hours as u64 * 3600));
        self.enrolled.iter().for_each(|host| self.world.start(*host));
    }
}
