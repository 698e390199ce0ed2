//! Tests that each hidden part of a command comes out of the log as it went in.

use proptest::{collection::vec, option, prelude::*};

use super::*;
use crate::{journal::Author, state::tests::session};

/// Adds the parts in the order in which the agent and the leader do.
fn to_command(TypedCommand { action, stamp }: TypedCommand) -> Command {
    let to_op = |id: WriteId| id.name.to_op(&id.note);
    let command = match action {
        Action::Keys { mut ops, external, write_id } => {
            if let ExternalPart::Valid(change) = external {
                ops.push(change.to_op());
            }
            ops.extend(write_id.map(to_op));
            Command::Keys(ops)
        }
        Action::Own { mut ops, write_id } => {
            ops.extend(write_id.map(to_op));
            Command::Own(ops)
        }
        Action::End { sessions, delays } => Command::End { sessions, delays },
        Action::CreateSession(session) => Command::CreateSession(session),
        Action::Restore(part) => part.into_command(),
        Action::Expire(now) => Command::Expire(now),
    };
    match stamp {
        StampSource::Carried(stamp) => command.stamped(&stamp).unwrap(),
        _ => command,
    }
}

/// Operations of clients, some of which resemble a hidden part.
fn ops() -> impl Strategy<Value = Vec<Op>> {
    let key = "[a/\0]{1,3}|\0write/1/2|\0stamp/1";
    let verb = prop_oneof![
        Just(Verb::GetTree),
        Just(Verb::Delete),
        Just(Verb::Set("v".into(), EXTERNAL_CHANGE_FLAGS)),
    ];
    vec((key, verb).prop_map(|(key, verb)| Op { key: key.into(), verb }), 0..3)
}

fn write_id() -> impl Strategy<Value = Option<WriteId>> {
    // Agents number their writes from 1, so no real ID is blank.
    let name = (any::<u64>(), 1..=u64::MAX, any::<u64>());
    let name = name.prop_map(|(writer, number, open)| Name { writer, number, open });
    option::of((name, "[aä/\0]{0,6}").prop_map(|(name, note)| WriteId { name, note }))
}

fn stamp() -> impl Strategy<Value = Stamp> {
    (any::<u64>(), "[aä/\0\x1f]{0,6}|\0stamp/1", any::<u64>()).prop_map(|(time, name, epoch)| {
        Stamp::new(time, &Author { name, ..Author::default() }).in_epoch(epoch)
    })
}

fn external_change() -> impl Strategy<Value = ExternalChange> {
    any::<u64>().prop_map(|now_ms| ExternalChange { now_ms, ..ExternalChange::default() })
}

fn restore_part() -> impl Strategy<Value = RestorePart> {
    let flags =
        any::<[bool; 4]>().prop_map(|[keeps_acls, keeps_hosts, adds_hosts, has_appendix]| {
            RestoreFlags { keeps_acls, keeps_hosts, adds_hosts, has_appendix }
        });
    let fields = (0..ADDS_HOSTS, vec(any::<u8>(), 0..4), any::<bool>(), flags);
    fields.prop_map(|(offset, bytes, is_last, flags)| RestorePart {
        offset,
        bytes: bytes.into(),
        is_last,
        flags,
    })
}

fn typed_command() -> impl Strategy<Value = TypedCommand> {
    let external =
        prop_oneof![Just(ExternalPart::Absent), external_change().prop_map(ExternalPart::Valid)];
    let delay = ("a|\0stamp/1".prop_map(Key::from), 1..=u64::MAX);
    let stampable = prop_oneof![
        (ops(), external, write_id()).prop_map(|(ops, external, write_id)| Action::Keys {
            ops,
            external,
            write_id
        }),
        (ops(), write_id()).prop_map(|(ops, write_id)| Action::Own { ops, write_id }),
        vec(delay, 0..3).prop_map(|delays| Action::End { sessions: vec![session(1).id], delays }),
    ];
    let carried = prop_oneof![Just(StampSource::Missing), stamp().prop_map(StampSource::Carried)];
    let preceded = prop_oneof![
        restore_part().prop_map(Action::Restore),
        any::<u8>().prop_map(|n| Action::CreateSession(Box::new(session(n)))),
    ];
    let parts = prop_oneof![
        6 => (stampable, carried),
        2 => (preceded, Just(StampSource::PreviousEntry)),
        1 => any::<u64>().prop_map(|now| (Action::Expire(now), StampSource::Time(now))),
    ];
    parts.prop_map(|(action, stamp)| TypedCommand { action, stamp })
}

proptest! {
    #[test]
    fn a_command_comes_out_of_the_log_with_all_its_parts(typed in typed_command()) {
        let entry = Bytes::from(to_command(typed.clone()).to_bytes());
        let decoded = Command::from_bytes(&entry).map(TypedCommand::decode);
        prop_assert_eq!(decoded, Some(typed));
    }

    #[test]
    fn the_leader_vets_the_external_change_that_servers_apply(
        mut ops in ops(),
        change in external_change(),
        write_id in write_id(),
    ) {
        let position = ops.len();
        ops.push(change.to_op());
        ops.extend(write_id.map(|id| id.name.to_op(&id.note)));
        prop_assert_eq!(ExternalChange::find(&ops), Some((position, change.clone())));
        ops.insert(0, change.to_op());
        prop_assert_eq!(ExternalChange::find(&ops), None);
    }

    #[test]
    fn an_appendix_is_found_wherever_the_parts_are_cut(
        snapshot in vec(any::<u8>(), 0..20),
        change in external_change(),
        part_bytes in 1..40_usize,
    ) {
        let bytes = attach_appendix(&snapshot, &change).concat();
        let parts = bytes.chunks(part_bytes).map(Bytes::copy_from_slice).collect();
        let flags = RestoreFlags { has_appendix: true, ..RestoreFlags::default() };
        let whole = WholeRestore::decode(parts, flags).unwrap();
        prop_assert_eq!(whole.snapshot.concat(), snapshot);
        prop_assert_eq!(whole.external, Some(change));
    }

    #[test]
    fn a_stamp_is_found_at_the_end_of_a_conf_change(stamp in stamp()) {
        let data = [&b"\x10\x01\x18\x02\x22\x20"[..], &stamp.to_context()].concat();
        prop_assert_eq!(Stamp::in_conf_change(&data), Some(stamp));
    }
}
