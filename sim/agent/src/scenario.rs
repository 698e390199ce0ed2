//! The language of scenario files: a line that describes the cluster, and one for each step.
//!
//! Any step can be removed without breaking the others. One that does not apply does nothing.
//!
//! `sim agent --words` prints the steps. These need more words:
//!
//! - `slow-disk n1 400` makes all blocking work on the host, such as a batch of writes with its
//!   sync, take 400 ms longer.
//! - `freeze n1 3000` lets the agent run no code for 3 s, as after SIGSTOP. Its clocks go on, and
//!   its kernel accepts connections and data.
//! - `age` lets days pass, in jumps of eight hours on all clocks.

use std::{fmt, ops::RangeInclusive};

/// The maximum number of hosts in the first datacenter.
const MAX_HOSTS: usize = 18;
/// Number of extra, empty machines on which the simulated operator can set up new hosts.
const SPARE_HOSTS: usize = 2;
/// The latest time of a step.
const MAX_SECONDS: u64 = 3600;
/// Number of drills. The seeds below it begin with each of them once.
pub const DRILL_COUNT: usize = 50;
/// The faults that the step `aim` can inject at the leader, each with its numeric argument.
pub(crate) const LEADER_FAULTS: [(Kind, i64); 14] = [
    (Kind::Crash, 0),
    (Kind::Poweroff, 0),
    (Kind::Isolate, 0),
    (Kind::Block, 8300),
    (Kind::Block, 8301),
    (Kind::Cut, 0),
    (Kind::Sever, 0),
    (Kind::Freeze, 700),
    (Kind::Freeze, 3000),
    (Kind::Freeze, 12_000),
    (Kind::SlowDisk, 300),
    (Kind::SlowDisk, 1000),
    (Kind::Fill, 0),
    (Kind::Upgrade, 1),
];

macro_rules! steps {
    ($($kind:ident $word:literal $hosts:literal $range:expr, $about:literal;)+) => {
        /// What a step does.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Kind { $($kind,)+ }

        impl Kind {
            pub(crate) const ALL: &[Self] = &[$(Self::$kind,)+];

            /// The syntax of the step: its keyword, how many hosts follow, and the range of its
            /// numeric argument, if it has one.
            pub(crate) const fn form(self) -> (&'static str, usize, Option<RangeInclusive<i64>>) {
                match self { $(Self::$kind => ($word, $hosts, $range),)+ }
            }
        }

        /// The word of each step, and what it does.
        pub const STEPS: &[(&str, &str)] = &[$(($word, $about),)+];
    };
}

