//! The rules of a host's policy, and what its next policy keeps of an operator's edits.

use crate::access::{Access, Kind, NamedRule, Rules};

/// Stands for all services in an invitation.
pub(super) const ALL: &str = "*";
/// The kinds of resources that a host may write under its own node name.
const OWN_KINDS: [Kind; 3] = [Kind::Agent, Kind::Node, Kind::Session];

/// The rules that a host's new policy inherits from an earlier policy.
#[derive(Default)]
pub(super) struct FormerPolicy {
    /// The node name for which the earlier policy was written.
    pub(super) node: String,
    pub(super) rules: Rules,
    /// Whether `rules` is the whole earlier policy, and not only its [`restrictions`].
    pub(super) is_whole: bool,
    /// The earlier [`list`] of services. `None` if there is none to keep.
    pub(super) list: Option<String>,
}

pub(super) fn with_sidecars(services: &[String]) -> impl Iterator<Item = String> {
    services.iter().flat_map(|name| [name.clone(), format!("{name}-sidecar-proxy")])
}

/// The rules of a new host: it reads the catalog for DNS and its proxy, and writes its own node and
/// services.
fn defaults(node: &str, services: &[String]) -> Vec<NamedRule> {
    let rule = |kind, name: String, access| NamedRule {
        kind,
        is_prefix: name.is_empty(),
        name,
        access,
        intentions: None,
    };
    let any = if services.is_empty() { Access::Write } else { Access::Read };
    let mut all = vec![
        rule(Kind::Node, String::new(), Access::Read),
        rule(Kind::Service, String::new(), any),
    ];
    all.extend(OWN_KINDS.map(|kind| rule(kind, node.into(), Access::Write)));
    all.extend(with_sidecars(services).map(|name| rule(Kind::Service, name, Access::Write)));
    all
}

fn is_own(rule: &NamedRule, node: &str) -> bool {
    OWN_KINDS.contains(&rule.kind) && !rule.is_prefix && rule.name.eq_ignore_ascii_case(node)
}

/// The text of a policy. The host writes its node, and the services that its invitation names. If
/// that names none, a host keeps its `former` list, and a host without one writes all services.
pub(super) fn text(node: &str, invited: &[String], former: &FormerPolicy) -> String {
    let mut rules = with_services(node, if invited == [ALL] { &[] } else { invited }, former);
    let kept = former.list.as_deref().filter(|_| invited.is_empty());
    if kept.is_some() {
        rules.retain(|rule| rule.kind != Kind::Service);
    }
    let mut text = String::from_iter(rules.iter().map(NamedRule::line));
    text.extend(kept);
    text.extend(former.rules.unnamed().map(|(what, access)| unnamed_line(what, access)));
    text
}

/// The text of the rules for services, which decide what a host may announce.
pub(super) fn list(rules: &Rules) -> String {
    rules.named().filter(|rule| rule.kind == Kind::Service).map(|rule| rule.line()).collect()
}

/// The [`list`] for a host that may be another machine. It allows no change of intentions, and the
/// host can read services, which its DNS needs.
pub(super) fn inheritable_list(rules: &Rules) -> String {
    let reads_all = NamedRule {
        kind: Kind::Service,
        is_prefix: true,
        name: String::new(),
        access: Access::Read,
        intentions: None,
    };
    if !rules.allows_some(Kind::Service, Access::Read) {
        return reads_all.line();
    }
    let services = rules.named().filter(|rule| rule.kind == Kind::Service);
    let missing = rules.of(Kind::Service, "").is_none().then_some(reads_all);
    services.map(without_intention_writes).chain(missing).map(|rule| rule.line()).collect()
}

fn without_intention_writes(rule: NamedRule) -> NamedRule {
    NamedRule { intentions: rule.intentions.filter(|a| *a != Access::Write), ..rule }
}

