//! Tests of how much memory applying a log entry holds, and which blocking queries it wakes.

use std::sync::mpsc::{Sender, channel};

use super::*;
use crate::encoding::encode;
use crate::state::tests::{session, set};

/// A buffer that sends its name to a channel when it is dropped, so that a test sees when it is
/// freed.
struct Watched(Vec<u8>, &'static str, Sender<&'static str>);

impl AsRef<[u8]> for Watched {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        let _ = self.2.send(self.1);
    }
}

#[test]
fn a_restore_frees_the_old_values_before_it_reads_the_new_ones() {
    let mut saved = State::default();
    saved.apply(1, set("a", "new"));
    let key = Record::Key("a".into(), Entry { value: "new".into(), ..Entry::default() });
    let import = [vec![IMPORT], encode(&key), encode(&Record::End(1))].concat();
    for snapshot in [saved.to_bytes(), import] {
        let (sender, freed) = channel();
        let watched = |bytes, name| Bytes::from_owner(Watched(bytes, name, sender.clone()));
        let mut state = State::default();
        state.apply(1, set("a", watched(vec![1; 100], "value")));
        let part = watched(snapshot, "snapshot");
        state.apply(2, Command::Restore { offset: 0, part, is_last: true });
        assert_eq!(state.keys().get("a").unwrap().value, "new");
        assert_eq!(Vec::from_iter(freed.try_iter()), ["value", "snapshot"]);
    }
}

#[test]
fn a_part_of_a_restore_shares_its_memory_with_the_log() {
    let command = Command::Restore { offset: 300, part: "some bytes".into(), is_last: true };
    let entry = Bytes::from(command.to_bytes());
    let decoded = Command::from_bytes(&entry).unwrap();
    assert_eq!(decoded, command);
    let is_shared = |part: &Bytes| entry.as_ptr_range().contains(&part.as_ptr());
    assert!(matches!(decoded, Command::Restore { part, .. } if is_shared(&part)));
}

#[test]
fn the_anchor_of_a_session_wakes_nobody() {
    let mut state = State::default();
    let id = session(1).id;
    let anchor = locks::Anchor::new(None, 7);
    let (_, changes) = state.apply(1, Command::Own(vec![anchor.write(id)]));
    assert_eq!(locks::Anchor::of(state.own(), id), Some(anchor));
    assert!(changes.is_empty(), "{changes:?}");
}
