//! Finds configuration keys by their names. [`super::table`] lists the used ones.
//!
//! - *Used* keys set a field in [`Settings`].
//! - *Protection* keys restrict access in Consul. The agent refuses to start with them.
//! - *Idle* keys exist in a version of Consul but have no effect here. Warnings list them.
//! - All other keys are errors.

use super::{
    ignored::IGNORED,
    key::{Key, KeyBinding, key},
    settings::Settings,
    table::{OTHER_FLAGS, OTHER_NAMES, PROTECTION, SECTIONS, SETTINGS, TLS},
};
use crate::{flag::Flag, text};

/// The settings that quorate uses.
pub(crate) fn settings() -> impl Iterator<Item = &'static Key<Settings>> {
    const CERTIFICATES: &[[Key<Settings>; 9]] = &TLS;
    SETTINGS.iter().chain(CERTIFICATES.iter().flatten())
}

/// Finds a key by its full name. As in Consul, upper and lower case are the same.
pub(crate) fn find(path: &str) -> Option<Key<Settings>> {
    let is_it = |known: &&str| known.eq_ignore_ascii_case(path);
    if let Some((path, setting)) = OTHER_NAMES.iter().find(|(other, _)| is_it(other)) {
        return find(setting).map(|found| Key { path, ..found });
    }
    let used = settings().find(|k| is_it(&k.path)).copied();
    let named = |names: &'static [&str], target| {
        names.iter().find(|k| is_it(k)).map(|path| key(path, target))
    };
    let protected = || named(PROTECTION, KeyBinding::Protection);
    let idle = || IGNORED.iter().find_map(|idle| named(idle.keys, KeyBinding::Idle(idle)));
    used.or_else(|| named(&SECTIONS, KeyBinding::Section)).or_else(protected).or_else(idle)
}

/// The full names of all keys.
pub(crate) fn all() -> impl Iterator<Item = &'static str> {
    let used = settings().map(|k| k.path).chain(OTHER_NAMES.iter().map(|(other, _)| *other));
    let idle = IGNORED.iter().flat_map(|idle| idle.keys);
    used.chain(SECTIONS.iter().chain(PROTECTION).chain(idle).copied())
}

/// The names that a setting has in older or newer versions of Consul.
pub(crate) fn other_names(path: &str) -> impl Iterator<Item = &'static str> {
    OTHER_NAMES.iter().filter(move |(_, setting)| *setting == path).map(|(other, _)| *other)
}

/// The flags of `quorate agent` that set a configuration key, each with the key's full name.
pub(crate) fn flags() -> impl Iterator<Item = (&'static str, &'static Flag)> {
    let used = settings().filter_map(|key| Some((key.path, key.flag.as_ref()?)));
    used.chain(OTHER_FLAGS.iter().map(|(path, flag)| (*path, flag)))
}

/// The keys and flags in `tests/settings.txt`, each with its example.
#[cfg(test)]
pub(crate) fn examples() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = include_str!("../../../tests/settings.txt").lines();
    lines.filter(|line| !line.is_empty() && !line.starts_with('#')).flat_map(|line| {
        let (names, example) = line.split_once(" | ").expect(line);
        names.split(' ').map(move |name| (name, example))
    })
}

/// A copy of the settings in which `key` is not set.
#[cfg(test)]
pub(crate) fn without(with: &Settings, key: &Key<Settings>) -> Settings {
    let mut without = with.clone();
    match key.target {
        KeyBinding::List(field) => field(&mut without).clear(),
        KeyBinding::Map(field) => field(&mut without).clear(),
        KeyBinding::Durations(field) => field(&mut without).clear(),
        KeyBinding::Objects(_) => {
            without.services = Vec::new();
            without.checks = Vec::new();
            without.watches.clear();
            without.agent.server.entries.clear();
            without.ca = Default::default();
        }
        target => target.unset(&mut without),
    }
    without
}

/// The known key that was probably meant: a similar one in the same section, or one with the same
/// name in another section. `path` is the full name, and an empty section is the top level.
pub(crate) fn nearest(section: &str, path: &str) -> Option<&'static str> {
    let split = |p: &'static str| p.rsplit_once('.').unwrap_or(("", p));
    let name = &path[if section.is_empty() { 0 } else { section.len() + 1 }..];
    text::closest(path, all().filter(|p| split(p).0 == section))
        .or_else(|| all().filter(|p| split(p).1 == name).last())
}

/// The values of all settings that need a restart, so that a reload can report which have changed.
pub(super) fn values_until_restart(s: &mut Settings) -> Vec<(&'static str, String)> {
    let mut value = |key: &Key<Settings>| match key.target {
        KeyBinding::One(at) => Some(format!("{:?}", at(s))),
        KeyBinding::List(at) => Some(format!("{:?}", at(s))),
        KeyBinding::Map(at) => Some(format!("{:?}", at(s))),
        KeyBinding::Durations(at) => Some(format!("{:?}", at(s))),
        // `connect.ca_config` is the only block that a reload does not apply.
        KeyBinding::Objects(_) => Some(format!("{:?}", (&s.ca, &s.agent.server.cluster_id))),
        _ => None,
    };
    let restart_only = settings().filter(|key| !key.is_reloadable);
    restart_only.filter_map(|key| Some((key.path, value(key)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn keys_are_unique_and_their_sections_exist() {
        let paths: Vec<_> = all().collect();
        assert_eq!(paths.iter().collect::<BTreeSet<_>>().len(), paths.len());
        for path in paths {
            // The last dot in `telemetry.disable_compat_1.9` does not separate a section.
            if let Some((head, _)) = path.trim_end_matches("_1.9").rsplit_once('.') {
                assert!(matches!(find(head).unwrap().target, KeyBinding::Section), "{path}");
            }
        }
        for (path, flag) in flags() {
            assert!(find(path).is_some(), "-{} sets {path}", flag.name);
        }
        for (other, path) in OTHER_NAMES {
            assert!(find(path).is_some(), "{other} means {path}");
        }
    }

    #[test]
    fn each_setting_has_a_change_to_try() {
        let lines = include_str!("../../../tests/setting-changes.txt").lines();
        let tried = BTreeSet::from_iter(lines.filter_map(|line| Some(line.split_once(" | ")?.0)));
        let known = BTreeSet::from_iter(settings().map(|key| key.path));
        let unmatched = Vec::from_iter(known.symmetric_difference(&tried));
        assert!(unmatched.is_empty(), "add or remove in tests/setting-changes.txt: {unmatched:?}");
    }

    #[test]
    fn the_nearest_key() {
        for (section, path, want) in [
            ("", "node_nme", Some("node_name")),
            ("ports", "ports.htps", Some("ports.https")),
            ("", "serf_wan", Some("serf_wan")),
            ("", "min_ttl", Some("dns_config.soa.min_ttl")),
            ("ports", "ports.server", Some("ports.server")),
            ("dns_config", "dns_config.domain", Some("domain")),
            ("", "DataDir", Some("data_dir")),
            ("", "banana", None),
        ] {
            assert_eq!(nearest(section, path), want, "{path}");
        }
    }
}
