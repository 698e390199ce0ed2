//! What the files keep, and when they are written.

use quorate_catalog::record::CheckStatus;
use quorate_fixtures::Log;
use serde_json::json;

use super::{files::JOURNAL, *};
use crate::services::{CheckFields, ServiceFields};

fn restored(stored: Stored) -> Registry {
    let mut registry = Registry::new("one");
    assert_eq!(stored.restore(&mut registry, Vec::new(), Vec::new()), []);
    registry
}

#[test]
fn a_missing_file_is_empty_and_an_unreadable_one_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(Stored::load(dir.path()).unwrap(), Stored::default());
    fs::create_dir_all(dir.path().join(FILE)).unwrap();
    assert!(matches!(Stored::load(dir.path()), Err(StoreError::Read(_))));
}

#[test]
fn the_log_says_what_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::capture();
    let services = [("x".repeat(100_000), ServiceRecord::default())].into();
    assert!(restored(Stored { services, ..Stored::default() }).services().is_empty());
    assert_eq!(log.count("saved service not restored"), 1);
    fs::create_dir_all(dir.path().join(JOURNAL)).unwrap();
    assert!(files::read_journal(dir.path(), 1).is_empty());
    assert_eq!(log.count("the latest registrations are lost"), 1);
}

#[test]
fn a_result_comes_back_with_its_stamp_and_without_a_password() {
    let check = CheckFields {
        id: Some("a".into()),
        http: Some("http://user:secret@web.test/".into()),
        interval: Some(Duration::from_secs(10)),
        ..CheckFields::default()
    };
    let web = ServiceFields { name: Some("web".into()), checks: vec![check], ..Default::default() };
    let mut registry = Registry::new("one");
    registry.put_service(ServiceDefinition::new(web).unwrap(), Source::Api, false).unwrap();
    let mut stored = Stored::of(&registry, false);
    let output = "GET http://user:secret@web.test/: 200".into();
    let shown = Outcome { status: CheckStatus::Passing, output };
    stored
        .results
        .insert("a".into(), SavedResult { shown, since: 1, stamp: Some(77), expires: None });
    let registry = restored(stored);
    let check = &registry.checks()["a"];
    assert_eq!(check.shown.output, "GET http://user:***@web.test/: 200");
    assert_eq!(check.stamp, 77);
}

#[test]
fn a_create_index_comes_back_from_the_file_and_from_the_journal() {
    let definition = |name: &str| {
        let fields = ServiceFields { name: Some(name.into()), ..ServiceFields::default() };
        ServiceDefinition::new(fields).unwrap()
    };
    let view = quorate_catalog::testing::view(20);
    let mut registry = Registry::new("one");
    let add = |registry: &mut Registry, name, source| {
        registry.put_service(definition(name), source, false).unwrap();
        registry.assign_create_indexes(&view, Duration::from_millis(now_ms()));
    };
    add(&mut registry, "file", Source::File);
    add(&mut registry, "dropped", Source::File);
    add(&mut registry, "held", Source::Connection(1));
    let mut stored = Stored::of(&registry, false);
    registry.take_unsaved();
    add(&mut registry, "api", Source::Api);
    let keys = registry.take_unsaved();
    stored.apply(vec![JournalEntry::of(&registry, &keys)]);

    let mut after = Registry::new("one");
    let files = vec![definition("file"), definition("held")];
    assert_eq!(stored.restore(&mut after, files, Vec::new()), []);
    for id in ["file", "api"] {
        assert_eq!(after.create_index(id), Some(registry.create_index(id).unwrap()), "{id}");
    }
    assert_eq!(["dropped", "held"].map(|id| after.create_index(id)), [None, None]);
}

#[test]
fn the_copy_takes_no_space() {
    let dir = tempfile::tempdir().unwrap();
    let bytes = json!({"version": 1}).to_string();
    fs::write(dir.path().join(FILE), &bytes).unwrap();
    downgrade::keep(dir.path(), bytes.as_bytes()).unwrap();
    let inode = |name| fs::metadata(dir.path().join(name)).unwrap().inode;
    assert_eq!(inode(downgrade::COPY), inode(FILE));
}

#[test]
fn a_result_counts_only_if_the_agent_has_run_recently() {
    use CheckStatus::{Critical, Passing};
    const MINUTE_MS: u64 = 60_000;
    let hour = Some(Duration::from_secs(3600));
    let passing = CheckFields { status: Some("passing".into()), ..CheckFields::default() };
    let tcp = Some("127.0.0.1:1".into());
    let checks = vec![
        CheckFields { id: Some("tcp".into()), tcp, interval: hour, ..passing.clone() },
        CheckFields { id: Some("ttl".into()), ttl: hour, ..passing },
    ];
    let web = ServiceFields { name: Some("web".into()), checks, ..Default::default() };
    let mut registry = Registry::new("one");
    registry.put_service(ServiceDefinition::new(web).unwrap(), Source::Api, false).unwrap();
    for (what, alive, want) in [
        ("a restart", Some(now_ms()), [Passing, Passing]),
        ("a reboot", Some(now_ms() - MINUTE_MS), [Critical, Passing]),
        ("longer than the TTL", Some(now_ms() - 61 * MINUTE_MS), [Critical, Critical]),
        ("the clock has gone back", Some(u64::MAX), [Critical, Passing]),
        ("an upgrade from 0.6", None, [Passing, Passing]),
    ] {
        let after = restored(Stored { alive, ..Stored::of(&registry, false) });
        assert_eq!(["tcp", "ttl"].map(|id| after.checks()[id].shown.status), want, "{what}");
    }
}
