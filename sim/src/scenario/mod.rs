//! The scenario language: one step per line, parsed from text and printed back to it.
//!
//! Guarantees: a scenario prints to a text that parses to the same scenario. Every number has a
//! limit, so no text can use up memory or time. Errors name line, column and what was expected.
//! Every step works in every state, so the shrinker can remove any other step.
//!
//! `sim list --words` prints every step, expectation and goal with an example. Some rules are not
//! obvious:
//!
//! - `false-failed` looks only at the reporting node, the reported node and the path between them.
//!   A fault of a third node does not excuse a false report.
//! - The step `join` works like the setting `retry_join`, so the other side may refuse it as coming
//!   from another cluster. The simulator then forces the join, as an operator would with
//!   `quorate join`, in three cases: the servers may have formed two quorums, all members without
//!   cluster IDs are down, or another host has the only server's name. Until that forced join, the
//!   liveness bounds hold only within each part of the cluster.
//! - `forge` sends one forged, unencrypted packet, which a cluster with gossip encryption ignores.

mod goals;
mod keys;
mod lex;
mod parse;
mod print;
mod steps;
#[cfg(test)]
mod tests;
mod values;
mod vocabulary;

pub use goals::{GOALS, Goal, GoalSource};
pub use keys::{Forgery, HostVerb, KeyNo, KeyVerb};
pub use parse::ParseError;
pub use values::{Drift, Factor, NodeNo, NodeSet, Offset, Rate, Span, Time, Topic};
pub use vocabulary::VOCABULARY;

/// Most nodes that a scenario may have.
pub const MAX_NODES: u32 = 10_000;
/// Most lines that a scenario may have.
pub const MAX_LINES: usize = 20_000;
/// Most groups of a partition.
pub const MAX_GROUPS: usize = 64;
/// Latest virtual time and longest duration: 40 days.
pub const MAX_TIME: Time = Time::from_secs(40 * 24 * 3600);

/// A whole scenario file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scenario {
    /// The comment at the top of the file, line by line without the `#`.
    pub about: Vec<String>,
    /// The first line.
    pub cluster: Cluster,
    /// All other lines in order.
    pub lines: Vec<Line>,
}

/// The first line: `cluster 5 servers 3 expect 3 seed 42`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// Number of nodes, n1 to n*nodes*.
    pub nodes: u32,
    /// Number of servers. The nodes with the lowest numbers are the servers.
    pub servers: u32,
    /// The servers' `bootstrap_expect`: how many of them must meet to form a quorum.
    pub expect: Option<u8>,
    /// Seed of all random decisions.
    pub seed: u64,
}

/// One line after the first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Line {
    /// Settings of every link at the start.
    Net(LinkSettings),
    /// Settings of some links at the start.
    Link(LinkLine),
    /// Settings of clocks at the start.
    Clock(ClockLine),
    /// Bootstrap flags of some servers.
    Server(ServerLine),
    /// Protocol versions of some nodes.
    Protocol(ProtocolLine),
    /// Encrypts all packets and streams. Every node starts with these keys and uses the first one.
    Keys(Vec<KeyNo>),
    /// Number of CPU cores that all processes share.
    Cores(u32),
    /// Length of each node's queues of datagrams and events.
    Queues(u32),
    /// An `at` line: an action, such as a crash, and the time at which it happens.
    At(Time, Action),
    /// A condition that the run must meet, such as `within 20s converged`.
    Expect(Expect),
}

/// Settings of links. Those that are missing keep their value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkSettings {
    /// Shortest and longest latency.
    pub latency: Option<(Time, Time)>,
    /// Rate of lost packets.
    pub loss: Option<Rate>,
    /// Probability that the link loses every packet during a given quarter of a second.
    pub burst: Option<Rate>,
    /// Rate of duplicated packets.
    pub dup: Option<Rate>,
    /// Rate of packets that are delayed by up to ten times the latency.
    pub reorder: Option<Rate>,
    /// Rate of packets with a flipped bit.
    pub corrupt: Option<Rate>,
    /// Size of the largest datagram that passes, in bytes.
    pub mtu: Option<u32>,
    /// Bytes per second that a node can send. Excess packets are queued for up to one second.
    pub bandwidth: Option<u32>,
}

/// Direction of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// `->`
    OneWay,
    /// `<->`
    Both,
}

/// Settings for the links between two sets of nodes, as in `n1 -> n2 loss 100%`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkLine {
    /// Sending nodes.
    pub from: NodeSet,
    /// One way or both.
    pub direction: Direction,
    /// Receiving nodes.
    pub to: NodeSet,
    /// The new settings.
    pub settings: LinkSettings,
}

/// Settings for the clocks of some nodes, as in `n3 drift +200ppm offset -1.5s step +3s`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClockLine {
    /// Nodes whose clocks change.
    pub nodes: NodeSet,
    /// Drift of the monotonic clock.
    pub drift: Option<Drift>,
    /// Offset of the wall clock.
    pub offset: Option<Offset>,
    /// A jump of the wall clock. Allowed only in an `at` line.
    pub step: Option<Offset>,
}

