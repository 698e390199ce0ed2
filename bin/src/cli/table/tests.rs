//! Tests of the table, and of its description in the documentation.

use super::*;
use crate::compatibility;
use std::collections::BTreeSet;

#[test]
fn names_are_unique_and_commands_sorted() {
    assert!(COMMANDS.is_sorted_by_key(|c| c.name));
    for c in &*COMMANDS {
        let names: BTreeSet<_> = c.flags().map(|f| f.name).collect();
        assert_eq!(names.len(), c.flags().count(), "{}", c.name);
        assert!(names.iter().all(|n| !n.starts_with('-')), "{}", c.name);
    }
}

#[test]
fn the_documented_commands() {
    let (mut works, mut missing) = (BTreeSet::new(), BTreeSet::new());
    for row in compatibility::rows("CLI commands") {
        let names = row.names.into_iter();
        if row.works {
            works.extend(names);
        } else {
            missing.extend(names);
        }
    }
    missing.retain(|name| !name.starts_with("acl ") && !name.starts_with("operator "));
    assert_eq!(works, COMMANDS.iter().map(|spec| spec.name.to_owned()).collect());
    assert_eq!(missing, MISSING.iter().map(ToString::to_string).collect());
}

#[test]
fn the_documented_flags() {
    let specs = COMMANDS.iter().filter(|spec| spec.action != Action::Agent);
    let names = |spec: &'static Spec| spec.flags().map(|f| format!("{} -{}", spec.name, f.name));
    let mut rest: BTreeSet<String> = specs.flat_map(names).collect();
    rest.retain(|name| !name.ends_with(UNTIL_STDIN_ENDS) && !name.ends_with(VIRTUAL_STATUS_FILE));
    for row in compatibility::rows("CLI flags") {
        for name in row.names {
            // A flag without a command belongs to all commands that ask an agent.
            let end = format!(" {name}");
            let before = rest.len();
            rest.retain(|known| {
                *known != name && !(name.starts_with('-') && known.ends_with(&end))
            });
            assert!(rest.len() < before || !row.works, "{name} does not exist, or is repeated");
        }
    }
    assert!(rest.is_empty(), "not in the documentation: {rest:?}");
}
