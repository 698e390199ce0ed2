//! A reference model of docs/guides/access.md: what follows from policies, roles and tokens.

use std::{collections::BTreeMap, rc::Rc};

use crate::{cluster::AclSettings, random::Random};

/// What a rule allows. Among rules for the same name, the later variant of this enum takes
/// precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    Read,
    List,
    Write,
    Deny,
}

use Level::{Deny, List, Read, Write};

impl Level {
    const fn word(self) -> &'static str {
        ["read", "list", "write", "deny"][self as usize]
    }

    fn allows(self, needed: Self) -> bool {
        self != Deny && self >= needed
    }
}

pub(super) const KEYS: [&str; 6] = ["acl/a", "acl/a/b", "acl/A", "acl/b", "acl/b/c", "acl/B"];
pub(super) const SERVICES: [&str; 4] = ["acl-a", "acl-ab", "acl-b", "ACL-B"];
pub(super) const EVENTS: [&str; 3] = ["acl-e", "acl-E", "acl-ef"];
pub(super) const EXTERNAL_NODE: &str = "acl-node";
/// The ACL resources whose rules take no name or prefix, as in `operator = "read"`.
const WHOLES: [&str; 3] = ["acl", "keyring", "operator"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    resource: &'static str,
    is_prefix: bool,
    name: String,
    level: Level,
    /// What a rule for services says about their intentions.
    intentions: Option<Level>,
}

impl Rule {
    fn new(resource: &'static str, is_prefix: bool, name: &str, level: Level) -> Self {
        Self { resource, is_prefix, name: name.into(), level, intentions: None }
    }

    /// Generates a random rule, for names and prefixes that the generated requests also use.
    pub(super) fn generate(random: &mut Random) -> Self {
        let nodes: (&[_], &[_]) = (&["n1", "n2", "N3", "n4"], &["", "", "n", "N", "n2"]);
        let (resource, (names, prefixes)): (_, (&[_], &[_])) = match random.between(0, 17) {
            0..=3 => ("key", (&KEYS, &["", "acl/", "acl/", "acl/a", "acl/a/", "acl/b", "ACL/"])),
            4..=6 => ("service", (&SERVICES, &["", "acl-", "ACL-", "acl-a", "acl-b"])),
            7 => ("service", (&["x.acl-a", "consul", "web", "acl-a-sidecar-proxy"], &["", "acl"])),
            8..=9 => ("node", nodes),
            10 => ("node", (&[EXTERNAL_NODE], &["", "acl-"])),
            11 => ("agent", nodes),
            12 => ("session", nodes),
            13 => ("event", (&EVENTS, &["", "acl-e", "acl-E"])),
            14 => ("query", (&["acl-q", "ACL-Q"], &["", "acl-", "acl-qr"])),
            _ => (random.pick(&WHOLES), (&[""], &[""])),
        };
        let is_prefix = !WHOLES.contains(&resource) && random.percent(60);
        let name = random.pick(if is_prefix { prefixes } else { names });
        let listing = if resource == "key" { List } else { Write };
        let level = random.pick(&[Read, Read, listing, Write, Write, Deny]);
        let intentions =
            random.pick(&[None, None, Some(Write), Some(Write), Some(Read), Some(Deny)]);
        let intentions = if resource == "service" { intentions } else { None };
        Self { intentions, ..Self::new(resource, is_prefix, name, level) }
    }

    /// The rule in HCL.
    pub(super) fn text(&self) -> String {
        let Self { resource, name, .. } = self;
        let suffix = if self.is_prefix { "_prefix" } else { "" };
        let level = self.level.word();
        let more = self.intentions.map(|level| format!(" intentions = {:?}", level.word()));
        match more.unwrap_or_default() {
            _ if WHOLES.contains(resource) => format!("{resource} = {level:?}"),
            more => format!("{resource}{suffix} {name:?} {{ policy = {level:?}{more} }}"),
        }
    }

