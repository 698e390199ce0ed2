//! Who may do what: the tokens, policies and roles of a cluster, and what follows from them. Agents
//! have a copy, which also contains the prepared queries.

mod authors;
mod connections;
mod expired;
mod exposure;
mod hosts;
mod label;
mod policies;
pub(super) mod preview;
mod rights_cache;
mod scrapers;
mod signed;
mod stored;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use siphasher::sip::SipHasher13;

use super::{
    bindings::{self, BoundHost},
    caller::NOBODY,
    elsewhere::{self, Elsewhere},
    enforcement,
    records::{ANONYMOUS, Policy, Role, Switch, Token, hash},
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
    state::{
        Rekeyed,
        own::{ACL_PREFIX, READ_ONLY, key},
    },
};
use expired::ExpiredTokens;
use policies::StoredPolicy;
use rights_cache::RightsCache;
use stored::{Form, Stored, Template};

const DENY_ALL: Switch = Switch { is_on: true, denies: true, lists_need_rule: true };

/// The parsed records that agents replicate: ACLs, prepared queries, and the configuration of the
/// service mesh.
#[derive(Debug, Default)]
pub struct AclState {
    datacenter: String,
    switch: Switch,
    /// The tokens by accessor ID.
    tokens: BTreeMap<String, Stored<Token>>,
    token_template: Template,
    expired: ExpiredTokens,
    /// The revoked tokens of hosts. They are refused even if a snapshot restore has put them back
    /// into `tokens`.
    revoked: Revocations,
    elsewhere: Elsewhere,
    enforcement: Option<enforcement::Settings>,
    defaults: Option<enforcement::Defaults>,
    serial_floor: Option<u64>,
    rekeyed: Option<Rekeyed>,
    /// The bindings of hosts, by the keys of their records. Agents have only those that are
    /// amended or have grants.
    bindings: BTreeMap<String, BoundHost>,
    /// Counts the changes of `revoked`, `enforcement`, `serial_floor` and `bindings`.
    trust_version: u64,
    /// The accessor ID of each token, by the hash of its secret.
    secrets: BTreeMap<String, String>,
    policies: BTreeMap<String, Stored<StoredPolicy>>,
    policy_template: Template,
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
    /// Merged rules, shared by all tokens with the same grants. Cleared when a policy or role
    /// changes.
    rights: Mutex<RightsCache>,
    /// Counts the changes of policies and roles. It is part of `Rights::id`, so that a change
    /// invalidates what was cached for the old permissions.
    version: u64,
    /// Collects the accesses that only the default policy allows, for `acl suggest`.
    seen: Arc<Seen>,
    /// Whether services may connect if no intention matches. `None`: the default ACL policy
    /// decides.
    connects: Option<bool>,
    pub(crate) usage: Usage,
}

#[derive(Debug)]
#[cfg_attr(test, derive(Default))]
struct Rights {
    /// Identifies these rights in caches. Rights with different rules have different IDs.
    id: (u64, u64),
    rules: Rules,
    /// The cluster's ACL settings, such as the default policy. `None` if ACLs are disabled.
    switch: Option<Switch>,
    /// Whether the token's only grant is the templated policy `builtin/metrics`.
    is_scraper: bool,
}

/// The sender of a request, with its resolved permissions. The default value is denied everything.
#[derive(Clone)]
pub struct Who {
    rights: Arc<Rights>,
    /// The accessor ID of the caller's token. Empty if there is no token, as when ACLs are
    /// disabled.
    accessor: String,
    description: String,
    is_host: bool,
    /// Where to record the accesses that only the default policy allows, for `acl suggest`.
    seen: Option<Arc<Seen>>,
}

shows!(Who { accessor });

/// How each error about a missing permission begins. Proxies and Consul's clients recognize the
/// error by it. The colon tells it from the operating system's "Permission denied".
#[doc(hidden)]
pub const PERMISSION_DENIED: &str = "Permission denied: ";

