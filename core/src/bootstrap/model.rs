//! An exhaustive check of the agreement: every interleaving of messages, writes, proposals and
//! rounds, up to the bounds of each test.
//!
//! Any state that a server once had on disk may reach any other server at any later time,
//! repeatedly or never. This covers loss, delay, duplication and reordering. It also covers
//! crashes: a crash before a write is a step that is not taken, and a crash after it forgets what
//! was received.
//!
//! This prints how far the tests get:
//!
//! ```console
//! $ cargo test -p quorate-core bootstrap::model -- --nocapture
//! ```

use alloc::{vec, vec::Vec};
use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    println,
};

use super::*;

/// The position of a state in [`Model::memories`].
type Number = u16;
/// What one server knows, indexed by server: its own state, and for each other server the state
/// that it has heard of, if any.
type ServerKnowledge = [Option<Number>; 4];

#[derive(Clone, PartialEq, Eq, Hash)]
struct World {
    /// For each server, every state that it has had on disk, in order. The last one is its current
    /// state.
    histories: Vec<Vec<Number>>,
    proposals: u32,
}

/// Limits that keep the explored state space finite.
#[derive(Clone, Copy)]
struct Bounds {
    servers: u8,
    expect: u8,
    /// Number of servers without a `bootstrap_expect` value. They have the highest indexes.
    without: u8,
    proposals: u32,
    rounds: u32,
    /// Maximum number of steps (writes to a disk) from the initial state.
    depth: u32,
    /// Maximum number of states to explore. The report says so if this limit ends the search.
    states: usize,
}

/// Packs four state numbers into one cache key, because one number is compared much faster.
fn packed(known: &ServerKnowledge) -> u64 {
    known.iter().fold(0, |all, n| all << 16 | n.map_or(0xffff, u64::from))
}

fn id(i: usize) -> NodeId {
    NodeId::from_bytes([u8::try_from(i + 1).unwrap(); 16])
}

impl World {
    /// What is on the disk of server `i`.
    fn now(&self, i: usize) -> Number {
        *self.histories[i].last().unwrap()
    }

    /// The current state on the disk of each server.
    fn disks(&self) -> ServerKnowledge {
        core::array::from_fn(|i| (i < self.histories.len()).then(|| self.now(i)))
    }

    fn write(&self, i: usize, proposed: bool, memory: Number) -> Self {
        let mut next = self.clone();
        next.histories[i].push(memory);
        next.proposals += u32::from(proposed);
        next
    }

    /// Every combination of states that server `i` may have heard from the other servers.
    fn knowledge(&self, i: usize) -> Vec<ServerKnowledge> {
        let mut all = vec![[None; 4]];
        all[0][i] = Some(self.now(i));
        for j in (0..self.histories.len()).filter(|j| *j != i) {
            for k in 0..all.len() {
                for m in &self.histories[j] {
                    let mut more = all[k];
                    more[j] = Some(*m);
                    all.push(more);
                }
            }
        }
        all
    }
}

/// The model checker. It caches the possible steps of a server, and reuses them in every global
/// state (`World`) in which that server has the same knowledge.
struct Model {
    bounds: Bounds,
    /// All states that any server had on disk.
    memories: Vec<Memory>,
    numbers: BTreeMap<(u64, u64), Number>,
    /// A cache of the states that a server may write next, each with whether it is a proposal.
    writes: BTreeMap<(u64, usize, u32), Vec<(bool, Number)>>,
    /// The cached results of [`Model::check_liveness`], by number of proposals and states on disk.
    ends: BTreeMap<(u32, ServerKnowledge), Result<(), &'static str>>,
}

impl Model {
    fn new(bounds: Bounds) -> Self {
        let memories = Vec::new();
        let numbers = BTreeMap::new();
        Self { bounds, memories, numbers, writes: BTreeMap::new(), ends: BTreeMap::new() }
    }