/// The rules of a host that writes its node and `services`, or all services if that is empty. In
/// everything else, the `former` rules count.
fn with_services(node: &str, services: &[String], former: &FormerPolicy) -> Vec<NamedRule> {
    let mut old = Vec::from_iter(former.rules.named());
    old.iter_mut().filter(|rule| is_own(rule, &former.node)).for_each(|own| own.name = node.into());
    let mut all = Vec::new();
    for usual in defaults(node, services) {
        let is_it = |rule: &mut NamedRule| {
            (rule.kind, rule.is_prefix) == (usual.kind, usual.is_prefix)
                && rule.name.eq_ignore_ascii_case(&usual.name)
        };
        let is_needed =
            usual.access == Access::Write && [Kind::Node, Kind::Service].contains(&usual.kind);
        all.extend(match old.extract_if(.., is_it).max_by_key(|rule| rule.access) {
            Some(rule) if is_needed || writes_service(&rule) => {
                Some(NamedRule { intentions: rule.intentions, ..usual })
            }
            Some(rule) => Some(rule),
            None if writes_service(&usual) => {
                // This rule overrides any rule for a prefix, so it must repeat the write access to
                // intentions that the prefix has given.
                let given = former.rules.of(Kind::Intention, &usual.name);
                Some(NamedRule { intentions: given.filter(|a| *a == Access::Write), ..usual })
            }
            None => (is_needed || !former.is_whole).then_some(usual),
        });
    }
    // If the earlier policy hid all services, its `read` rules were exceptions that showed some.
    // With an invitation for all services, they would turn into bans on writing.
    let has_hidden =
        former.rules.of(Kind::Service, "").map_or(former.is_whole, |all| all == Access::Deny);
    let has_shown =
        |rule: &NamedRule| has_hidden && (rule.kind, rule.access) == (Kind::Service, Access::Read);
    old.retain(|rule| !(services.is_empty() && has_shown(rule)));
    all.extend(with_invited_writes(&old, services.is_empty()));
    all
}

/// Drops the inherited rules that allow writing a service, because only the invitation gives that.
/// If the invitation allows all services (`has_all`), such a rule stays where it sets the access to
/// intentions, or is an exception from a restricted prefix.
fn with_invited_writes(rules: &[NamedRule], has_all: bool) -> Vec<NamedRule> {
    let is_exception = |rule: &NamedRule| {
        let mut limits = rules.iter().filter(|r| r.kind == Kind::Service && !writes_service(r));
        limits.any(|limit| limit.is_prefix && rule.name.starts_with(&limit.name))
    };
    let stays = |rule: &&NamedRule| {
        !writes_service(rule) || has_all && (rule.intentions.is_some() || is_exception(rule))
    };
    rules.iter().filter(stays).cloned().collect()
}

fn writes_service(rule: &NamedRule) -> bool {
    (rule.kind, rule.access) == (Kind::Service, Access::Write)
}

pub(super) fn unnamed_line(what: &str, access: Access) -> String {
    format!("{what} = {:?}\n", access.name())
}

/// The text of those rules with which an operator has restricted a host. Another machine can safely
/// inherit them, because they allow nothing beyond a new host's policy.
pub(super) fn restrictions(node: &str, rules: &Rules) -> String {
    let restricts = |rule: &NamedRule| {
        let is_usual = rule.name.is_empty() && rule.intentions.is_none();
        let is_catalog = [Kind::Node, Kind::Service].contains(&rule.kind) && !is_usual;
        rule.access == Access::Deny
            || rule.access == Access::Read && (is_catalog || is_own(rule, node))
    };
    let denied = rules.unnamed().filter(|(_, access)| *access == Access::Deny);
    let denied = denied.map(|(what, access)| unnamed_line(what, access));
    let named = rules.named().map(without_intention_writes).filter(restricts);
    named.map(|rule| rule.line()).chain(denied).collect()
}

