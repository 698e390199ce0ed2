//! Tests of external nodes in the log.

use super::*;
use crate::{
    state::{Command, Outcome, Servers, State, appendix},
    versions::{FORWARDING, OWN, WHOLE_RESTORES},
};

const NODE: RecordKind = RecordKind::NODE;
const SERVICE: RecordKind = RecordKind::SERVICE;
const CHECK: RecordKind = RecordKind::CHECK;

fn key(kind: RecordKind, id: &str) -> RecordKey {
    RecordKey::new(kind, &id.replace('/', "\0")).unwrap()
}

/// A write of a record. `reference` is the node ID of a node, or the service ID of a check.
fn set(kind: RecordKind, id: &str, reference: &str) -> catalog::Entry {
    (key(kind, id), Body::new(encode(&("name", reference))).ok())
}

struct Log(State);

impl Log {
    fn new(writes: Vec<catalog::Entry>) -> Self {
        let mut log = Self(State::new(Servers::default()));
        log.run(&log.change(writes));
        log
    }

    /// A change with `writes`, as an agent with up-to-date copies of these records would send it.
    fn change(&self, writes: Vec<catalog::Entry>) -> ExternalChange {
        let seen = writes.iter().map(|(key, _)| stored(self.0.own(), key)).collect();
        ExternalChange { seen, writes, ..ExternalChange::default() }
    }

    fn apply(&mut self, command: &Command) -> Outcome {
        let read = Command::from_bytes(&command.to_bytes().into()).unwrap();
        self.0.apply(self.0.index() + 1, read).0
    }

    fn run(&mut self, change: &ExternalChange) -> Verdict {
        let (ops, verdict) = plan(self.0.own(), change);
        let command = Command::Own(ops);
        assert_eq!(command.since(), OWN, "older servers apply it");
        assert!(matches!(self.apply(&command), Outcome::Found(_)));
        verdict
    }

    fn live(&self) -> Vec<String> {
        let all = page(self.0.own(), None).into_iter().filter(|r| r.body.is_some());
        all.map(|r| r.key.id().replace('\0', "/")).collect()
    }
}

#[test]
fn a_write_from_an_outdated_copy_gets_the_current_record() {
    let mut log = Log::new(vec![set(NODE, "a", "")]);
    let [first, second] = ["1", "2"].map(|id| log.change(vec![set(NODE, "a", id)]));
    assert!(matches!(log.run(&first), Verdict::Written(n, _) if n > first.seen[0].number));
    assert_eq!(log.run(&second), Verdict::Outdated(page(log.0.own(), None)));
    let same = log.change(first.writes);
    assert_eq!(plan(log.0.own(), &same).0, []);
}

#[test]
fn a_newer_copy_is_adopted_and_an_older_one_stays_removed() {
    let mut log = Log::new(Vec::new());
    let (key, body) = set(NODE, "a", "");
    let copy = |number| ExternalChange {
        seen: vec![SharedRecord { key: key.clone(), number, body: body.clone() }],
        ..ExternalChange::default()
    };
    log.run(&copy(3));
    assert_eq!(log.live(), ["a"]);
    let Verdict::Written(removed, _) = log.run(&log.change(vec![(key.clone(), None)])) else {
        panic!("it is current");
    };
    assert!(matches!(log.run(&copy(4)), Verdict::Outdated(_)));
    log.run(&copy(removed + 1));
    log.run(&ExternalChange { forget: vec![key.clone()], ..ExternalChange::default() });
    assert_eq!(log.live(), ["a"]);
    log.run(&log.change(vec![(key.clone(), None)]));
    log.run(&ExternalChange { forget: vec![key.clone()], ..ExternalChange::default() });
    assert_eq!(page(log.0.own(), None), []);
}

#[test]
fn a_removal_takes_along_what_the_agent_does_not_know() {
    let mut log = Log::new(vec![
        set(NODE, "a", ""),
        set(NODE, "ab", ""),
        set(SERVICE, "a/db", ""),
        set(SERVICE, "a/web", ""),
        set(SERVICE, "ab/db", ""),
        set(CHECK, "a/ping", "db"),
        set(CHECK, "a/up", ""),
    ]);
    log.run(&log.change(vec![(key(SERVICE, "a/db"), None)]));
    assert_eq!(log.live(), ["a", "a/up", "a/web", "ab", "ab/db"]);
    log.run(&log.change(vec![(key(NODE, "a"), None), set(NODE, "a", "")]));
    assert_eq!(log.live(), ["a", "ab", "ab/db"]);
}

