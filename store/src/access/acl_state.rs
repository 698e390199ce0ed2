//! Who may do what: the tokens, policies and roles of a cluster, and what follows from them. Agents
//! have a copy, which also contains the prepared queries.

mod connections;
mod expired;
mod hosts;
mod rights_cache;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use siphasher::sip::SipHasher13;

use super::{
    caller::NOBODY,
    records::{ANONYMOUS, MANAGEMENT, Policy, Role, Switch, Token, hash},
    revocations::{self, Revocations},
    rules::{Access, KINDS, Kind, Rules, WHOLES, Whole},
    seen::{Need, Seen},
    templates::READ_METRICS,
    translate::translate,
};
use crate::{
    addresses::Addresses,
    authority::{Account, Root},
    debug::shows,
    encoding::{from_json, to_json},
    intentions::Intentions,
    limits::Usage,
    pairs::Pairs,
    prepared::Queries,
    state::own::{ACL_PREFIX, READ_ONLY, key},
};
use expired::ExpiredTokens;
use rights_cache::RightsCache;

const DENY_ALL: Switch = Switch { is_on: true, denies: true, lists_need_rule: true };

/// Everything that agents and servers know about access.
#[derive(Debug, Default)]
pub struct AclState {
    datacenter: String,
    switch: Switch,
    /// By accessor.
    tokens: BTreeMap<String, Token>,
    expired: ExpiredTokens,
    /// A restore may bring these tokens back, until the leader has deleted them again.
    revoked: Revocations,
    /// The accessors by the hash of the secret.
    secrets: BTreeMap<String, String>,
    policies: BTreeMap<String, (Rules, Policy)>,
    roles: BTreeMap<String, Role>,
    queries: Queries,
    pairs: Pairs,
    intentions: Intentions,
    /// The CAs that sign certificates for services.
    roots: BTreeMap<String, Root>,
    /// The accounts of ACME clients, by the thumbprint of their keys.
    accounts: BTreeMap<String, Account>,
    addresses: Addresses,
    /// Config entries other than intentions, by `KIND/NAME`.
    configs: BTreeMap<String, serde_json::Value>,
    /// What was computed since the last change of policies and roles. Many tokens may do the same.
    rights: Mutex<RightsCache>,
    /// Number of changes of policies and roles.
    version: u64,
    /// What is allowed only by default.
    seen: Arc<Seen>,
    /// Whether services may connect without a rule. `None`: access control decides.
    connects: Option<bool>,
    pub(crate) usage: Usage,
}

#[derive(Debug)]
#[cfg_attr(test, derive(Default))]
struct Rights {
    /// No two with different rules have the same one.
    id: (u64, u64),
    rules: Rules,
    /// `None`: access control is off.
    switch: Option<Switch>,
    /// Whether they come from `builtin/metrics` alone.
    is_scraper: bool,
}

/// Somebody who asks for something. The default one may do nothing.
#[derive(Clone)]
pub struct Who {
    rights: Arc<Rights>,
    /// Of the token. Empty: access control is off.
    accessor: String,
    description: String,
    is_host: bool,
    /// Remembers what is allowed only by default.
    seen: Option<Arc<Seen>>,
}

shows!(Who { accessor });

/// Why somebody may not do something.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Permission denied: {who} lacks {right}; {instead}this rule gives it: {rule}")]
pub struct Denied {
    who: String,
    right: String,
    /// Says if the rule has to replace another one.
    instead: &'static str,
    rule: String,
}

impl AclState {
    /// No entry at all. Policies can be limited to datacenters, so it needs the own one.
    pub fn new(datacenter: &str) -> Self {
        Self::default().at(datacenter)
    }

    /// The same entries in this datacenter.
    #[must_use]
    pub fn at(self, datacenter: &str) -> Self {
        Self { datacenter: datacenter.to_owned(), ..self }
    }

    /// Forgets all entries.
    pub(super) fn clear(&mut self, datacenter: &str) {
        let (seen, connects) = (Arc::clone(&self.seen), self.connects);
        let (expired, version) = (self.expired.of(|id| self.has_token(id)), self.version + 1);
        *self = Self { seen, connects, expired, version, ..Self::new(datacenter) };
    }

