//! The `CreateIndex` of service instances.
//!
//! Clients such as RabbitMQ join the instance with the lowest `CreateIndex`, so all agents must
//! show the same number. The agent that registers an instance therefore chooses the number once,
//! and publishes it in the instance's record.
//!
//! The number is a hybrid logical clock. It follows the wall clock, which orders instances whose
//! agents have not heard of each other's yet. It is also higher than the numbers of all instances
//! of the service that the agent knows, so a wrong clock cannot make a newcomer the oldest.
//!
//! `ModifyIndex` and `X-Consul-Index` follow the clock of the agent that answers, and clients
//! expect that neither is lower than `CreateIndex`. They rise by 1,024 in 10 ms, and `CreateIndex`
//! only by 1,000. Since the beginning of 2026, that has added up to a margin of more than a week
//! for clocks that differ.

use std::time::Duration;

use crate::topics::{INDEX_LIMIT, START_MS, STEP, UNIT_MS};

/// A `CreateIndex` rises by this much in a millisecond. The remainder identifies the agent, so that
/// instances from the same millisecond rarely get the same number.
const PER_MS: u64 = 100;

/// The `CreateIndex` of an instance that is registered at the time `since_epoch`. `newest` is the
/// highest one that the agent knows in the service, and `own_index` is any index of the agent.
pub fn next_create_index(newest: u64, since_epoch: Duration, own_index: u64) -> u64 {
    let unix_ms = u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX);
    let mut clock_ms = unix_ms.saturating_sub(START_MS);
    if clock_ms >= INDEX_LIMIT / PER_MS {
        // Readers would ignore the number from a clock that is decades ahead.
        clock_ms = 0;
    }
    let ms = clock_ms.max(newest / PER_MS + 1);
    ms * PER_MS + own_index % STEP % PER_MS
}

/// The `CreateIndex` to show for an instance that this agent first saw at the index `arrival`.
///
/// `published` is the number in the instance's record. Without one, as from version 0.7, the time
/// of arrival stands in. It also replaces a number that clients could not read exactly.
pub(crate) fn shown_create_index(published: Option<u64>, arrival: u64) -> u64 {
    match published {
        Some(index) if index < INDEX_LIMIT => index,
        _ => arrival - arrival / STEP * (STEP - PER_MS * UNIT_MS),
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::NodeId;

    use super::*;
    use crate::topics::first_index;

    const NOW: Duration = Duration::from_secs(1_800_000_000);
    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn the_clock_orders_instances_whose_agents_know_nothing_of_each_other() {
        let first = next_create_index(0, NOW, 99);
        assert!(first < next_create_index(0, NOW + Duration::from_millis(1), 0));
        assert_ne!(first, next_create_index(0, NOW, 98));
    }

    #[test]
    fn a_new_instance_follows_the_known_ones_whatever_the_clock_says() {
        let known = next_create_index(0, NOW, 99);
        for clock in [Duration::ZERO, NOW - DAY, NOW, NOW + DAY, NOW * 2, Duration::MAX] {
            let new = next_create_index(known, clock, 0);
            assert!(known < new, "{clock:?}");
            assert_eq!(shown_create_index(Some(new), 1), new, "{clock:?}");
        }
    }

    #[test]
    fn a_clock_that_is_a_week_ahead_stays_below_the_indexes_of_other_agents() {
        let modify_index = first_index(NodeId::from_bytes([0; 16]), NOW);
        assert!(next_create_index(0, NOW + 7 * DAY, 99) < modify_index);
    }

    #[test]
    fn an_instance_without_a_usable_number_is_as_old_as_its_arrival() {
        let arrival = first_index(NodeId::from_bytes([0; 16]), NOW);
        for published in [None, Some(INDEX_LIMIT), Some(u64::MAX)] {
            assert_eq!(shown_create_index(published, arrival), next_create_index(0, NOW, 0));
        }
    }
}