    fn number(&mut self, m: Memory) -> Number {
        let next = Number::try_from(self.memories.len()).unwrap();
        let number = *self.numbers.entry(key(&m)).or_insert(next);
        if number == next {
            self.memories.push(m);
        }
        number
    }

    fn memory(&self, number: Number) -> &Memory {
        &self.memories[usize::from(number)]
    }

    fn start(&mut self) -> World {
        let blank = |i| Memory { instance: u64::from(i) + 1, ..Memory::blank() };
        let histories = (0..self.bounds.servers).map(|i| vec![self.number(blank(i))]).collect();
        World { histories, proposals: 0 }
    }

    fn server(&self, i: usize, known: &ServerKnowledge) -> Agreement {
        let own = self.memory(known[i].unwrap()).clone();
        let Bounds { servers, expect, without, .. } = self.bounds;
        let expect = if i < usize::from(servers - without) { expect } else { 0 };
        let mut server = Agreement::new(id(i), expect, own);
        for (j, number) in known.iter().enumerate().filter(|(j, _)| *j != i) {
            if let Some(number) = number {
                server.hear(id(j), self.memory(*number).clone());
            }
        }
        server
    }

    /// The state of server `i` after it has proposed itself and `others` as the first Raft voters.
    /// It acts as if it had heard that none of the others is bound to an earlier proposal.
    fn propose(&self, i: usize, s: &Agreement, others: &[usize], proposals: u32) -> Option<Memory> {
        let voter = |j: usize| {
            let m = if i == j { s.memory() } else { s.heard_of(id(j))? };
            let addr = SocketAddr::from(([127, 0, 0, 1], 8300));
            let v = Voter { id: id(j), instance: m.instance, epoch: m.epoch, addr };
            matches!(m.stage, Stage::Free).then_some(v)
        };
        let mut all: Vec<usize> = others.iter().copied().chain([i]).collect();
        all.sort_unstable();
        let voters = all.into_iter().map(voter).collect::<Option<Vec<_>>>()?;
        let mut cluster = [u8::try_from(i).unwrap(); 16];
        cluster[0] = u8::try_from(proposals).unwrap();
        let cluster = ClusterId::from_random(cluster);
        s.propose(Attempt { cluster, voters: BoundedVec::truncated(voters) })
    }

    /// Every state that server `i` may write next if it knows `known`, and whether that write is a
    /// proposal.
    fn writes(&self, i: usize, proposals: u32, known: &ServerKnowledge) -> Vec<(bool, Memory)> {
        let b = &self.bounds;
        let s = self.server(i, known);
        let recovers = s.recover().filter(|m| round(m) <= b.rounds);
        let mut out: Vec<_> = s.step().into_iter().chain(recovers).map(|m| (false, m)).collect();
        if proposals < b.proposals {
            for others in subsets(usize::from(b.servers), i, usize::from(b.expect) - 1) {
                out.extend(self.propose(i, &s, &others, proposals).map(|m| (true, m)));
            }
        }
        out
    }

    fn successors(&mut self, w: &World) -> Vec<World> {
        let mut all = Vec::new();
        for i in 0..w.histories.len() {
            let mut writes = BTreeSet::new();
            for known in w.knowledge(i) {
                let at = (packed(&known), i, w.proposals);
                if !self.writes.contains_key(&at) {
                    let new = self.writes(i, w.proposals, &known);
                    let new = new.into_iter().map(|(p, m)| (p, self.number(m))).collect();
                    self.writes.insert(at, new);
                }
                writes.extend(&self.writes[&at]);
            }
            all.extend(writes.into_iter().map(|(proposed, m)| w.write(i, proposed, m)));
        }
        all
    }

    fn finals(&self, w: &World) -> Vec<&Arc<Attempt>> {
        let mut all: Vec<&Arc<Attempt>> = Vec::new();
        for m in w.histories.iter().flatten() {
            if let Stage::Final { attempt, .. } = &self.memory(*m).stage
                && !all.contains(&attempt)
            {
                all.push(attempt);
            }
        }
        all
    }