    /// Lets `seen` remember what is allowed only by default.
    pub fn set_seen(&mut self, seen: Arc<Seen>) {
        self.seen = seen;
    }

    /// Whether access control is on.
    pub const fn is_on(&self) -> bool {
        self.switch.is_on
    }

    /// Whether a request is allowed if no rule speaks of it. Without ACLs, it is.
    pub const fn allows_by_default(&self) -> bool {
        !self.switch.is_on || !self.switch.denies
    }

    pub(crate) fn datacenter(&self) -> &str {
        &self.datacenter
    }

    pub(crate) const fn switch(&self) -> Switch {
        self.switch
    }

    /// Takes over an entry of the log, or what agents get of it. An empty value: it was deleted.
    pub fn set(&mut self, key: &str, value: &[u8]) {
        if let Some(accessor) = key.strip_prefix(revocations::PREFIX) {
            return self.revoked.set(accessor, from_json(value));
        }
        let Some((kind, id)) = key.strip_prefix(ACL_PREFIX).and_then(|rest| rest.split_once('/'))
        else {
            return;
        };
        self.usage.set(kind, id, value.len());
        match kind {
            "switch" => self.switch = from_json(value).unwrap_or_default(),
            "token" => return self.set_token(id, from_json(value)),
            "pair" => return self.pairs.set(id, from_json(value)),
            "query" => return self.queries.set(id, from_json(value)),
            "acme" => return replace(&mut self.accounts, id, from_json(value)),
            "authority" => return replace(&mut self.roots, id, from_json(value)),
            "address" => return self.addresses.set(id, from_json(value)),
            "config" => return replace(&mut self.configs, id, from_json(value)),
            "intention" => return self.intentions.set(id, from_json(value)),
            "policy" => {
                let read = |policy| (rules_of(&policy), policy);
                replace(&mut self.policies, id, from_json(value).map(read));
            }
            "role" => replace(&mut self.roles, id, from_json(value)),
            _ => return,
        }
        self.version += 1;
        self.rights = Mutex::default();
    }

    fn set_token(&mut self, accessor: &str, token: Option<Token>) {
        let hashed = |token: &Token| match token.secret.as_str() {
            "" => token.hash.clone(),
            secret => hash(secret),
        };
        if let Some(old) = self.tokens.remove(accessor) {
            self.secrets.remove(&hashed(&old));
            if token.as_ref().is_none_or(|new| new.expires != old.expires) {
                self.expired.forget(accessor, &old);
            }
        }
        if let Some(token) = token {
            let hash = hashed(&token);
            // Agents do not get the hash of a secret that somebody has chosen.
            if !hash.is_empty() {
                self.secrets.insert(hash, accessor.to_owned());
            }
            self.tokens.insert(accessor.to_owned(), token);
        }
    }

    /// The one who has this secret. Empty: nobody in particular. `now`: in milliseconds since 1970.
    /// `None`: there is no such token.
    pub fn who(&self, secret: &str, now: u64) -> Option<Who> {
        if !self.switch.is_on {
            return Some(Who::unrestricted());
        }
        let accessor = match secret {
            "" | NOBODY => ANONYMOUS,
            secret => {
                self.secrets.get(&Some(hash(secret)).filter(|h| !self.revoked.has_hash(h))?)?
            }
        };
        self.owner(accessor, now)
    }

    /// The one whose token has this accessor.
    pub fn owner(&self, accessor: &str, now: u64) -> Option<Who> {
        let token =
            self.tokens.get(accessor).filter(|t| !self.expired.refuses(accessor, t, now))?;
        Some(Who {
            rights: self.rights(token),
            accessor: accessor.to_owned(),
            description: token.description.clone(),
            is_host: token.grants.policies.iter().any(|id| id == accessor) && token.is_local,
            seen: (!self.switch.denies).then(|| Arc::clone(&self.seen)),
        })
    }

