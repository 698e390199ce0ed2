//! Tests of the Raft state machine of one server: deduplication of retried writes, and restores.

use bytes::Bytes;
use store::{
    state::{
        Behavior, Changes, Command, KEEPS_ACLS, Name, Op, Outcome, Servers, Session, SessionId,
        State, Verb, WriteStatus, external::ExternalChange,
    },
    versions::{FORWARDING, NAMES, RELEASED},
};

use super::cluster::op;
use crate::{drill::Checked, keyed::Draws};

fn apply(state: &mut State, command: Command) -> (Outcome, Changes) {
    state.apply(state.index() + 1, command)
}

fn put(key: &str, value: &str) -> Op {
    op(key, Verb::Set(value.to_owned().into(), 0))
}

fn state_after(commands: impl IntoIterator<Item = Command>) -> State {
    let mut state = State::new(Servers::default());
    commands.into_iter().for_each(|command| drop(apply(&mut state, command)));
    state
}

fn whole(saved: &State, offset: u64) -> Command {
    Command::Restore { offset, part: saved.to_bytes().into(), is_last: true }
}

/// Checks that servers keep up to 16 MiB of answers for retried writes. Only writes that an agent
/// may still retry count, and the oldest agents are evicted first.
pub(super) fn remember(draws: &mut Draws) -> Checked {
    let value = |key, size| op(key, Verb::Set(vec![0; size].into(), 0));
    let state = &mut state_after([Command::Keys(vec![value("a", 60_000), value("b", 70_000)])]);
    let write = |state: &mut State, key, name: Name| {
        apply(state, Command::Keys(vec![op(key, Verb::Get), name.to_op("")]));
        name
    };
    let answer = |state: &State, name| match state.named().find(name, 0) {
        WriteStatus::Done(answered) => Some(answered.outcome.is_some()),
        _ => None,
    };
    let mut new = || Name { writer: draws.bits(), number: 1, open: 1 };
    let first = write(state, "a", new());
    let large = write(state, "b", new());
    let busy = new();
    for number in (1..400).chain([400; 400]) {
        write(state, "a", Name { number, open: number, ..busy });
    }
    let answers = [first, large, busy].map(|name| answer(state, name));
    ensure_eq!(answers, [Some(true), Some(false), None], "an old, a large and a closed write");
    let mut names = vec![first];
    for _ in 0..600 {
        names.push(write(state, "a", new()));
        let recent = names[names.len().saturating_sub(100)];
        ensure_eq!(answer(state, recent), Some(true), "a recent one of {} writes", names.len());
    }
    let kept = names.iter().filter(|name| answer(state, **name).is_some()).count();
    ensure!(kept * 60_000 <= 16 << 20, "{kept} answers are kept");
    ensure_eq!(state.named().find(first, 0), WriteStatus::Forgotten, "the oldest write");
    Ok(())
}

