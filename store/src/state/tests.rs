//! What each command does, and what it leaves as it was.

use bytes::Bytes;

use super::*;
use crate::versions::RELEASED;

pub(crate) fn session(n: u8) -> Session {
    Session {
        id: SessionId::from_random([n; 16]),
        name: String::new(),
        node: "n1".into(),
        lock_delay_ns: 0,
        behavior: Behavior::Release,
        ttl: String::new(),
        ttl_ms: 0,
        checks: Vec::new(),
        node_checks: Vec::new(),
        service_checks: Vec::new(),
        create_index: 0,
    }
}

/// A command that sets the KV key `key` to `value`.
pub(crate) fn set(key: &str, value: impl Into<Bytes>) -> Command {
    let verb = Verb::Set(value.into(), 0);
    Command::Keys(vec![Op { key: key.into(), verb }])
}

/// A state to which tests apply commands at consecutive indexes, from 2 on.
struct Log {
    state: State,
    index: u64,
}

impl Log {
    fn new() -> Self {
        Self { state: State::new(Servers::default()), index: 1 }
    }

    fn apply(&mut self, command: Command) -> (Outcome, Changes) {
        self.index += 1;
        self.state.apply(self.index, command)
    }

    /// Applies a single KV operation, and returns the reason if it is refused.
    fn op(&mut self, key: &str, verb: Verb) -> Result<(), Refused> {
        match self.apply(Command::Keys(vec![Op { key: key.into(), verb }])).0 {
            Outcome::Refused(why) => Err(why[0].1.clone()),
            _ => Ok(()),
        }
    }

    fn set(&mut self, key: &str, value: &str) {
        self.op(key, Verb::Set(text(value), 0)).unwrap();
    }

    fn create(&mut self, session: Session) -> SessionId {
        let id = session.id;
        self.apply(Command::CreateSession(Box::new(session)));
        id
    }

    fn end(&mut self, id: SessionId) -> Changes {
        self.apply(Command::End { sessions: vec![id], delays: Vec::new() }).1
    }

    fn entry(&self, key: &str) -> &Entry {
        self.state.keys().get(key).unwrap()
    }
}

fn text(value: &str) -> Bytes {
    Bytes::copy_from_slice(value.as_bytes())
}

#[test]
fn a_value_changes_only_if_nobody_else_has_changed_it() {
    let mut log = Log::new();
    assert_eq!(log.op("a", Verb::Cas(text("1"), 0, 0)), Ok(()));
    let index = log.index;
    assert_eq!(log.op("a", Verb::Cas(text("2"), 0, 0)), Err(Refused::Stale(index)));
    assert_eq!(log.op("a", Verb::Cas(text("2"), 0, index)), Ok(()));
    assert_eq!(log.op("a", Verb::DeleteCas(index)), Err(Refused::Stale(index + 2)));
    assert_eq!(log.op("a", Verb::DeleteCas(index + 2)), Ok(()));
    assert_eq!(log.op("a", Verb::DeleteCas(7)), Ok(()), "it is gone already");
    // Writing the same value again must not change the key's modify index.
    log.set("b", "x");
    let before = log.entry("b").clone();
    log.set("b", "x");
    assert_eq!(log.entry("b"), &before);
}

#[test]
fn a_transaction_leaves_nothing_behind_if_one_operation_fails() {
    let mut log = Log::new();
    let id = log.create(session(1));
    log.set("a/1", "x");
    log.set("a/2", "x");
    log.op("l", Verb::Lock(text(""), 0, id)).unwrap();
    let before = log.state.keys().tree("").map(|(k, e)| (k.clone(), e.clone())).collect::<Vec<_>>();
    let op = |key: &str, verb| Op { key: key.into(), verb };
    let (outcome, changes) = log.apply(Command::Keys(vec![
        op("new", Verb::Set(text("y"), 0)),
        op("a/", Verb::DeleteTree),
        op("l", Verb::Unlock(text("y"), 0, id)),
        op("none", Verb::Get),
        op("new", Verb::CheckNotExists),
    ]));
    assert_eq!(outcome, Outcome::Refused(vec![(3, Refused::Missing), (4, Refused::Exists)]));
    assert!(changes.is_empty());
    let after = log.state.keys().tree("").map(|(k, e)| (k.clone(), e.clone())).collect::<Vec<_>>();
    assert_eq!(after, before);
    // After the rollback, the session still holds its lock, so ending it releases the key.
    assert_eq!(log.end(id).keys, [Key::from("l")]);
}

