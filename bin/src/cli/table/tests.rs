//! Tests of the table of commands and flags.

use super::*;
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
