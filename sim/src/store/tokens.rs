//! What must hold for tokens and policies.
//!
//! [`Tokens`] records which changes were acknowledged to operators, and so what a leader must
//! allow. [`ExpectedAcls`] reads the ACLs from a server's state, independently of the product's
//! logic. Each agent's ACL replica must agree with it.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use serde_json::Value;
use store::{
    access::{Access, AclReplica, AclState},
    state::{Key, State},
};
use xxhash_rust::xxh3::xxh3_128;

use super::intentions::{Document, Rules};

/// The key prefix of ACL records in the replicated state.
const ACL_PREFIX: &str = "acl/";
/// Maximum number of token secrets that are looked up when an agent's ACL replica is checked.
const MAX_COMPARED_SECRETS: usize = 40;

/// A broken rule: its name, and what was seen.
pub(super) type Broken = (&'static str, String);

/// The keys and values of an ACL replica as an agent saves them to disk, sorted by key.
pub(super) type Entries = Vec<(String, Vec<u8>)>;

/// A policy for the keys that begin with `t/`.
#[derive(Clone, Debug)]
pub(super) struct Policy {
    pub(super) id: String,
    /// The only operator that changes this policy.
    pub(super) owner: usize,
    pub(super) access: Access,
    pub(super) is_deleted: bool,
    /// The time from which the leader must enforce this policy. `None` while a change is pending.
    pub(super) since: Option<u64>,
}

#[derive(Clone, Debug)]
pub(super) struct Token {
    pub(super) accessor: String,
    pub(super) secret: String,
    pub(super) owner: usize,
    /// The ID of its policy.
    pub(super) policy: String,
    pub(super) is_deleted: bool,
    /// The time from which the leader must know this token. `None` while a change is pending.
    pub(super) since: Option<u64>,
}

/// An operator's edit of a policy, a token or the intentions of a service.
#[derive(Clone, Debug)]
pub(super) enum AccessEdit {
    AddPolicy(Policy),
    /// The policy gets this content.
    SetPolicy(Policy),
    DeletePolicy(Policy),
    AddToken(Token),
    SetToken(Token),
    DeleteToken(Token),
    /// Replaces all intentions of one destination service.
    SetRules(Document),
}

/// The tokens, policies and intentions that the servers should have, given the operators' changes
/// since the start of the run or the last recovery from quorum loss.
#[derive(Debug, Default)]
pub(super) struct Tokens {
    pub(super) policies: Vec<Policy>,
    pub(super) tokens: Vec<Token>,
    pub(super) rules: Rules,
    /// The latest token secrets, including those that a recovery from quorum loss may have lost.
    /// They are looked up to check an agent's ACL replica.
    secrets: Vec<String>,
}

impl Tokens {
    fn policy(&mut self, id: &str) -> Option<&mut Policy> {
        self.policies.iter_mut().find(|p| p.id == id)
    }

    fn token(&mut self, accessor: &str) -> Option<&mut Token> {
        self.tokens.iter_mut().find(|t| t.accessor == accessor)
    }

    /// Sets the time from which the leader must know the item that `change` affects.
    fn set_since(&mut self, change: &AccessEdit, since: Option<u64>) {
        match change {
            AccessEdit::AddPolicy(p) | AccessEdit::SetPolicy(p) | AccessEdit::DeletePolicy(p) => {
                self.policy(&p.id).into_iter().for_each(|p| p.since = since);
            }
            AccessEdit::AddToken(t) | AccessEdit::SetToken(t) | AccessEdit::DeleteToken(t) => {
                self.token(&t.accessor).into_iter().for_each(|t| t.since = since);
            }
            AccessEdit::SetRules(rules) => self.rules.set_since(rules, since),
        }
    }

    /// Records that an operator has sent `change`, which may take effect at any time from now on.
    pub(super) fn begin(&mut self, change: &AccessEdit) {
        match change {
            AccessEdit::AddPolicy(p) => self.policies.push(p.clone()),
            AccessEdit::AddToken(t) => {
                self.tokens.push(t.clone());
                self.secrets.push(t.secret.clone());
                let old = self.secrets.len().saturating_sub(MAX_COMPARED_SECRETS);
                self.secrets.drain(..old);
            }
            AccessEdit::SetRules(new) => self.rules.begin(new),
            _ => {}
        }
        self.set_since(change, None);
    }

    /// Applies a change that the leader has acknowledged to the expected tokens, policies and
    /// intentions.
    pub(super) fn finish(&mut self, now: u64, change: AccessEdit) {
        self.set_since(&change, Some(now));
        match change {
            AccessEdit::SetPolicy(new) => {
                self.policy(&new.id).into_iter().for_each(|p| p.access = new.access);
            }
            // The default policy is deny, so a deleted policy acts like one that denies.
            AccessEdit::DeletePolicy(old) => {
                let policy = self.policy(&old.id).into_iter();
                policy.for_each(|p| (p.access, p.is_deleted) = (Access::Deny, true));
            }
            AccessEdit::SetToken(new) => {
                self.token(&new.accessor).into_iter().for_each(|t| t.policy = new.policy.clone());
            }
            AccessEdit::DeleteToken(old) => {
                self.token(&old.accessor).into_iter().for_each(|t| t.is_deleted = true);
            }
            AccessEdit::SetRules(new) => self.rules.finish(&new),
            AccessEdit::AddPolicy(_) | AccessEdit::AddToken(_) => {}
        }
    }

    /// Undoes `begin` for a change that the servers have refused.
    pub(super) fn take_back(&mut self, now: u64, change: &AccessEdit) {
        match change {
            AccessEdit::AddPolicy(new) => self.policies.retain(|p| p.id != new.id),
            AccessEdit::AddToken(new) => self.tokens.retain(|t| t.accessor != new.accessor),
            _ => self.set_since(change, Some(now)),
        }
    }

    /// Clears the model after a recovery from quorum loss, which may lose acknowledged changes.
    pub(super) fn forget(&mut self) {
        self.policies.clear();
        self.tokens.clear();
        self.rules.all.clear();
    }

    /// Checks the leader's decision on a request that was sent at time `sent` with token
    /// `accessor`.
    pub(super) fn check(
        &self,
        sent: u64,
        accessor: &str,
        needed: Option<Access>,
        is_allowed: bool,
    ) -> Option<Broken> {
        let is_settled = |since: Option<u64>| since.is_some_and(|since| since <= sent);
        let token = self.tokens.iter().find(|t| t.accessor == accessor)?;
        if !is_settled(token.since) {
            return None;
        }
        if token.is_deleted {
            return is_allowed.then(|| ("deleted-token", format!("{accessor} was used")));
        }
        let must = match needed {
            None => true,
            Some(needed) => {
                let policy = self.policies.iter().find(|p| p.id == token.policy)?;
                if !is_settled(policy.since) {
                    return None;
                }
                policy.access == Access::Write || policy.access == needed
            }
        };
        let what = format!("{accessor} asked for {needed:?}: {is_allowed} instead of {must}");
        (must != is_allowed).then_some(("wrong-rights", what))
    }

    /// Compares an agent's ACL replica with a server's state. `entries` are the replica's records.
    pub(super) fn compare(
        &self,
        copy: &AclReplica,
        entries: &Entries,
        truth: &ExpectedAcls,
    ) -> Option<Broken> {
        for secret in &self.secrets {
            let who = copy.book.who(secret, 0).filter(|who| who.is_controlled());
            let has = who.as_ref().map(|who| who.accessor());
            let must = truth.owner(secret);
            if has != must {
                let rule = if must.is_none() { "deleted-token" } else { "wrong-copy" };
                return Some((rule, format!("a secret belongs to {has:?}, not to {must:?}")));
            }
        }
        let mut has = entries.iter().map(|(key, value)| (&**key, read(value).public.clone()));
        let mut must = truth.entries.iter().map(|(key, value)| (&**key, value.public.clone()));
        let pairs = std::iter::repeat_with(|| (has.next(), must.next()));
        let mut pairs = pairs.take(entries.len().max(truth.entries.len()));
        let (has, must) = pairs.find(|(has, must)| has != must)?;
        Some(("wrong-copy", format!("it has {has:?} instead of {must:?}")))
    }
}

/// The records of an ACL state, sorted by key.
pub(super) fn entries(book: &AclState) -> Entries {
    let mut entries: Entries = book.entries().collect();
    entries.sort();
    entries
}

/// The ACL records in a server's state at one moment, which an agent's replica must match.
#[derive(Debug)]
pub(super) struct ExpectedAcls {
    /// All ACL records, sorted by key.
    entries: Vec<(Key, Rc<Content>)>,
    /// The values in `entries` that are tokens.
    tokens: Vec<Rc<Content>>,
}

/// The parsed value of an ACL record, such as a token or a policy.
#[derive(Debug)]
struct Content {
    /// The JSON value, without the fields that only servers or only agents store.
    public: Rc<Value>,
    /// The secret and the accessor ID, if the entry is a token.
    owner: Option<(String, String)>,
}

/// Maximum number of parsed ACL records in the cache below.
const MAX_CACHED_VALUES: usize = 2000;

thread_local! {
    /// Parsed ACL records by the hash of their text, cached because the same few are compared again
    /// and again. `PUBLIC` interns their `Content::public` values, so that equal ones share a
    /// pointer.
    static READ: RefCell<BTreeMap<u128, Rc<Content>>> = RefCell::default();
    static PUBLIC: RefCell<BTreeMap<String, Rc<Value>>> = RefCell::default();
}

fn read(bytes: &[u8]) -> Rc<Content> {
    READ.with_borrow_mut(|known| {
        if known.len() >= MAX_CACHED_VALUES {
            known.clear();
            PUBLIC.take();
        }
        Rc::clone(known.entry(xxh3_128(bytes)).or_insert_with(|| Rc::new(Content::new(bytes))))
    })
}

impl Content {
    fn new(bytes: &[u8]) -> Self {
        let mut value: Value = serde_json::from_slice(bytes).unwrap_or_default();
        let text = |name| value[name].as_str().map(str::to_owned);
        let owner = text("secret").zip(text("accessor"));
        if let Some(fields) = value.as_object_mut() {
            for name in ["hash", "create_index", "modify_index", "secret"] {
                fields.remove(name);
            }
        }
        value.sort_all_objects();
        let share = |all: &mut BTreeMap<_, _>| {
            Rc::clone(all.entry(value.to_string()).or_insert_with(|| Rc::new(value)))
        };
        Self { public: PUBLIC.with_borrow_mut(share), owner }
    }
}

impl ExpectedAcls {
    pub(super) fn of(state: &State) -> Self {
        // Skip the records of used initial management tokens, because agents do not receive them.
        let own = state.own().tree(ACL_PREFIX).filter(|(key, _)| !key.starts_with("acl/initial/"));
        let own = own.map(|(key, entry)| (key.clone(), read(&entry.value)));
        let mut entries: Vec<_> = own.collect();
        // An agent's replica always has the record that turns ACLs on or off, so add its default.
        for (key, value) in AclState::default().entries() {
            if let Err(at) = entries.binary_search_by(|entry| (*entry.0).cmp(&key)) {
                entries.insert(at, (key.into(), read(&value)));
            }
        }
        let tokens = entries.iter().map(|entry| &entry.1).filter(|value| value.owner.is_some());
        Self { tokens: tokens.cloned().collect(), entries }
    }

    fn get(&self, kind: &str, id: &str) -> Option<&Value> {
        let key = format!("{ACL_PREFIX}{kind}/{id}");
        let at = self.entries.binary_search_by(|entry| (*entry.0).cmp(&key)).ok()?;
        Some(&self.entries[at].1.public)
    }

    /// Whether access control is on.
    pub(super) fn is_on(&self) -> bool {
        self.get("switch", "").is_some_and(|switch| switch["is_on"] == true)
    }

    /// Whether the token with this secret may read the keys below `t/`.
    pub(super) fn may_read(&self, secret: &str) -> bool {
        let token = self.owner(secret).and_then(|id| self.get("token", id));
        let policy = token.and_then(|token| token["policies"][0].as_str());
        let policy = policy.and_then(|id| self.get("policy", id));
        let rules = policy.and_then(|policy| policy["rules"].as_str());
        rules.is_some_and(|rules| !rules.contains("deny"))
    }

    /// The accessor of the token with this secret.
    pub(super) fn owner(&self, secret: &str) -> Option<&str> {
        let mut all = self.tokens.iter().filter_map(|token| token.owner.as_ref());
        all.find(|owner| owner.0 == secret).map(|owner| &*owner.1)
    }
}
