//! Optional additions to generated scenarios: changed metadata, an older protocol version, a name
//! that two nodes use, one forged packet, short queues, services.
//!
//! The additions have random numbers of their own, so the rest of a scenario does not depend on
//! them.

use crate::{
    keyed::{Draws, Purpose},
    scenario::{
        Action, Expect, Forgery, Goal, Line, NodeNo, NodeSet, ProtocolLine, ServiceVerb,
        StartOptions, Time, Topic,
    },
};

/// The kinds of steps and settings that scenarios get on top of the faults in `generate::FAULTS`,
/// each with a description.
pub const KINDS: &[(&str, &str)] = &[
    ("retag", "members change their metadata"),
    ("protocol", "some nodes speak only the first protocol version"),
    ("twin", "a new node uses the name of another one"),
    ("forge", "one forged packet about a member"),
    ("queues", "short queues of datagrams and events"),
    ("services", "applications register, change and remove services"),
];
/// Number of leading entries of `KINDS` that share one random sequence. Each later kind has a
/// sequence of its own.
const TOGETHER: usize = 3;
/// A length for the nodes' datagram and event queues at which they overflow now and then.
const SHORT: u32 = 4;

struct Extras<'a> {
    draws: Draws,
    /// Number of nodes at the start.
    first: u32,
    /// The highest node number so far.
    nodes: u32,
    calm: Time,
    /// Set if only one node is certain to run after the faults end, and its disk may be empty or
    /// unreadable, so that it might not survive another restart.
    last: Option<u32>,
    lines: &'a mut Vec<Line>,
}

/// Adds random extra steps and settings to the scenario `lines`. The scenario starts with `first`
/// nodes and grows to `nodes`. `calm` is the time when all faults end. `last` is set if only that
/// node is certain to run then, and its disk may be empty or unreadable.
pub(crate) fn add(
    seed: u64,
    (first, nodes): (u32, u32),
    calm: Time,
    last: Option<u32>,
    lines: &mut Vec<Line>,
) {
    let draws = Draws::new(seed, Purpose::Extra, 0);
    let mut s = Extras { draws, first, nodes, calm, last, lines };
    if s.draws.percent(35) {
        s.most();
    }
    // Each of the following additions has its own random sequence, so that it does not change the
    // others for a given seed.
    s.draws = Draws::new(seed, Purpose::Extra, 1);
    if s.draws.percent(20) {
        s.some(1, Extras::forge);
    }
    if Draws::new(seed, Purpose::Extra, 2).percent(16) {
        s.lines.insert(0, Line::Queues(SHORT));
    }
    s.draws = Draws::new(seed, Purpose::Extra, 3);
    if s.draws.percent(50) {
        s.some(30, Extras::service);
    }
}