#[test]
fn a_plan_fails_if_it_has_missed_an_earlier_write() {
    for (first, second) in [
        (set(SERVICE, "a/db", ""), (key(NODE, "a"), None)),
        (set(NODE, "b", "id"), set(NODE, "c", "ID")),
        (set(NODE, "a", "1"), set(NODE, "a", "2")),
    ] {
        let mut log = Log::new(vec![set(NODE, "a", "")]);
        let [first, second] = [first, second].map(|write| log.change(vec![write]));
        let late = Command::Own(plan(log.0.own(), &second).0);
        log.run(&first);
        assert!(matches!(log.apply(&late), Outcome::Refused(_)), "{second:?}");
    }
}

#[test]
fn an_agent_learns_which_node_has_an_id() {
    let mut log = Log::new(vec![set(NODE, "old", "id")]);
    let blind = log.change(vec![set(NODE, "new", "id")]);
    assert_eq!(log.run(&blind), Verdict::Outdated(page(log.0.own(), None)));
    log.run(&log.change(vec![(key(NODE, "old"), None), set(NODE, "new", "id")]));
    assert_eq!((log.live(), log.0.own().tree(NODE_IDS).count()), (vec!["new".into()], 1));
}

#[test]
fn a_transaction_writes_keys_and_records_or_neither() {
    let mut log = Log::new(Vec::new());
    let change = log.change(vec![set(NODE, "a", "")]);
    let with = |key: &str, index| {
        let verb = Verb::Cas(Bytes::new(), 0, index);
        Command::Keys(vec![Op { key: key.into(), verb }, change.to_op()])
    };
    assert_eq!((with("k", 0).since(), with("k", 0).to_bytes()[0]), (FORWARDING, 2));
    assert!(matches!(log.apply(&with("k", 9)), Outcome::Refused(_)) && log.live().is_empty());
    for (key, is_written) in [("k", true), ("late", false)] {
        let Outcome::Found(found) = log.apply(&with(key, 0)) else { panic!("{key}") };
        let verdict = Verdict::from_found(found.last().unwrap());
        assert_eq!(matches!(verdict, Some(Verdict::Written(..))), is_written);
        assert_eq!((log.0.keys().len(), log.live().len()), (1, 1));
    }
}

#[test]
fn pages_have_each_record_once() {
    let large = |n| (key(SERVICE, &format!("a/{n}")), Body::new(vec![0; Body::MAX]).ok());
    let log = Log::new((0..9).map(large).collect());
    let next = |last: &Vec<SharedRecord>| Some(page(log.0.own(), Some(&last.last()?.key)));
    let pages = std::iter::successors(Some(page(log.0.own(), None)), next);
    assert_eq!(Vec::from_iter(pages.map(|page| page.len())), [4, 4, 1, 0]);
}

#[test]
fn a_tombstone_is_not_dropped_if_its_record_is_written_first() {
    let mut log = Log::new(vec![set(NODE, "a", "")]);
    log.run(&log.change(vec![(key(NODE, "a"), None)]));
    let forget = ExternalChange { forget: vec![key(NODE, "a")], ..ExternalChange::default() };
    let late = Command::Own(plan(log.0.own(), &forget).0);
    log.run(&log.change(vec![set(NODE, "a", "")]));
    log.apply(&late);
    assert_eq!(log.live(), ["a"]);
}

#[test]
fn no_operation_of_a_client_counts_as_a_change() {
    let largest_flags = Op { key: "k".into(), verb: Verb::Set(Bytes::new(), u64::MAX) };
    let all_keys = Op { key: "".into(), verb: Verb::DeleteTree };
    assert!(!largest_flags.is_external_change() && !all_keys.is_external_change());
    assert!(ExternalChange::default().to_op().is_external_change());
}

#[test]
fn a_batch_of_writes_has_the_effect_of_one_write_after_the_other() {
    let writes = [
        set(SERVICE, "a/db", ""),
        set(CHECK, "a/ping", "db"),
        set(CHECK, "a/ping", "web"),
        (key(SERVICE, "a/db"), None),
        (key(SERVICE, "a/web"), None),
        (key(NODE, "a"), None),
    ];
    for mut code in 0..writes.len().pow(4) {
        let mut single = Log::new(writes[..2].to_vec());
        let mut batched = Log::new(writes[..2].to_vec());
        let mut batch = Vec::new();
        for _ in 0..4 {
            let write = &writes[code % writes.len()];
            code /= writes.len();
            single.run(&single.change(vec![write.clone()]));
            batch.push(write.clone());
        }
        batched.run(&batched.change(batch.clone()));
        assert_eq!(batched.live(), single.live(), "{batch:?}");
    }
}

