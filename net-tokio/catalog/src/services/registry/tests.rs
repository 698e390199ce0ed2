//! Tests of the registry.

use std::time::Duration;

use quorate_core::catalog::{OWN_RECORDS, TooManyRecords};

use super::*;
use crate::services::{CheckFields, ServiceFields};

/// A runtime whose clocks stand still.
#[derive(Debug, Default)]
pub(super) struct Frozen;

impl Runtime for Frozen {
    type Instant = ();
    type Task = ();

    fn now() {}

    fn unix_seconds() -> u64 {
        1_800_000_000
    }
}

type Registry = super::Registry<Frozen>;

fn ttl(id: &str, seconds: u64) -> CheckFields {
    let id = Some(id.to_owned());
    let ttl = Some(Duration::from_secs(seconds));
    CheckFields { id, ttl, ..CheckFields::default() }
}

fn web(checks: Vec<CheckFields>) -> ServiceDefinition {
    let name = Some("web".to_owned());
    ServiceDefinition::new(ServiceFields { name, checks, ..ServiceFields::default() }).unwrap()
}

fn outcome(status: CheckStatus, output: &str) -> Outcome {
    Outcome { status, output: output.to_owned() }
}

/// Takes the changes to publish: IDs, with the status and output of checks. `None` marks a removal.
fn told(registry: &mut Registry) -> Vec<(String, Option<String>)> {
    let changes = registry.take_changes().into_iter().map(|(key, body)| {
        let shown = body.map(|body| match CheckRecord::decode(&body) {
            Some(check) if key == RecordKey::check(key.id()).unwrap() => {
                format!("{} {}", check.status.as_str(), check.output)
            }
            _ => "service".to_owned(),
        });
        (key.id().to_owned(), shown)
    });
    changes.collect()
}

fn entry(id: &str, shown: Option<&str>) -> (String, Option<String>) {
    (id.to_owned(), shown.map(str::to_owned))
}

#[test]
fn an_output_is_published_only_with_a_change_of_the_status() {
    let mut registry = Registry::default();
    registry.put_service(web(vec![ttl("up", 9)]), Source::Api, false).unwrap();
    assert_eq!(
        told(&mut registry),
        [entry("web", Some("service")), entry("up", Some("critical "))]
    );
    assert!(
        registry.report("up", outcome(CheckStatus::Passing, "é".repeat(999).as_str())).is_some()
    );
    let short = format!("passing {} …", "é".repeat(SHOWN_OUTPUT / 2 - 2));
    assert_eq!(told(&mut registry), [entry("up", Some(&short))]);
    // A Python traceback keeps its last line, which has the cause.
    let trace = format!("Traceback (most recent call last):\n{}\nKeyError: 'a'", "x".repeat(999));
    assert!(registry.report("up", outcome(CheckStatus::Warning, trace.as_str())).is_some());
    let shown = registry.checks()["up"].shown.output.clone();
    assert!(shown.len() <= SHOWN_OUTPUT && shown.ends_with("\nKeyError: 'a'"), "{shown}");
    assert!(shown.starts_with("Traceback (most recent call last): …\n"), "{shown}");
    assert_eq!(told(&mut registry).len(), 1);
    let words = "word ".repeat(99);
    assert!(registry.report("up", outcome(CheckStatus::Critical, words.as_str())).is_some());
    let short = format!("critical {}…", "word ".repeat(59));
    assert_eq!(told(&mut registry), [entry("up", Some(&short))]);
    registry.report("up", outcome(CheckStatus::Passing, "fine"));
    assert_eq!(told(&mut registry).len(), 1);
    assert_eq!(registry.report("up", outcome(CheckStatus::Passing, "again")), None);
    assert_eq!(told(&mut registry), []);
    assert_eq!(registry.checks()["up"].latest.output, "again");
}

#[test]
fn a_new_registration_keeps_the_status_and_removes_old_checks_on_request() {
    let mut registry = Registry::default();
    registry.put_service(web(vec![ttl("a", 9), ttl("b", 9)]), Source::Api, false).unwrap();
    registry.report("a", outcome(CheckStatus::Passing, "fine"));
    registry.put_service(web(vec![ttl("a", 5)]), Source::Api, false).unwrap();
    assert_eq!(registry.checks()["a"].latest, outcome(CheckStatus::Passing, "fine"));
    assert!(registry.checks().contains_key("b"));
    registry.put_service(web(vec![ttl("a", 5)]), Source::Api, true).unwrap();
    assert_eq!(registry.checks().keys().collect::<Vec<_>>(), ["a"]);
    told(&mut registry);
    assert!(registry.remove_service("web"));
    assert_eq!(told(&mut registry), [entry("web", None), entry("a", None)]);
    assert!(!registry.remove_service("web"));
}