#[test]
fn one_session_at_a_time_holds_a_lock() {
    let mut log = Log::new();
    let a = log.create(session(1));
    let b = log.create(session(2));
    let lock = |id| Verb::Lock(text("v"), 0, id);
    let unknown = SessionId::from_random([9; 16]);
    assert_eq!(log.op("l", lock(unknown)), Err(Refused::NoSession(unknown)));
    assert_eq!(log.op("l", lock(a)), Ok(()));
    assert_eq!(log.op("l", lock(a)), Ok(()), "it has it already");
    assert_eq!((log.entry("l").lock_index, log.entry("l").session), (1, Some(a)));
    assert_eq!(log.op("l", lock(b)), Err(Refused::Held));
    assert_eq!(log.op("l", Verb::Unlock(text("v"), 0, b)), Err(Refused::NotHeld(Some(a))));
    assert_eq!(log.op("l", Verb::Set(text("w"), 0)), Ok(()), "locks are advisory");
    assert_eq!(log.entry("l").session, Some(a));
    log.end(a);
    assert_eq!(log.entry("l").session, None);
    assert_eq!(log.op("l", lock(b)), Ok(()));
    assert_eq!(log.entry("l").lock_index, 2);
}

#[test]
fn an_old_lock_index_is_refused_even_after_the_key_was_deleted() {
    let mut log = Log::new();
    let a = log.create(Session { behavior: Behavior::Delete, ..session(1) });
    let b = log.create(session(2));
    log.op("l", Verb::Lock(text(""), 0, a)).unwrap();
    assert_eq!(log.op("l", Verb::CheckLock(1)), Ok(()));
    log.end(a);
    assert_eq!(log.state.keys().get("l"), None);
    assert_eq!(log.op("l", Verb::CheckLock(1)), Err(Refused::LockLost(0)));
    log.op("l", Verb::Lock(text(""), 0, b)).unwrap();
    assert_eq!(log.op("l", Verb::CheckLock(1)), Err(Refused::LockLost(2)));
    assert_eq!(log.op("l", Verb::CheckLock(2)), Ok(()));
}

#[test]
fn a_lost_lock_is_free_only_after_its_delay() {
    let mut log = Log::new();
    let a = log.create(Session { lock_delay_ns: 15_000_000_000, ..session(1) });
    let b = log.create(session(2));
    log.op("l", Verb::Lock(text(""), 0, a)).unwrap();
    log.end(a);
    let since = log.index;
    assert_eq!(log.op("l", Verb::Lock(text(""), 0, b)), Err(Refused::Delayed));
    let end = |since| Command::End { sessions: Vec::new(), delays: vec![("l".into(), since)] };
    log.apply(end(since - 1));
    assert!(log.state.sessions().is_delayed("l"), "that was an earlier delay");
    log.apply(end(since));
    assert_eq!(log.op("l", Verb::Lock(text(""), 0, b)), Ok(()));
}

#[test]
fn an_index_rises_with_each_change_that_a_reader_can_see() {
    let mut log = Log::new();
    log.set("a/1", "x");
    log.set("b/1", "x");
    let keys = |log: &Log| {
        let keys = log.state.keys();
        [
            keys.index_of_tree("a/"),
            keys.index_of_tree(""),
            keys.index_of("a/1"),
            keys.index_of("none"),
        ]
    };
    assert_eq!(keys(&log), [2, 3, 2, 1]);
    log.op("a/1", Verb::Delete).unwrap();
    assert_eq!(keys(&log), [4, 4, 4, 1]);
    // Many later deletions evict the tombstone of `a/1`. The key's index must still not fall.
    for n in 0..10_000 {
        log.set(&format!("c/{n}"), "x");
        log.op(&format!("c/{n}"), Verb::Delete).unwrap();
    }
    let [tree, _, key, _] = keys(&log);
    assert!(tree >= 4 && key >= 4);
    let known = log.state.to_bytes().len();
    assert!(known < 300_000, "{known} bytes for deleted keys");
}

#[test]
fn an_empty_prefix_has_the_index_of_the_last_write_and_waits_at_its_folder() {
    let mut log = Log::new();
    for key in ["config/web/size", "config/gone/a", "config/é"] {
        log.set(key, "x");
    }
    log.op("config/gone/a", Verb::Delete).unwrap();
    log.set("vault/a", "x");
    let last_write = log.state.index();
    log.op("vault/a", Verb::Cas(text("y"), 0, 1)).unwrap_err();
    let restarted = State::from_bytes(&log.state.to_bytes()).unwrap();
    for keys in [log.state.keys(), restarted.keys()] {
        for (prefix, index, watched) in [
            ("config/web/", 2, "config/web/"),
            ("config/w", 2, "config/w"),
            ("config/web,prod/", last_write, "config/"),
            ("config/gone/", last_write, "config/"),
            ("config/è", last_write, "config/"),
            ("other/a/", last_write, ""),
        ] {
            assert_eq!(keys.index_of_listing(prefix), index, "{prefix}");
            assert_eq!(keys.watched_prefix(prefix), watched);
        }
    }
}

