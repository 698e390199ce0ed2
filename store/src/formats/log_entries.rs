//! The bytes of Raft log entries whose parts are hidden from older servers.
//!
//! `log-entries.txt` has a line for each such part, and for each combination of them. Its lines
//! never change, because such entries are on disks.

use std::fmt::Write as _;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_core::NodeId;

use crate::{
    encoding::encode,
    journal::Author,
    state::{
        ADDS_HOSTS, Anchor, Command, KEEPS_ACLS, KEEPS_HOSTS, Name, Op, Outcome, State, Verb,
        WriteStatus,
        appendix::{self, HAS_APPENDIX},
        external::{ExternalChange, Verdict},
        journal::Stamp,
        raise_floor, set,
        tests::session,
    },
};

const NAME: Name = Name { writer: 0xabc, number: 17, open: 16 };

fn author(accessor: &str) -> Author {
    Author { accessor: accessor.into(), host: "web-1".into(), ..Author::default() }
}

fn stamp(accessor: &str) -> Stamp {
    Stamp::new(1700, &author(accessor)).in_epoch(0xe)
}

fn put() -> Op {
    set("k".into(), "v")
}

fn external() -> ExternalChange {
    ExternalChange { now_ms: 99, ..ExternalChange::default() }
}

/// The commands that a stamp can be added to.
fn stampable_commands() -> Vec<(&'static str, Command)> {
    let keys = Command::Keys;
    let end = |delays| Command::End { sessions: vec![session(b'a').id], delays };
    vec![
        ("no operation", keys(Vec::new())),
        ("keys", keys(vec![put()])),
        ("keys, ID", keys(vec![put(), NAME.to_op("")])),
        ("keys, external", keys(vec![put(), external().to_op()])),
        ("keys, external, ID", keys(vec![put(), external().to_op(), NAME.to_op("")])),
        ("own", Command::Own(vec![put()])),
        ("own, ID with note", Command::Own(vec![put(), NAME.to_op("a/note")])),
        ("undo, ID", keys(vec![put(), Op::undo_mark(812), NAME.to_op("")])),
        ("lock floor", Command::Own(vec![raise_floor(State::default().own(), 1)])),
        ("end", end(Vec::new())),
        ("end, delay", end(vec![("k".into(), 7)])),
    ]
}

/// The last part of a restore, with each combination of flags.
fn restores() -> Vec<(String, Command)> {
    let flags = [
        (KEEPS_ACLS, ", keeps ACLs"),
        (KEEPS_HOSTS, ", keeps hosts"),
        (HAS_APPENDIX, ", appendix"),
        (ADDS_HOSTS, ", adds hosts"),
    ];
    let mut all = Vec::new();
    for combination in 0..16 {
        let mut name = "restore".to_owned();
        let mut offset = 5;
        for (bit, (flag, words)) in flags.into_iter().enumerate() {
            if combination & (1 << bit) != 0 {
                name += words;
                offset |= flag;
            }
        }
        all.push((name, Command::Restore { offset, part: "part".into(), is_last: true }));
    }
    all
}

#[test]
fn the_hidden_parts_of_entries_keep_their_bytes() {
    let mut commands = Vec::new();
    for (name, command) in stampable_commands() {
        let stamped = command.stamped(&stamp("alice")).unwrap();
        commands.push((name.to_owned(), command));
        commands.push((format!("{name}, stamp"), stamped));
    }
    let mut anchored = session(b'a');
    Anchor::new(Some(NodeId::from_bytes([1; 16])), 3).attach(&mut anchored);
    let mut unstampable = restores();
    unstampable.push(("session, anchor".into(), Command::CreateSession(Box::new(anchored))));
    unstampable.push(("expire".into(), Command::Expire(1700)));
    for (name, command) in &unstampable {
        assert_eq!(command.stamped(&stamp("alice")), None, "{name}");
    }
    commands.extend(unstampable);

    let mut text = String::new();
    let mut add = |name: &str, bytes: &[u8]| {
        writeln!(text, "{name}: {}", bytes.escape_ascii()).unwrap();
    };
    for (name, command) in commands {
        let entry = Bytes::from(command.to_bytes());
        add(&format!("{name} (protocol {})", command.since()), &entry);
        assert_eq!(Command::from_bytes(&entry), Some(command), "{name}");
    }
    add("context of a ConfChange", &stamp("alice").to_context());
    add("part with appendix", &appendix::attach(b"part", &external()).concat());
    let (outcome, _) = State::default().apply(1, Command::Keys(vec![external().to_op()]));
    add("outcome with verdict", &encode(&outcome));
    assert!(text == include_str!("log-entries.txt"), "the entries are now:\n{text}");
}

#[test]
fn a_stamp_from_a_client_does_not_count() {
    let forged = Command::Keys(vec![put(), NAME.to_op("")]).stamped(&stamp("victim")).unwrap();
    let mut state = State::default();
    state.apply(1, forged.stamped(&stamp("alice")).unwrap());
    assert_eq!(state.author_of(NAME), Some(author("alice")));
}

#[test]
fn a_blank_write_id_with_a_stamp_uncovers_the_id_before_it() {
    let command = Command::Keys(vec![NAME.to_op(""), Name::default().to_op("")]);
    let mut state = State::default();
    let (outcome, _) = state.apply(1, command.stamped(&stamp("alice")).unwrap());
    assert_eq!(outcome, Outcome::Found(Vec::new()));
    assert_eq!(state.author_of(NAME), Some(author("alice")));
    assert_eq!(state.named().find(Name::default(), 0), WriteStatus::Not);
}

#[test]
fn damaged_external_nodes_refuse_their_transaction() {
    let mut damaged = external().to_op();
    damaged.verb = Verb::Set("?".into(), u64::MAX);
    let mut state = State::default();
    let (outcome, _) = state.apply(1, Command::Keys(vec![put(), damaged, NAME.to_op("")]));
    assert_eq!(outcome, Outcome::Refused(Vec::new()));
    assert_eq!(state.keys().get("k"), None);
    assert!(matches!(state.named().find(NAME, 0), WriteStatus::Done(_)));
}

proptest! {
    #[test]
    fn the_hidden_parts_of_a_transaction_reach_the_state(
        (writer, number) in (1..=u64::MAX, any::<u64>()),
        note in "[^\0]{0,8}",
        accessor in prop::option::of("[a-z/]{0,8}"),
        is_own: bool,
        has_external: bool,
    ) {
        let name = Name { writer, number, open: number };
        let has_external = has_external && !is_own;
        let mut ops = vec![put()];
        if has_external {
            ops.push(external().to_op());
        }
        ops.push(name.to_op(&note));
        let mut command = if is_own { Command::Own(ops) } else { Command::Keys(ops) };
        if let Some(accessor) = &accessor {
            command = command.stamped(&stamp(accessor)).unwrap();
        }

        let mut state = State::default();
        state.apply(1, Command::from_bytes(&command.to_bytes().into()).unwrap());

        prop_assert_eq!(state.author_of(name), accessor.as_deref().map(author));
        let WriteStatus::Done(answered) = state.named().find(name, 0) else { panic!("no ID") };
        prop_assert_eq!(answered.note, if is_own { note } else { String::new() });
        let Some(Outcome::Found(found)) = answered.outcome else { panic!("refused") };
        prop_assert_eq!(found.len(), 1 + usize::from(has_external));
        prop_assert!(!has_external || Verdict::from_found(&found[1]).is_some());
    }
}
