//! Tests of the journal's limits, of what it keeps of records, and of upgrades and downgrades.

use super::NOW;
use crate::{
    access::Who,
    encoding::encode,
    journal::{Action, Author, Cursor, Entry, Keys, Place, Selection},
    manage::{journal::record_snapshot, journal_page, operation::Step},
    state::{
        Command, Name, Op, Servers, State, Verb,
        journal::{
            Direction, KINDS, Kind, Stamp,
            records::{PURGE, SAVED_SNAPSHOT, SETTINGS},
        },
        own::ADDRESS_GUARD,
        set,
    },
};

const KV_BYTES: u64 = 1 << 20;
const DAY_MS: u64 = 86_400_000;

fn put(key: &str, value: &str) -> Command {
    Command::Keys(vec![set(key.into(), value.to_owned())])
}

fn own(key: &str, value: &str) -> Command {
    Command::Own(vec![set(key.into(), value.to_owned())])
}

fn write_at(state: &mut State, time: u64, accessor: &str, command: Command) {
    let stamp = Stamp::new(time, &Author { accessor: accessor.into(), ..Author::default() });
    state.apply(state.index() + 1, command.stamped(&stamp).unwrap());
}

fn write(state: &mut State, accessor: &str, command: Command) {
    write_at(state, NOW, accessor, command);
}

