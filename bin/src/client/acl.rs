//! `acl`: tokens, policies, roles, auth methods and binding rules.

mod callback;
mod login;
mod logout;
mod oidc;
mod show;
mod suggest;
mod templates;

use net_tokio::http::responses::Change;
use serde_json::{Map, Value, json};
use store::access::{AclEdit, EditedKind};

use super::{
    error::{CommandResult, Context as _, refuse},
    http::{Client, HttpError},
    impact, kv,
    request::ANONYMOUS,
};
use crate::{
    cli::{
        parse::Parsed,
        table::access::{Acl, AclKind},
    },
    output,
    text::{escape, printable},
};

/// Length of a complete ID. A shorter argument is taken as a prefix of an ID.
const ID_CHARS: usize = 36;

type Object = Map<String, Value>;

impl AclKind {
    const fn name(self) -> &'static str {
        match self {
            Self::Policy => "policy",
            Self::Role => "role",
            Self::Token => "token",
            Self::Method => "auth method",
            Self::Rule => "binding rule",
        }
    }

    const fn is_for_logins(self) -> bool {
        matches!(self, Self::Method | Self::Rule)
    }

    /// The API path at which objects of this kind are created.
    fn base(self) -> String {
        format!("/v1/acl/{}", self.name().replace(' ', "-"))
    }

    fn list(self) -> String {
        if self == Self::Policy { "/v1/acl/policies".into() } else { self.base() + "s" }
    }

    fn path(self, id: &str) -> String {
        format!("{}/{}", self.base(), if self.is_for_logins() { escape(id) } else { id.into() })
    }
}

pub(super) async fn command(what: Acl, p: &Parsed, client: &Client) -> CommandResult {
    if let Some(format) = p.one("format").filter(|f| !matches!(*f, "pretty" | "json")) {
        return refuse(format!("Unknown format: {}", printable(format, &[])));
    }
    let requests = Requests { p, client };
    let done = match what {
        Acl::Bootstrap => requests.bootstrap().await,
        Acl::Create(kind) => requests.create(kind).await,
        Acl::Delete(kind) => requests.delete(kind).await,
        Acl::List(kind) => requests.list(kind).await,
        Acl::Read(kind) => requests.read(kind).await,
        Acl::Update(kind) => requests.update(kind).await,
        Acl::Clone => requests.copy().await,
        Acl::SetAgentToken => requests.set_agent_token().await,
        Acl::ListTemplates => requests.list_templates().await,
        Acl::ReadTemplate => requests.read_template().await,
        Acl::PreviewTemplate => requests.preview_template().await,
        Acl::Default => requests.set_default().await,
        Acl::Suggest => requests.suggest().await,
        Acl::Translate => requests.translate().await,
        Acl::Login => requests.login().await,
        Acl::Logout => requests.logout().await,
    };
    Ok(output::print(&done?))
}

/// The context of an `acl` command: its flags, and the HTTP client for the agent.
struct Requests<'a> {
    p: &'a Parsed,
    client: &'a Client,
}