#[test]
fn names_end_at_the_separator() {
    let mut log = Log::new();
    ["a/b/c", "a/b/d", "a/e", "ab", "b"].into_iter().for_each(|k| log.set(k, ""));
    let names = |prefix: &str, separator: &str| match log
        .state
        .answer(&Query::Names(prefix.into(), separator.into()))
    {
        Answer::Names(names) => names.join(" "),
        other => panic!("{other:?}"),
    };
    assert_eq!(names("", "/"), "a/ ab b");
    assert_eq!(names("a/", "/"), "a/b/ a/e");
    assert_eq!(names("a/", ""), "a/b/c a/b/d a/e");
    assert_eq!(names("a/b", "/"), "a/b/");
}

#[test]
fn a_snapshot_replaces_everything_and_no_lock_gets_an_old_number() {
    let mut log = Log::new();
    let a = log.create(session(1));
    log.set("kept", "old");
    log.op("l", Verb::Lock(text(""), 0, a)).unwrap();
    let snapshot = log.state.to_bytes();
    assert_eq!(State::from_bytes(&snapshot).as_ref(), Some(&log.state));
    log.set("kept", "new");
    log.set("later", "x");
    let b = log.create(session(2));
    log.end(a);
    log.op("l", Verb::Lock(text(""), 0, b)).unwrap();
    let parts: Vec<&[u8]> = snapshot.chunks(50).collect();
    for (n, part) in parts.iter().enumerate() {
        let offset = n as u64 * 50;
        let is_last = n + 1 == parts.len();
        let part = Bytes::copy_from_slice(part);
        let (outcome, changes) = log.apply(Command::Restore { offset, part, is_last });
        assert_eq!((outcome, changes.all), (Outcome::Done, is_last));
    }
    assert_eq!(log.entry("kept").value, "old");
    assert_eq!(log.entry("kept").modify_index, log.index);
    assert_eq!(log.state.keys().get("later"), None);
    assert_eq!((log.entry("l").session, log.entry("l").lock_index), (Some(a), 3));
    let part = Command::Restore { offset: 7, part: text("x"), is_last: true };
    assert_eq!(log.apply(part).0, Outcome::BadSnapshot);
    // A truncated snapshot is refused and changes nothing.
    let part = Bytes::copy_from_slice(&snapshot[..snapshot.len() - 1]);
    let part = Command::Restore { offset: 0, part, is_last: true };
    assert_eq!(log.apply(part).0, Outcome::BadSnapshot);
    assert_eq!(log.entry("kept").value, "old");
}

#[test]
fn snapshots_for_clients_bring_tokens_back() {
    let mut log = Log::new();
    let own = |log: &mut Log, key: &str, verb| {
        log.apply(Command::Own(vec![Op { key: key.into(), verb }]));
    };
    let set = |value| Verb::Set(text(value), 0);
    for key in ["acl/token/a", "acl/switch/", "certificates"] {
        own(&mut log, key, set("old"));
    }
    let snapshot = log.state.public().to_bytes();
    own(&mut log, "acl/token/a", Verb::Delete);
    for key in ["acl/token/b", "acl/switch/", "certificates"] {
        own(&mut log, key, set("new"));
    }
    let restore =
        |snapshot: Vec<u8>| Command::Restore { offset: 0, part: snapshot.into(), is_last: true };
    assert_eq!(restore(snapshot.clone()).since(), 3, "version 0.2 cannot read it");
    let (outcome, changes) = log.apply(restore(snapshot));
    assert_eq!(outcome, Outcome::Done);
    assert_eq!(changes.own, ["acl/token/b", "acl/token/a"].map(Key::from));
    let all = |log: &Log| -> Vec<(Key, Bytes)> {
        log.state.own().tree("").map(|(key, entry)| (key.clone(), entry.value.clone())).collect()
    };
    let want = [("acl/switch/", "new"), ("acl/token/a", "old"), ("certificates", "new")];
    assert_eq!(all(&log), want.map(|(key, value)| (key.into(), text(value))));
    // A snapshot of a cluster without ACLs leaves the internal records as they are.
    let before = all(&log);
    let plain = Log::new().state.public().to_bytes();
    assert_eq!(restore(plain.clone()).since(), RELEASED);
    assert_eq!(log.apply(restore(plain)).0, Outcome::Done);
    assert_eq!(all(&log), before);
}