#[test]
fn an_id_that_moves_to_another_service_loses_its_create_index() {
    let mut registry = Registry::default();
    let mut service = web(Vec::new());
    registry.put_service(service.clone(), Source::Api, false).unwrap();
    registry.restore_create_index(service.id.clone(), 7);
    for (name, index) in [("WEB", Some(7)), ("other", None)] {
        service.record.name = name.into();
        registry.put_service(service.clone(), Source::Api, false).unwrap();
        assert_eq!(registry.create_index(&service.id), index);
    }
}

#[test]
fn instances_that_are_numbered_together_get_different_create_indexes() {
    let mut registry = Registry::default();
    for id in ["a", "b"] {
        let service = ServiceDefinition { id: id.into(), ..web(Vec::new()) };
        registry.put_service(service, Source::Api, false).unwrap();
    }
    let published = |registry: &mut Registry| {
        let bodies = registry.take_changes().into_iter().map(|(_, body)| body.unwrap());
        Vec::from_iter(bodies.map(|body| ServiceRecord::decode(&body).unwrap().create_index()))
    };
    assert_eq!(published(&mut registry), [None, None]);
    let view = crate::testing::view(20);
    registry.assign_create_indexes(&view, Duration::from_secs(Frozen::unix_seconds()));
    let indexes = published(&mut registry);
    assert!(matches!(indexes[..], [Some(a), Some(b)] if a < b), "{indexes:?}");
    registry.assign_create_indexes(&view, Duration::MAX);
    assert_eq!(published(&mut registry), []);
}

#[test]
fn a_reload_changes_only_what_is_different() {
    let mut registry = Registry::default();
    let own = |id| CheckDefinition::new(ttl(id, 9)).unwrap();
    let files = |seconds| vec![web(vec![ttl("a", seconds), ttl("b", 9)])];
    assert_eq!(registry.set_files(files(9), vec![own("node"), own("old")]), []);
    registry.put_check(own("api"), Source::Api).unwrap();
    registry.report("b", outcome(CheckStatus::Passing, ""));
    registry.take_unsettled();
    told(&mut registry);
    assert_eq!(registry.set_files(files(5), vec![own("node")]), []);
    assert_eq!(registry.take_unsettled(), ["a"]);
    assert_eq!(registry.checks().keys().collect::<Vec<_>>(), ["a", "api", "b", "node"]);
    assert_eq!(registry.checks()["b"].latest.status, CheckStatus::Passing);
    assert_eq!(registry.set_files(vec![], vec![]), []);
    assert_eq!(registry.checks().keys().collect::<Vec<_>>(), ["api"]);
    assert!(registry.services().is_empty());
}

#[test]
fn a_reload_with_a_mistake_changes_nothing() {
    let mut registry = Registry::default();
    let own = |service: &str| {
        let service_id = Some(service.to_owned());
        CheckDefinition::new(CheckFields { service_id, ..ttl("own", 9) }).unwrap()
    };
    let first = vec![web(vec![ttl("a", 9)])];
    assert_eq!(registry.set_files(first, vec![own("web")]), []);
    told(&mut registry);
    let e = registry.set_files(vec![web(vec![ttl("b", 9)])], vec![own("db")]);
    assert_eq!(e, [LocalError::CheckOfNothing("db".into(), "own".into())]);
    assert_eq!(told(&mut registry), [], "the new definitions are partly in effect");

    let many = (0..=OWN_RECORDS).map(|i| CheckDefinition::new(ttl(&i.to_string(), 9)).unwrap());
    let e = registry.set_files(vec![], many.collect());
    assert_eq!(e, [TooManyRecords(OWN_RECORDS + 1).into()]);
    let mut long = web(vec![]);
    long.record.address = "x".repeat(Body::MAX);
    assert!(matches!(registry.set_files(vec![long], vec![])[..], [LocalError::TooLong(..)]));
    assert_eq!(told(&mut registry), [], "the old definitions are gone");
}

