//! The named sets of features that a run of the store can have.

use std::fmt;

use clap::ValueEnum;

/// Selects the features of a run. Any seed works with any profile.
///
/// A new feature draws random numbers, and so changes the run of every seed that has it. Give the
/// feature a new profile, so that the seeds which have found bugs still replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Profile {
    /// Keys, sessions and locks. Seeds that end in 0, 3, 6 or 7 also have ACLs.
    Basic,
    /// Like `basic`, and the runs with ACLs also have intentions.
    Intentions,
    /// Like `intentions`, and the runs with ACLs also have keys with a TTL.
    Ttl,
    /// Like `ttl`, but seeds that end in 3 or 7 have clock steps instead of crashes and partitions.
    ClockSteps,
    /// Like `basic`, and links also lose most of their bandwidth, and deliver late duplicates.
    Congestion,
    /// Like `clock-steps`, with transactions that read a tree. Ordinary entries and management
    /// requests become jobs, which take up to 1.5 s.
    Jobs,
}

/// Earlier releases chose the profile by the size of the seed. Each row has the first seed of a
/// range. The table only keeps recorded seeds replayable, so a new profile gets no row.
const RELEASED_SEEDS: [(u64, Profile); 4] = [
    (0, Profile::Basic),
    (36_700_000_000, Profile::Intentions),
    (122_700_000_000, Profile::Ttl),
    (130_000_000_000, Profile::ClockSteps),
];

impl Profile {
    /// The profile with which `seed` runs if the caller names no profile.
    pub fn of_released_seed(seed: u64) -> Self {
        let row = RELEASED_SEEDS.into_iter().rfind(|(first, _)| *first <= seed);
        let (_, profile) = row.expect("the first range begins at 0");
        profile
    }

    pub(super) const fn has_intentions(self) -> bool {
        matches!(self, Self::Intentions | Self::Ttl | Self::ClockSteps | Self::Jobs)
    }

    pub(super) const fn has_ttls(self) -> bool {
        matches!(self, Self::Ttl | Self::ClockSteps | Self::Jobs)
    }

    pub(super) const fn has_clock_steps(self) -> bool {
        matches!(self, Self::ClockSteps | Self::Jobs)
    }
}

/// Prints the name that `--profile` takes.
impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().expect("every profile has a name");
        f.write_str(value.get_name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_seeds_keep_their_features() {
        let limits = [0_u64, 36_700_000_000, 122_700_000_000, 130_000_000_000];
        for seed in limits.into_iter().flat_map(|limit| [limit.wrapping_sub(1), limit]) {
            let profile = Profile::of_released_seed(seed);
            assert_eq!(profile.has_intentions(), seed >= 36_700_000_000, "{seed}");
            assert_eq!(profile.has_ttls(), seed >= 122_700_000_000, "{seed}");
            assert_eq!(profile.has_clock_steps(), seed >= 130_000_000_000, "{seed}");
        }
    }
}
