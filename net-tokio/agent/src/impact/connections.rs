//! Finds the observed mesh connections that a change of intentions would deny.

use std::collections::BTreeMap;

use quorate_catalog::doctor::listed;
use quorate_host::clock::since_epoch;
use serde::{Deserialize, Serialize};
use store::{
    access::{Access, AclState, Kind, Who},
    intentions::ALL,
    names,
    pairs::{DAYS, Pair},
};

/// A planned write or deletion of an intention.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct IntentionEdit {
    /// The service that connects, or `*`.
    pub source_name: String,
    /// The service that it connects to, or `*`.
    pub destination_name: String,
    /// `allow` or `deny`. `None` for a deletion.
    pub action: Option<String>,
}

/// Whether `who` may read both ends of a connection.
pub(super) fn is_visible(who: &Who, pair: &Pair<'_>) -> bool {
    [pair.source, pair.destination].into_iter().all(|name| match names::host_of(name) {
        Some(node) => who.may(Kind::Node, node, Access::Read),
        None => who.may(Kind::Service, name, Access::Read),
    })
}

/// The warning for deleting all intentions of the destination `replaced`, and then making `edits`.
pub(super) fn cut_off(
    acls: &AclState,
    who: &Who,
    replaced: Option<&str>,
    edits: &[IntentionEdit],
) -> Option<String> {
    let edited = BTreeMap::from_iter(edits.iter().map(|edit| {
        let ends =
            [&edit.source_name, &edit.destination_name].map(|name| name.to_ascii_lowercase());
        (ends, edit.action.as_ref().map(|action| action == "allow"))
    }));
    let verdict = |[source, destination]: [&str; 2]| match edited
        .get(&[source.to_owned(), destination.to_owned()])
    {
        Some(verdict) => *verdict,
        None if replaced.is_some_and(|name| names::same(name, destination)) => None,
        None => acls.intentions().exact(source, destination).map(|rule| rule.allows),
    };
    let is_cut_off = |pair: &Pair<'_>| {
        let Pair { source, destination, .. } = *pair;
        let by_precedence = [[source, destination], [ALL, destination], [source, ALL], [ALL, ALL]];
        let decided = by_precedence.into_iter().find_map(verdict);
        !decided.unwrap_or(acls.connects_by_default()) && acls.may_connect(source, destination)
    };
    let used = acls.pairs().iter(since_epoch().as_secs()).filter(|pair| {
        pair.times.allowed > 0
            && who.may(Kind::Intention, pair.destination, Access::Read)
            && is_visible(who, pair)
    });
    let lost =
        listed(used.filter(is_cut_off).map(|p| format!("{} => {}", p.source, p.destination)));
    if lost.is_empty() {
        return None;
    }
    Some(format!("This denies connections that were made in the last {DAYS} days: {lost}."))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const ENDS: [[&str; 2]; 4] = [["Web", "db"], [ALL, "DB"], ["web", ALL], [ALL, ALL]];
    const ACTIONS: [Option<&str>; 3] = [None, Some("allow"), Some("deny")];

    /// A state in which `web` has connected to `db`, with these actions for [`ENDS`].
    fn state(actions: [Option<&str>; 4], default: bool) -> AclState {
        let mut acls = AclState::new("dc1");
        acls.set_default_for_connections(Some(default));
        let times = json!({"allowed": since_epoch().as_secs()}).to_string();
        acls.set(r#"acl/pair/["web","db"]"#, times.as_bytes());
        for (id, ([source, destination], action)) in ENDS.into_iter().zip(actions).enumerate() {
            let Some(action) = action else { continue };
            let rule =
                json!({"source": source, "destination": destination, "allows": action == "allow"});
            acls.set(&format!("acl/intention/{id}"), rule.to_string().as_bytes());
        }
        acls
    }

    #[test]
    fn the_prediction_matches_the_effect_of_every_edit() {
        for number in 0..2 * 81 {
            let default = number >= 81;
            let before = [1, 3, 9, 27].map(|digit| ACTIONS[number / digit % 3]);
            let acls = state(before, default);
            for (place, action) in (0..4).flat_map(|place| ACTIONS.map(|action| (place, action))) {
                for replaced in [None, Some("db")] {
                    let mut after = before;
                    if replaced.is_some() {
                        after[..2].fill(None);
                    }
                    after[place] = action;
                    let stays = state(after, default).may_connect("web", "db");
                    let [source_name, destination_name] = ENDS[place].map(String::from);
                    let action = action.map(String::from);
                    let edits = [IntentionEdit { source_name, destination_name, action }];
                    let warns = cut_off(&acls, &Who::unrestricted(), replaced, &edits).is_some();
                    assert_eq!(
                        warns,
                        acls.may_connect("web", "db") && !stays,
                        "{before:?} {after:?}"
                    );
                    assert_eq!(cut_off(&acls, &Who::default(), replaced, &edits), None);
                }
            }
        }
    }
}