/// An ACL denial: which token lacks which permission, and the rule that would grant it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{PERMISSION_DENIED}{who} lacks {right}; {instead}this rule gives it: {rule}")]
pub struct Denied {
    who: String,
    right: String,
    /// Words for the message if the suggested rule has to replace a `deny` rule, or else empty.
    instead: &'static str,
    rule: String,
}

impl AclState {
    /// An empty state. It needs the local datacenter, because policies can be limited to
    /// datacenters.
    pub fn new(datacenter: &str) -> Self {
        Self::default().at(datacenter)
    }

    /// Sets the local datacenter, and keeps all records.
    #[must_use]
    pub fn at(self, datacenter: &str) -> Self {
        Self { datacenter: datacenter.to_owned(), ..self }
    }

    /// Removes all records, before a full copy of them is loaded.
    pub(super) fn clear(&mut self, datacenter: &str) {
        *self = Self {
            seen: Arc::clone(&self.seen),
            connects: self.connects,
            expired: self.expired.of(|id| self.has_token(id)),
            version: self.version + 1,
            trust_version: self.trust_version + 1,
            ..Self::new(datacenter)
        };
    }

    /// Sets where to record the accesses that only the default policy allows.
    pub fn set_seen(&mut self, seen: Arc<Seen>) {
        self.seen = seen;
    }

    /// Whether access control is on.
    pub const fn is_on(&self) -> bool {
        self.switch.is_on
    }

    /// Whether a request is allowed if no rule matches it. Always true without ACLs.
    pub const fn allows_by_default(&self) -> bool {
        !self.switch.is_on || !self.switch.denies
    }

    pub(crate) fn datacenter(&self) -> &str {
        &self.datacenter
    }

    pub(crate) const fn switch(&self) -> Switch {
        self.switch
    }

    /// Stores a record, either as the log has it or in the redacted form for agents. An empty value
    /// deletes the record.
    pub fn set(&mut self, key: &str, value: &[u8]) {
        self.store(key, value, Form::Plain);
        // The leader reads the rules of all hosts in one step, which must not have to parse them.
        if let Some(id) = key.strip_prefix(ACL_PREFIX).and_then(|key| key.strip_prefix("policy/")) {
            self.rules_of(id);
        }
    }

    /// Like [`Self::set`], but a token or policy stays packed until it is needed. An agent has
    /// those of every host, and uses few of them.
    #[doc(hidden)]
    pub fn set_lazily(&mut self, key: &str, value: &[u8]) {
        self.store(key, value, Form::Packed);
    }

    fn store(&mut self, key: &str, value: &[u8], form: Form) {
        if let Some(accessor) = key.strip_prefix(revocations::PREFIX) {
            self.trust_version += 1;
            return self.revoked.set(accessor, from_json(value));
        }
        if let Some(id) = key.strip_prefix(elsewhere::PREFIX) {
            return elsewhere::set(&mut self.elsewhere, id, !value.is_empty());
        }
        if key == enforcement::PREFIX {
            self.trust_version += 1;
            self.enforcement = from_json(value);
            return;
        }
        if key == enforcement::DEFAULTS {
            self.defaults = from_json(value);
            return;
        }
        if key == enforcement::FLOOR {
            self.trust_version += 1;
            self.serial_floor = from_json(value);
            return;
        }
        if bindings::is_holder(key) && (!value.is_empty() || self.bindings.contains_key(key)) {
            self.trust_version += 1;
            replace(&mut self.bindings, key, from_json(value));
        }
        let Some((kind, id)) = key.strip_prefix(ACL_PREFIX).and_then(|rest| rest.split_once('/'))
        else {
            return;
        };
        self.usage.set(kind, id, value.len());
        match kind {
            "switch" => self.switch = from_json(value).unwrap_or_default(),
            "rekeyed" => return self.rekeyed = from_json(value),
            "token" => return self.set_token(id, from_json(value), form),
            "pair" => return self.pairs.set(id, from_json(value)),
            "query" => return self.queries.set(id, from_json(value)),
            "acme" => return replace(&mut self.accounts, id, from_json(value)),
            "authority" => return replace(&mut self.roots, id, from_json(value)),
            "address" => return self.addresses.set(id, from_json(value)),
            "config" => return replace(&mut self.configs, id, from_json(value)),
            "intention" => return self.intentions.set(id, from_json(value)),
            "policy" => {
                let store = |policy| Stored::new(policy, form, &mut self.policy_template);
                replace(&mut self.policies, id, from_json(value).map(store));
            }
            "role" => replace(&mut self.roles, id, from_json(value)),
            _ => return,
        }
        self.version += 1;
        self.rights = Mutex::default();
    }