impl Requests<'_> {
    async fn get<T: serde::de::DeserializeOwned>(&self, path: &str) -> Result<T, HttpError> {
        self.client.get_raw(&self.p.with_query(path, &[])).await
    }

    /// Sends an object with PUT, and returns the object in the answer.
    async fn put(&self, path: &str, body: Object) -> CommandResult<Object> {
        let path = self.p.with_query(path, &[]);
        let body = Value::Object(body).to_string();
        Ok(serde_json::from_slice(&self.client.put(&path, body).await?)?)
    }

    fn shown(&self, kind: AclKind, mut found: Object) -> String {
        if self.p.given("format") == Some("json") {
            if kind == AclKind::Policy {
                found.entry("Datacenters").or_insert(Value::Null);
            }
            return show::json(&Value::Object(found));
        }
        show::one(kind, &found, self.p.is_on("meta"))
    }

    /// Expands a unique prefix of an ID to the complete ID.
    async fn whole_id(&self, kind: AclKind, id: &str) -> CommandResult<String> {
        if kind == AclKind::Token && id == "anonymous" {
            return Ok(ANONYMOUS.to_owned());
        }
        if id.len() == ID_CHARS {
            return Ok(id.to_owned());
        }
        let name = if kind == AclKind::Rule { "rule" } else { kind.name() };
        let field = if kind == AclKind::Token { "AccessorID" } else { "ID" };
        let all: Vec<Object> = self.get(&kind.list()).await?;
        let ids = all.iter().filter_map(|found| found.get(field)?.as_str());
        match ids.filter(|known| known.starts_with(id)).collect::<Vec<_>>()[..] {
            [id] => Ok(id.to_owned()),
            [] => refuse(format!("No such {name} ID with prefix: {}", printable(id, &[]))),
            _ => refuse(format!("Partial {name} ID is not unique")),
        }
    }

    /// The ID that `-id` or `-name` means. An auth method has only its name.
    async fn id(&self, kind: AclKind) -> CommandResult<String> {
        let step = format!("Error determining {} ID", kind.name());
        if let Some(id) = self.p.given("accessor-id").or(self.p.given("id")) {
            return self.whole_id(kind, id).await.context(&step);
        }
        // `-name` cannot select a token, because the names of tokens are not unique.
        let name = if kind == AclKind::Token { None } else { self.p.given("name") };
        let Some(name) = name else {
            return refuse(match kind {
                AclKind::Token | AclKind::Rule => "Must specify the -id parameter",
                AclKind::Method => "Must specify the -name parameter",
                _ => "Must specify either the -id or -name parameters",
            });
        };
        if kind == AclKind::Method {
            return Ok(name.to_owned());
        }
        if kind == AclKind::Policy && name == "builtin/global-read-only" {
            return Ok("00000000-0000-0000-0000-000000000002".to_owned());
        }
        let all: Vec<Object> = self.get(&kind.list()).await.context(&step)?;
        let found =
            all.iter().find(|found| found.get("Name").and_then(Value::as_str) == Some(name));
        let id = found.and_then(|found| found.get("ID")?.as_str());
        let missing = || format!("No such {} with name {}", kind.name(), printable(name, &[]));
        id.map(str::to_owned).ok_or_else(missing).context(step)
    }

    async fn bootstrap(&self) -> CommandResult<String> {
        let mut wanted = Object::new();
        let too_many = |_| self.p.wrong_usage("Only one file can be specified.");
        if let Some(file) = self.p.operand().or_else(too_many)? {
            let file = if file == "-" { "-".to_owned() } else { format!("@{file}") };
            let text = kv::text(&file).context("Unable to read bootstrap token")?;
            wanted.insert("BootstrapSecret".into(), text.trim().into());
        }
        let made = self.put("/v1/acl/bootstrap", wanted).await;
        Ok(self.shown(AclKind::Token, made.context("Failed ACL bootstrapping")?))
    }

    async fn list(&self, kind: AclKind) -> CommandResult<String> {
        let path = self.p.with_query(&kind.list(), &[("authmethod", self.p.given("method"))]);
        let all = self.client.get_raw::<Vec<Object>>(&path).await;
        let mut all = all.context(format!("Failed to retrieve the {} list", kind.name()))?;
        if kind == AclKind::Token {
            // Consul's command always shows `Legacy`, even if the agent leaves the field out.
            for token in &mut all {
                token.entry("Legacy").or_insert(false.into());
            }
        }
        if self.p.given("format") == Some("json") {
            return Ok(show::json(&all.into()));
        }
        // Omit `SecretID`, because the output may end up in logs. Omit `MaxTokenTTL`, because an
        // extra line would break scripts that read the lines by position.
        for object in &mut all {
            object.retain(|field, _| !["SecretID", "MaxTokenTTL"].contains(&field.as_str()));
        }
        Ok(show::all(kind, &all, self.p.is_on("meta")))
    }

    async fn find(&self, kind: AclKind, id: &str) -> CommandResult<Object> {
        let expanded = self.p.is_on("expanded").then_some("true");
        let path = self.p.with_query(&kind.path(id), &[("expanded", expanded)]);
        match self.client.get_raw(&path).await {
            Err(HttpError::Status { code: 404, .. }) if kind.is_for_logins() => {
                let field = if kind == AclKind::Method { "name" } else { "ID" };
                refuse(format!("{} not found with {field} {id:?}", capital(kind.name())))
            }
            found => found.context(format!("Error reading {} {id:?}", kind.name())),
        }
    }

    async fn read(&self, kind: AclKind) -> CommandResult<String> {
        let id = if self.p.is_on("self") { "self".to_owned() } else { self.id(kind).await? };
        let found = self.find(kind, &id).await?;
        if self.p.is_on("expanded") && !found.contains_key("ExpandedPolicies") {
            return refuse("-expanded needs the permission acl:read, and servers newer than 0.6");
        }
        Ok(self.shown(kind, found))
    }

    /// Warns about who would lose access if an object becomes `new`, or with `None` is deleted.
    async fn confirm(&self, kind: AclKind, id: &str, new: Option<&Object>) -> CommandResult<()> {
        let kind = match kind {
            AclKind::Token => EditedKind::Token,
            AclKind::Policy => EditedKind::Policy,
            AclKind::Role => EditedKind::Role,
            AclKind::Method if new.is_none() => EditedKind::AuthMethod,
            AclKind::Method | AclKind::Rule => return Ok(()),
        };
        let edit = AclEdit { kind, id: id.into(), record: new.cloned().map(Value::Object) };
        impact::confirm(self.p, self.client, Change::Acl(edit)).await
    }

    async fn delete(&self, kind: AclKind) -> CommandResult<String> {
        let id = self.id(kind).await?;
        let name = kind.name();
        self.confirm(kind, &id, None).await?;
        let done = self.client.delete(&self.p.with_query(&kind.path(&id), &[])).await;
        done.context(format!("Error deleting {name} {id:?}"))?;
        Ok(format!("{} {id:?} deleted successfully\n", capital(name)))
    }

    async fn create(&self, kind: AclKind) -> CommandResult<String> {
        let mut new = Object::new();
        let name = kind.name();
        let (word, required): (_, &[&str]) = match kind {
            AclKind::Token => ("", &[]),
            AclKind::Policy | AclKind::Role => ("require", &["name"]),
            AclKind::Method => ("required", &["type", "name"]),
            AclKind::Rule => ("required", &["method", "bind-name"]),
        };
        if let Some(flag) = required.iter().find(|flag| self.p.given(flag).is_none()) {
            return self.p.wrong_usage(&format!("Missing {word} '-{flag}' flag"));
        }
        self.fill(kind, &mut new, true).await?;
        let is_empty = |list| new.get(list).and_then(Value::as_array).is_none_or(Vec::is_empty);
        let grants_nothing = LISTS.iter().all(|l| is_empty(l.0)) && is_empty(templates::FIELD);
        if matches!(kind, AclKind::Token | AclKind::Role) && grants_nothing {
            let roles = if kind == AclKind::Token { "-role-name, -role-id, " } else { "" };
            return refuse(format!(
                "Cannot create a {name} without specifying -policy-name, -policy-id, {roles}\
                 -service-identity, or -node-identity at least once"
            ));
        }
        let made = self.put(&kind.base(), new).await;
        Ok(self.shown(kind, made.context(format!("Failed to create new {name}"))?))
    }

    async fn update(&self, kind: AclKind) -> CommandResult<String> {
        let name = kind.name();
        let replaces = self.p.is_on("no-merge");
        let (a, flag) = if kind == AclKind::Method { ("an", "name") } else { ("a", "id") };
        if kind.is_for_logins() && self.p.given(flag).is_none() {
            let what = format!("{a} {name} without specifying the -{flag} parameter");
            return refuse(format!("Cannot update {what}"));
        }
        let id = self.id(kind).await?;
        let starts_empty = replaces && !kind.is_for_logins();
        let mut changed = if starts_empty { Object::new() } else { self.find(kind, &id).await? };
        if replaces {
            // Even `-no-merge` keeps the fields that cannot be changed.
            changed.retain(|field, _| ["ID", "AuthMethod", "Name", "Type"].contains(&&**field));
        }
        if self.p.is_on("upgrade-legacy") && changed.remove("Rules").is_none() {
            return refuse("Can't use -upgrade-legacy on a non-legacy token");
        }
        self.fill(kind, &mut changed, false).await?;
        self.confirm(kind, &id, Some(&changed)).await?;
        let made = self.put(&kind.path(&id), changed).await;
        Ok(self.shown(kind, made.context(format!("Error updating {name} {id:?}"))?))
    }

    async fn copy(&self) -> CommandResult<String> {
        let id = self.id(AclKind::Token).await?;
        let mut new = Object::new();
        if let Some(text) = self.p.given("description") {
            new.insert("Description".into(), text.into());
        }
        let made = self.put(&format!("/v1/acl/token/{id}/clone"), new).await;
        Ok(self.shown(AclKind::Token, made.context("Error cloning token")?))
    }

    /// Copies the values of the command's flags into the fields of an ACL object.
    async fn fill(&self, kind: AclKind, object: &mut Object, is_new: bool) -> CommandResult<()> {
        for (flag, name) in FIELDS {
            object.extend(self.p.one(flag).map(|value| ((*name).into(), value.into())));
        }
        match kind {
            AclKind::Token | AclKind::Role => self.fill_lists(kind, object).await?,
            AclKind::Method => self.fill_config(object, is_new)?,
            AclKind::Rule => {
                object.extend(self.variables("bind-vars")?.map(|all| ("BindVars".into(), all)));
                object.entry("BindType").or_insert_with(|| "service".into());
            }
            AclKind::Policy => {
                if let Some(argument) = self.p.one("rules") {
                    let rules = kv::text(argument).context("Error loading rules")?;
                    object.insert("Rules".into(), rules.into());
                }
                let datacenters = self.p.many("valid-datacenter");
                if !datacenters.is_empty() {
                    object.insert("Datacenters".into(), json!(datacenters));
                }
            }
        }
        Ok(())
    }

    async fn fill_lists(&self, kind: AclKind, object: &mut Object) -> CommandResult<()> {
        self.fill_templates(kind, object)?;
        if self.p.is_on("local") {
            object.insert("Local".into(), true.into());
        }
        for (list, flags, merge) in LISTS {
            let has = |start| flags.iter().any(|f| !self.p.many(&format!("{start}{f}")).is_empty());
            if !has("") && !has(APPEND) {
                continue;
            }
            let mut new = self.grants(list).await?;
            // As in Consul, the flags add to the lists of a role, and replace those of a token.
            let merges = kind != AclKind::Token || self.p.is_on(merge) || !has("");
            let mut all = match object.remove(list) {
                Some(Value::Array(known)) if merges => known,
                _ => Vec::new(),
            };
            let same = |a: &Value, b: &Value, name: &str| !a[name].is_null() && a[name] == b[name];
            // As in Consul, a new service identity replaces an old one with the same name. Node
            // identities may share a name if their datacenters differ.
            all.retain(|old| !new.iter().any(|new| same(old, new, "ServiceName")));
            new.retain(|new| {
                !all.iter().any(|old| old == new || same(old, new, "ID") || same(old, new, "Name"))
            });
            object.insert(list.into(), [all, new].concat().into());
        }
        Ok(())
    }

    /// The values of `-FLAG` and of `-append-FLAG`. Empty values are skipped.
    fn both(&self, flag: &str) -> impl Iterator<Item = &str> {
        let more = self.p.many(&format!("{APPEND}{flag}"));
        self.p.many(flag).into_iter().chain(more).filter(|value| !value.is_empty())
    }

    /// Parses a flag of the form `name:VALUE` into the variables of a templated policy.
    fn variables(&self, flag: &str) -> CommandResult<Option<Value>> {
        let Some(text) = self.p.given(flag) else { return Ok(None) };
        let wrong = || format!("Malformed -{flag} argument: {text:?}; use name:VALUE");
        let (name, value) = text.split_once([':', '=']).ok_or_else(wrong)?;
        Ok(Some(json!({ name: value })))
    }

    /// The policies, roles or identities that the flags name. `list` is their JSON field, such as
    /// `Policies`.
    async fn grants(&self, list: &str) -> CommandResult<Vec<Value>> {
        let (kind, ids, names) = match list {
            "Policies" => (AclKind::Policy, "policy-id", "policy-name"),
            "Roles" => (AclKind::Role, "role-id", "role-name"),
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
            let whole = self.whole_id(kind, id).await;
            let whole = whole.context(format!("Error resolving {} ID {id}", kind.name()))?;
            all.push(json!({ "ID": whole }));
        }
        Ok(all)
    }

    async fn set_agent_token(&self) -> CommandResult<String> {
        let [kind, token] = self.p.operands()[..] else {
            return self.p.wrong_usage("A kind of token and a token must be specified.");
        };
        let change = Change::AgentToken { kind: kind.into(), token: token.into() };
        impact::confirm(self.p, self.client, change).await?;
        let path = self.p.with_query(&format!("/v1/agent/token/{}", escape(kind)), &[]);
        let done = self.client.put(&path, json!({ "Token": token }).to_string()).await;
        done.context(format!("Failed to set ACL token {kind:?}"))?;
        Ok(format!("ACL token {kind:?} set successfully\n"))
    }
}