#[test]
fn the_first_failure_of_a_check_is_published_with_its_reason() {
    let mut registry = Registry::default();
    registry.put_service(web(vec![ttl("up", 9)]), Source::Api, false).unwrap();
    told(&mut registry);
    registry.report("up", outcome(CheckStatus::Critical, "refused"));
    assert_eq!(told(&mut registry), [entry("up", Some("critical refused"))]);
    registry.report("up", outcome(CheckStatus::Critical, "refused again"));
    assert_eq!(told(&mut registry), []);
    // Reset `published_at`, as if the rate limit had expired. The new output is then published, but
    // `since`, the time at which the check became critical, must not advance.
    let check = registry.checks.get_mut("up").unwrap();
    let since = std::mem::replace(&mut check.published_at, 0);
    registry.report("up", outcome(CheckStatus::Critical, "refused again"));
    assert_eq!(told(&mut registry), [entry("up", Some("critical refused again"))]);
    assert!(registry.checks()["up"].since <= since);
}

#[test]
fn aliases_that_quote_each_other_stop_growing() {
    let alias = |id: &str| CheckFields {
        id: Some(id.to_owned()),
        alias_service: Some("web".to_owned()),
        ..CheckFields::default()
    };
    let mut registry = Registry::default();
    registry.put_service(web(vec![alias("a"), alias("b")]), Source::Api, false).unwrap();
    for id in ["a", "b"].repeat(200) {
        registry.report(id, registry.aliased(id, "web"));
    }
    assert_eq!(registry.checks()["a"].latest.output.len(), 4096 + ALIAS_PREFIX_BYTES);
}

#[test]
fn what_is_registered_again_no_longer_counts_as_restored() {
    let mut registry = Registry::default();
    let key = RecordKey::service("web");
    let is_restored = |r: &Registry| r.is_restored(key.as_ref().unwrap());
    registry.put_service(web(vec![]), Source::Api, false).unwrap();
    registry.mark_restored(key.clone());
    assert!(is_restored(&registry));
    registry.put_service(web(vec![]), Source::Api, false).unwrap();
    assert!(!is_restored(&registry), "a removal from before the start would remove it");
}

#[test]
fn what_cannot_be_published_is_refused() {
    let mut registry = Registry::default();
    let of = |id: &str| CheckFields { service_id: Some(id.to_owned()), ..ttl("a", 9) };
    let e = registry.put_check(CheckDefinition::new(of("db")).unwrap(), Source::Api).unwrap_err();
    assert_eq!(e, LocalError::CheckOfNothing("db".into(), "a".into()));
    let notes = Some("x".repeat(Body::MAX - 100));
    let long = CheckFields { notes, ..ttl("a", 9) };
    let e = registry.put_service(web(vec![long]), Source::Api, false).unwrap_err();
    assert!(matches!(e, LocalError::TooLong(id, _) if id == "a"));
    assert!(registry.services().is_empty());
    let many = (0..OWN_RECORDS).map(|i| ttl(&i.to_string(), 9)).collect();
    let e = registry.put_service(web(many), Source::Api, false).unwrap_err();
    assert_eq!(e, TooManyRecords(OWN_RECORDS + 1).into());
}

#[test]
fn what_has_no_room_is_not_kept() {
    let mut registry = Registry::default();
    let many = (1..OWN_RECORDS).map(|i| ttl(&i.to_string(), 9)).collect();
    registry.put_service(web(many), Source::Api, false).unwrap();
    told(&mut registry);
    let check = |id: &str| CheckDefinition::new(ttl(id, 9)).unwrap();
    let full = Err(TooManyRecords(OWN_RECORDS + 1).into());
    assert_eq!(registry.put_check(check("more"), Source::Api), full);
    // A full registry still accepts existing checks again, and a maintenance mode.
    registry.put_check(check("1"), Source::Api).unwrap();
    registry.put_check(check("_node_maintenance"), Source::Api).unwrap();
    registry.put_check(check("2"), Source::Api).unwrap();
    let full = Err(TooManyRecords(OWN_RECORDS + 2).into());
    assert_eq!(registry.put_check(check("more"), Source::Api), full);
    assert_eq!(registry.checks().len(), OWN_RECORDS);
    assert!(!registry.checks().contains_key("more"));
    assert_eq!(registry.set_files(vec![], vec![]), [], "it cannot be started again");
}

#[test]
fn a_full_catalog_refuses_what_is_new() {
    let mut registry = Registry::default();
    registry.put_service(web(vec![ttl("a", 9)]), Source::Api, false).unwrap();
    told(&mut registry);
    registry.room = Some(300);
    registry.put_service(web(vec![ttl("a", 9)]), Source::Api, false).unwrap();
    let notes = Some("x".repeat(400));
    let long = web(vec![CheckFields { notes, ..ttl("b", 9) }]);
    assert_eq!(registry.put_service(long, Source::Api, false), Err(LocalError::CatalogFull));
    assert!(!registry.checks().contains_key("b"));
    registry.remove_service("web");
    assert!(registry.services().is_empty());
}