steps! {
    Crash "crash" 1 None, "HOST: kill the agent";
    Restart "restart" 1 None, "HOST: switch the host on, and start or kill and start the agent";
    Upgrade "upgrade" 1 Some(0..=5), "HOST SECONDS: SIGTERM, and a start this much later";
    Reload "reload" 1 None, "HOST: send SIGHUP";
    Poweroff "poweroff" 1 None, "HOST: cut the power, which loses unsynced writes";
    Tear "tear" 1 Some(0..=40), "HOST N: the power fails after N more disk operations";
    Blackout "blackout" 0 Some(0..=6), "N: all lose power after the next write of the Nth kind";
    Down "down" 0 None, "all servers lose power, and then the clients restart";
    Up "up" 0 None, "switch all hosts on, and start the agents that do not run";
    Outage "outage" 0 Some(1..=2400), "HOURS: all hosts are without power for this long";
    Age "age" 0 Some(1..=240), "HOURS: they pass for the running cluster, in jumps";
    Isolate "isolate" 1 None, "HOST: move the host to the other side of a partition";
    Firewall "firewall" 1 Some(0..=1), "HOST N: isolate its agent's ports: drop (0), reject (1)";
    Block "block" 1 Some(1..=65535), "HOST PORT: a firewall drops packets to the port";
    Cut "cut" 2 Some(0..=65535), "HOST HOST PORT: the first cannot send to that port (0: to any)";
    Sever "sever" 2 None, "HOST HOST: their link fails in both directions";
    Aim "aim" 1 Some(0..=13), "HOST N: the Nth fault hits the leader, or its link to the host";
    Lose "lose" 1 Some(1..=100), "HOST PERCENT: its link loses packets";
    Narrow "narrow" 1 None, "HOST: its link drops large datagrams";
    Forget "forget" 1 None, "HOST: a firewall forgets its open connections";
    Unplug "unplug" 1 None, "HOST: its address disappears";
    Move "move" 1 None, "HOST: it gets another address";
    Reuse "reuse" 1 None, "HOST: it loses power, and its address goes to the foreign host";
    Clone "clone" 1 None, "HOST: the foreign host boots from a copy of this client's disk";
    Fill "fill" 1 None, "HOST: its disk is full";
    Damage "damage" 1 Some(0..=9), "HOST N: kill the agent, and damage the Nth of its copies";
    Clock "clock" 1 Some(-3600..=3600), "HOST SECONDS: its wall clock steps";
    Freeze "freeze" 1 Some(10..=30_000), "HOST MS: its agent is stopped, as by SIGSTOP";
    SlowDisk "slow-disk" 1 Some(1..=1000), "HOST MS: each access to its disk takes that long";
    Throttle "throttle" 1 Some(1..=10_000), "HOST MBITS: its link carries that much per second";
    Heal "heal" 0 None, "end all faults of links, disks and clocks, and continue frozen agents";
    Settle "settle" 0 None, "`heal` and `up`; later steps wait until the cluster has converged";
    Burst "burst" 1 Some(1..=512), "HOST KIB: 40 values of that size are written there at once";
    Compete "compete" 2 Some(128..=256), "HOST HOST KIB: large and smaller writes fill slow links";
    Maintain "maintain" 1 Some(0..=30), "HOST SECONDS: its node is in maintenance mode";
    Empty "empty" 1 Some(0..=2), "HOST N: a last instance goes (0), fails (1), is maintained (2)";
    Toggle "toggle" 1 None, "HOST: its instance of web stops or starts listening";
    Register "register" 1 Some(0..=2), "HOST N: 0 removes api, 1 adds it, 2 abandons it";
    Leave "leave" 1 Some(0..=20), "HOST SECONDS: the agent leaves, and starts this much later";
    Replace "replace" 1 None, "HOST: once the cluster is healthy, it gets an empty disk";
    Expire "expire" 0 None, "create a token that expires after a minute";
    Revoke "revoke" 0 None, "delete the token that clients use";
    Intention "intention" 0 Some(0..=1), "0 or 1: deny or allow connections from web to db";
    RotateKey "rotate-key" 0 None, "rotate the gossip key";
    RotateCa "rotate-ca" 0 None, "replace the service CA";
    Restore "restore" 0 None, "save a snapshot, lose all servers' disks, and restore it";
    Add "add" 1 Some(0..=3), "HOST N: a client (0), server (1), limited (2) or ephemeral host (3)";
    Join "join" 1 None, "HOST: it repeats `join` with a new invitation";
    Renew "renew" 1 None, "HOST: it replaces its secrets with `join -rotate`";
    Rename "rename" 1 Some(0..=2), "HOST N: `join` after a restart (0), rotating (1), or now (2)";
    Renumber "renumber" 1 None, "HOST: this client gets another address, and runs `join`";
    Evict "evict" 1 None, "HOST: `force-leave -evict` removes it, alive or not";
    EvictAtBoot "evict-at-boot" 1 Some(0..=99), "HOST N: it is off, and boots N² ms into that";
    EvictInRotation "evict-amid" 1 Some(0..=900), "HOST MS: that begins this long into a rotation";
    Misjoin "misjoin" 1 Some(0..=7), "HOST N: `join` with the Nth wrong invitation or name";
    Remove "remove" 1 Some(0..=3), "HOST N: it leaves (0), is distrusted (1), dead (2), alive (3)";
    TakeOver "take-over" 2 None, "HOST HOST: the first loses power, and the second takes its name";
    Reinstall "reinstall" 1 Some(0..=2), "HOST N: as before (0), with another name (1) or role (2)";
    Erase "erase" 1 Some(0..=1), "HOST N: it loses its data directory (0) or its Raft log (1)";
    Copy "copy" 2 None, "HOST HOST: the second boots from a copy of the first one's disk";
    BootOld "boot-old" 2 None, "HOST HOST: the second boots from the first one's previous disk";
    Vpn "vpn" 1 None, "HOST: it gets a second address; a client lacks the first for 5 s";
    MoveOut "move-out" 1 Some(0..=1), "HOST N: to another cluster: `join` (0), `retry_join` (1)";
    Delete "delete" 1 Some(0..=2), "HOST N: its token (0), management token (1) or policy (2)";
    Limit "limit" 1 Some(0..=1), "HOST N: its list has all services (0), or two (1)";
    NewManagement "new-secret" 0 Some(0..=1), "N: from the settings (0), or `acl bootstrap` (1)";
    Serve "serve" 1 Some(0..=2), "HOST N: add (0) or remove (1) a service, or add a file (2)";
    Overreach "overreach" 1 None, "HOST: requests that need more than its token";
    RotateTwice "rotate-twice" 0 Some(0..=200), "MS: two gossip key rotations, this far apart";
    RotateAgentCa "agent-ca" 0 None, "replace the agent CA";
    Save "save" 0 None, "save a snapshot";
    Load "load" 0 Some(0..=4), "N: restore the newest (0), oldest (1), a cut (2), a foreign one";
    Rebuild "rebuild" 1 Some(0..=1), "HOST N: `init -restore`; other servers go (0) or stay (1)";
    Recover "recover" 1 None, "HOST: the other servers are lost, and it runs `raft recover`";
    Interrupt "interrupt" 0 Some(1..=100), "N: the power fails at this point of the next command";
    Paste "paste" 0 Some(1..=5), "N: the next invitation is in a file, with the Nth text around it";
    Doctor "doctor" 1 Some(0..=1), "HOST N: repair as it says; what is down is gone (1)";
    Import "import" 0 None, "restore a snapshot of Consul, while the next steps happen";
    Migrate "migrate" 1 Some(0..=1), "HOST N: it moves from Consul (1), or goes back (0)";
    Finish "finish" 0 None, "ask for the handover from Consul";
    TryFinish "try-finish" 0 Some(0..=1), "the same, but accept no loss (0), or wait for 1 s (1)";
    StartAgain "start-again" 1 None, "HOST: repeat `migrate start` there, which aborts a handover";
    Abort "abort" 0 Some(0..=1), "end the migration, with `force` (1) or without (0)";
    KillLeader "kill-leader" 0 Some(0..=1), "restart (0) or isolate (1) the Raft leader";
    ConsulDown "consul-down" 0 None, "Consul has no leader";
    ConsulSlow "consul-slow" 0 Some(1..=100), "PERCENT: of Consul's writes take seconds";
    Drill "drill" 1 Some(0..=DRILL_COUNT as i64 - 1), "HOST N: the Nth drill";
    Lead "lead" 1 None, "HOST: this server takes the lead, and each host creates a session";
    Endure "endure" 0 None, "all agents have full service for 30 s, and keep those sessions";
    Adopt "adopt" 1 Some(0..=299), "HOST N: `adopt` or `rekey` there, with the Nth interruption";
    Enroll "enroll" 1 Some(0..=299), "HOST N: it joins the adoption, with the Nth interruption";
    Abandon "abandon" 0 Some(0..=299), "N: `adopt -abort` on each server that has joined";
    LockOut "lock-out" 0 None, "`-finish`, without the clients that have not joined";
    Reissue "reissue" 1 None, "HOST: `join -rotate` there, if it has joined the adoption";
    Raid "raid" 0 None, "the thief of a rekeying tries all its secrets at each server";
    Rewind "rewind" 0 None, "restore the latest snapshot of a rekeying, which may not have ended";
    Link "link" 1 Some(0..=400), "HOST N: its datacenter is invited, with the Nth interruption";
    Mislink "mislink" 0 Some(0..=3), "N: the Nth wrong host gets an invitation for a datacenter";
    Unlink "unlink" 1 Some(0..=99), "HOST N: remove its datacenter; killed after N ticks, unless 0";
    Split "split" 2 None, "HOST HOST: part their datacenters; if it is the same one, from all";
    TurnOver "turn-over" 1 None, "HOST: its datacenter evicts it, and enrolls it with a new disk";
    Publish "publish" 1 Some(0..=1), "HOST N: a global token and intention, from its datacenter";
    Rekey "rekey" 1 Some(0..=1), "HOST N: its datacenter gets a gossip key (0) or agent CA (1)";
    Intrude "intrude" 1 None, "HOST: root on a client of its datacenter tries the other ones";
    BackUp "back-up" 1 None, "HOST: save a snapshot of its datacenter";
    RollBack "roll-back" 1 None, "HOST: restore the latest snapshot of its datacenter";
}