    fn set_token(&mut self, accessor: &str, token: Option<Token>, form: Form) {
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
            // An empty hash cannot be looked up. Servers send agents no hash of a secret that is
            // not a UUID, because such a secret could be guessed from its hash.
            if !hash.is_empty() {
                self.secrets.insert(hash, accessor.to_owned());
            }
            let token = Stored::new(token, form, &mut self.token_template);
            self.tokens.insert(accessor.to_owned(), token);
        }
    }

    /// Resolves a token's secret to its permissions. An empty secret means the anonymous token.
    /// `now` is in milliseconds since 1970. `None` if the token is unknown, revoked or expired.
    pub fn who(&self, secret: &str, now: u64) -> Option<Who> {
        if !self.switch.is_on {
            return Some(Who::unrestricted());
        }
        let accessor = match secret {
            "" | NOBODY => ANONYMOUS,
            secret => self.accessor_for(&hash(secret))?,
        };
        self.owner(accessor, now)
    }

    /// The accessor of the token whose permissions the secret with this hash has.
    fn accessor_for(&self, hash: &str) -> Option<&String> {
        if self.revoked.has_hash(hash) {
            self.revoked.successor(hash)
        } else {
            self.secrets.get(hash)
        }
    }

    /// The permissions of the token with this accessor ID. `None` if it is unknown or expired.
    pub fn owner(&self, accessor: &str, now: u64) -> Option<Who> {
        let token = self.tokens.get(accessor)?;
        if self.expired.refuses(accessor, token, now) {
            return None;
        }
        Some(Who {
            rights: self.rights(token),
            accessor: accessor.to_owned(),
            description: token.description.clone(),
            is_host: token.grants.policies.iter().any(|id| id == accessor) && token.is_local,
            seen: if self.switch.denies { None } else { Some(Arc::clone(&self.seen)) },
        })
    }

    /// A caller that has the given rules instead of a stored token. The cluster's default policy
    /// still applies, which in an empty state is to allow.
    pub fn guest(&self, description: &str, rules: &str) -> Who {
        Who::guest(description, rules, self.switch)
    }

    /// Whether a secret belongs to a token that exists in this datacenter only. `None` if no token
    /// has this secret. A replaced host token is local for as long as it stands for its successor.
    pub fn is_local(&self, secret: &str) -> Option<bool> {
        let hash = hash(secret);
        let accessor = self.secrets.get(&hash).or_else(|| self.revoked.successor(&hash))?;
        Some(self.tokens.get(accessor)?.is_local)
    }

    /// The time from a token's creation to its expiry, in milliseconds since 1970. `None` if it
    /// does not expire, or comes from a login, which its owner repeats.
    #[doc(hidden)]
    pub fn lifetime(&self, accessor: &str) -> Option<std::ops::Range<u64>> {
        let token = self.tokens.get(accessor).filter(|token| token.method.is_empty())?;
        Some(token.created..token.expires?)
    }

    /// Whether there is a token apart from the anonymous token.
    #[doc(hidden)]
    pub fn has_tokens(&self) -> bool {
        self.tokens.keys().any(|accessor| accessor != ANONYMOUS)
    }

    /// All records, in the form that [`AclState::set`] accepts. Later changes do not affect the
    /// iterator.
    pub fn entries(&self) -> impl Iterator<Item = (String, Vec<u8>)> + use<> {
        fn entry(kind: &str, id: &str, value: &impl serde::Serialize) -> (String, Vec<u8>) {
            (key(kind, id).to_string(), to_json(value))
        }
        let switch = entry("switch", "", &self.switch);
        let tokens = self.tokens.iter().map(|(id, token)| (key("token", id), token.json()));
        let policies = self.policies.iter().map(|(id, policy)| (key("policy", id), policy.json()));
        let packed = Vec::from_iter(tokens.chain(policies));
        let mut all = Vec::new();
        all.extend(self.roles.iter().map(|(id, role)| entry("role", id, role)));
        all.extend(self.addresses.all().iter().map(|(id, address)| entry("address", id, address)));
        all.extend(self.configs.iter().map(|(id, config)| entry("config", id, config)));
        all.extend(self.revoked.entries());
        let elsewhere = self.elsewhere.iter().flat_map(|(name, revoked)| revoked.keys(name));
        all.extend(elsewhere.map(|key| (key, to_json(&true))));
        all.extend(self.bindings.iter().map(|(key, host)| (key.clone(), to_json(host))));
        all.extend(self.enforcement.map(|set| (enforcement::PREFIX.to_owned(), to_json(&set))));
        all.extend(self.defaults.map(|set| (enforcement::DEFAULTS.to_owned(), to_json(&set))));
        all.extend(self.serial_floor.map(|floor| (enforcement::FLOOR.to_owned(), to_json(&floor))));
        all.extend(self.rekeyed.iter().map(|mark| entry("rekeyed", "", mark)));
        all.extend(self.queries.iter().map(|query| entry("query", &query.id, query)));
        all.extend(self.roots.iter().map(|(id, root)| entry("authority", id, root)));
        all.extend(self.accounts.iter().map(|(id, account)| entry("acme", id, account)));
        // There can be very many tokens, policies, intentions and pairs (services that were seen
        // to connect), so these are serialized lazily to save memory.
        let unpacked = packed.into_iter().map(|(key, json)| (key.to_string(), json.unpack()));
        let rules = self.intentions.shared().map(|rule| entry("intention", &rule.id, &*rule));
        let pairs = self.pairs.stored().map(|(id, record)| entry("pair", &id, &record));
        std::iter::once(switch).chain(unpacked).chain(all).chain(rules).chain(pairs)
    }

    /// The prepared queries.
    pub const fn queries(&self) -> &Queries {
        &self.queries
    }

    /// The hash of a token's secret in an agent's replica. `None` if there is no such token, or if
    /// the servers withhold the hash because the secret is not a UUID and could be guessed.
    pub fn hash_of(&self, accessor: &str) -> Option<String> {
        self.tokens.get(accessor).map(|t| t.hash.clone()).filter(|hash| !hash.is_empty())
    }

    /// The accessor ID of the token with this secret.
    pub(crate) fn accessor(&self, secret: &str) -> Option<&str> {
        self.secrets.get(&hash(secret)).map(String::as_str)
    }

    pub(crate) fn accessors(&self) -> impl Iterator<Item = &String> {
        self.tokens.keys()
    }

    pub(crate) fn has_token(&self, accessor: &str) -> bool {
        self.tokens.contains_key(accessor)
    }

    pub(crate) fn policies(&self) -> impl Iterator<Item = &Policy> {
        self.policies.values().map(|policy| &policy.record)
    }

    pub(crate) fn policy_name(&self, id: &str) -> Option<String> {
        match self.policies.get(id) {
            Some(policy) => Some(policy.record.name.clone()),
            None if id == READ_ONLY => Some(Policy::read_only().name),
            None => None,
        }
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
        let mut rules = Rules::default();
        let mut policy_bytes = 0;
        for name in &names {
            match name.split_once('/') {
                Some(("policy", READ_ONLY)) => {
                    rules.add(&own_rules("text", &Policy::read_only().rules))
                }
                Some(("policy", id)) => {
                    if let Some(policy) = self.policies.get(id)
                        && is_here(&policy.record.datacenters)
                    {
                        rules.add(policy.rules());
                        policy_bytes += policy.record.rules.len();
                    }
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

/// The rules of a grant other than a stored policy. Depending on `kind`, `name` is the name of a
/// service or node identity, the text of a template, or the rules of a legacy token. Names were
/// validated before they were stored, so they contain no quotes.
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
    /// A caller with all permissions, for when ACLs are disabled or the agent acts on its own
    /// behalf.
    pub fn unrestricted() -> Self {
        Self::without_token(0, Rules::default(), None)
    }

    /// Somebody without a token, who may do only what these rules allow.
    pub fn limited_to(description: &str, rules: &str) -> Self {
        Self::guest(description, rules, DENY_ALL)
    }

    fn guest(description: &str, rules: &str, switch: Switch) -> Self {
        let hasher =
            SipHasher13::new_with_keys(switch.denies.into(), switch.lists_need_rule.into());
        let id = hasher.hash(rules.as_bytes());
        let rules = Rules::parse(rules).unwrap_or_default();
        Self { description: description.into(), ..Self::without_token(id, rules, Some(switch)) }
    }

    fn without_token(id: u64, rules: Rules, switch: Option<Switch>) -> Self {
        let rights = Arc::new(Rights { id: (0, id), rules, switch, is_scraper: false });
        Self {
            rights,
            accessor: String::new(),
            description: String::new(),
            is_host: false,
            seen: None,
        }
    }

    /// A cache key for the caller's permissions: callers with the same key get the same responses.
    /// While accesses are recorded for `acl suggest`, each token has its own key, so that a cached
    /// response does not hide its access.
    pub fn rights_id(&self) -> (u64, u64) {
        let (version, place) = self.rights.id;
        let of_token = || SipHasher13::new_with_keys(place, 0).hash(self.accessor.as_bytes());
        (version, if self.seen.is_some() { of_token() } else { place })
    }

    /// This caller with the same permissions, but without recording its accesses for `acl suggest`.
    #[must_use]
    pub fn unobserved(self) -> Self {
        Self { seen: None, ..self }
    }

    /// Whether an explicit rule, and not just the default policy, allows the access `need`.
    pub(crate) fn has_rule_for(&self, need: &Need) -> bool {
        let rules = &self.rights.rules;
        let access = Access::needed(&need.access);
        let (kind, is_prefix) =
            need.kind.strip_suffix("_prefix").map_or((&*need.kind, false), |kind| (kind, true));
        if let Some((_, whole)) = WHOLES.iter().find(|(name, _)| *name == kind) {
            return rules.of_whole(*whole).is_some_and(|rule| rule.allows(access));
        }
        let Some((_, kind)) = KINDS.iter().find(|(name, _)| *name == kind) else { return false };
        match is_prefix && access == Access::Write {
            true => rules.of_tree(*kind, &need.name) == Some(true),
            false => rules.of(*kind, &need.name).is_some_and(|rule| rule.allows(access)),
        }
    }

    /// Whether access control is on.
    pub fn is_controlled(&self) -> bool {
        self.rights.switch.is_some()
    }

    /// Whether the caller may read the metrics of all agents. A scraper sends its token to every
    /// agent, so the token must have the templated policy `builtin/metrics` and no other grant.
    pub fn may_scrape(&self) -> bool {
        self.rights.is_scraper && self.accessor != ANONYMOUS
    }

    /// The accessor ID of the caller's token. Empty if ACLs are disabled.
    pub fn accessor(&self) -> &str {
        &self.accessor
    }

    /// Whether the default policy allows an access that no rule matches.
    pub fn by_default(&self) -> bool {
        self.rights.switch.is_none_or(|switch| !switch.denies)
    }

    /// Like [`Who::by_default`], and records the access for `acl suggest` if it is allowed.
    fn item_by_default(&self, kind: &str, name: &str, access: Access) -> bool {
        if let Some(seen) = &self.seen {
            seen.add(&self.accessor, kind, name, access);
        }
        self.by_default()
    }

    /// Whether the caller has `access` to the resource with this kind and name.
    pub fn may(&self, kind: Kind, name: &str, access: Access) -> bool {
        if !self.is_controlled() {
            return true;
        }
        let rules = &self.rights.rules;
        let allowed = match (kind, name, access) {
            // A wildcard intention affects all services, so it needs write access for all of them.
            (Kind::Intention, "*", Access::Write) => rules.of_tree(kind, ""),
            (Kind::Intention, "*", _) => rules.of_some(kind, "", access),
            _ => rules.of(kind, name).map(|rule| rule.allows(access)),
        };
        allowed.unwrap_or_else(|| self.item_by_default(kind.name(), name, access))
    }

    /// Whether the caller has `access` to at least one resource whose name begins with `start`.
    pub fn may_some(&self, kind: Kind, start: &str, access: Access) -> bool {
        let by_rules = self.rights.rules.of_some(kind, start, access);
        !self.is_controlled() || by_rules.unwrap_or_else(|| self.by_default())
    }

    /// Whether the caller has `access` to at least one resource of any kind.
    pub fn may_anything(&self, access: Access) -> bool {
        !self.is_controlled() || self.by_default() || self.rights.rules.allows_anything(access)
    }

    /// Whether the caller may write every KV key that begins with `start`.
    pub fn may_change_tree(&self, start: &str) -> bool {
        let by_default = || self.item_by_default("key_prefix", start, Access::Write);
        let rules = &self.rights.rules;
        !self.is_controlled() || rules.of_tree(Kind::Key, start).unwrap_or_else(by_default)
    }

    /// Whether the caller may list the KV keys that begin with `start`. The listing must still be
    /// filtered by read permission.
    pub fn may_list(&self, start: &str) -> bool {
        let needs_rule = self.rights.switch.is_some_and(|switch| switch.lists_need_rule);
        !needs_rule || self.may(Kind::Key, start, Access::List)
    }

    /// Whether the caller has `access` to a cluster-wide resource, such as `operator`. The default
    /// policy never grants access to `acl`.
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

    /// Like [`Who::may`], but returns an error that names the missing rule.
    pub fn check(&self, kind: Kind, name: &str, access: Access) -> Result<(), Denied> {
        if self.may(kind, name, access) {
            return Ok(());
        }
        let has_deny = self.rights.rules.denies(kind, false, name);
        let block = if kind == Kind::Intention { "service" } else { kind.name() };
        let field = if kind == Kind::Intention { "policy = \"read\" intentions" } else { "policy" };
        let kind = kind.name();
        let access = access.name();
        let rule = format!("{block} {name:?} {{ {field} = \"{access}\" }}");
        Err(self.denied(format!("permission '{kind}:{access}' on {name:?}"), rule, has_deny))
    }

    /// Like [`Who::may_change_tree`], but returns an error that names the missing rules.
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

    /// Like [`Who::may_whole`], but returns an error that names the missing rule.
    pub fn check_whole(&self, what: Whole, access: Access) -> Result<(), Denied> {
        if self.may_whole(what, access) {
            return Ok(());
        }
        let has_deny = self.rights.rules.of_whole(what) == Some(Access::Deny);
        let what = what.name();
        let access = access.name();
        let rule = format!("{what} = \"{access}\"");
        Err(self.denied(format!("permission '{what}:{access}'"), rule, has_deny))
    }

    /// Checks the permission `mesh:write`, which changing the settings of all proxies requires. If
    /// the caller has no `mesh` rule, `operator:write` is checked instead.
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

    /// Checks `mesh:write` for a registration whose proxy has the setting `name`. The error names
    /// that setting, because other registrations do not need this permission.
    #[doc(hidden)]
    pub fn check_proxy_setting(&self, name: &str) -> Result<(), Denied> {
        self.check_mesh_write().map_err(|_| {
            let right = format!("permission 'mesh:write' for the proxy setting {name:?}");
            let has_deny = self.rights.rules.mesh == Some(Access::Deny);
            self.denied(right, "mesh = \"write\"".into(), has_deny)
        })
    }
}

#[cfg(test)]
mod tests;
