//! What the clients of the feature `journal` share.
//!
//! Each round of such a client has keys and records that nobody else writes, so the client knows
//! their whole history. A write without an answer may still take effect, and so ends the round.

use std::{collections::BTreeMap, fmt::Write as _, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use super::{User, keeps_values, text};
use crate::{
    client::{Client, Response},
    cluster::MANAGEMENT,
    random::Random,
};

/// A round is not judged once the clocks have jumped further than this, because the journal drops
/// old entries.
const MAX_AGE: Duration = Duration::from_secs(3600);

/// The value of a key. Each write has its own number, which is also the key's flags.
pub(super) type Version = u64;
/// The keys that a transaction writes, each with its new version. `None` deletes the key.
pub(super) type KeyWrites = BTreeMap<String, Option<Version>>;
pub(super) type Keys = BTreeMap<String, Version>;

/// What a reader must learn about a changed key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) before: Option<Version>,
    pub(super) after: Option<Version>,
}

impl Entry {
    pub(super) fn parse(entry: &Value) -> Self {
        Self {
            id: entry["ID"].as_u64().unwrap_or(0),
            name: text(&entry["Name"]),
            before: version(&entry["Before"]),
            after: version(&entry["After"]),
        }
    }
}

/// The version of a key in a response. It is 0 if the value and the flags do not belong together.
fn version(key: &Value) -> Option<Version> {
    let flags = key.as_object()?.get("Flags").and_then(Value::as_u64).unwrap_or(0);
    Some(if key["Value"] == STANDARD.encode(flags.to_string()) { flags } else { 0 })
}

/// The keys in the response to `?recurse`. `None` if the request has failed.
pub(super) fn keys_in(response: &Response) -> Option<Keys> {
    if !matches!(response.status, 200 | 404) {
        return None;
    }
    let json = response.json();
    let keys = json.as_array().into_iter().flatten();
    keys.map(|key| Some((text(&key["Key"]), version(key)?))).collect()
}

/// An ACL token with a policy of its own.
pub(super) struct Token {
    pub(super) secret: String,
    pub(super) accessor: String,
    pub(super) policy_id: String,
}

pub(super) struct Round<'a> {
    pub(super) user: &'a User,
    pub(super) random: Random,
    /// A part of the name of each key and record of this round.
    pub(super) name: String,
    /// The agent that gets the round's ACL changes and the requests with its tokens. Other agents
    /// may lag behind such a change.
    pub(super) agent: Client,
    /// The keys as they must be now.
    pub(super) keys: Keys,
    /// The entries that the journal must have for the round's keys.
    pub(super) entries: Vec<Entry>,
    /// The journal's cursor from before the round's first write.
    pub(super) start: String,
    last_version: Version,
    epoch: u32,
    began: Duration,
    true_start: Duration,
}

impl<'a> Round<'a> {
    /// `None` if the cluster does not answer, or if its journal keeps no values.
    pub(super) async fn begin(user: &'a User, name: String) -> Option<Self> {
        let mut random = Random::new(user.scenario.seed, &name);
        let epoch = user.next_epoch().await;
        let began = user.now();
        let true_start = user.checks().true_time();
        let agent = user.some_agent(&mut random);
        if !keeps_values(&agent).await? {
            return None;
        }
        let page = agent.ask("GET /v1/quorate/journal?limit=0", "").await.ok()?.json();
        Some(Self {
            user,
            random,
            name,
            agent,
            keys: Keys::new(),
            entries: Vec::new(),
            start: text(&page["Cursor"]),
            last_version: 0,
            epoch,
            began,
            true_start,
        })
    }

    pub(super) fn check(&self, invariant: &'static str, holds: bool, why: impl FnOnce() -> String) {
        let age = self.user.checks().true_time() - self.true_start;
        if age < MAX_AGE {
            self.user
                .check_in(self.epoch, invariant, holds, || format!("{}: {}", self.name, why()));
        }
    }

    /// Whether the agent of `client` has had full service during the whole round.
    pub(super) fn is_served(&self, client: &Client) -> bool {
        self.user.is_fully_served(client.stack.host, self.began)
    }

    pub(super) fn some_agent(&mut self) -> Client {
        self.user.some_agent(&mut self.random)
    }

    pub(super) const fn next_version(&mut self) -> Version {
        self.last_version += 1;
        self.last_version
    }

    /// Gives new versions to some of `names`, at least to one, and deletes some of the others.
    pub(super) fn draw_changes(&mut self, names: &[String]) -> KeyWrites {
        let certain = self.random.pick(names);
        let mut changes = KeyWrites::new();
        for name in names {
            if *name == certain || self.random.percent(50) {
                changes.insert(name.clone(), Some(self.next_version()));
            } else if self.keys.contains_key(name) && self.random.percent(60) {
                changes.insert(name.clone(), None);
            }
        }
        changes
    }