#[test]
fn no_change_adds_tags_beyond_the_quota() {
    let tagged = |id: &str, count| {
        let mut service = ServiceDefinition { id: id.into(), ..web(vec![]) };
        service.record.tags = vec!["t".into(); count];
        service.record.enable_tag_override = true;
        service
    };
    let fits = |registry: &mut Registry, count| {
        registry.put_service(tagged("api", count), Source::Api, false).is_ok()
    };
    let mut registry = Registry::default();
    assert!(fits(&mut registry, 12));
    registry.tag_quota = Some(10);
    let fitting = [13, 12, 2, 11, 10, 4].map(|count| fits(&mut registry, count));
    assert_eq!(fitting, [false, true, true, false, true, true]);

    assert_eq!(registry.set_files(vec![tagged("a", 1), tagged("b", 5)], vec![]), []);
    assert_eq!(registry.set_files(vec![tagged("a", 5), tagged("b", 1)], vec![]), []);
    assert_eq!(registry.set_files(vec![tagged("c", 7)], vec![]).len(), 1);
    assert!(registry.services().keys().eq(["a", "api", "b"]));
    assert_eq!(registry.set_files(vec![tagged("c", 6)], vec![]), []);

    assert!(registry.set_tags("c", vec![]));
    assert_eq!([11, 10].map(|count| fits(&mut registry, count)), [false, true]);
    assert_eq!(registry.set_files(vec![tagged("c", 6)], vec![]), [], "the override stays");
}

fn with_proxy(name: &str) -> ServiceDefinition {
    let name = Some(name.to_owned());
    let sidecar = Some(Box::default());
    ServiceDefinition::new(ServiceFields { name, sidecar, ..ServiceFields::default() }).unwrap()
}

fn ports(registry: &Registry) -> Vec<(&str, u16)> {
    let proxies = registry.services().iter().filter(|(id, _)| id.ends_with("-sidecar-proxy"));
    proxies.map(|(id, s)| (id.split('-').next().unwrap_or_default(), s.record.port)).collect()
}

#[test]
fn proxies_get_the_first_free_port_and_keep_it() {
    let mut registry = Registry::default();
    registry.settings.sidecar_ports = (21_000, 21_002);
    let other = ServiceFields { port: Some(21_001), ..ServiceFields::default() };
    let other = ServiceFields { name: Some("other".into()), ..other };
    let other = || ServiceDefinition::new(other.clone()).unwrap();
    // The service `other` in the same file has the second sidecar port, so that port is skipped.
    let files = vec![with_proxy("web"), with_proxy("api"), other()];
    assert_eq!(registry.set_files(files, vec![]), []);
    assert_eq!(ports(&registry), [("api", 21_002), ("web", 21_000)]);
    let full = LocalError::NoPort("db-sidecar-proxy".into(), 21_000, 21_002);
    assert_eq!(registry.put_service(with_proxy("db"), Source::Api, false), Err(full));
    assert!(!registry.services().contains_key("db"));
    // On a reload, the sidecars keep their ports even if the order in the file has changed.
    registry.take_unsettled();
    let files = vec![with_proxy("api"), with_proxy("web")];
    assert_eq!(registry.set_files(files, vec![]), []);
    assert_eq!(ports(&registry), [("api", 21_002), ("web", 21_000)]);
    assert_eq!(registry.take_unsettled(), [] as [&str; 0], "checks begin again");
    registry.put_service(with_proxy("db"), Source::Api, false).unwrap();
    assert_eq!(ports(&registry)[1], ("db", 21_001));
}

#[test]
fn a_proxy_goes_with_its_service() {
    let mut registry = Registry::default();
    registry.put_service(with_proxy("web"), Source::Api, false).unwrap();
    // As in Consul, the sidecar stays if its service is registered again without one.
    let name = Some("web".to_owned());
    let alone = ServiceDefinition::new(ServiceFields { name, ..ServiceFields::default() });
    registry.put_service(alone.unwrap(), Source::Api, false).unwrap();
    assert_eq!(ports(&registry), [("web", 21_000)]);
    assert!(registry.remove_service("web"));
    assert!(registry.services().is_empty() && registry.checks().is_empty());
    // A proxy that was registered separately stays when the service is removed, although it has a
    // sidecar's ID.
    let mut own = with_proxy("web");
    let mut proxy = *own.sidecar.take().unwrap();
    proxy.record.extra.retain(|(name, _)| name != "Sidecar");
    for service in [own, proxy] {
        registry.put_service(service, Source::Api, false).unwrap();
    }
    registry.remove_service("web");
    assert_eq!(registry.services().len(), 1);
}
