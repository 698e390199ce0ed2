//! The named sets of features that a generated scenario can have.

use super::{ADOPTION_GOALS, DATACENTER_GOALS, REKEYING_GOALS, STRESS_GOALS, evictions};

/// Selects the features of generated scenarios. Any seed works with any profile.
///
/// A new feature changes the scenario of every seed that has it. Give the feature a new profile, so
/// that the seeds which have found bugs still replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Profile {
    /// Faults of processes, networks, disks and clocks, while clients use the cluster.
    Basic,
    /// Of four consecutive seeds, one imports a Consul snapshot, one migrates live from Consul, one
    /// runs an operator's procedures, and one is as in `basic`.
    Operations,
    /// Slow links and disks, frozen agents, large and competing writes, failovers and maintenance,
    /// one at a time. Four consecutive seeds have every kind of episode.
    Stress,
    /// As `basic`, with clients that undo changes, wait for transactions that span prefixes, and
    /// read the journal with limited tokens.
    Journal,
    /// An operator evicts a host while a voter is down. Four consecutive seeds have every way in
    /// which the wait ends.
    Evictions,
    /// An operator adopts a running cluster while its clients work. Three consecutive seeds have an
    /// open cluster, one with `auto_encrypt` and ACLs, and one with its own CA and ACLs.
    Adoption,
    /// An operator links two or three secure datacenters by invitation. Five consecutive seeds have
    /// a partition, a removal, a dishonest client, a refused host and a snapshot.
    Datacenters,
    /// An operator replaces all secrets, while a thief uses a copy of a server's disk. Three
    /// consecutive seeds have a host that is locked out, one that is awaited, and no fault.
    Rekeying,
}

/// The first seed that has [`Profile::Operations`] if the caller names no profile.
pub const FIRST_CONSUL_SEED: u64 = 1000;

/// Earlier releases chose the profile by the size of the seed. Each row has the first seed of a
/// range. The table only keeps recorded seeds replayable, so a new profile gets no row.
const RELEASED_SEEDS: [(u64, Profile); 2] =
    [(0, Profile::Basic), (FIRST_CONSUL_SEED, Profile::Operations)];

impl Profile {
    /// The profile with which `seed` runs if the caller names no profile.
    pub fn of_released_seed(seed: u64) -> Self {
        let row = RELEASED_SEEDS.into_iter().rfind(|(first, _)| *first <= seed);
        let (_, profile) = row.expect("the first range begins at 0");
        profile
    }

    /// The steps and invariants that a long sweep must reach, if the profile has a narrow purpose.
    /// `None` for the profiles that cover all ordinary steps and invariants.
    pub fn narrow_goals(self) -> Option<Vec<&'static str>> {
        match self {
            Self::Basic | Self::Operations => None,
            Self::Stress => Some([STRESS_GOALS, &["failover-time", "stable-leader"]].concat()),
            Self::Journal => {
                Some(vec!["journal-undo", "journal-purge", "journal-watch", "journal-access"])
            }
            Self::Evictions => Some(evictions::GOALS.into()),
            Self::Adoption => Some(ADOPTION_GOALS.into()),
            Self::Rekeying => Some([REKEYING_GOALS, &["lock-out", "adoption-unnoticed"]].concat()),
            Self::Datacenters => Some(DATACENTER_GOALS.into()),
        }
    }

    /// Whether some scenarios import a Consul snapshot, migrate from Consul or have an operator.
    pub const fn has_operations(self) -> bool {
        matches!(self, Self::Operations)
    }
}