    /// Somebody whose rules do not come from the log. The default policy does, and that of an empty
    /// state is to allow.
    pub fn guest(&self, description: &str, rules: &str) -> Who {
        Who::guest(description, rules, self.switch)
    }

    /// Whether a secret belongs to a token that exists in this datacenter only. `None`: it is
    /// unknown.
    pub fn is_local(&self, secret: &str) -> Option<bool> {
        Some(self.tokens.get(self.secrets.get(&hash(secret))?)?.is_local)
    }

    /// Whether there is a token apart from the anonymous token.
    #[doc(hidden)]
    pub fn has_tokens(&self) -> bool {
        self.tokens.keys().any(|accessor| accessor != ANONYMOUS)
    }

    /// Everything that [`AclState::set`] has taken over. It stays as it is now, whatever follows.
    pub fn entries(&self) -> impl Iterator<Item = (String, Vec<u8>)> + use<> {
        fn entry(kind: &str, id: &str, value: &impl serde::Serialize) -> (String, Vec<u8>) {
            (key(kind, id).to_string(), to_json(value))
        }
        let mut all = vec![entry("switch", "", &self.switch)];
        all.extend(self.tokens.iter().map(|(id, token)| entry("token", id, token)));
        all.extend(self.policies.iter().map(|(id, (_, policy))| entry("policy", id, policy)));
        all.extend(self.roles.iter().map(|(id, role)| entry("role", id, role)));
        all.extend(self.addresses.all().iter().map(|(id, address)| entry("address", id, address)));
        all.extend(self.configs.iter().map(|(id, config)| entry("config", id, config)));
        all.extend(self.revoked.entries());
        all.extend(self.queries.iter().map(|query| entry("query", &query.id, query)));
        all.extend(self.roots.iter().map(|(id, root)| entry("authority", id, root)));
        all.extend(self.accounts.iter().map(|(id, account)| entry("acme", id, account)));
        // There can be so many of them that nobody should have their texts at once.
        let rules = self.intentions.shared().map(|rule| entry("intention", &rule.id, &*rule));
        let pairs = self.pairs.stored().map(|(id, times)| entry("pair", &id, &times));
        all.into_iter().chain(rules).chain(pairs)
    }

    /// The prepared queries.
    pub const fn queries(&self) -> &Queries {
        &self.queries
    }

    /// The hash of a token's secret. `None`: there is no such token, or somebody has chosen the
    /// secret, so that it could be guessed.
    pub fn hash_of(&self, accessor: &str) -> Option<String> {
        self.tokens.get(accessor).map(|t| t.hash.clone()).filter(|hash| !hash.is_empty())
    }

    /// The accessor that belongs to a secret.
    pub(crate) fn accessor(&self, secret: &str) -> Option<&str> {
        self.secrets.get(&hash(secret)).map(String::as_str)
    }

    pub(super) fn accessors(&self) -> impl Iterator<Item = &String> {
        self.tokens.keys()
    }

    pub(crate) fn has_token(&self, accessor: &str) -> bool {
        self.tokens.contains_key(accessor)
    }

    pub(crate) fn policies(&self) -> impl Iterator<Item = &Policy> {
        self.policies.values().map(|(_, policy)| policy)
    }

    pub(crate) fn policy_name(&self, id: &str) -> Option<String> {
        let stored = self.policies.get(id).map(|(_, policy)| policy.name.clone());
        stored.or_else(|| (id == READ_ONLY).then(|| Policy::read_only().name))
    }

    pub(crate) fn role_name(&self, id: &str) -> Option<String> {
        self.roles.get(id).map(|role| role.name.clone())
    }

    pub(crate) fn roles(&self) -> impl Iterator<Item = &Role> {
        self.roles.values()
    }

    pub(crate) fn expired(&self, now: u64) -> impl Iterator<Item = &str> {
        let expired = self.tokens.iter().filter(move |(_, token)| token.is_expired(now));
        expired.map(|(accessor, _)| accessor.as_str())
    }