impl Extras<'_> {
    /// Adds metadata changes, older protocol versions and a duplicate node name, each with a
    /// probability of 40%.
    fn most(&mut self) {
        let most = &KINDS[..TOGETHER];
        let chosen: Vec<bool> = most.iter().map(|_| self.draws.percent(40)).collect();
        for ((name, _), _) in most.iter().zip(chosen).filter(|k| k.1) {
            match *name {
                "retag" => self.some(6, |s| Action::Retag { nodes: s.node() }),
                "protocol" => self.older(),
                _ => self.twin(),
            }
        }
    }

    /// One forged packet. In an encrypted run it has no effect.
    fn forge(&mut self) -> Action {
        let nodes = self.node();
        let about = self.node();
        let forgery = self.draws.pick(&Forgery::ALL).copied().unwrap_or(Forgery::Accuse);
        let highest = forgery == Forgery::Accuse && self.draws.percent(50);
        Action::Forge { nodes, forgery, about, highest }
    }

    fn service(&mut self) -> Action {
        let verb = match self.draws.below(10) {
            0..5 => ServiceVerb::Register,
            5..8 => ServiceVerb::Change,
            _ => ServiceVerb::Deregister,
        };
        let names = ["web", "db", "mail", "large", "shared", "shared-2"];
        let name = self.draws.pick(&names).and_then(|n| Topic::new(n));
        let on = if self.draws.percent(10) { NodeSet::All } else { self.node() };
        name.map_or(Action::Heal, |name| Action::Service { verb, name, on })
    }

    fn one(&mut self) -> u32 {
        self.draws.between(1, u64::from(self.first)) as u32
    }

    fn node(&mut self) -> NodeSet {
        NodeSet::one(self.one())
    }

    /// The index of the scenario line at which all faults end and the calm phase begins.
    fn end(&self) -> usize {
        let calm = |l: &Line| matches!(l, Line::At(t, _) if *t >= self.calm);
        self.lines.iter().position(calm).unwrap_or(self.lines.len())
    }

    /// Inserts 1 to `most` steps made by `action`, each after a random step before the faults end.
    fn some(&mut self, most: u64, mut action: impl FnMut(&mut Self) -> Action) {
        for _ in 0..self.draws.between(1, most) {
            let action = action(self);
            let step = |l: &Line| matches!(l, Line::At(..));
            let first = self.lines.iter().position(step).unwrap_or(0);
            let after = self.draws.between(first as u64, self.end() as u64 - 1) as usize;
            if let Some(Line::At(at, _)) = self.lines.get(after) {
                let at = *at;
                self.lines.insert(after + 1, Line::At(at, action));
            }
        }
    }

    /// Some nodes speak only the first protocol version. They must never receive a newer message.
    fn older(&mut self) {
        let old: Vec<u32> = (1..=self.first).filter(|_| self.draws.percent(50)).collect();
        if old.is_empty() {
            return;
        }
        let nodes = NodeSet::of(old);
        self.lines.insert(0, Line::Protocol(ProtocolLine { nodes, range: (1, 1) }));
        let unknown = Goal::by_name("unknown-tag");
        self.lines.extend(unknown.map(|goal| Line::Expect(Expect::Never(goal))));
    }

    /// Adds a node that starts under another node's name, and crashes when the faults end. The
    /// original node is then restarted, because it may have lost the name conflict.
    fn twin(&mut self) {
        self.nodes += 1;
        let new = self.nodes;
        let old = self.one();
        let join = Some(NodeSet::of(1..new));
        let options = StartOptions { name: Some(NodeNo(old)), join, ..StartOptions::default() };
        let nodes = NodeSet::one(new);
        let mut options = Some(options);
        self.some(1, |_| {
            let options = options.take().unwrap_or_default();
            Action::Start { nodes: nodes.clone(), options }
        });
        let end = self.end();
        let at = self.calm;
        self.lines.insert(end, Line::At(at, Action::Crash { nodes: NodeSet::one(new) }));
        // Insert the restart just before the first `within` line, which expects convergence after
        // the faults have ended.
        let looked = |l: &Line| matches!(l, Line::Expect(Expect::Within(..)));
        let last = self.lines.iter().position(looked).unwrap_or(self.lines.len());
        let nodes = NodeSet::one(old);
        let join = Some(NodeSet::of((1..new).filter(|n| *n != old)));
        let fresh = self.last == Some(old);
        let options = StartOptions { fresh, join, ..StartOptions::default() };
        self.lines.insert(last, Line::At(at, Action::Restart { nodes, options }));
    }
}

#[cfg(test)]
mod tests {
    use crate::generate::generate;

    #[test]
    fn every_kind_is_drawn() {
        let text: String = (0..200).map(|seed| generate(seed).to_string()).collect();
        let words = [" retag ", "protocol ", " as n", " forge ", "queues ", " register "];
        for word in words {
            assert!(text.contains(word), "{word}");
        }
        assert_eq!(words.len(), super::KINDS.len());
    }

    /// Scenarios with shortened datagram and event queues must stay rare, because no real agent has
    /// such limits.
    #[test]
    fn few_scenarios_have_short_queues() {
        let short = |seed: &u64| generate(*seed).to_string().contains("queues ");
        let count = (0..600).filter(short).count();
        assert!((60..=140).contains(&count), "{count}");
    }
}
