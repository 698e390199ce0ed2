//! The rules of a host's policy, and what its next policy keeps of an operator's edits.

use std::fmt::Write as _;

use crate::access::{Access, Rules};

pub(super) fn with_sidecars(services: &[String]) -> impl Iterator<Item = String> {
    services.iter().flat_map(|name| [name.clone(), format!("{name}-sidecar-proxy")])
}

/// A host reads the catalog for DNS and its proxy, and writes what is its own.
pub(super) fn rules(node: &str, services: &[String]) -> String {
    let all_services = if services.is_empty() { "write" } else { "read" };
    let mut rules = format!(
        "node_prefix \"\" {{ policy = \"read\" }}\n\
         service_prefix \"\" {{ policy = \"{all_services}\" }}\n"
    );
    let own = ["agent", "node", "session"].map(|kind| (kind, node.to_owned()));
    let named = with_sidecars(services);
    for (kind, name) in own.into_iter().chain(named.map(|name| ("service", name))) {
        let _ = writeln!(rules, "{kind} {name:?} {{ policy = \"write\" }}");
    }
    rules
}

/// What operators have added to the rules of a host, except for which services it may write: the
/// `services` of the new invitation say that.
pub(super) fn added(node: &str, old: &Rules, services: &[String]) -> String {
    let is_invited = |name: &str, is_prefix| match is_prefix {
        true => name.is_empty() && services.is_empty(),
        false => with_sidecars(services).any(|own| own.eq_ignore_ascii_case(name)),
    };
    let keeps =
        |name: &str, is_prefix, access| is_invited(name, is_prefix) == (access == Access::Write);
    let usual = rules(node, services).to_ascii_lowercase();
    let all = old.lines(keeps).into_iter().filter(|line| usual.lines().all(|known| known != line));
    all.map(|line| line + "\n").collect()
}

/// The rules that give no host more than it has anyway: `deny`, and reading a part of the catalog.
pub(super) fn restrictions(rules: &Rules) -> String {
    let restricts = |line: &String| {
        let is_catalog = line.starts_with("node") || line.starts_with("service");
        line.ends_with(r#"{ policy = "deny" }"#)
            || is_catalog && line.ends_with(r#"{ policy = "read" }"#) && !line.contains(r#" "" "#)
    };
    rules.lines(|_, _, _| true).into_iter().filter(restricts).map(|line| line + "\n").collect()
}
