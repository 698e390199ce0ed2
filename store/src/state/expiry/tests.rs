//! Which writes set, keep and remove the TTL of a key.

use bytes::Bytes;

use crate::{
    state::{
        Behavior, Changes, Command, Op, Outcome, Refused, Servers, Session, State, Verb,
        tests::{session, set},
    },
    versions::{NAMES, RELEASED},
};

fn apply(state: &mut State, command: Command) -> (Outcome, Changes) {
    state.apply(state.index() + 1, command)
}

fn ops(key: &str, verbs: impl IntoIterator<Item = Verb>) -> Command {
    Command::Keys(verbs.into_iter().map(|verb| Op { key: key.into(), verb }).collect())
}

fn value() -> Verb {
    Verb::Set("v".into(), 0)
}

const fn until(end: u64) -> Verb {
    Verb::Expire { after_ms: end - 1000, now_ms: 1000 }
}

/// A state in which `a` expires at 5000.
fn state() -> State {
    let mut state = State::new(Servers::default());
    apply(&mut state, ops("a", [value(), until(5000)]));
    state
}

#[test]
fn a_key_is_deleted_when_its_time_is_over_and_not_before() {
    let mut state = state();
    apply(&mut state, set("b", "stays"));
    assert!(apply(&mut state, Command::Expire(4999)).1.is_empty());
    assert_eq!(apply(&mut state, Command::Expire(5000)).1.keys, ["a".into()]);
    assert_eq!((state.keys().len(), state.keys().index_of("a")), (1, state.index()));
    assert!(state.keys().expiry().is_empty());
}

#[test]
fn the_same_value_with_a_new_time_wakes_nobody() {
    let mut state = state();
    assert!(apply(&mut state, ops("a", [value(), until(9000)])).1.is_empty());
    // An expiry that the leader had proposed for the old deadline must not delete the key.
    apply(&mut state, Command::Expire(5000));
    assert_eq!((state.keys().expiry().of("a"), state.keys().index_of("a")), (Some(9000), 2));
}

#[test]
fn writes_and_deletions_remove_the_time() {
    let cas = Verb::Cas("w".into(), 0, 2);
    for verb in [value(), cas, Verb::Delete, Verb::DeleteCas(2)] {
        let mut state = state();
        apply(&mut state, ops("a", [until(6000), verb.clone()]));
        assert!(state.keys().expiry().is_empty(), "{verb:?}");
    }
    let mut state = state();
    apply(&mut state, ops("", [Verb::DeleteTree]));
    assert!(state.keys().expiry().is_empty());
}

#[test]
fn what_is_refused_leaves_the_time_as_it_was() {
    let mut state = state();
    apply(&mut state, ops("a", [Verb::Cas("w".into(), 0, 1), until(9000)]));
    apply(&mut state, ops("a", [Verb::Delete, Verb::Get]));
    assert_eq!(state.keys().expiry().of("a"), Some(5000));
    let missing = apply(&mut state, ops("b", [until(9000)])).0;
    assert_eq!(missing, Outcome::Refused(vec![(0, Refused::Missing)]));
}

#[test]
fn the_end_of_a_session_keeps_the_time_of_a_key_that_stays() {
    for (behavior, end) in [(Behavior::Release, Some(7000)), (Behavior::Delete, None)] {
        let mut state = state();
        let session = Session { behavior, ..session(1) };
        let id = session.id;
        apply(&mut state, Command::CreateSession(Box::new(session)));
        apply(&mut state, ops("a", [Verb::Lock("v".into(), 0, id), until(7000)]));
        apply(&mut state, Command::End { sessions: vec![id], delays: Vec::new() });
        assert_eq!(state.keys().expiry().of("a"), end);
    }
}

#[test]
fn snapshots_have_the_times_and_only_then_need_new_servers() {
    let mut state = state();
    let bytes = Bytes::from(state.to_bytes());
    assert_eq!(State::from_bytes(&bytes).as_ref(), Some(&state));
    let restore = |part| Command::Restore { offset: 0, part, is_last: true };
    assert_eq!(restore(bytes.clone()).since(), NAMES);
    let mut other = State::new(Servers::default());
    apply(&mut other, ops("b", [value(), until(6000)]));
    assert_eq!(apply(&mut other, restore(bytes)).0, Outcome::Done);
    assert_eq!(other.keys().expiry(), state.keys().expiry());
    apply(&mut state, Command::Expire(5000));
    assert_eq!(restore(state.to_bytes().into()).since(), RELEASED);
}

#[test]
fn many_keys_expire_in_several_steps() {
    let mut state = state();
    for n in 0..5000 {
        apply(&mut state, ops(&format!("k{n}"), [value(), until(5000)]));
    }
    let mut step = || apply(&mut state, Command::Expire(5000)).1.keys.len();
    assert_eq!([step(), step(), step()], [4096, 905, 0]);
}
