//! The order in which systemd starts units. It comes from systemd and not from the text of a unit,
//! because any other unit can add to it with `Before=`.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
};

use super::{
    redirect::run,
    units::{self, UNIT},
};
use crate::client::error::{CommandResult, refuse};

/// For each unit, the units after which it starts.
type Order = BTreeMap<String, BTreeSet<String>>;

/// The units that quorate must wait for, because Consul's `unit` does.
pub(super) async fn predecessors(unit: &str) -> io::Result<BTreeSet<String>> {
    let mut all = units::list(unit, "After").await?;
    all.retain(|other| !other.starts_with("quorate"));
    all.insert("network-online.target".into());
    Ok(all)
}

/// Fails if quorate cannot start after `earlier`, and before Consul's `unit`. systemd would break
/// such a cycle at each boot, by not starting one of its units.
pub(super) async fn check(unit: &str, earlier: &BTreeSet<String>) -> CommandResult<()> {
    let mut order = read(earlier.iter().cloned().chain([UNIT.into()]).collect()).await?;
    order.entry(UNIT.into()).or_default().extend(earlier.iter().cloned());
    order.entry(unit.into()).or_default().insert(UNIT.into());
    let Some(cycle) = cycle(&order) else { return Ok(()) };
    refuse(format!(
        "these units would wait for each other at the next boot: {}; remove one of these \
         orderings, run 'systemctl daemon-reload', and repeat this command",
        cycle.join(" after ")
    ))
}

/// Asks systemd for the order of the `wanted` units, and of all that start before them.
async fn read(mut wanted: BTreeSet<String>) -> io::Result<Order> {
    let mut order = Order::new();
    while !wanted.is_empty() {
        let mut arguments = vec!["show", "--all", "--property=After", "--"];
        arguments.extend(wanted.iter().map(String::as_str));
        let shown = run("systemctl", &arguments).await?;
        let mut lists = shown.lines().filter_map(|line| line.strip_prefix("After="));
        for unit in wanted {
            order.insert(unit, units::items(lists.next().unwrap_or_default()));
        }
        let named = order.values().flatten();
        wanted = named.filter(|unit| !order.contains_key(*unit)).cloned().collect();
    }
    Ok(order)
}

/// The shortest chain of units through which quorate's unit waits for itself.
fn cycle(order: &Order) -> Option<Vec<&str>> {
    let mut chains = VecDeque::from([vec![UNIT]]);
    let mut seen = BTreeSet::new();
    while let Some(chain) = chains.pop_front() {
        for earlier in order.get(*chain.last()?).into_iter().flatten() {
            let mut longer = chain.clone();
            longer.push(earlier.as_str());
            if earlier == UNIT {
                return Some(longer);
            } else if seen.insert(earlier) {
                chains.push_back(longer);
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cycle_through_quorate_counts() {
        let after = [(UNIT, "a network"), ("a", "b"), ("b", "a"), ("consul", UNIT)];
        let mut order = Order::from(after.map(|(unit, all)| (unit.into(), units::items(all))));
        assert_eq!(cycle(&order), None);
        order.insert("network".into(), units::items("b consul"));
        assert_eq!(cycle(&order), Some(vec![UNIT, "network", "consul", UNIT]));
    }
}
