//! Decides whether an agent may conclude that members are down because they do not answer it.

/// How many members and Raft voters an agent can reach ("hears"). The agent counts itself as heard.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tally {
    /// Number of members that have not left, including those that are known to be down.
    pub(super) members: usize,
    pub(super) heard: usize,
    /// Members that are neither heard nor known to be down.
    pub(super) silent: usize,
    pub(super) voters: usize,
    pub(super) heard_voters: usize,
    /// Voters that are not heard, and whose process nobody has seen exit.
    pub(super) silent_voters: usize,
}

impl Tally {
    /// Whether this agent may conclude that the members it cannot reach are down.
    ///
    /// At most one side of a partition may do so: the side with a quorum of the servers, however
    /// small it is. If no side can have a quorum, it is the side with most members.
    pub(super) const fn can_judge(&self) -> bool {
        // With at most two members, the agent must judge alone: no third member could ever confirm
        // the failure.
        if self.members <= 2 {
            return true;
        }
        // An agent that hears none of several members is probably cut off itself. That holds even
        // for a single server, which is a quorum on its own.
        if self.heard == 1 && self.silent > 1 {
            return false;
        }
        if self.hears_quorum() {
            return true;
        }
        let may_have_quorum_elsewhere = 2 * self.silent_voters > self.voters;
        !may_have_quorum_elsewhere && self.heard > self.silent
    }

    pub(super) const fn hears_quorum(&self) -> bool {
        2 * self.heard_voters > self.voters
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_most_one_side_of_a_partition_can_judge() {
        for members in 3..=9 {
            for voters in 0..=members.min(5) {
                // `side` is one side of a partition, with one bit per member. The lowest bits are
                // the voters.
                let can_judge = |side: u32| {
                    let heard = side.count_ones() as usize;
                    let heard_voters = (side % (1 << voters)).count_ones() as usize;
                    let silent = members - heard;
                    let silent_voters = voters - heard_voters;
                    Tally { members, heard, silent, voters, heard_voters, silent_voters }
                        .can_judge()
                };
                let all = (1 << members) - 1;
                assert!(can_judge(all));
                for side in 1..all {
                    assert!(!(can_judge(side) && can_judge(all - side)), "{side:b} {voters}");
                }
            }
        }
    }
}