/// A line such as `server n4 expect 5`, which overrides the bootstrap flags of the `cluster` line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerLine {
    /// Which nodes.
    pub nodes: NodeSet,
    /// The servers' `bootstrap_expect`. With 0, they never form a quorum with others, but can join
    /// one.
    pub expect: u8,
    /// `bootstrap`: the first server, which forms a quorum by itself.
    pub bootstrap: bool,
}

/// The protocol versions that some nodes speak, as in `protocol n3 1..2`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProtocolLine {
    /// Which nodes.
    pub nodes: NodeSet,
    /// Oldest and newest version.
    pub range: (u8, u8),
}

/// A fault of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// The next crash loses the writes that the disk has not yet reported as synced.
    LoseUnsynced,
    /// Damages the newest copy of the node's state, and any write that the next crash interrupts.
    Torn,
    /// The disk is full: writes wait until a `disk ... ok` step.
    Full,
    /// Damages one of the two copies of the node's state.
    Corrupt,
    /// Makes a backup.
    Backup,
    /// Restores the backup at the next start.
    Restore,
    /// Writes work again.
    Ok,
}

/// What an application does with a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceVerb {
    /// Registers the service, or changes it if it exists.
    Register,
    /// Changes the service if it exists.
    Change,
    /// Removes the service.
    Deregister,
}

/// Options of a start or restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StartOptions {
    /// With an empty disk, so as a new member.
    pub fresh: bool,
    /// At a new address.
    pub new_address: bool,
    /// With another node's name.
    pub name: Option<NodeNo>,
    /// Starts the node in a second cluster, under a name such as `x3` for host 3. This takes effect
    /// only with an empty disk, and lasts until the disk is emptied again.
    pub foreign: bool,
    /// Protocol versions of the program: oldest and newest.
    pub protocol: Option<(u8, u8)>,
    /// Nodes to join.
    pub join: Option<NodeSet>,
    /// Gossip keys that replace the keyring on the node's disk. If empty, the stored keyring stays.
    pub keys: Vec<KeyNo>,
}

/// A step. Each variant has an example.
#[allow(missing_docs)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// `join all via n1`
    Join { nodes: NodeSet, via: NodeSet },
    /// `partition n1 n2 | n3`: nodes of different groups cannot reach each other.
    Partition { groups: Vec<NodeSet> },
    /// `isolate n2`
    Isolate { nodes: NodeSet },
    /// `cut n1 -> n2`: nothing passes until `mend` or `heal`.
    Cut { from: NodeSet, direction: Direction, to: NodeSet },
    /// `mend n2`: reconnects these nodes after an `isolate` or `cut` step.
    Mend { nodes: NodeSet },
    /// `flap n2 every 2s for 20s`: isolated and connected in turns.
    Flap { nodes: NodeSet, every: Time, lasts: Time },
    /// `heal`: ends partitions, cuts and isolation.
    Heal,
    /// `crash n3`: the process ends, its host stays up.
    Crash { nodes: NodeSet },
    /// `poweroff n3`: the host loses power.
    Poweroff { nodes: NodeSet },
    /// `pause n5 for 3s`: SIGSTOP.
    Pause { nodes: NodeSet, lasts: Time },
    /// `suspend n5 for 3s`: the virtual machine and its monotonic clock stop.
    Suspend { nodes: NodeSet, lasts: Time },
    /// `saturate 500 for 10s`: 500 other busy processes compete for the shared CPU cores.
    Saturate { processes: u32, lasts: Time },
    /// `starve n1 20x for 10s`: the process gets only a twentieth of the CPU time.
    Starve { nodes: NodeSet, factor: Factor, lasts: Time },
    /// `clock n2 step +3s`
    Clock(ClockLine),
    /// `net loss 30%`
    Net(LinkSettings),
    /// `link n1 -> n2 loss 30%`
    Link(LinkLine),
    /// `restart n4 fresh at new-address as n2 join n1`
    Restart { nodes: NodeSet, options: StartOptions },
    /// `start n6 as n2 join n1`
    Start { nodes: NodeSet, options: StartOptions },
    /// `leave n5`
    Leave { nodes: NodeSet },
    /// `force-leave n4 on n1`
    ForceLeave { nodes: NodeSet, on: Option<NodeSet> },
    /// `replay n1 10s`: what n1 has sent in the last 10 s is sent again.
    Replay { nodes: NodeSet, window: Time },
    /// `garbage n2 100`: n2 receives 100 random or altered datagrams.
    Garbage { nodes: NodeSet, count: u32 },
    /// `event deploy on n1`: applications at these nodes send an event to all members.
    Event { name: Topic, on: NodeSet },
    /// `retag n2`: the node publishes new metadata.
    Retag { nodes: NodeSet },
    /// `register web on n1`: applications at these nodes register, change or remove a service.
    Service { verb: ServiceVerb, name: Topic, on: NodeSet },
    /// `disk n1 torn`
    Disk { nodes: NodeSet, fault: DiskFault },
    /// `key install k2 on n1`
    Key { verb: KeyVerb, key: KeyNo, on: Option<NodeSet> },
    /// `forge n2 accuse n3 highest`: one unencrypted packet with the source address of n2.
    Forge { nodes: NodeSet, forgery: Forgery, about: NodeSet, highest: bool },
    /// `enforce all`: changes how these hosts use signatures, or what they may announce.
    Hosts { verb: HostVerb, nodes: NodeSet },
    /// `lie n5 for 10s`: a program with all secrets of the client n5 forges messages.
    Lie { nodes: NodeSet, lasts: Time },
}