    /// Checks that no two quorums share a voter (invariant S11), and the two lemmas behind that:
    /// every voter of a committed bootstrap attempt has promised it, and none has abandoned it
    /// later.
    fn check(&self, w: &World) -> Result<(), &'static str> {
        let finals = self.finals(w);
        for (k, a) in finals.iter().enumerate() {
            if finals[..k].iter().any(|b| b.voters.iter().any(|v| a.voter(v.id).is_some())) {
                return Err("two final sets share a server");
            }
            for v in a.voters.iter() {
                let i = (0..w.histories.len()).find(|i| id(*i) == v.id).unwrap();
                let of_it =
                    |m: &Number| self.memory(*m).attempt().is_some_and(|m| m.cluster == a.cluster);
                let mut after = w.histories[i].iter().skip_while(|m| !of_it(m)).peekable();
                if after.peek().is_none() {
                    return Err("final without the promise of all");
                }
                if !after.all(of_it) {
                    return Err("a server left an attempt that is final");
                }
            }
        }
        Ok(())
    }

    /// Runs the model on from the global state `w` without further faults: the servers in `up`
    /// always hear each other's current state. Returns the resulting global state.
    fn settle(&mut self, mut w: World, up: &[usize]) -> World {
        for turn in 0..60 {
            let informed = |model: &Self, w: &World, i: usize| {
                let mut known = w.disks();
                (0..known.len()).filter(|j| !up.contains(j)).for_each(|j| known[j] = None);
                model.server(i, &known)
            };
            for &i in up {
                while let Some(m) = informed(self, &w, i).step() {
                    w = w.write(i, false, self.number(m));
                }
            }
            let stage = |i: usize| &self.memory(w.now(i)).stage;
            if up.iter().all(|i| matches!(stage(*i), Stage::Final { .. })) {
                break;
            }
            let bound = up.iter().find(|i| matches!(stage(**i), Stage::Promised { .. }));
            let free: Vec<usize> =
                up.iter().filter(|i| matches!(stage(**i), Stage::Free)).copied().collect();
            let expect = usize::from(self.bounds.expect);
            if free.len() >= expect {
                let i = free[0];
                let others = &free[1..expect];
                if let Some(m) = self.propose(i, &informed(self, &w, i), others, w.proposals) {
                    w = w.write(i, true, self.number(m));
                }
            } else if let Some(&i) = bound
                && turn % 5 == 4
                && let Some(m) = informed(self, &w, i).recover()
            {
                w = w.write(i, false, self.number(m));
            }
        }
        w
    }

    /// Checks liveness: once the running servers hear each other, they agree on one quorum. This is
    /// tried with all servers up, and with each single server lost as long as enough remain. The
    /// result depends only on the disks and the number of proposals, so it is cached.
    fn check_liveness(&mut self, w: &World) -> Result<(), &'static str> {
        let at = (w.proposals, w.disks());
        if let Some(end) = self.ends.get(&at) {
            return *end;
        }
        let all = 0..w.histories.len();
        let groups =
            (0..=w.histories.len()).map(|gone| all.clone().filter(|i| *i != gone).collect());
        let large = |up: &Vec<usize>| up.len() >= usize::from(self.bounds.expect);
        let groups: Vec<Vec<usize>> = groups.filter(large).collect();
        let end = groups.iter().try_for_each(|up| self.agree(w, up));
        self.ends.insert(at, end);
        end
    }

    fn agree(&mut self, w: &World, up: &[usize]) -> Result<(), &'static str> {
        let end = self.settle(w.clone(), up);
        self.check(&end)?;
        let quorum = |i: usize| match &self.memory(end.now(i)).stage {
            Stage::Final { attempt, .. } => Some(attempt.cluster),
            _ => None,
        };
        if up.iter().any(|i| quorum(*i).is_none()) {
            return Err("no quorum although enough servers are in contact");
        }
        if up.iter().any(|i| quorum(*i) != quorum(up[0])) {
            return Err("two quorums in one group");
        }
        Ok(())
    }
}

