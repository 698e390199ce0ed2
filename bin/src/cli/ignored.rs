//! Warnings about flags that have no effect with, or without, some other flag. They are not errors,
//! because existing scripts may pass such flags.

use super::parse::Parsed;

/// A command, some of its flags, and the condition under which they have no effect: as text for the
/// warning, and as a predicate.
type Row = (&'static str, &'static [&'static str], &'static str, fn(&Parsed) -> bool);

const ROWS: &[Row] = &[
    ("config write", &["modify-index"], "without -cas", |p| !p.is_on("cas")),
    ("connect envoy", &["envoy-ready-bind-address"], "without -envoy-ready-bind-port", |p| {
        p.given("envoy-ready-bind-port").is_none()
    }),
    ("connect proxy", &["register-id"], "without -register", |p| !p.is_on("register")),
    ("connect proxy", &["listen", "register", "upstream"], "for a registered proxy", |p| {
        p.given("sidecar-for").or(p.given("proxy-id")).is_some()
    }),
    ("init", &["identity"], "without -restore", |p| p.one("restore").is_none()),
    ("kv get", &["identity"], "without -snapshot or -at", |p| {
        p.one("snapshot").or(p.one("at")).is_none()
    }),
    ("kv get", &["separator"], "without -keys", |p| !p.is_on("keys")),
    ("kv put", &["session"], "without -acquire or -release", |p| {
        !p.is_on("acquire") && !p.is_on("release")
    }),
    (
        "services register",
        &["address", "meta", "port", "socket", "tag", "tagged-address"],
        "with files",
        |p| !p.operands().is_empty(),
    ),
    ("snapshot inspect", &["kvdepth", "kvfilter"], "without -kvdetails", |p| !p.is_on("kvdetails")),
    ("tls ca create", &["additional-name-constraint"], "without -name-constraint", |p| {
        !p.is_on("name-constraint")
    }),
    ("tls cert create", &["node"], "without -server", |p| !p.is_on("server")),
    ("watch", &["filter"], FOR_TYPE, |p| {
        has_other_type(p, &["nodes", "services", "service", "checks"])
    }),
    ("watch", &["key"], FOR_TYPE, |p| has_other_type(p, &["key"])),
    ("watch", &["name"], FOR_TYPE, |p| has_other_type(p, &["event"])),
    ("watch", &["passingonly", "tag"], FOR_TYPE, |p| has_other_type(p, &["service"])),
    ("watch", &["prefix"], FOR_TYPE, |p| has_other_type(p, &["keyprefix"])),
    ("watch", &["service"], FOR_TYPE, |p| {
        has_other_type(p, &["service", "checks", "connect_leaf"])
    }),
    ("watch", &["state"], FOR_TYPE, |p| has_other_type(p, &["checks"])),
];

const FOR_TYPE: &str = "with this -type";

fn has_other_type(p: &Parsed, types: &[&str]) -> bool {
    p.given("type").is_some_and(|given| !types.contains(&given))
}

/// A warning for each flag of the command line that has no effect.
pub(crate) fn warnings(p: &Parsed) -> Vec<String> {
    let is_given = |flag: &str| p.is_on(flag) || p.many(flag).iter().any(|value| !value.is_empty());
    let mut lines = Vec::new();
    for &(command, flags, when, is_ignored) in ROWS {
        if command == p.spec.name && is_ignored(p) {
            let given = flags.iter().copied().filter(|flag| is_given(flag));
            lines.extend(given.map(|flag| format!("Warning: -{flag} has no effect {when}\n")));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{parse::parse, table::find};

    #[test]
    fn a_flag_without_effect_is_named() {
        for &(command, flags, ..) in ROWS {
            assert!(flags.iter().all(|flag| find(command).unwrap().flag(flag).is_some()));
        }
        for (command, line, want) in [
            ("kv put", "-session=s a", "-session has no effect without -acquire or -release"),
            ("kv put", "-session=s -release a", ""),
            ("kv put", "-session= a", ""),
            ("services register", "-port=80 web.hcl", "-port has no effect with files"),
            ("services register", "-port=80 -name=web", ""),
            ("watch", "-type=nodes -tag=a", "-tag has no effect with this -type"),
            ("watch", "-type=service -service=web -tag=a", ""),
        ] {
            let words: Vec<_> = line.split(' ').map(String::from).collect();
            let found = warnings(&parse(find(command).unwrap(), &words).unwrap()).concat();
            assert_eq!(found.trim_start_matches("Warning: ").trim_end(), want, "{line}");
        }
    }
}