    /// What a token may do: the rules of its policies, and of its roles.
    fn rights(&self, token: &Token) -> Arc<Rights> {
        let roles = token.roles.iter().filter_map(|id| self.roles.get(id));
        let is_here = |places: &[String]| places.is_empty() || places.contains(&self.datacenter);
        let mut names: Vec<String> = Vec::new();
        for grants in std::iter::once(&token.grants).chain(roles.map(|r| &r.grants)) {
            names.extend(grants.policies.iter().map(|id| format!("policy/{id}")));
            let services = grants.services.iter().filter(|s| is_here(&s.datacenters));
            names.extend(services.map(|s| format!("service/{}", s.service_name)));
            let nodes = grants.nodes.iter().filter(|n| n.datacenter == self.datacenter);
            names.extend(nodes.map(|n| format!("node/{}", n.node_name)));
            let templates = grants.templates.iter().filter(|t| is_here(&t.datacenters));
            names.extend(templates.filter_map(|t| Some(format!("text/{}", t.rules().ok()?))));
        }
        if !token.rules.is_empty() {
            names.push(format!("rules/{}", token.rules));
        }
        names.sort();
        names.dedup();
        let mut known = self.rights.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(rights) = known.get(&names) {
            return rights;
        }
        let (mut rules, mut policy_bytes) = (Rules::default(), 0);
        for name in &names {
            match name.split_once('/') {
                Some(("policy", READ_ONLY)) => {
                    rules.add(&own_rules("text", &Policy::read_only().rules))
                }
                Some(("policy", id)) => {
                    let policy = self.policies.get(id).filter(|(_, p)| is_here(&p.datacenters));
                    policy.into_iter().for_each(|(more, _)| rules.add(more));
                    policy_bytes += policy.map_or(0, |(_, p)| p.rules.len());
                }
                Some((kind, name)) => rules.add(&own_rules(kind, name)),
                None => {}
            }
        }
        let id = (self.version + 1, known.inserted);
        let is_scraper = names == [format!("text/{READ_METRICS}")];
        let rights = Arc::new(Rights { id, rules, switch: Some(self.switch), is_scraper });
        known.insert(names, Arc::clone(&rights), policy_bytes);
        rights
    }
}

fn replace<T>(all: &mut BTreeMap<String, T>, id: &str, new: Option<T>) {
    match new {
        Some(new) => drop(all.insert(id.to_owned(), new)),
        None => drop(all.remove(id)),
    }
}

/// The rules of a stored policy. They were checked when it was written.
fn rules_of(policy: &Policy) -> Rules {
    let mut rules = Rules::stored(&policy.rules, Rules::parse);
    // Its stored text has no such rule, so `mesh = "read"` in another policy would restrict it.
    if policy.id == MANAGEMENT {
        rules.mesh = Some(Access::Write);
    }
    rules
}