fn small_journal() -> State {
    let mut state = State::new(Servers::default());
    let settings = format!(r#"{{"KeepValues": true, "KVBytes": {KV_BYTES}}}"#);
    write(&mut state, "admin", own(SETTINGS, &settings));
    state
}

/// All entries, the newest first.
fn all(state: &State) -> Vec<Entry> {
    let mut selection = Selection { has_values: true, ..Selection::default() };
    let mut entries = Vec::new();
    loop {
        let page = journal_page(state, &Who::unrestricted(), &selection);
        entries.extend(page.entries);
        if page.older.is_none() {
            return entries;
        }
        selection.before = page.older;
    }
}

fn has_gap(state: &State, after: Cursor, prefix: &str) -> bool {
    let keys = Some(Keys::Prefix(prefix.into()));
    let selection = Selection { after: Some(after), keys, ..Selection::default() };
    journal_page(state, &Who::unrestricted(), &selection).gap
}

#[test]
fn each_kind_has_its_own_row() {
    assert!(KINDS.iter().enumerate().all(|(number, (kind, ..))| *kind as usize == number));
}

#[test]
fn each_saved_snapshot_has_an_entry_that_version_0_7_can_read() {
    let mut state = small_journal();
    for accessor in ["ann", "bob"] {
        let Ok(Step::Done(ops, _)) = record_snapshot() else { panic!("nothing to write") };
        write(&mut state, accessor, Command::Own(ops));
    }
    let entries = all(&state);
    assert_eq!(entries[0].text, "a snapshot was saved by token bob");
    assert_eq!(entries[1].text, "a snapshot was saved by token ann");
    assert!(entries[..2].iter().all(|e| e.kind == "snapshot" && e.action == Action::Created));
    assert!(State::from_bytes(&state.to_bytes()).unwrap() == state);
    assert!(state.public().own().get(SAVED_SNAPSHOT).is_none());

    let mut writes = state.journal().writes(None, Place::end_of(0), Direction::Forward);
    let saved = writes.find(|write| write.changes[0].kind == Kind::Snapshot).unwrap();
    assert!(encode(&saved.changes[0]).starts_with(&encode(&Kind::Other)));
}

#[test]
fn a_busy_token_displaces_neither_others_nor_its_own_first_change() {
    let mut state = small_journal();
    write(&mut state, "busy", put("tracks", "x"));
    for n in 0..10_000 {
        write(&mut state, "busy", put("vault/lock", &format!("{n:500}")));
        if n == 5000 {
            write(&mut state, "ann", put("app/port", "80"));
        }
        assert!(state.journal().bytes() <= KV_BYTES);
    }
    let others = all(&state).into_iter().map(|e| e.name).filter(|name| name != "vault/lock");
    assert_eq!(Vec::from_iter(others), ["app/port", "tracks", "the journal"]);
    assert!(has_gap(&state, Cursor::at(3), "vault/") && !has_gap(&state, Cursor::at(3), "tracks"));
    assert!(State::from_bytes(&state.to_bytes()).unwrap() == state);
    assert!(all(&State::from_bytes(&state.public().to_bytes()).unwrap()).is_empty());
}

#[test]
fn a_write_that_does_not_fit_loses_its_values_and_then_its_keys() {
    for (count, action, is_gap) in [(1500, Action::Deleted, false), (3000, Action::Bulk, true)] {
        let mut state = small_journal();
        (0..count).for_each(|n| write(&mut state, "a", put(&format!("é/{n}"), &"x".repeat(500))));
        let before = Cursor::at(state.index());
        let deletion = Op { key: "é".into(), verb: Verb::DeleteTree };
        write(&mut state, "a", Command::Keys(vec![deletion]));
        let entries = Vec::from_iter(all(&state).into_iter().filter(|e| e.id == state.index()));
        assert_eq!(entries.len(), if is_gap { 1 } else { count });
        assert!(
            entries.iter().all(|e| e.action == action && e.name.starts_with("é/") && !e.undoable)
        );
        assert_eq!(has_gap(&state, before, "é/1"), is_gap);
    }
}

#[test]
fn entries_expire_after_30_days_but_not_by_one_step_of_the_clock() {
    let mut state = small_journal();
    let later = NOW + 1000 * DAY_MS;
    for day in 0..30 {
        assert_eq!(all(&state).len(), 1, "{day}");
        assert!(state.journal().is_idle(later + day * DAY_MS + 1));
        write_at(&mut state, later + day * DAY_MS, "", Command::Keys(Vec::new()));
    }
    assert_eq!(state.journal().bytes(), 0);
}

#[test]
fn unknown_fields_and_kinds_of_records_stay_out() {
    let mut state = small_journal();
    let record = r#"{"secret": "S3", "key": "S3", "config": "S3", "Token": "S3", "future": "S3"}"#;
    let known = "token policy role method binding query host invitation authority ca acme";
    let keys = known.split(' ').map(|kind| format!("acl/{kind}/id"));
    for key in keys.chain(["authority/1", "migration/record", "future/S3"].map(String::from)) {
        write(&mut state, "a", own(&key, record));
        assert_eq!(all(&state)[0].id, state.index(), "{key}");
        assert!(!encode(state.journal()).windows(2).any(|bytes| bytes == b"S3"), "{key}");
    }
}

#[test]
fn an_upgraded_cluster_keeps_no_values_until_its_operator_asks() {
    let mut state = State::new(Servers::default());
    state.apply(2, put("a", "first"));
    write(&mut state, "a", put("a", "second"));
    assert!(has_gap(&state, Cursor::at(1), "") && !has_gap(&state, Cursor::at(2), ""));
    write(&mut state, "a", own(SETTINGS, r#"{"KeepValues": true}"#));
    write(&mut state, "a", put("a", "third"));
    let old = all(&state).into_iter().filter_map(|entry| entry.before?.bytes());
    assert_eq!(Vec::from_iter(old), [b"second"]);
}

#[test]
fn what_an_older_version_or_a_recovery_has_changed_is_a_gap() {
    let mut state = small_journal();
    write(&mut state, "a", put("a", "1"));
    let cursor = all(&state)[0].cursor;
    assert!(!has_gap(&state, cursor, "") && has_gap(&state, Cursor::at(99), ""));
    // An older version advances the snapshot's index, its second byte, but not the journal.
    let mut snapshot = state.to_bytes();
    snapshot[1] += 1;
    assert!(has_gap(&State::from_bytes(&snapshot).unwrap(), cursor, ""));
    let mut recovered = state.clone();
    recovered.continue_alone(9, quorate_core::NodeId::from_random([1; 16]), 1, None);
    assert!(has_gap(&recovered, cursor, "quiet"));
    state.apply(9, put("a", "by an older leader"));
    assert!(has_gap(&state, cursor, ""));
}

#[test]
fn an_agent_cannot_choose_the_author() {
    let mut state = small_journal();
    let id = Name { writer: 1, number: 1, open: 1 }.to_op("");
    let forged = Stamp::new(1, &Author { accessor: "victim".into(), ..Author::default() });
    let command = Command::Keys(vec![set("a".into(), "1"), id]).stamped(&forged).unwrap();
    write(&mut state, "real\x1fname", command);
    assert_eq!(all(&state)[0].author, Author { accessor: "real name".into(), ..Author::default() });
}

#[test]
fn a_virtual_ip_has_an_entry_and_its_guard_has_none() {
    let mut state = small_journal();
    write(&mut state, "", own("acl/address/db", r#""240.0.0.7""#));
    write(&mut state, "", own(&format!("acl/address/{ADDRESS_GUARD}7"), r#"["db"]"#));
    let entry = all(&state).remove(0);
    assert_eq!(entry.text, "the virtual IP of db was created");
    assert_eq!(entry.after.unwrap().bytes().unwrap(), b"address: 240.0.0.7\n");
}

#[test]
fn the_search_for_a_gap_gives_up_at_its_limit() {
    let mut state = small_journal();
    (0..3).for_each(|n| write(&mut state, "", put(&format!("a/{n}"), "")));
    let is_quiet = |index, limit| state.keys().is_quiet_after("a/", index, limit);
    assert_eq!([is_quiet(5, 3), is_quiet(4, 3), is_quiet(5, 2)], [true, false, false]);
}

#[test]
fn many_busy_tokens_do_not_displace_a_rare_change_either() {
    let mut state = small_journal();
    write(&mut state, "ann", put("app/port", "80"));
    for n in 0..10_000 {
        write(&mut state, &format!("busy-{}", n % 30), put("lock", &n.to_string()));
    }
    assert!(all(&state).iter().any(|entry| entry.name == "app/port"));
}

#[test]
fn a_purge_of_a_write_leaves_its_value_in_no_later_entry() {
    let mut state = small_journal();
    for (key, value) in [("a", "S3"), ("a", "corrected"), ("b", "S4")] {
        write(&mut state, "a", put(key, value));
    }
    write(&mut state, "a", own(PURGE, r#"{"Write": 3}"#));
    let has = |value: &[u8]| encode(state.journal()).windows(2).any(|bytes| bytes == value);
    assert!(!has(b"S3") && has(b"S4"));
}

#[test]
fn two_clocks_that_take_turns_expire_nothing() {
    for difference in [DAY_MS / 2, 3 * DAY_MS / 2, 3650 * DAY_MS] {
        let mut state = small_journal();
        for n in 0..200 {
            write_at(&mut state, NOW + n % 2 * difference, "", Command::Keys(Vec::new()));
        }
        assert_eq!(all(&state).len(), 1, "{difference}");
    }
}

#[test]
fn a_server_that_begins_its_journal_late_accepts_the_cursors_of_the_others() {
    let mut leader = State::new(Servers::default());
    let mut late = leader.clone();
    write(&mut leader, "a", put("a", "1"));
    let missed = Cursor { epoch: leader.journal().epoch(), ..Cursor::at(1) };
    let seen = Cursor { epoch: missed.epoch, ..Cursor::at(leader.index()) };
    // Version 0.6 does not see the stamp.
    late.apply(leader.index(), put("a", "1"));
    let stamp = Stamp::new(NOW + 1, &Author::default()).in_epoch(leader.journal().epoch());
    for state in [&mut leader, &mut late] {
        state.apply(state.index() + 1, put("a", "2").stamped(&stamp).unwrap());
    }
    assert!(!has_gap(&late, seen, ""));
    assert!(!has_gap(&leader, all(&late)[0].cursor, ""));
    assert!(has_gap(&late, missed, "") && !has_gap(&leader, missed, ""));
}

#[test]
fn the_bookkeeping_of_an_older_leader_is_no_gap() {
    let mut state = small_journal();
    let selection = Selection { after: Some(all(&state)[0].cursor), ..Selection::default() };
    for (key, is_gap) in [("acl/pair/a", false), ("acl/policy/a", true)] {
        state.apply(state.index() + 1, own(key, "{}"));
        assert_eq!(journal_page(&state, &Who::unrestricted(), &selection).gap, is_gap, "{key}");
    }
}

#[test]
fn a_saved_snapshot_has_the_settings_unless_they_are_invalid_or_its_only_record() {
    let keeps =
        |state: &State| State::has_kept_values([state.public().to_bytes().into()].into_iter());
    let mut state = small_journal();
    assert!(state.public().own().is_empty());
    write(&mut state, "admin", own("acl/policy/a", "{}"));
    assert!(keeps(&state));
    write(&mut state, "admin", own(SETTINGS, r#"{"KeepValues": true, "KVBytes": 999999999999}"#));
    assert!(!keeps(&state));
}
