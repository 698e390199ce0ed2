//! `acl`: tokens, policies and roles. `login` has what gives tokens to others.

pub(crate) mod login;
mod show;
mod suggest;

use hyper::{Method, body::Bytes};
use serde_json::{Map, Value, json};

use super::{
    error::{CommandResult, Context as _},
    http::{Client, HttpError},
    kv,
    request::{CHANGE_TIMEOUT, get_raw, with_query},
};
use crate::{
    cli::{
        parse::Parsed,
        table::access::{Acl, Thing},
    },
    output,
    text::printable,
};

/// Length of a whole ID. A shorter one is the beginning of one.
const ID_CHARS: usize = 36;

type Object = Map<String, Value>;

impl Thing {
    const fn name(self) -> &'static str {
        match self {
            Self::Policy => "policy",
            Self::Role => "role",
            Self::Token => "token",
        }
    }

    const fn list(self) -> &'static str {
        match self {
            Self::Policy => "/v1/acl/policies",
            Self::Role => "/v1/acl/roles",
            Self::Token => "/v1/acl/tokens",
        }
    }

    /// The field with the ID.
    const fn id(self) -> &'static str {
        if matches!(self, Self::Token) { "AccessorID" } else { "ID" }
    }

    fn path(self, id: &str) -> String {
        format!("/v1/acl/{}/{id}", self.name())
    }
}

/// Runs a command.
pub(super) async fn command(what: Acl, p: &Parsed, client: &Client) -> CommandResult {
    if let Some(format) = p.one("format").filter(|f| !matches!(*f, "pretty" | "json")) {
        return Err(format!("Unknown format: {}", printable(format, &[])).into());
    }
    let requests = Requests { p, client };
    let done = match what {
        Acl::Bootstrap => requests.bootstrap().await,
        Acl::Create(thing) => requests.create(thing).await,
        Acl::Delete(thing) => requests.delete(thing).await,
        Acl::List(thing) => requests.list(thing).await,
        Acl::Read(thing) => requests.read(thing).await,
        Acl::Update(thing) => requests.update(thing).await,
        Acl::Clone => requests.copy().await,
        Acl::SetAgentToken => requests.set_agent_token().await,
        Acl::Part(part, act) => requests.part(part, act).await,
        Acl::Suggest => requests.suggest().await,
        Acl::Translate => requests.translate().await,
        Acl::Login => requests.login().await,
        Acl::Logout => requests.logout().await,
    };
    Ok(output::print(&done?))
}

/// The only one of these IDs that begins like this.
fn whole<'a>(id: &str, name: &str, ids: impl Iterator<Item = &'a str>) -> CommandResult<String> {
    match &ids.filter(|known| known.starts_with(id)).collect::<Vec<_>>()[..] {
        [id] => Ok((*id).to_owned()),
        [] => Err(format!("No such {name} ID with prefix: {}", printable(id, &[])).into()),
        _ => Err(format!("Partial {name} ID is not unique").into()),
    }
}

/// The flags of a command, and the agent that it asks.
struct Requests<'a> {
    p: &'a Parsed,
    client: &'a Client,
}