#[test]
fn a_restore_replaces_keys_and_external_nodes_in_one_entry_or_not_at_all() {
    let mut log = Log::new(vec![set(NODE, "new", "id"), set(SERVICE, "new/unseen", "")]);
    let snapshot = State::default().to_bytes();
    log.apply(&Command::Keys(vec![crate::state::set("k".into(), "new")]));
    let before = stored(log.0.own(), &key(NODE, "new"));
    let large = |n| (key(SERVICE, &format!("old/s{n}")), Body::new(vec![0; Body::MAX]).ok());
    let mut writes = vec![(key(NODE, "new"), None), set(NODE, "old", "id")];
    writes.extend((0..4).map(large));
    let change = ExternalChange { writes, ..ExternalChange::default() };
    let [first, second] = &appendix::attach(&snapshot, &change)[..] else { panic!("two parts") };
    let part = |offset: usize, part: &Bytes| Command::Restore {
        offset: offset as u64 | appendix::HAS_APPENDIX,
        part: part.clone(),
        is_last: offset > 0,
    };
    assert_eq!((part(0, first).since(), part(0, first).to_bytes()[0]), (WHOLE_RESTORES, 3));

    let abort = Command::Restore { offset: first.len() as u64, part: Bytes::new(), is_last: true };
    for end in [abort, part(first.len(), &second.slice(1..))] {
        log.apply(&part(0, first));
        assert_eq!(log.apply(&end), Outcome::BadSnapshot);
        assert_eq!(log.0.keys().len(), 1);
        assert_eq!(log.live(), ["new", "new/unseen"]);
    }

    log.apply(&part(0, first));
    let last = part(first.len(), second).last_restore_part().unwrap();
    assert!(log.0.parts_of_restore(&last).and_then(State::origin).is_some());
    assert_eq!(log.apply(&part(first.len(), second)), Outcome::Done);
    assert!(log.0.keys().is_empty());
    assert_eq!(log.live(), ["old", "old/s0", "old/s1", "old/s2", "old/s3"]);
    assert!(stored(log.0.own(), &before.key).supersedes(&before), "gossip follows the restore");
}

/// A log whose node `a` has the ID `x` and a body of 60 KB.
fn log_with_a_large_node() -> Log {
    let body = Body::new(encode(&("a", "x", "-".repeat(60_000))));
    Log::new(vec![(key(NODE, "a"), body.ok())])
}

/// The verdict keeps its repeats, because servers of version 0.6 compute it too.
#[test]
fn repeated_claims_of_a_node_id_get_one_page() {
    let mut log = log_with_a_large_node();
    let writes = ["y", "x"].iter().cycle().take(2000).map(|id| set(NODE, "a", id)).collect();
    let node = stored(log.0.own(), &key(NODE, "a"));
    let count = PAGE_BYTES.div_ceil(node.size());
    assert_eq!(
        log.run(&ExternalChange { writes, ..ExternalChange::default() }),
        Verdict::Outdated(vec![node; count])
    );
}

#[test]
fn a_read_of_records_has_a_limit() {
    let log = log_with_a_large_node();
    let keys = vec![key(NODE, "a"); MAX_READ_BYTES / 60_000 + 1];
    assert_eq!(read(log.0.own(), &keys[..2]).map(|all| all.len()), Some(2));
    assert!(read(log.0.own(), &keys).is_none());
}

#[test]
fn an_outdated_change_adds_no_record_even_after_its_tombstone_is_forgotten() {
    let mut log = Log::new(vec![set(NODE, "a", "")]);
    let outdated = ExternalChange::outdated(vec![key(NODE, "a")], 0);
    assert_eq!(log.run(&outdated), Verdict::Outdated(page(log.0.own(), None)));
    assert_eq!(log.live(), ["a"]);
    log.run(&log.change(vec![(key(NODE, "a"), None)]));
    assert_eq!(log.run(&outdated), Verdict::Outdated(page(log.0.own(), None)));
    log.run(&ExternalChange { forget: vec![key(NODE, "a")], ..ExternalChange::default() });
    assert!(matches!(log.run(&outdated), Verdict::Outdated(_)));
    assert!(log.live().is_empty());
}