fn round(m: &Memory) -> u32 {
    match &m.stage {
        Stage::Promised { ballot, .. } => ballot.round,
        _ => 0,
    }
}

fn subsets(n: usize, without: usize, size: usize) -> Vec<Vec<usize>> {
    (0..1_usize << n)
        .filter(|set| set.count_ones() as usize == size && set >> without & 1 == 0)
        .map(|set| (0..n).filter(|j| set >> j & 1 == 1).collect())
        .collect()
}

struct Walk {
    states: usize,
    depth: u32,
    complete: bool,
    finals: usize,
    fault: Option<&'static str>,
}

fn key(w: &impl Hash) -> (u64, u64) {
    let mut a = DefaultHasher::new();
    w.hash(&mut a);
    let mut b = DefaultHasher::new();
    (0x5117_u64, w).hash(&mut b);
    (a.finish(), b.finish())
}

/// Explores the state space breadth first, so that a violation is found at its lowest depth.
fn walk(b: &Bounds, settle: bool) -> Walk {
    let mut model = Model::new(*b);
    let first = model.start();
    let mut seen = BTreeSet::from([key(&first)]);
    let mut level = vec![first];
    let mut out = Walk { states: 1, depth: 0, complete: true, finals: 0, fault: None };
    while !level.is_empty() && out.depth < b.depth {
        let mut next = Vec::new();
        for world in &level {
            for w in model.successors(world) {
                if !seen.insert(key(&w)) {
                    continue;
                }
                out.states += 1;
                out.finals += usize::from(!model.finals(&w).is_empty());
                out.fault = model.check(&w).err();
                if settle && out.fault.is_none() {
                    out.fault = model.check_liveness(&w).err();
                }
                out.complete = out.states < b.states;
                if out.fault.is_some() || !out.complete {
                    return out;
                }
                next.push(w);
            }
        }
        level = next;
        out.depth += 1;
    }
    out
}

fn report(what: &str, b: &Bounds, w: &Walk) {
    println!(
        "{what}: {} servers, expect {}: {} states, {} with a quorum, to depth {} of {}{}",
        b.servers,
        b.expect,
        w.states,
        w.finals,
        w.depth,
        b.depth,
        if w.complete { "" } else { " (the state limit ended it)" }
    );
}

const THREE: Bounds = Bounds {
    servers: 3,
    expect: 3,
    without: 0,
    proposals: 2,
    rounds: 1,
    depth: 40,
    states: 200_000,
};
const FOUR: Bounds = Bounds { servers: 4, expect: 3, states: 100_000, ..THREE };

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_three_servers_in_every_interleaving() {
    let w = walk(&THREE, true);
    report("safety and liveness", &THREE, &w);
    assert_eq!(w.fault, None);
    assert!(w.states > 10_000 && w.finals > 0, "{} {}", w.states, w.finals);
}

#[test]
fn one_of_three_servers_has_the_number() {
    let b = Bounds { without: 2, states: 50_000, ..THREE };
    let w = walk(&b, true);
    report("safety and liveness", &b, &w);
    assert_eq!(w.fault, None);
    assert!(w.finals > 0);
}

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_four_servers_at_expect_three() {
    let w = walk(&FOUR, true);
    report("safety and liveness", &FOUR, &w);
    assert_eq!(w.fault, None);
}

/// With one attempt and one recovery round, the state space is small enough to explore completely.
#[test]
fn one_attempt_to_the_end() {
    let b = Bounds { proposals: 1, rounds: 1, states: 2_000_000, ..THREE };
    let w = walk(&b, false);
    report("safety", &b, &w);
    assert_eq!(w.fault, None);
}
