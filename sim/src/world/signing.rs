//! What the servers do for a cluster with signatures: they issue credentials and grants, withdraw
//! them, and turn enforcement on and off.
//!
//! This simulation has no RPC. So where a client would ask a server to fire an event or to write a
//! shared record, its process is lent the authority's key instead. A dishonest program never is.
//!
//! Every scenario and sweep also runs with `--signatures`, under the same invariants. With
//! `--signatures switch`, enforcement is turned on, off and on again during the scenario's faults.
//! Like an operator, the simulator turns it on only if that drops no running member. A scenario
//! with agents of an older protocol version only signs. The steps `sign`, `enforce`, `limit` and
//! `evict` make such changes at a chosen time.

use std::{collections::BTreeSet, time::Duration};

use quorate_core::{
    Command, Node,
    catalog::{Grant, Needs, RecordKind, shared_owner},
    signed::{
        Amendment, Credential, SecretKey, ServiceRule, ServiceRules, Signer, Terms, Verifier,
    },
};

use super::{World, host::Order, queue::Plan};
use crate::{
    keyed::Purpose,
    program::Signatures,
    scenario::{Action, HostVerb, Line, NodeSet},
};

/// No credential allows the services whose names begin with this. They need a grant.
pub(super) const GUARDED: &str = "guarded";
/// After a `limit` step, a host may announce only the services whose names begin with this.
pub(super) const LIMITED: &str = "web";
/// The first protocol version in which agents sign.
const SIGNATURES: u8 = 7;
/// The serial number of all credentials and grants.
const SERIAL: u64 = 1;
/// The time since the Unix epoch at the start of a run.
const WALL_CLOCK: Duration = Duration::from_secs(1_780_000_000);
/// The modes through which [`Signatures::Switch`] takes all hosts.
const SWITCHES: [Mode; 4] = [Mode::Sign, Mode::Enforce, Mode::Sign, Mode::Enforce];
/// Longest time in which all hosts learn of one switch, and longest time until the next switch.
const SWITCH_NS: (u64, u64) = (2_000_000_000, 20_000_000_000);

/// How a host uses signatures. The mode outlasts restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mode {
    Off,
    Sign,
    Enforce,
}

/// What the servers have decided about members, by their indexes in `World::identities`.
#[derive(Debug, Default)]
pub(super) struct Withdrawn {
    limited: BTreeSet<u32>,
    pub(super) evicted: BTreeSet<u32>,
}

/// In the simulation, the ID of a record is also the name of its service.
pub(super) fn needs(kind: RecordKind, id: &str, _: &[u8]) -> Needs {
    if kind == RecordKind::SERVICE {
        Needs::Services(vec![id.into()])
    } else {
        Needs::Instance(id.into())
    }
}

fn prefix_rules(all: &[(&str, bool)]) -> ServiceRules {
    let rule = |&(name, is_allowed): &(&str, bool)| ServiceRule {
        name: name.into(),
        is_prefix: true,
        is_allowed,
    };
    ServiceRules::new(all.iter().map(rule)).unwrap_or_default()
}

impl World {
    /// Applies [`crate::Program::signatures`] before the first process starts.
    pub(super) fn plan_signatures(&mut self) {
        let mode = match self.program.signatures {
            Signatures::Off => return,
            Signatures::Switch => return self.plan_switch(0, SWITCH_NS.1 / 2),
            Signatures::Enforce if !self.has_old_agents() => Mode::Enforce,
            Signatures::Sign | Signatures::Enforce => Mode::Sign,
        };
        self.hosts.iter_mut().for_each(|host| host.mode = mode);
    }

    /// Whether the scenario has agents that cannot sign, which enforcement would lock out.
    fn has_old_agents(&self) -> bool {
        let versions = self.scenario.lines.iter().filter_map(|line| match line {
            Line::Protocol(line) => Some(line.range),
            Line::At(_, Action::Start { options, .. } | Action::Restart { options, .. }) => {
                options.protocol
            }
            _ => None,
        });
        versions.chain([self.tuning.protocol]).any(|(_, newest)| newest < SIGNATURES)
    }

    fn plan_switch(&mut self, turn: u32, within: u64) {
        let wait = self.keyed.below(Purpose::Signing, u64::MAX, self.now, within);
        self.queue.plan(self.now + wait + 1, Plan::Switch(turn));
    }

    /// Switches the next host. Like an operator who reads the preview of `hosts -enforce`, this
    /// does not begin to enforce while that would drop a running member.
    pub(super) fn switches(&mut self, turn: u32) {
        let count = self.hosts.len() - 1;
        let h = turn as usize % count + 1;
        let Some(&mode) = SWITCHES.get(turn as usize / count) else { return };
        if mode == Mode::Enforce && h == 1 && (self.has_old_agents() || !self.are_all_signed()) {
            return self.plan_switch(turn, SWITCH_NS.0);
        }
        self.set_mode(h, mode);
        self.plan_switch(
            turn + 1,
            if h == count { SWITCH_NS.1 } else { SWITCH_NS.0 / count as u64 },
        );
    }

    fn are_all_signed(&self) -> bool {
        let nodes = || self.hosts.iter().filter_map(|host| host.node.as_deref());
        nodes().all(|node| {
            let is_refused = |other: &Node| {
                node.check_member(other.record().id).is_some_and(|checked| checked.is_err())
            };
            node.signer().is_some() && !nodes().any(is_refused)
        })
    }

