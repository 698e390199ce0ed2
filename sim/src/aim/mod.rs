//! The kinds of scenarios that `sim sweep` can generate, one scenario per seed.
//!
//! A sweep of 100 seeds or more also has coverage goals: situations that at least one run must
//! reach, such as a refutation or a merge. The sweep fails if it misses a goal, because it then
//! tests less than it should.

mod bootstrap;
mod clusters;
mod datacenters;
mod dishonest;
mod keys;
mod large;
mod losses;

use crate::{generate::generate, scenario::Scenario};

/// Which scenarios a sweep generates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Aim {
    /// Every kind of fault and of cluster. Some unencrypted scenarios also have one forged packet.
    #[default]
    Everything,
    /// Servers that form a bootstrap quorum, with faults during the formation.
    Bootstrap,
    /// An encrypted cluster: key rotation, replayed packets and random bytes.
    Keys,
    /// The servers of several datacenters. It needs `--profile wan`.
    Datacenters,
    /// More than 500 hosts: faults while they join, lost racks, and crowds of new hosts.
    Large,
    /// Two clusters whose hosts take each other's addresses.
    Clusters,
    /// A cluster that enforces signatures, in which one client forges messages.
    Dishonest,
    /// The loss of any share of the hosts, partitions that look like one, and crash loops.
    Losses,
}

/// Coverage goals of the default scenarios: each of these situations must occur in at least one of
/// [`Aim::meets_all_within`] runs. Otherwise the scenarios test less than they claim.
const REQUIRED: &[&str] = &[
    "suspected",
    "suspicion-refuted",
    "failed",
    "left",
    "merge",
    "rejoin",
    "refutation",
    "indirect-rescue",
    "stream-fallback",
    "overflow",
    "events-lost",
    "paused",
    "drop-checksum",
    "stale-claim",
    "user-events",
];

impl Aim {
    /// Generates a scenario of this kind from `seed`.
    pub fn draw(self, seed: u64) -> Scenario {
        match self {
            Self::Everything => generate(seed),
            Self::Bootstrap => bootstrap::bootstrap(seed),
            Self::Keys => keys::keys(seed),
            Self::Datacenters => datacenters::datacenters(seed),
            Self::Large => large::large(seed),
            Self::Clusters => clusters::clusters(seed),
            Self::Dishonest => dishonest::dishonest(seed),
            Self::Losses => losses::losses(seed),
        }
    }

    /// The command-line flag for this aim, with a leading space. Empty for [`Aim::Everything`].
    pub const fn flag(self) -> &'static str {
        match self {
            Self::Everything => "",
            Self::Bootstrap => " --aim bootstrap",
            Self::Keys => " --aim keys",
            Self::Datacenters => " --aim datacenters",
            Self::Large => " --aim large",
            Self::Clusters => " --aim clusters",
            Self::Dishonest => " --aim dishonest",
            Self::Losses => " --aim losses",
        }
    }

    /// Number of seeds within which each required coverage goal must occur. [`Aim::Bootstrap`]
    /// needs more, because one in ten of its batches of 100 seeds misses a goal.
    pub const fn meets_all_within(self) -> u64 {
        match self {
            Self::Everything
            | Self::Keys
            | Self::Datacenters
            | Self::Large
            | Self::Clusters
            | Self::Dishonest
            | Self::Losses => 100,
            Self::Bootstrap => 300,
        }
    }

    /// Coverage goals: situations that must occur in at least one of [`Aim::meets_all_within`]
    /// runs.
    pub const fn required(self) -> &'static [&'static str] {
        match self {
            Self::Everything => REQUIRED,
            Self::Bootstrap => bootstrap::REQUIRED,
            Self::Keys => keys::REQUIRED,
            Self::Datacenters => datacenters::REQUIRED,
            Self::Large => large::REQUIRED,
            Self::Clusters => clusters::REQUIRED,
            Self::Dishonest => dishonest::REQUIRED,
            Self::Losses => losses::REQUIRED,
        }
    }
}