/// State of a member as others list it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Held {
    /// Listed as alive, with the latest version of the record that the member has published.
    Alive,
    /// Suspected.
    Suspect,
    /// Failed.
    Failed,
    /// Left.
    Left,
    /// Not in the list.
    Unknown,
    /// Alive, but reachable only by indirect probes or over TCP.
    Degraded,
}

/// The nodes in whose view of the cluster an expectation must hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Viewers {
    /// Every live node.
    Everywhere,
    /// The running nodes of this set.
    On(NodeSet),
}

/// What a `within` line of a scenario waits for.
#[allow(missing_docs)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// `converged`: all running nodes that can reach each other agree on the state of the cluster.
    Converged,
    /// `n3 alive everywhere`
    Held { nodes: NodeSet, held: Held, viewers: Viewers },
    /// `quorum n1 n2 n3`: exactly these voters. Without nodes, all servers that can reach each
    /// other have the same quorum.
    Quorum { voters: Option<NodeSet> },
    /// `event deploy everywhere`: delivered by each process that was running when it was sent.
    Event { name: Topic, viewers: Viewers },
    /// `rtt n1 n2 20%`: coordinates estimate the round trip between any two of them with at most
    /// this error.
    Rtt { nodes: NodeSet, off: Rate },
}

/// An expectation. Each variant has an example.
#[allow(missing_docs)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expect {
    /// `within 20s converged`: the condition must become true within this time after the preceding
    /// `at` line.
    Within(Time, Condition),
    /// `for 60s n5 not failed`: must stay true for this long after the preceding `at` line.
    For { lasts: Time, nodes: NodeSet, not: bool, held: Held, viewers: Viewers },
    /// `never false-failed`: no running and reachable member is declared failed.
    NeverFalseFailed,
    /// `never quorum`: the servers form no bootstrap quorum.
    NeverQuorum,
    /// `never drop-key`: the named goal must not occur in the run.
    Never(Goal),
    /// `sometimes suspicion-refuted`: the named goal must occur at least once.
    Sometimes(Goal),
}

/// Decodes the bytes of a scenario file as UTF-8.
///
/// # Errors
///
/// [`ParseError`] with the position of the first byte that is not UTF-8.
pub fn decode(bytes: &[u8]) -> Result<&str, ParseError> {
    parse::decode(bytes)
}

impl Scenario {
    /// Parses and checks a whole file. A byte order mark is ignored.
    ///
    /// # Errors
    ///
    /// [`ParseError`] with line, column and what was expected.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        parse::scenario(text)
    }

    /// Does the scenario itself ask for encryption?
    pub fn is_encrypted(&self) -> bool {
        self.lines.iter().any(|l| match l {
            Line::Keys(_) | Line::At(_, Action::Key { .. }) => true,
            Line::At(_, Action::Restart { options, .. } | Action::Start { options, .. }) => {
                !options.keys.is_empty()
            }
            _ => false,
        })
    }

    /// The keys that every node starts with if it encrypts.
    pub fn first_keys(&self) -> Vec<KeyNo> {
        let line = self.lines.iter().find_map(|l| match l {
            Line::Keys(keys) => Some(keys.clone()),
            _ => None,
        });
        line.unwrap_or_else(|| vec![KeyNo(1)])
    }

    /// The highest node number that is ever used.
    pub fn highest_node(&self) -> u32 {
        let started = self.lines.iter().filter_map(|l| match l {
            Line::At(_, Action::Start { nodes, .. }) => nodes.highest(),
            _ => None,
        });
        started.chain([self.cluster.nodes]).max().unwrap_or(1)
    }

    /// The time of the last step above line `index` (0 if there is none).
    pub fn base_time(&self, index: usize) -> Time {
        let above = self.lines.iter().take(index).rev();
        above
            .filter_map(|l| if let Line::At(t, _) = l { Some(*t) } else { None })
            .next()
            .unwrap_or(Time::ZERO)
    }

    /// The end of the run.
    pub fn end_time(&self) -> Time {
        let mut end = Time::ZERO;
        let mut open_ended = true;
        for (i, line) in self.lines.iter().enumerate() {
            match line {
                Line::At(t, _) => {
                    end = end.max(*t);
                    open_ended = true;
                }
                Line::Expect(Expect::Within(d, _) | Expect::For { lasts: d, .. }) => {
                    end = end.max(self.base_time(i).saturating_add(*d));
                    open_ended = false;
                }
                _ => {}
            }
        }
        // Run ten seconds longer, so that the effects of the last step can show.
        if open_ended { end.saturating_add(Time::from_secs(10)) } else { end }
    }
}