/// Checks that each command and snapshot requires the lowest version that supports its contents.
fn need_versions() -> Checked {
    let expire = op("a", Verb::Expire { after_ms: 1, now_ms: 0 });
    let token = |json| Command::Own(vec![put("acl/token/t", json)]);
    for (command, due) in [
        (Command::Keys(vec![put("a", "")]), RELEASED),
        (token("{}"), NAMES - 1),
        (Command::Keys(vec![put("a", ""), expire]), NAMES),
        (token(r#"{"templates": []}"#), NAMES + 1),
    ] {
        let restore = whole(&state_after([command.clone()]), 0);
        ensure_eq!([command.since(), restore.since()], [due; 2], "{command:?} and its snapshot");
    }
    for command in [
        Command::Keys(vec![put("a", ""), ExternalChange::default().to_op()]),
        Command::Own(vec![put("a", ""), put("lock-floor", "")]),
        whole(&State::default(), KEEPS_ACLS),
    ] {
        ensure_eq!(command.since(), FORWARDING, "the version for {command:?}");
    }
    Ok(())
}

/// Checks that a server which has just loaded its snapshot accepts a retried part of a restore only
/// if that cannot apply the restore twice.
fn repeat_parts() -> Checked {
    let part = |offset, is_last| Command::Restore { offset, part: Bytes::from("12345"), is_last };
    let mut state = State::from_bytes(&state_after([]).to_bytes()).ok_or("no snapshot")?;
    ensure_eq!(state.find_part((0, 0, false), 0), WriteStatus::Not, "an empty part");
    ensure!(!apply(&mut state, part(0, false)).1.all, "a first part wakes all queries");
    // Each case has a retried snapshot part as (offset, length, is_last), the Raft index that its
    // sender knew, and whether the part counts as applied (`None`: the server cannot know).
    for (part, known, due) in [
        ((0, 5, false), 0, Some(true)),
        ((0, 9, false), 0, Some(false)),
        ((5, 5, false), 0, Some(false)),
        ((5, 5, true), 0, Some(false)),
        ((7, 5, false), 0, None),
        ((0, 9, true), 0, None),
        ((0, 9, true), 1, Some(false)),
    ] {
        let status = Some(state.find_part(part, known)).filter(|s| *s != WriteStatus::Forgotten);
        ensure_eq!(status.map(|status| status != WriteStatus::Not), due, "the part {part:?}");
    }
    let refused = apply(&mut state, part(5, true));
    ensure_eq!(refused, (Outcome::BadSnapshot, Changes::default()), "a damaged snapshot");
    Ok(())
}

/// Checks that restoring a snapshot from before the ACL bootstrap keeps the cluster's tokens,
/// unless the snapshot has more than the anonymous token.
fn keep_acls() -> Checked {
    let own =
        |keys: &[&str]| state_after([Command::Own(keys.iter().map(|k| put(k, "")).collect())]);
    let before = ["acl-first", "acl/intention/old", "acl/switch/", "acl/token/old", "autopilot"];
    for (saved, token) in [
        (&["acl/intention/new", "acl/token/0"][..], &["acl/token/old"][..]),
        (&["acl/intention/new", "acl/token/0", "acl/token/1"], &["acl/token/0", "acl/token/1"]),
    ] {
        let mut state = own(&before);
        apply(&mut state, whole(&own(saved), KEEPS_ACLS));
        let due =
            [&["acl-first", "acl/intention/new", "acl/switch/"], token, &["autopilot"]].concat();
        ensure_eq!(Vec::from_iter(state.own().tree("").map(|(key, _)| &**key)), due, "{saved:?}");
    }
    Ok(())
}

/// Checks that a restore restarts a lock delay, and that a log entry meant to end the earlier delay
/// does not end the new one.
fn restart_delay(id: SessionId) -> Checked {
    let session = Session {
        id,
        name: String::new(),
        node: "n".into(),
        lock_delay_ns: 1_000_000_000,
        behavior: Behavior::Release,
        ttl: String::new(),
        ttl_ms: 0,
        checks: Vec::new(),
        node_checks: Vec::new(),
        service_checks: Vec::new(),
        create_index: 0,
    };
    let saved = state_after([
        Command::CreateSession(Box::new(session)),
        Command::Keys(vec![op("lock", Verb::Lock("".into(), 0, id))]),
        Command::End { sessions: vec![id], delays: Vec::new() },
    ]);
    let mut state = saved.clone();
    apply(&mut state, whole(&saved, 0));
    for (since, stays) in [(saved.index(), true), (state.index(), false)] {
        apply(
            &mut state,
            Command::End { sessions: Vec::new(), delays: vec![("lock".into(), since)] },
        );
        ensure_eq!(state.sessions().is_delayed("lock"), stays, "a delay after the end of {since}");
    }
    Ok(())
}

/// Checks that snapshots come in parts of the wanted size, and replace only what they should.
pub(super) fn restore(draws: &mut Draws) -> Checked {
    let state = state_after([Command::Keys(vec![put("a", &"x".repeat(50)), put("b", "")])]);
    let size = draws.between(1, 20) as usize;
    let mut parts = Vec::new();
    state.to_parts(size, |part, _| {
        parts.push(part);
        parts.len() < 3
    });
    let bytes = state.to_bytes();
    ensure_eq!(parts, Vec::from_iter(bytes.chunks(size).take(3)), "the first parts");
    need_versions().and(repeat_parts()).and(keep_acls())?;
    restart_delay(SessionId::from_random([0; 16].map(|_| draws.bits() as u8)))
}