/// Whether DNS and the proxy of a host can work with these rules.
pub(super) fn suffice(node: &str, rules: &Rules) -> bool {
    rules.of(Kind::Node, node) == Some(Access::Write)
        && rules.allows_some(Kind::Service, Access::Read)
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, sample::select};

    use super::*;

    const NAMES: [&str; 4] = ["", "c1", "db", "web"];
    const KINDS: [Kind; 5] = [Kind::Agent, Kind::Key, Kind::Node, Kind::Service, Kind::Session];

    fn rule() -> impl Strategy<Value = NamedRule> {
        let access = || select(&[Access::Read, Access::Write, Access::Deny]);
        (select(&KINDS), select(&NAMES), access(), proptest::option::of(access())).prop_map(
            |(kind, name, access, intentions)| {
                let intentions = intentions.filter(|_| kind == Kind::Service);
                NamedRule {
                    kind,
                    is_prefix: name.is_empty(),
                    name: name.into(),
                    access,
                    intentions,
                }
            },
        )
    }

    proptest! {
        #[test]
        fn the_next_policy_adds_only_what_the_invitation_allows(
            edits in proptest::collection::vec(rule(), 0..12),
            is_whole: bool,
        ) {
            let read = |text: String| Rules::parse(&text).unwrap();
            let old = read(edits.iter().map(NamedRule::line).collect());
            let rules = if is_whole { old.clone() } else { read(restrictions("c1", &old)) };
            let list = Some(list(&old));
            let former = FormerPolicy { node: "c1".into(), rules, is_whole, list };
            let next = |former| read(text("c1", &["web".into()], former));
            let none = FormerPolicy::default();
            let (new, fresh) = (next(&former), next(&none));
            for (kind, name) in KINDS.into_iter().flat_map(|kind| NAMES.map(|name| (kind, name))) {
                let is_given = [(Kind::Node, "c1"), (Kind::Service, "web")].contains(&(kind, name));
                for needed in [Access::Read, Access::Write] {
                    let may = |all: &Rules| all.of(kind, name).is_some_and(|a| a.allows(needed));
                    let is_stated = edits.iter().any(|rule| rule.kind == kind && rule.name == name);
                    if is_given || (kind, needed) == (Kind::Service, Access::Write) {
                        prop_assert_eq!(may(&new), is_given);
                    } else if is_whole && kind != Kind::Service {
                        prop_assert_eq!(may(&new), may(&old));
                    } else if may(&new) {
                        prop_assert!(may(&fresh) && (may(&old) || !is_whole && !is_stated));
                    }
                }
            }
        }

        #[test]
        fn an_invitation_without_services_changes_no_list(
            edits in proptest::collection::vec(rule(), 0..12),
            is_whole: bool,
        ) {
            let read = |text: String| Rules::parse(&text).unwrap();
            let old = read(edits.iter().map(NamedRule::line).collect());
            let (rules, list) = match is_whole {
                true => (old.clone(), list(&old)),
                false => (read(restrictions("c1", &old)), inheritable_list(&old)),
            };
            let former = FormerPolicy { node: "c1".into(), rules, is_whole, list: Some(list) };
            let new = read(text("c2", &[], &former));
            prop_assert_eq!(new.writable(Kind::Service), old.writable(Kind::Service));
            if !is_whole {
                prop_assert!(suffice("c2", &new));
                prop_assert!(!new.allows_some(Kind::Intention, Access::Write));
            }
        }
    }

    #[test]
    fn an_invited_service_keeps_the_access_to_intentions_of_its_prefix() {
        let all = r#"service_prefix "" { policy = "write", intentions = "write" }"#;
        let rules = Rules::parse(all).unwrap();
        let former = FormerPolicy { node: "c1".into(), rules, is_whole: true, list: None };
        let new = Rules::parse(&text("c1", &["web".into()], &former)).unwrap();
        assert_eq!(new.of(Kind::Intention, "web"), Some(Access::Write));
    }

    #[test]
    fn an_invitation_for_all_services_ends_the_exceptions_of_hidden_ones() {
        let hidden = r#"service_prefix "" { policy = "deny" } service "db" { policy = "read" }"#;
        let rules = Rules::parse(hidden).unwrap();
        let former = FormerPolicy { list: Some(list(&rules)), rules, ..Default::default() };
        assert_eq!(text("c1", &[ALL.into()], &former), text("c1", &[], &FormerPolicy::default()));
    }
}