impl Kind {
    /// Whether the step is a drill (a scripted test), which needs the scenario feature `drills`.
    pub(crate) const fn is_drill(self) -> bool {
        matches!(self, Self::Drill | Self::Lead | Self::Endure)
    }

    /// Whether the step needs the feature `adopt`.
    pub(crate) const fn is_adoption(self) -> bool {
        self as usize >= Self::Adopt as usize && self as usize <= Self::Rewind as usize
    }

    /// Whether the step needs the feature `datacenters`.
    pub(crate) const fn is_for_sites(self) -> bool {
        self as usize >= Self::Link as usize && self as usize <= Self::RollBack as usize
    }

    /// Whether the step needs the feature `operator`.
    pub(crate) const fn is_procedure(self) -> bool {
        self as usize >= Self::Add as usize && self as usize <= Self::Doctor as usize
    }
}

/// Whether only scenarios with the feature `operator` have the step with this word.
pub fn is_procedure(word: &str) -> bool {
    Kind::ALL.iter().any(|kind| kind.is_procedure() && kind.form().0 == word)
}

/// One step of a scenario, such as `at 1.5s crash n2`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    /// When the step is applied, in milliseconds since the cluster was ready.
    pub(crate) at_ms: u64,
    pub(crate) kind: Kind,
    /// The index of the host that the step applies to: 0 is `n1`.
    pub(crate) host: usize,
    /// The index of the second host, for steps that name two, such as `cut`.
    pub(crate) peer: usize,
    pub(crate) number: i64,
}