    /// Writes `changes`, of which at least one is no deletion, in one transaction at any agent.
    /// Returns the number of the change.
    pub(super) async fn write(&mut self, changes: &KeyWrites) -> Option<u64> {
        let operation = |(name, version): (&String, &Option<Version>)| match version {
            Some(version) => {
                let value = STANDARD.encode(version.to_string());
                json!({"KV": {"Verb": "set", "Key": name, "Value": value, "Flags": version}})
            }
            None => json!({"KV": {"Verb": "delete", "Key": name}}),
        };
        let mut operations = Vec::from_iter(changes.iter().map(operation));
        // Nothing may depend on which key comes first.
        operations.rotate_left(self.random.bits() as usize % changes.len());
        let body = Value::from(operations).to_string();
        let response = self.some_agent().ask("PUT /v1/txn", body).await.ok()?;
        let id = response.json()["Results"][0]["KV"]["ModifyIndex"].as_u64()?;
        self.record(id, changes);
        Some(id)
    }

    /// Notes that the change with the number `id` has written `changes`.
    pub(super) fn record(&mut self, id: u64, changes: &KeyWrites) {
        for (name, after) in changes {
            let before = match after {
                Some(version) => self.keys.insert(name.clone(), *version),
                None => self.keys.remove(name),
            };
            self.entries.push(Entry { id, name: name.clone(), before, after: *after });
        }
    }

    /// Reads the selected entries since the start of the round, in pages of a random size. The
    /// error is the status of a refusal.
    pub(super) async fn read(
        &mut self,
        token: &str,
        selection: &str,
    ) -> Option<Result<Vec<Value>, u16>> {
        let limit = self.random.pick(&[1, 2, 1000]);
        let mut cursor = self.start.clone();
        let mut entries = Vec::new();
        loop {
            let line =
                format!("GET /v1/quorate/journal?values&limit={limit}&after={cursor}&{selection}");
            let response = self.agent.send(&line, token, "".into()).await.ok()?;
            match response.status {
                200 => {}
                403 | 410 => return Some(Err(response.status)),
                _ => return None,
            }
            let page = response.json();
            entries.extend(page["Entries"].as_array()?.iter().cloned());
            cursor = text(&page["Cursor"]);
            if page["More"] == false {
                return Some(Ok(entries));
            }
        }
    }

    /// Checks that `found` are exactly the entries of the keys that `is_selected` accepts, in the
    /// order of their writes.
    pub(super) fn expect_entries(
        &self,
        invariant: &'static str,
        reader: &str,
        found: &[Value],
        is_selected: impl Fn(&str) -> bool,
    ) {
        let mut found = Vec::from_iter(found.iter().map(Entry::parse));
        let is_in_order = found.is_sorted_by_key(|entry| entry.id);
        found.sort();
        let due = Vec::from_iter(self.entries.iter().filter(|e| is_selected(&e.name)).cloned());
        self.check(invariant, is_in_order && found == due, || {
            format!("{reader} gets {found:?} instead of {due:?}; in order: {is_in_order}")
        });
    }

    /// The body of a policy that denies everything except `rules`, whatever the default policy is.
    pub(super) fn policy(&self, rules: &[(&str, &str)]) -> String {
        let mut all = String::from("acl = \"deny\"\noperator = \"deny\"\n");
        for resource in ["key", "node", "service", "session", "query"] {
            // Writing to a string cannot fail.
            let _ = writeln!(all, "{resource}_prefix \"\" {{ policy = \"deny\" }}");
        }
        for (prefix, access) in rules {
            let _ = writeln!(all, "key_prefix {prefix:?} {{ policy = {access:?} }}");
        }
        json!({"Name": self.name, "Rules": all}).to_string()
    }

    /// Creates a token that has only `rules`, each a prefix of keys and the access to them.
    pub(super) async fn create_token(&self, rules: &[(&str, &str)]) -> Option<Token> {
        let policy = self.agent.ask("PUT /v1/acl/policy", self.policy(rules)).await.ok()?.json();
        let body = json!({"Description": self.name, "Policies": [{"ID": policy["ID"]}]});
        let token = self.agent.ask("PUT /v1/acl/token", body.to_string()).await.ok()?.json();
        Some(Token {
            secret: text(&token["SecretID"]),
            accessor: text(&token["AccessorID"]),
            policy_id: text(&policy["ID"]),
        })
    }

    /// The round's keys, as any agent lists them.
    pub(super) async fn list(&mut self, prefix: &str) -> Option<Keys> {
        let line = format!("GET /v1/kv/{prefix}?recurse");
        keys_in(&self.some_agent().send(&line, MANAGEMENT, "".into()).await.ok()?)
    }
}
