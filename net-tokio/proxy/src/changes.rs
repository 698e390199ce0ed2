//! Encodes the configuration updates that an agent streams to a proxy as JSON Merge Patches (RFC
//! 7396), so that only what has changed is sent.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The agent sends an empty line on a proxy's configuration stream after this long without an
/// update, to show that it is alive.
pub const HEARTBEAT: Duration = Duration::from_secs(20);

/// One line of the configuration stream from an agent to a proxy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Line {
    /// A patch to [`apply`]. The first patch of a stream has the whole state.
    Changes(Value),
    /// Why the agent cannot send the state now. The problem holds until the next `Changes`.
    Problem(String),
}

/// The patch that turns `old` into `new`. A field with `null` counts as absent.
pub fn difference(old: &Value, new: &Value) -> Value {
    let (Value::Object(old), Value::Object(new)) = (old, new) else { return new.clone() };
    let gone = old.keys().filter(|key| !new.contains_key(*key));
    let mut changes: Map<_, _> = gone.map(|key| (key.clone(), Value::Null)).collect();
    for (key, value) in new {
        let before = old.get(key).unwrap_or(&Value::Null);
        if before != value {
            changes.insert(key.clone(), difference(before, value));
        }
    }
    Value::Object(changes)
}

/// Applies a JSON Merge Patch, as made by [`difference`], to `state`.
pub fn apply(state: &mut Value, changes: Value) {
    let Value::Object(changes) = changes else { return *state = changes };
    let mut fields = match state.take() {
        Value::Object(fields) => fields,
        _ => Map::new(),
    };
    for (key, change) in changes {
        match change {
            Value::Null => drop(fields.swap_remove(&key)),
            change => apply(fields.entry(key).or_insert(Value::Null), change),
        }
    }
    *state = Value::Object(fields);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![(0..3).prop_map(Value::from), (0..2).prop_map(|n| json!([n]))];
        leaf.prop_recursive(3, 20, 4, |inner| {
            let fields = prop::collection::btree_map("[a-c]", inner, 0..4);
            fields.prop_map(|fields| Value::Object(fields.into_iter().collect()))
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn the_changes_lead_to_the_new_state(old in value(), new in value()) {
            let mut state = old.clone();
            apply(&mut state, difference(&old, &new));
            prop_assert_eq!(state, new);
        }
    }

    #[test]
    fn one_of_many_instances_is_one_change() {
        let entry = |n: u32| (n.to_string(), json!("proxy"));
        let state = |all: std::ops::Range<u32>| json!({"targets": Map::from_iter(all.map(entry))});
        let want = json!({ "targets": { "0": null, "5000": "proxy" } });
        assert_eq!(difference(&state(0..5000), &state(1..5001)), want);
    }
}