    fn set_mode(&mut self, h: usize, mode: Mode) {
        self.hosts[h].mode = mode;
        self.order(h, Order::Signatures);
    }

    pub(super) fn hosts_step(&mut self, verb: HostVerb, nodes: &NodeSet) {
        self.each(nodes, |w, h| {
            let withdrawn = match verb {
                HostVerb::Sign => return w.set_mode(h, Mode::Sign),
                HostVerb::Enforce => return w.set_mode(h, Mode::Enforce),
                HostVerb::Limit => &mut w.withdrawn.limited,
                HostVerb::Evict => &mut w.withdrawn.evicted,
            };
            if w.hosts[h].life > 0 {
                withdrawn.insert(w.hosts[h].identity);
                w.order_each(&NodeSet::All, || Order::Signatures);
            }
        });
    }

    /// The authority of the cluster to which host `h` belongs.
    fn authority(&self, h: usize) -> SecretKey {
        let cluster = u64::from(self.hosts[h].is_foreign);
        SecretKey::from_seed(self.keyed.bytes32(Purpose::Signing, 0, cluster))
    }

    pub(super) fn signer(&self, h: usize) -> Signer {
        let host = &self.hosts[h];
        let authority = self.authority(h);
        let key =
            SecretKey::from_seed(self.keyed.bytes32(Purpose::Signing, 1, host.identity.into()));
        let terms = Terms {
            id: self.identities[host.identity as usize].0,
            name: host.name.clone(),
            is_server: host.is_server,
            key: key.public(),
            host: host.identity.into(),
            serial: SERIAL,
            services: prefix_rules(&[("", true), (GUARDED, false)]),
        };
        Signer {
            authority: authority.public(),
            key,
            credential: Credential::issue(&authority, terms),
            authority_secret: (host.is_server || host.acts_for_server).then_some(authority),
        }
    }

    fn verifier(&self, h: usize) -> Verifier {
        let is_enforced = self.hosts[h].mode == Mode::Enforce;
        let mut verifier = Verifier::new(self.authority(h).public(), is_enforced);
        verifier.revoked.extend(self.withdrawn.evicted.iter().copied().map(u64::from));
        for &identity in &self.withdrawn.limited {
            let member = self.identities[identity as usize].0;
            let services = prefix_rules(&[(LIMITED, true)]);
            let amendment = Amendment { serial: SERIAL + 1, member, services };
            verifier.amendments.insert(identity.into(), amendment);
        }
        verifier
    }

    /// Gives the node on `h` its current credential, grants and verifier. The caller drains it.
    pub(super) fn apply_signatures(&mut self, h: usize) {
        if self.hosts[h].mode == Mode::Off || self.hosts[h].speaks.1 < SIGNATURES {
            return;
        }
        let Some(mut node) = self.hosts[h].node.take() else { return };
        let now = self.hosts[h].clock_shows(self.now);
        let verifier = self.verifier(h);
        if verifier.is_enforced && !node.is_enforcing() {
            self.allows_expulsions(h, &node);
        }
        // The leader signs the shared records from before the upgrade.
        let catalog = node.catalog();
        let is_upgraded = verifier.is_enforced && self.program.signatures == Signatures::Switch;
        let known = BTreeSet::from_iter(catalog.owners());
        let unsigned = self.shared.iter().filter(|key| {
            is_upgraded
                && known.contains(&shared_owner(key))
                && !catalog.is_signed(shared_owner(key))
        });
        let unsigned = Vec::from_iter(unsigned.map(|key| catalog.shared(key.clone())));
        self.hosts[h].acts_for_server |= !unsigned.is_empty();

        let signer = self.signer(h);
        let Terms { id, host, .. } = signer.credential.terms;
        let guarded = self.hosts[h].services.names().filter(|name| name.starts_with(GUARDED));
        let grants = guarded.map(|name| Grant::issue(&self.authority(h), host, id, name, SERIAL));
        let grants = Vec::from_iter(grants);
        self.allowed.granted.extend(grants.iter().map(|grant| (id, grant.service.clone())));
        node.set_wall_clock(now, WALL_CLOCK + Duration::from_nanos(self.now));
        node.set_verifier(now, Some(verifier));
        if let Err(e) = node.set_signer(now, Some(signer)) {
            unreachable!("the credential was made for this node: {e}");
        }
        node.set_grants(now, grants);
        node.merge_shared(now, unsigned);
        self.hosts[h].node = Some(node);
        self.has_changed();
    }

    /// Gives the node on `h` what it needs from the servers for a command.
    pub(super) fn authorize(&mut self, h: usize, command: &Command) {
        let host = &mut self.hosts[h];
        let needs_more = match command {
            Command::UserEvent { .. }
            | Command::ForceLeave { .. }
            | Command::Keyring(_)
            | Command::SetShared { .. } => !std::mem::replace(&mut host.acts_for_server, true),
            Command::SetRecords { .. } => {
                host.services.names().any(|name| name.starts_with(GUARDED))
            }
            _ => false,
        };
        if needs_more && host.mode != Mode::Off {
            self.apply_signatures(h);
            self.drain(h);
        }
    }
}