/// The rules for a service or for the agent of a node, or those of an old token. All are checked
/// before they are stored, so names contain no quotes.
fn own_rules(kind: &str, name: &str) -> Rules {
    let read = r#"service_prefix "" { policy = "read" }"#;
    let text = match kind {
        "service" => format!(
            r#"service "{name}" {{ policy = "write" }}
            service "{name}-sidecar-proxy" {{ policy = "write" }}
            {read} node_prefix "" {{ policy = "read" }}"#
        ),
        "text" => name.to_owned(),
        "rules" => return Rules::stored(name, |old| Rules::parse(&translate(old)?)),
        _ => format!(r#"node "{name}" {{ policy = "write" }} {read}"#),
    };
    Rules::parse(&text).unwrap_or_default()
}

impl Default for Who {
    fn default() -> Self {
        Self::without_token(u64::MAX, Rules::default(), Some(DENY_ALL))
    }
}

impl Who {
    /// Somebody who may do everything: ACLs are off, or the agent itself acts.
    pub fn unrestricted() -> Self {
        Self::without_token(0, Rules::default(), None)
    }

    /// Somebody without a token, who may do only what these rules allow.
    pub fn limited_to(description: &str, rules: &str) -> Self {
        Self::guest(description, rules, DENY_ALL)
    }

    fn guest(description: &str, rules: &str, switch: Switch) -> Self {
        let keys = (switch.denies.into(), switch.lists_need_rule.into());
        let id = SipHasher13::new_with_keys(keys.0, keys.1).hash(rules.as_bytes());
        let rules = Rules::parse(rules).unwrap_or_default();
        Self { description: description.into(), ..Self::without_token(id, rules, Some(switch)) }
    }

    fn without_token(id: u64, rules: Rules, switch: Option<Switch>) -> Self {
        let rights = Arc::new(Rights { id: (0, id), rules, switch, is_scraper: false });
        let (accessor, description) = Default::default();
        Self { rights, accessor, description, is_host: false, seen: None }
    }

    /// A number for what this one may do. Whoever has the same one sees the same answers, which can
    /// be kept. While it is remembered who does what, each token has a number of its own.
    pub fn rights_id(&self) -> (u64, u64) {
        let (version, place) = self.rights.id;
        let of_token = || SipHasher13::new_with_keys(place, 0).hash(self.accessor.as_bytes());
        (version, if self.seen.is_some() { of_token() } else { place })
    }

    /// The same caller, whose requests `acl suggest` does not learn from.
    #[must_use]
    pub fn unobserved(self) -> Self {
        Self { seen: None, ..self }
    }

    /// Whether a rule allows this.
    pub(crate) fn has_rule_for(&self, need: &Need) -> bool {
        let rules = &self.rights.rules;
        let access = Access::needed(&need.access);
        let (kind, is_beginning) =
            need.kind.strip_suffix("_prefix").map_or((&*need.kind, false), |kind| (kind, true));
        if let Some((_, whole)) = WHOLES.iter().find(|(name, _)| *name == kind) {
            return rules.of_whole(*whole).is_some_and(|rule| rule.allows(access));
        }
        let Some((_, kind)) = KINDS.iter().find(|(name, _)| *name == kind) else { return false };
        match is_beginning && access == Access::Write {
            true => rules.of_tree(*kind, &need.name) == Some(true),
            false => rules.of(*kind, &need.name).is_some_and(|rule| rule.allows(access)),
        }
    }

    /// Whether access control is on.
    pub fn is_controlled(&self) -> bool {
        self.rights.switch.is_some()
    }

    /// Whether this one may read the metrics of all agents. Each of them gets its secret, so its
    /// token has `builtin/metrics` and nothing else.
    pub fn may_scrape(&self) -> bool {
        self.rights.is_scraper && self.accessor != ANONYMOUS
    }

    /// The accessor of the token. Empty: access control is off.
    pub fn accessor(&self) -> &str {
        &self.accessor
    }

    /// Whether it is allowed if no rule speaks of it.
    pub fn by_default(&self) -> bool {
        self.rights.switch.is_none_or(|switch| !switch.denies)
    }

    /// The same for an item, which is remembered if it is allowed.
    fn item_by_default(&self, kind: &str, name: &str, access: Access) -> bool {
        if let Some(seen) = &self.seen {
            seen.add(&self.accessor, kind, name, access);
        }
        self.by_default()
    }

    /// Whether this one may read or change an item.
    pub fn may(&self, kind: Kind, name: &str, access: Access) -> bool {
        if !self.is_controlled() {
            return true;
        }
        let rules = &self.rights.rules;
        let allowed = match (kind, name, access) {
            // Such a rule is about all services.
            (Kind::Intention, "*", Access::Write) => rules.of_tree(kind, ""),
            (Kind::Intention, "*", _) => rules.of_some(kind, "", access),
            _ => rules.of(kind, name).map(|rule| rule.allows(access)),
        };
        allowed.unwrap_or_else(|| self.item_by_default(kind.name(), name, access))
    }

    /// Whether this one may read or change some item whose name begins like this.
    pub fn may_some(&self, kind: Kind, start: &str, access: Access) -> bool {
        let by_rules = self.rights.rules.of_some(kind, start, access);
        !self.is_controlled() || by_rules.unwrap_or_else(|| self.by_default())
    }

    /// Whether this one may change everything whose name begins like this, at once.
    pub fn may_change_tree(&self, start: &str) -> bool {
        let by_default = || self.item_by_default("key_prefix", start, Access::Write);
        let rules = &self.rights.rules;
        !self.is_controlled() || rules.of_tree(Kind::Key, start).unwrap_or_else(by_default)
    }

    /// Whether this one may list the names of keys that begin like this. Those that it may not read
    /// are left out.
    pub fn may_list(&self, start: &str) -> bool {
        let needs_rule = self.rights.switch.is_some_and(|switch| switch.lists_need_rule);
        !needs_rule || self.may(Kind::Key, start, Access::List)
    }

    /// Whether this one may read or change something that exists once. Nobody may change tokens by
    /// default.
    pub fn may_whole(&self, what: Whole, access: Access) -> bool {
        if !self.is_controlled() {
            return true;
        }
        let by_default = || what != Whole::Acl && self.item_by_default(what.name(), "", access);
        self.rights.rules.of_whole(what).map_or_else(by_default, |rule| rule.allows(access))
    }

    fn denied(&self, right: String, rule: String, has_deny: bool) -> Denied {
        let who = match (self.accessor.as_str(), self.description.as_str()) {
            (ANONYMOUS, _) => "a request without a token".to_owned(),
            (accessor, "") => format!("token with AccessorID '{accessor}'"),
            (accessor, about) => format!("token with AccessorID '{accessor}' ({about})"),
        };
        let instead = if has_deny { "in place of its deny rule, " } else { "" };
        Denied { who, right, instead, rule }
    }

    /// The same as [`Who::may`], and the rule that is missing.
    pub fn check(&self, kind: Kind, name: &str, access: Access) -> Result<(), Denied> {
        if self.may(kind, name, access) {
            return Ok(());
        }
        let has_deny = self.rights.rules.denies(kind, false, name);
        let (kind, access) = (kind.name(), access.name());
        let (block, field) = match kind {
            "intention" => ("service", "policy = \"read\" intentions"),
            _ => (kind, "policy"),
        };
        let rule = format!("{block} {name:?} {{ {field} = \"{access}\" }}");
        Err(self.denied(format!("permission '{kind}:{access}' on {name:?}"), rule, has_deny))
    }

    /// The same as [`Who::may_change_tree`], and the rule that is missing.
    pub fn check_tree(&self, start: &str) -> Result<(), Denied> {
        if self.may_change_tree(start) {
            return Ok(());
        }
        let rules = &self.rights.rules;
        let lacking = rules.lacking(start, self.by_default());
        let has_deny = lacking.iter().any(|(prefix, name)| rules.denies(Kind::Key, *prefix, name));
        let rule = |(is_prefix, name): (bool, &str)| {
            let block = if is_prefix { "key_prefix" } else { "key" };
            format!("{block} {name:?} {{ policy = \"write\" }}")
        };
        let right = format!("permission 'key:write' on all keys below {start:?}");
        Err(self.denied(right, Vec::from_iter(lacking.into_iter().map(rule)).join(" "), has_deny))
    }

    /// The same as [`Who::may_whole`], and the rule that is missing.
    pub fn check_whole(&self, what: Whole, access: Access) -> Result<(), Denied> {
        if self.may_whole(what, access) {
            return Ok(());
        }
        let has_deny = self.rights.rules.of_whole(what) == Some(Access::Deny);
        let (what, access) = (what.name(), access.name());
        let rule = format!("{what} = \"{access}\"");
        Err(self.denied(format!("permission '{what}:{access}'"), rule, has_deny))
    }

    /// Whether the caller may change the settings of all proxies. `operator` decides that only
    /// without a `mesh` rule.
    pub(crate) fn check_mesh_write(&self) -> Result<(), Denied> {
        match self.rights.rules.mesh {
            Some(Access::Write) => Ok(()),
            Some(access) => {
                let right = "permission 'mesh:write'".into();
                Err(self.denied(right, "mesh = \"write\"".into(), access == Access::Deny))
            }
            None => self.check_whole(Whole::Operator, Access::Write),
        }
    }
}

#[cfg(test)]
mod tests;