    /// The access that this rule gives to a type of resource. `None` if the rule is about another
    /// type.
    fn level_for(&self, resource: &str) -> Option<Level> {
        match (resource, self.resource) {
            ("intention", "service") if self.level == Deny => self.intentions.or(Some(Deny)),
            ("intention", "service") => self.intentions.or(Some(Read)),
            _ => (resource == self.resource).then_some(self.level),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Policy {
    pub(super) rules: Vec<Rule>,
    /// The only datacenter in which the policy applies. `None` means all.
    pub(super) datacenter: Option<&'static str>,
}

impl Policy {
    /// The policy's effective rules. If a rule without a name, such as `operator`, is repeated,
    /// only the last one and any `deny` apply.
    fn rules_in_force(&self) -> Vec<Rule> {
        let mut rules: Vec<Rule> = Vec::new();
        for rule in &self.rules {
            if WHOLES.contains(&rule.resource) {
                rules.retain(|earlier| earlier.resource != rule.resource || earlier.level == Deny);
            }
            rules.push(rule.clone());
        }
        rules
    }
}

/// The policies, roles and identities of a token or role. The numbers are keys of `Acls`.
#[derive(Clone, Debug, Default)]
pub(super) struct Grants {
    pub(super) policies: Vec<usize>,
    pub(super) roles: Vec<usize>,
    /// A service identity, and the only datacenter in which it counts.
    pub(super) service: Option<(&'static str, Option<&'static str>)>,
    /// A node identity, and its datacenter.
    pub(super) node: Option<(&'static str, &'static str)>,
    /// Whether the token or role has the templated policy `builtin/dns`.
    pub(super) has_template: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Record {
    Policy(Policy),
    Role(Grants),
    Token(Grants),
}

/// All policies, roles and tokens at one point in time, by their index in `State::objects`.
pub(super) type Acls = BTreeMap<usize, Rc<Record>>;

/// A permission that a request needs.
#[derive(Clone, Debug)]
pub(super) enum Need {
    Item(&'static str, String, Level),
    /// Permission to write every name with this prefix, for the given type of resource.
    Tree(&'static str, &'static str),
    /// To list the keys with this prefix, which needs a rule only with `enable_key_list_policy`.
    Listing(&'static str),
}

/// All rules of one token.
#[derive(Debug)]
pub(super) struct Rights {
    rules: Vec<Rule>,
    settings: AclSettings,
}

fn spelling(resource: &str, name: &str) -> String {
    if matches!(resource, "key" | "event") { name.into() } else { name.to_lowercase() }
}

impl Rights {
    /// Collects the rules that apply to `token` in the datacenter `dc`. `None` if the token does
    /// not exist.
    pub(super) fn of(acls: &Acls, token: usize, dc: &str, settings: AclSettings) -> Option<Self> {
        let mut rights = Self { rules: Vec::new(), settings };
        rights.add(acls, acls.get(&token)?, dc);
        Some(rights)
    }

    fn add(&mut self, acls: &Acls, record: &Record, dc: &str) {
        let is_here = |only: Option<&str>| only.is_none_or(|only| only == dc);
        let grants = match record {
            Record::Policy(policy) if !is_here(policy.datacenter) => return,
            Record::Policy(policy) => return self.rules.extend(policy.rules_in_force()),
            Record::Role(grants) | Record::Token(grants) => grants,
        };
        for linked in grants.policies.iter().chain(&grants.roles).filter_map(|n| acls.get(n)) {
            self.add(acls, linked, dc);
        }
        let read_all = |resource| Rule::new(resource, true, "", Read);
        if let Some((name, _)) = grants.service.filter(|(_, only)| is_here(*only)) {
            let names = [name, &format!("{name}-sidecar-proxy")];
            self.rules.extend(names.map(|name| Rule::new("service", false, name, Write)));
            self.rules.extend(["service", "node"].map(read_all));
        }
        if let Some((name, _)) = grants.node.filter(|(_, only)| *only == dc) {
            self.rules.extend([Rule::new("node", false, name, Write), read_all("service")]);
        }
        if grants.has_template {
            self.rules.extend(["service", "node", "query"].map(read_all));
        }
    }

    /// The access level that the rules for `resource` give, by `(is_prefix, name)`.
    fn levels(&self, resource: &str) -> BTreeMap<(bool, String), Level> {
        let mut levels = BTreeMap::new();
        for rule in &self.rules {
            if let Some(level) = rule.level_for(resource) {
                let subject = (rule.is_prefix, spelling(resource, &rule.name));
                levels.entry(subject).and_modify(|old| *old = level.max(*old)).or_insert(level);
            }
        }
        levels
    }

    pub(super) fn allow(&self, need: &Need) -> bool {
        let (resource, name, needed) = match need {
            Need::Listing(_) if !self.settings.lists_need_rule => return true,
            Need::Listing(prefix) => ("key", *prefix, List),
            Need::Tree(resource, prefix) => (*resource, *prefix, Write),
            Need::Item(resource, name, level) => (*resource, name.as_str(), *level),
        };
        let manages_acls = || self.allow(&Need::Item("acl", String::new(), Write));
        if resource == "query" && needed == Read && manages_acls() {
            return true;
        }
        let levels = self.levels(resource);
        let name = spelling(resource, name);
        let is_tree = matches!(need, Need::Tree(..));
        if is_tree && levels.iter().any(|((_, n), level)| n.starts_with(&name) && *level != Write) {
            return false;
        }
        let prefixes = (0..=name.len()).rev().map(|length| (true, name[..length].to_owned()));
        let exact = if is_tree { None } else { Some((false, name.clone())) };
        let mut subjects = exact.into_iter().chain(prefixes);
        let by_default = self.settings.allows_by_default && resource != "acl";
        subjects.find_map(|subject| levels.get(&subject)).map_or(by_default, |l| l.allows(needed))
    }

    /// The token's rules for the resources in `needs`, as text for a failure message.
    pub(super) fn text(&self, needs: &[Need]) -> String {
        let is_needed = |rule: &&Rule| {
            needs.iter().any(|need| match need {
                Need::Item(resource, ..) | Need::Tree(resource, _) => {
                    rule.level_for(resource).is_some()
                }
                Need::Listing(_) => rule.resource == "key",
            })
        };
        self.rules.iter().filter(is_needed).map(Rule::text).collect::<Vec<_>>().join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_take_precedence_as_the_manual_says() {
        let rules = vec![
            Rule::new("key", true, "a", Write),
            Rule::new("key", true, "a/b", Read),
            Rule::new("key", false, "a/b/c", Write),
            Rule::new("service", false, "DB", Write),
            Rule::new("service", true, "", Write),
            Rule::new("service", true, "", Deny),
        ];
        let settings = AclSettings { allows_by_default: false, lists_need_rule: true };
        let rights = Rights { rules, settings };
        let may_write =
            |resource, name: &str| rights.allow(&Need::Item(resource, name.into(), Write));
        let keys = ["a/x", "a/bx", "a/b/c", "A"].map(|key| may_write("key", key));
        assert_eq!(keys, [true, false, true, false]);
        assert_eq!(["db", "web"].map(|name| may_write("service", name)), [true, false]);
        assert!(!may_write("intention", "db") && !rights.allow(&Need::Listing("a/b")));
        assert!(rights.allow(&Need::Tree("key", "a/x")) && !rights.allow(&Need::Tree("key", "a")));
    }
}