impl Step {
    pub(crate) const fn new(at_ms: u64, kind: Kind, host: usize, number: i64) -> Self {
        Self { at_ms, kind, host, peer: 0, number }
    }
}

/// The features that keywords at the end of a scenario's first line can enable:
///
/// - `acl` turns on ACLs with the default policy deny.
/// - `tls` turns on `auto_encrypt`.
/// - `mesh` adds two sidecar proxies.
/// - `steady`, together with `mesh`, keeps intentions and instances unchanged, so that each choice
///   of an instance can be judged.
/// - `wan` adds the server of a second datacenter, and `replication` gives that server an ACL
///   replication token.
/// - `nat` puts NAT and a published gossip port in front of the last client.
/// - `foreign` adds a host of another cluster with the same gossip key.
/// - `snapshots` schedules snapshots, one of which the step `restore` uses.
/// - `packed` sets a low `limits.catalog_max_size`, so that agents keep catalog records in their
///   compact encoding, as in a large catalog.
/// - `invite` sets hosts up with `quorate init`, with `quorate join TOKEN`, or with an invitation
///   in their configuration. Half of the hosts have a power failure during the setup. It implies
///   `acl` and `tls`, and turns `wan` off.
/// - `trusting`, together with `invite` or `operator`, creates the cluster with
///   `init -enforce=false`, so that host policies are not enforced. The drills `dishonest-client`,
///   `dishonest-gossip`, `false-failures` and `replayed-removal` fail with it.
/// - `enforced`, together with `trusting`, turns the enforcement of host policies on with
///   `hosts -enforce` once the cluster runs.
/// - `journal` adds clients that undo changes, purge old values, wait for transactions that span
///   prefixes, and read the journal with limited tokens.
/// - `outages` gives each host a separate service and the default `retry_interval`, and has clients
///   that never write. `sim agent --outages` generates such scenarios.
/// - `consul` runs a live migration from a simulated Consul cluster (`run::migration`).
/// - `doctor` keeps the faults in place, and checks what `quorate doctor` reports (`run::doctor`).
/// - `drills` runs drills, which test one fault at a time, in place of the usual clients
///   (`run::drills`).
/// - `operator` has a simulated operator in place of the usual clients, two spare machines, and one
///   machine for another cluster (`run::procedures`). Of the other keywords, only `mesh`,
///   `trusting` and `enforced` combine with it.
/// - `adopt` has an operator who adopts the cluster (`run::adoption`). It implies `foreign`, and
///   turns `wan` off.
/// - `keyless` leaves out the gossip key.
/// - `own-ca` uses certificate files from the operator's own CA in place of `auto_encrypt`.
/// - `rekeying` has a thief, and an operator who replaces all secrets (`run::adoption::rekeying`).
///   It implies `invite` and `adopt`.
/// - `datacenters` has a second secure datacenter in place of the usual clients (`run::sites`).
///   `third` adds a third one, and with `handmade` their federation was set up by hand at first. No
///   other keyword combines with `datacenters`.
pub(crate) const FEATURES: [&str; 26] = [
    "acl",
    "tls",
    "mesh",
    "wan",
    "replication",
    "nat",
    "foreign",
    "snapshots",
    "invite",
    "doctor",
    "consul",
    "packed",
    "operator",
    "drills",
    "outages",
    "trusting",
    "enforced",
    "journal",
    "steady",
    "adopt",
    "keyless",
    "own-ca",
    "datacenters",
    "third",
    "handmade",
    "rekeying",
];