impl Requests<'_> {
    async fn get<T: serde::de::DeserializeOwned>(&self, path: &str) -> Result<T, HttpError> {
        get_raw(self.client, &with_query(path, self.p, &[])).await
    }

    /// Sends an object. Returns the one in the answer.
    async fn put(&self, path: &str, body: Object) -> CommandResult<Object> {
        let body = Bytes::from(Value::Object(body).to_string());
        let path = with_query(path, self.p, &[]);
        let answer = self.client.send_body(Method::PUT, &path, body, CHANGE_TIMEOUT).await?;
        Ok(serde_json::from_slice(&answer)?)
    }

    fn shown(&self, thing: Thing, mut found: Object) -> String {
        if self.p.given("format") == Some("json") {
            if thing == Thing::Policy {
                found.entry("Datacenters").or_insert(Value::Null);
            }
            return show::json(&Value::Object(found));
        }
        show::one(thing, &found, self.p.is_on("meta"))
    }

    /// The whole ID for a beginning of one.
    async fn whole_id(&self, thing: Thing, id: &str) -> CommandResult<String> {
        if thing == Thing::Token && id == "anonymous" {
            return Ok("00000000-0000-0000-0000-000000000002".to_owned());
        }
        if id.len() == ID_CHARS {
            return Ok(id.to_owned());
        }
        let name = thing.name();
        let all: Vec<Object> = self.get(thing.list()).await?;
        whole(id, name, all.iter().filter_map(|found| found.get(thing.id())?.as_str()))
    }

    /// The ID that `-id` or `-name` means.
    async fn id(&self, thing: Thing) -> CommandResult<String> {
        let step = format!("Error determining {} ID", thing.name());
        if let Some(id) = self.p.given("accessor-id").or(self.p.given("id")) {
            return self.whole_id(thing, id).await.context(&step);
        }
        let Some(name) = self.p.given("name") else {
            return Err(match thing {
                Thing::Token => "Must specify the -id parameter".into(),
                _ => "Must specify either the -id or -name parameters".into(),
            });
        };
        if thing == Thing::Policy && name == "builtin/global-read-only" {
            return Ok("00000000-0000-0000-0000-000000000002".to_owned());
        }
        let all: Vec<Object> = self.get(thing.list()).await.context(&step)?;
        let found =
            all.iter().find(|found| found.get("Name").and_then(Value::as_str) == Some(name));
        let id = found.and_then(|found| found.get(thing.id())?.as_str());
        let missing = || format!("No such {} with name {}", thing.name(), printable(name, &[]));
        id.map(str::to_owned).ok_or_else(missing).context(step)
    }

    async fn bootstrap(&self) -> CommandResult<String> {
        let mut wanted = Object::new();
        match self.p.operands().as_slice() {
            [] => {}
            [file] => {
                let file = if *file == "-" { "-".to_owned() } else { format!("@{file}") };
                let text = kv::text(&file).context("Unable to read bootstrap token")?;
                wanted.insert("BootstrapSecret".into(), text.trim().into());
            }
            _ => return Err(self.p.spec.wrong_usage("Only one file can be specified.").into()),
        }
        let made = self.put("/v1/acl/bootstrap", wanted).await;
        let made = made.context("Failed ACL bootstrapping")?;
        Ok(self.shown(Thing::Token, made))
    }

    async fn list(&self, thing: Thing) -> CommandResult<String> {
        let all = self.get::<Vec<Object>>(thing.list()).await;
        let mut all = all.context(format!("Failed to retrieve the {} list", thing.name()))?;
        if thing == Thing::Token {
            // Consul's command always shows it.
            for token in &mut all {
                token.entry("Legacy").or_insert(false.into());
            }
        }
        if self.p.given("format") == Some("json") {
            return Ok(show::json(&all.into()));
        }
        Ok(show::all(thing, &all, self.p.is_on("meta")))
    }

    async fn read(&self, thing: Thing) -> CommandResult<String> {
        let id = match self.p.switch("self") {
            Some(true) => "self".to_owned(),
            _ => self.id(thing).await?,
        };
        let found = self.get(&thing.path(&id)).await;
        let found = found.context(format!("Error reading {} {id:?}", thing.name()))?;
        Ok(self.shown(thing, found))
    }

    async fn delete(&self, thing: Thing) -> CommandResult<String> {
        let (id, name) = (self.id(thing).await?, thing.name());
        let path = with_query(&thing.path(&id), self.p, &[]);
        let done = self.client.send(Method::DELETE, &path, CHANGE_TIMEOUT).await;
        done.context(format!("Error deleting {name} {id:?}"))?;
        let kind = name[..1].to_uppercase() + &name[1..];
        Ok(format!("{kind} {id:?} deleted successfully\n"))
    }

    async fn create(&self, thing: Thing) -> CommandResult<String> {
        let mut new = Object::new();
        if thing != Thing::Token && self.p.given("name").is_none() {
            return Err(self.p.spec.wrong_usage("Missing require '-name' flag").into());
        }
        self.fill(thing, &mut new, |_| false).await?;
        let is_empty =
            |name: &&str| new.get(*name).and_then(Value::as_array).is_none_or(Vec::is_empty);
        if thing != Thing::Policy && LISTS.iter().all(is_empty) {
            let roles = if thing == Thing::Token { "-role-name, -role-id, " } else { "" };
            return Err(format!(
                "Cannot create a {} without specifying -policy-name, -policy-id, {roles}\
                 -service-identity, or -node-identity at least once",
                thing.name()
            )
            .into());
        }
        let made = self.put(&format!("/v1/acl/{}", thing.name()), new).await;
        let made = made.context(format!("Failed to create new {}", thing.name()))?;
        Ok(self.shown(thing, made))
    }

    async fn update(&self, thing: Thing) -> CommandResult<String> {
        let (id, name) = (self.id(thing).await?, thing.name());
        let replaces = self.p.is_on("no-merge");
        let mut changed = match replaces {
            true => Object::new(),
            false => {
                self.get(&thing.path(&id)).await.context(format!("Error reading {name} {id:?}"))?
            }
        };
        // As in Consul, the flags add to the lists of a role, and replace those of a token.
        let merges = |list: &str| {
            let flag = match list {
                "Policies" => "merge-policies",
                "Roles" => "merge-roles",
                "ServiceIdentities" => "merge-service-identities",
                "TemplatedPolicies" => "merge-policies",
                _ => "merge-node-identities",
            };
            let keeps = self.p.is_on(flag) || !self.sets(list, "");
            !replaces && (thing != Thing::Token || keeps)
        };
        if self.p.is_on("upgrade-legacy") && changed.remove("Rules").is_none() {
            return Err("Can't use -upgrade-legacy on a non-legacy token".into());
        }
        self.fill(thing, &mut changed, merges).await?;
        let made = self.put(&thing.path(&id), changed).await;
        let made = made.context(format!("Error updating {name} {id:?}"))?;
        Ok(self.shown(thing, made))
    }

    async fn copy(&self) -> CommandResult<String> {
        let id = self.id(Thing::Token).await?;
        let mut new = Object::new();
        if let Some(text) = self.p.given("description") {
            new.insert("Description".into(), text.into());
        }
        let made = self.put(&format!("/v1/acl/token/{id}/clone"), new).await;
        Ok(self.shown(Thing::Token, made.context("Error cloning token")?))
    }

    /// Sets the fields that have a flag. `merges`: whether a list keeps what it has.
    async fn fill(
        &self,
        thing: Thing,
        object: &mut Object,
        merges: impl Fn(&str) -> bool,
    ) -> CommandResult<()> {
        for (flag, name) in FIELDS {
            if let Some(value) = self.p.one(flag) {
                object.insert((*name).into(), value.into());
            }
        }
        if self.p.given("var").is_some() && !self.sets("TemplatedPolicies", "") {
            return Err("-var needs -templated-policy".into());
        }
        if self.p.is_on("local") {
            object.insert("Local".into(), true.into());
        }
        if thing == Thing::Policy {
            if let Some(argument) = self.p.one("rules") {
                let rules = kv::text(argument).context("Error loading rules")?;
                object.insert("Rules".into(), rules.into());
            }
            let datacenters = self.p.many("valid-datacenter");
            if !datacenters.is_empty() {
                object.insert("Datacenters".into(), json!(datacenters));
            }
            return Ok(());
        }
        for list in LISTS.into_iter().filter(|list| self.sets(list, "") || self.sets(list, APPEND))
        {
            let new = self.grants(list).await?;
            let known = object.remove(list).filter(|_| merges(list));
            let mut all = known.and_then(|v| v.as_array().cloned()).unwrap_or_default();
            let is_known = |new: &Value| {
                let same = |name| {
                    new.get(name)
                        .is_some_and(|v| !v.is_null() && all.iter().any(|a| a.get(name) == Some(v)))
                };
                ["ID", "Name", "ServiceName", "NodeName"].into_iter().any(same)
            };
            let new: Vec<Value> = new.into_iter().filter(|new| !is_known(new)).collect();
            all.extend(new);
            object.insert(list.into(), all.into());
        }
        Ok(())
    }

    /// Whether a flag for this list is given. `start`: the beginning of its name.
    fn sets(&self, list: &str, start: &str) -> bool {
        let is_given = |flag| !self.p.many(&format!("{start}{flag}")).is_empty();
        GRANTS.iter().any(|(flag, of)| *of == list && is_given(flag))
    }

    /// The values of a flag, and of the one that adds such values to a token. An empty one stands
    /// for none.
    fn both(&self, flag: &str) -> impl Iterator<Item = &str> {
        let more = self.p.many(&format!("{APPEND}{flag}"));
        self.p.many(flag).into_iter().chain(more).filter(|value| !value.is_empty())
    }

    /// The variables of a templated policy in a flag.
    fn variables(&self, flag: &str) -> CommandResult<Option<Value>> {
        let Some(text) = self.p.given(flag) else { return Ok(None) };
        let wrong = || format!("Malformed -{flag} argument: {text:?}; use name:VALUE");
        let (name, value) = text.split_once([':', '=']).ok_or_else(wrong)?;
        Ok(Some(json!({ name: value })))
    }

    /// The elements of a list that the flags describe.
    async fn grants(&self, list: &str) -> CommandResult<Vec<Value>> {
        let (thing, ids, names) = match list {
            "Policies" => (Thing::Policy, "policy-id", "policy-name"),
            "Roles" => (Thing::Role, "role-id", "role-name"),
            "TemplatedPolicies" => {
                let variables = self.variables("var")?;
                let policy = |name| json!({ "TemplateName": name, "TemplateVariables": variables });
                return Ok(self.both("templated-policy").map(policy).collect());
            }
            "ServiceIdentities" => {
                let all = self.both("service-identity").map(|text| {
                    let (name, places) = text.split_once(':').unwrap_or((text, ""));
                    let places: Vec<&str> = places.split(',').filter(|dc| !dc.is_empty()).collect();
                    json!({ "ServiceName": name, "Datacenters": places })
                });
                return Ok(all.collect());
            }
            _ => {
                let all = self.both("node-identity").map(|text| {
                    let (name, dc) = text.split_once(':').ok_or_else(|| {
                        format!("Malformed -node-identity argument: {text:?}; use NODE:DATACENTER")
                    })?;
                    Ok(json!({ "NodeName": name, "Datacenter": dc }))
                });
                return all.collect();
            }
        };
        let mut all: Vec<Value> = self.both(names).map(|name| json!({ "Name": name })).collect();
        for id in self.both(ids) {
            let whole = self.whole_id(thing, id).await;
            let whole = whole.context(format!("Error resolving {} ID {id}", thing.name()))?;
            all.push(json!({ "ID": whole }));
        }
        Ok(all)
    }

    async fn set_agent_token(&self) -> CommandResult<String> {
        let operands = self.p.operands();
        let [kind, token] = operands.as_slice() else {
            let what = "A kind of token and a token must be specified.";
            return Err(self.p.spec.wrong_usage(what).into());
        };
        let path =
            with_query(&format!("/v1/agent/token/{}", crate::text::escape(kind)), self.p, &[]);
        let body = Bytes::from(json!({ "Token": token }).to_string());
        let done = self.client.send_body(Method::PUT, &path, body, CHANGE_TIMEOUT).await;
        done.context(format!("Failed to set ACL token {kind:?}"))?;
        Ok(format!("ACL token {kind:?} set successfully\n"))
    }
}

/// Flags with the fields that they set.
const FIELDS: &[(&str, &str)] = &[
    ("name", "Name"),
    ("description", "Description"),
    ("accessor", "AccessorID"),
    ("secret", "SecretID"),
    ("expires-ttl", "ExpirationTTL"),
];

/// The flags for each list.
const GRANTS: [(&str, &str); 7] = [
    ("templated-policy", "TemplatedPolicies"),
    ("policy-id", "Policies"),
    ("policy-name", "Policies"),
    ("role-id", "Roles"),
    ("role-name", "Roles"),
    ("service-identity", "ServiceIdentities"),
    ("node-identity", "NodeIdentities"),
];
/// Beginning of the flags that add to a list of a token.
const APPEND: &str = "append-";

/// What tokens and roles may do.
const LISTS: [&str; 5] =
    ["Policies", "Roles", "ServiceIdentities", "NodeIdentities", "TemplatedPolicies"];