fn capital(text: &str) -> String {
    text[..1].to_uppercase() + &text[1..]
}

/// Pairs of a flag and the JSON field that it sets in an ACL object. No command has all these
/// flags.
const FIELDS: &[(&str, &str)] = &[
    ("name", "Name"),
    ("type", "Type"),
    ("display-name", "DisplayName"),
    ("method", "AuthMethod"),
    ("description", "Description"),
    ("accessor", "AccessorID"),
    ("secret", "SecretID"),
    ("expires-ttl", "ExpirationTTL"),
    ("max-token-ttl", "MaxTokenTTL"),
    ("token-locality", "TokenLocality"),
    ("token-name-format", "TokenNameFormat"),
    ("bind-type", "BindType"),
    ("bind-name", "BindName"),
    ("selector", "Selector"),
];

/// The lists of permissions in tokens and roles. Each row has the JSON field, the flags that fill
/// it, and the flag that keeps the existing items of a token.
const LISTS: [(&str, &[&str], &str); 4] = [
    ("Policies", &["policy-id", "policy-name"], "merge-policies"),
    ("Roles", &["role-id", "role-name"], "merge-roles"),
    ("ServiceIdentities", &["service-identity"], "merge-service-identities"),
    ("NodeIdentities", &["node-identity"], "merge-node-identities"),
];
/// The prefix of flags such as `-append-policy-name`, which add to a token's list instead of
/// replacing it.
const APPEND: &str = "append-";