/// A cluster, and what happens to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scenario {
    pub(crate) servers: usize,
    pub(crate) clients: usize,
    pub(crate) seed: u64,
    pub(crate) features: Vec<&'static str>,
    pub(crate) steps: Vec<Step>,
}

/// A syntax error in a scenario file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: expected {expected}")]
pub struct ParseError {
    line: usize,
    expected: String,
}

impl Scenario {
    /// Reads a scenario file.
    ///
    /// # Errors
    /// Fails at the first invalid line. The error has its number, and says what was expected there.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        let lines = text.trim_start_matches('\u{feff}').lines().zip(1..);
        let words = |text: &'_ str| -> Vec<String> {
            text.split('#').next().unwrap_or_default().split_whitespace().map(Into::into).collect()
        };
        let mut lines = lines.map(|(text, n)| (words(text), n)).filter(|(w, _)| !w.is_empty());
        let (first, line) = lines.next().unwrap_or((Vec::new(), 1));
        let expected = format!(
            "`servers 1..5 clients N seed N`, with up to {MAX_HOSTS} hosts, and any of {}",
            FEATURES.join(", ")
        );
        let mut scenario = Self::cluster(&first).ok_or(ParseError { line, expected })?;
        for (words, line) in lines {
            let step = scenario.step(&words).map_err(|expected| ParseError { line, expected })?;
            scenario.steps.push(step);
        }
        scenario.steps.sort_by_key(|step| step.at_ms);
        Ok(scenario)
    }

    fn cluster(words: &[String]) -> Option<Self> {
        let [a, servers, b, clients, c, seed, rest @ ..] = words else { return None };
        let servers: usize = servers.parse().ok()?;
        let clients: usize = clients.parse().ok()?;
        let features = rest.iter().map(|word| FEATURES.into_iter().find(|known| known == word));
        let features = features.collect::<Option<_>>()?;
        let is_valid = [a, b, c] == ["servers", "clients", "seed"]
            && (1..=5).contains(&servers)
            && clients <= MAX_HOSTS - servers;
        if !is_valid {
            return None;
        }
        let seed = seed.parse().ok()?;
        Some(Self { servers, clients, seed, features, steps: Vec::new() })
    }

    fn step(&self, words: &[String]) -> Result<Step, String> {
        let time = || {
            if words.first()? != "at" {
                return None;
            }
            let seconds: f64 = words.get(1)?.strip_suffix('s')?.parse().ok()?;
            (0.0..=MAX_SECONDS as f64).contains(&seconds).then(|| (seconds * 1000.0).round() as u64)
        };
        let at_ms = time().ok_or(format!("a time up to {MAX_SECONDS}s, as in `at 1.5s heal`"))?;
        let known = STEPS.iter().position(|(word, _)| words.get(2).is_some_and(|w| w == word));
        let known = known.ok_or("one of the steps that `sim agent --words` lists")?;
        let kind = Kind::ALL[known];
        let mut rest = words[3..].iter();
        let (word, hosts, range) = kind.form();
        if kind.is_procedure() && !self.has("operator") {
            return Err(format!("the feature `operator` for `{word}`"));
        }
        if kind.is_drill() && !(self.has("drills") && self.clients > 0 && !self.has("operator")) {
            return Err(format!("the feature `drills`, a client and no `operator` for `{word}`"));
        }
        if kind.is_adoption() && !self.has("adopt") {
            return Err(format!("the feature `adopt` for `{word}`"));
        }
        if kind.is_for_sites() && !self.has("datacenters") {
            return Err(format!("the feature `datacenters` for `{word}`"));
        }
        let mut step = Step::new(at_ms, kind, 0, 0);
        for host in [&mut step.host, &mut step.peer].into_iter().take(hosts) {
            let number = rest.next().and_then(|word| word.strip_prefix('n')?.parse().ok());
            let number: Option<usize> = number.filter(|n| (1..=self.members()).contains(n));
            *host = number.ok_or(format!("a host from n1 to n{}", self.members()))? - 1;
        }
        if let Some(range) = range {
            let number = rest.next().and_then(|word| word.parse().ok());
            let expected = format!("a number from {} to {}", range.start(), range.end());
            step.number = number.filter(|n| range.contains(n)).ok_or(expected)?;
        }
        if rest.next().is_some() {
            return Err(format!("nothing more after `{word}`"));
        }
        Ok(step)
    }

    /// Whether the scenario enables `feature`, such as `acl`. Some features imply or exclude
    /// others.
    pub fn has(&self, feature: &str) -> bool {
        match feature {
            _ if self.features.contains(&"datacenters") => {
                ["datacenters", "foreign"].contains(&feature)
                    || ["third", "handmade"].contains(&feature) && self.features.contains(&feature)
            }
            "third" | "handmade" => false,
            "rekeying" if self.has("operator") => false,
            "adopt" | "invite" if self.has("rekeying") => true,
            "acl" | "tls" if self.has("invite") => true,
            "tls" if self.has("own-ca") => true,
            "adopt" if self.has("invite") || self.has("operator") => false,
            "wan" if self.has("invite") || self.has("adopt") => false,
            "foreign" if self.has("operator") || self.has("adopt") => true,
            "wan" | "nat" if self.has("operator") => false,
            _ => self.features.contains(&feature),
        }
    }

    /// Whether a cluster from `init` enforces host policies once it is set up.
    pub(crate) fn enforces(&self) -> bool {
        !self.has("trusting") || self.has("enforced")
    }

    /// Whether the hosts are enrolled, from the start or by an adoption.
    pub(crate) fn has_enrollment(&self) -> bool {
        self.has("invite") || self.has("adopt")
    }

    /// The flags of the first `init`.
    pub(crate) fn init_flags(&self) -> &'static str {
        if self.has("trusting") { " -enforce=false" } else { "" }
    }

    /// Whether a step has this kind, or aims such a fault at the leader.
    pub(crate) fn has_step(&self, kind: Kind) -> bool {
        let aims =
            |step: &Step| step.kind == Kind::Aim && LEADER_FAULTS[step.number as usize].0 == kind;
        self.steps.iter().any(|step| step.kind == kind || aims(step))
    }

    /// Whether no step gives a host an empty disk.
    pub(crate) fn keeps_disk(&self, host: usize) -> bool {
        let empties = |step: &Step| match step.kind {
            Kind::Restore => host < self.servers,
            kind => kind == Kind::Replace && step.host == host,
        };
        !self.steps.iter().any(empties)
    }

    /// Whether a host has the intentions of the first datacenter.
    pub(crate) fn shares_intentions(&self, host: usize) -> bool {
        host < self.primary() || !self.has("acl") || self.has("replication")
    }

    /// Whether a host has the service CA of the first datacenter.
    pub(crate) fn shares_ca(&self, host: usize) -> bool {
        host < self.primary() || self.has("acl") && self.has("replication")
    }

    /// Whether a host is the client behind NAT.
    pub(crate) fn is_behind_nat(&self, host: usize) -> bool {
        self.has("nat") && self.clients > 0 && host + 1 == self.primary()
    }

    /// Number of hosts in the first datacenter. Its servers come first.
    pub(crate) const fn primary(&self) -> usize {
        self.servers + self.clients
    }

    /// Number of datacenters that have as many hosts as the first one, which counts too.
    pub(crate) fn sites(&self) -> usize {
        1 + usize::from(self.has("datacenters")) + usize::from(self.has("third"))
    }

    /// Number of hosts in the cluster: those of its sites, plus the server of the feature `wan` or
    /// the operator's spare machines. This is also the index of the extra host that runs an
    /// unrelated cluster with the feature `foreign`.
    pub(crate) fn members(&self) -> usize {
        self.primary() * self.sites()
            + usize::from(self.has("wan"))
            + SPARE_HOSTS * usize::from(self.has("operator"))
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (word, hosts, range) = self.kind.form();
        write!(f, "at {}s {word}", self.at_ms as f64 / 1000.0)?;
        for host in [self.host, self.peer].into_iter().take(hosts) {
            write!(f, " n{}", host + 1)?;
        }
        range.map_or(Ok(()), |_| write!(f, " {}", self.number))
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "servers {} clients {} seed {}", self.servers, self.clients, self.seed)?;
        self.features.iter().try_for_each(|feature| write!(f, " {feature}"))?;
        self.steps.iter().try_for_each(|step| write!(f, "\n{step}"))?;
        writeln!(f)
    }
}