#[test]
fn the_highest_lock_index_in_a_snapshot_does_not_wrap_around() {
    let entry = Entry { lock_index: u64::MAX, ..Entry::default() };
    let mut log = Log::new();
    log.state.keys.put("a".into(), entry);
    let part = log.state.to_bytes().into();
    assert_eq!(log.apply(Command::Restore { offset: 0, part, is_last: true }).0, Outcome::Done);
    let id = log.create(session(1));
    assert_eq!(log.op("a", Verb::Lock(text("v"), 0, id)), Ok(()));
    assert_eq!(log.entry("a").lock_index, u64::MAX);
}

#[test]
fn a_snapshot_from_before_the_bootstrap_leaves_the_acls() {
    let with = |keys: &str| {
        let mut log = Log::new();
        let ops =
            keys.split(' ').map(|key| Op { key: key.into(), verb: Verb::Set("{}".into(), 0) });
        log.apply(Command::Own(ops.collect()));
        log
    };
    for (saved, left) in [
        (
            "acl/intention/new acl/token/anonymous",
            "acl-first acl/host/a acl/intention/new acl/token/a",
        ),
        ("acl/token/anonymous acl/token/b", "acl-first acl/token/anonymous acl/token/b"),
    ] {
        let mut log = with("acl-first acl/host/a acl/intention/old acl/token/a");
        assert!(!State::lacks_acls([log.state.to_bytes().into()].into_iter(), false));
        let part = Bytes::from(with(saved).state.to_bytes());
        assert!(State::lacks_acls([part.clone()].into_iter(), false));
        let in_secondary = State::lacks_acls([part.clone()].into_iter(), true);
        assert_eq!(in_secondary, !saved.contains("token/b"));
        let bytes = Command::Restore { offset: KEEPS_ACLS, part, is_last: true }.to_bytes();
        assert_eq!(bytes[0], 2, "version 0.5 stops at it");
        let restore = Command::from_bytes(&bytes.into()).unwrap();
        assert_eq!((restore.since(), log.apply(restore).0), (6, Outcome::Done));
        assert_eq!(Vec::from_iter(log.state.own().tree("").map(|(key, _)| &**key)).join(" "), left);
    }
}

#[test]
fn lock_indexes_go_on_above_the_floor_which_older_servers_cannot_skip() {
    let mut log = Log::new();
    let id = log.create(session(1));
    log.op("held", Verb::Lock(text(""), 0, id)).unwrap();
    for now_ms in [7, 3] {
        let raise = Command::Own(vec![raise_floor(log.state.own(), now_ms)]);
        assert_eq!((raise.since(), raise.to_bytes()[0]), (crate::versions::FORWARDING, 2));
        log.apply(Command::from_bytes(&raise.to_bytes().into()).unwrap());
    }
    let all = log.state.to_bytes();
    let saved = log.state.public().to_bytes();
    assert_eq!((all[0], saved[0]), (snapshot_format::WITH_NEW_RULES, snapshot_format::FORMAT));
    log.state = State::from_bytes(&all).unwrap();
    log.set("plain", "");
    ["held", "new"].iter().for_each(|key| log.op(key, Verb::Lock(text(""), 0, id)).unwrap());
    assert_eq!(["held", "new", "plain"].map(|key| log.entry(key).lock_index), [1, 7001, 0]);
}

#[test]
fn no_command_or_query_unpacks_the_keys() {
    let mut log = Log::new();
    let holder = log.create(session(1));
    let stamp = journal::Stamp::new(1, &crate::journal::Author::default());
    for n in 0..200 {
        log.apply(set(&format!("a/{n}"), "value").stamped(&stamp).unwrap());
    }
    let key = Key::from("a/1");
    let verbs = [
        Verb::Get,
        Verb::GetTree,
        Verb::CheckNotExists,
        Verb::Lock(text("held"), 0, holder),
        Verb::Expire { after_ms: 1, now_ms: 1 },
        Verb::DeleteCas(1),
        Verb::DeleteTree,
    ];
    let restore = Command::Restore { offset: 0, part: log.state.to_bytes().into(), is_last: true };
    let on_key = |verb| Command::Keys(vec![Op { key: key.clone(), verb }]);
    let end = Command::End { sessions: vec![holder], delays: Vec::new() };
    for command in verbs.map(on_key).into_iter().chain([end, Command::Expire(9), restore]) {
        log.state.cost(&command, 1000);
        log.apply(command);
        let names = Query::Names("a/".into(), "/".into());
        for query in [Query::Key("a/2".into()), Query::Tree("a/".into()), names, Query::Snapshot] {
            log.state.cost_of_query(&query, 1000);
            log.state.index_of(&log.state.waking_topic(&query));
            log.state.answer(&query);
        }
        assert_eq!(log.state.keys().unpacked_pages(), 0);
    }
    log.entry("a/2");
    assert_eq!(log.state.keys().unpacked_pages(), 1);
}
