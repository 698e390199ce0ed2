//! Login methods, binding rules, and `login` and `logout`.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
};

use hyper::Method;
use serde_json::{Value, json};

use super::{Object, Requests, show};
use crate::{
    cli::table::access::{Act, Part, Thing},
    client::{
        error::{CommandResult, Context as _},
        http::{HttpError, reason},
        kv,
        request::{CHANGE_TIMEOUT, get_raw, with_query},
    },
    text::{escape, printable},
};

/// Flags with the fields that they set.
const METHOD: &[(&str, &str)] = &[
    ("name", "Name"),
    ("type", "Type"),
    ("display-name", "DisplayName"),
    ("description", "Description"),
    ("max-token-ttl", "MaxTokenTTL"),
    ("token-locality", "TokenLocality"),
];
const RULE: &[(&str, &str)] = &[
    ("method", "AuthMethod"),
    ("description", "Description"),
    ("bind-type", "BindType"),
    ("bind-name", "BindName"),
    ("selector", "Selector"),
];
/// Flags with the fields of the configuration for Kubernetes.
const KUBERNETES: &[(&str, &str)] = &[
    ("kubernetes-host", "Host"),
    ("kubernetes-ca-cert", "CACert"),
    ("kubernetes-service-account-jwt", "ServiceAccountJWT"),
];

impl Part {
    /// The name in messages, the path of one, and that of all.
    const fn words(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Method => ("auth method", "/v1/acl/auth-method", "/v1/acl/auth-methods"),
            Self::Rule => ("binding rule", "/v1/acl/binding-rule", "/v1/acl/binding-rules"),
        }
    }

    /// The flag and the field that tell them apart.
    const fn key(self) -> (&'static str, &'static str) {
        if matches!(self, Self::Method) { ("name", "Name") } else { ("id", "ID") }
    }
}

/// With a capital letter.
fn capital(text: &str) -> String {
    text[..1].to_uppercase() + &text[1..]
}

impl Requests<'_> {
    pub(super) async fn part(&self, part: Part, act: Act) -> CommandResult<String> {
        let (name, one, all) = part.words();
        match act {
            Act::Create => {
                let mut new = Object::new();
                self.fill_part(part, &mut new, true)?;
                let made = self.put(one, new).await;
                let made = made.context(format!("Failed to create new {name}"))?;
                Ok(self.shown_part(part, made))
            }
            Act::Delete => {
                let key = self.part_key(part, "Must specify the").await?;
                let path = with_query(&format!("{one}/{}", escape(&key)), self.p, &[]);
                let done = self.client.send(Method::DELETE, &path, CHANGE_TIMEOUT).await;
                done.context(format!("Error deleting {name} {key:?}"))?;
                Ok(format!("{} {key:?} deleted successfully\n", capital(name)))
            }
            Act::List => {
                let method = self.p.given("method");
                let path = with_query(all, self.p, &[("authmethod", method)]);
                let found: Result<Vec<Object>, HttpError> = get_raw(self.client, &path).await;
                let found = found.context(format!("Failed to retrieve the {name} list"))?;
                if self.p.given("format") == Some("json") {
                    return Ok(show::json(&found.into()));
                }
                let with_meta = self.p.is_on("meta");
                Ok(found.iter().map(|one| show::listed(part, one, with_meta)).collect())
            }
            Act::Read => {
                let key = self.part_key(part, "Must specify the").await?;
                Ok(self.shown_part(part, self.find_part(part, &key).await?))
            }
            Act::Update => {
                let missing = match part {
                    Part::Method => "Cannot update an auth method without specifying the",
                    Part::Rule => "Cannot update a binding rule without specifying the",
                };
                let key = self.part_key(part, missing).await?;
                let now = self.find_part(part, &key).await?;
                let mut changed = match self.p.switch("no-merge") {
                    // These cannot change.
                    Some(true) => now
                        .into_iter()
                        .filter(|(name, _)| {
                            matches!(name.as_str(), "ID" | "AuthMethod" | "Name" | "Type")
                        })
                        .collect(),
                    _ => now,
                };
                self.fill_part(part, &mut changed, false)?;
                let made = self.put(&format!("{one}/{}", escape(&key)), changed).await;
                let made = made.context(format!("Error updating {name} {key:?}"))?;
                Ok(self.shown_part(part, made))
            }
        }
    }

    fn shown_part(&self, part: Part, found: Object) -> String {
        match self.p.given("format") {
            Some("json") => show::json(&Value::Object(found)),
            _ => show::part(part, &found, self.p.is_on("meta")),
        }
    }

    /// The name of the method, or the whole ID of the rule, that the flags mean.
    async fn part_key(&self, part: Part, missing: &str) -> CommandResult<String> {
        let flag = part.key().0;
        let given = self.p.given(flag).ok_or_else(|| format!("{missing} -{flag} parameter"))?;
        if part == Part::Method || given.len() == super::ID_CHARS {
            return Ok(given.to_owned());
        }
        let step = "Error determining binding rule ID";
        let all: Vec<Object> = self.get(part.words().2).await.context(step)?;
        super::whole(given, "rule", all.iter().filter_map(|one| one.get("ID")?.as_str()))
            .context(step)
    }

    async fn find_part(&self, part: Part, key: &str) -> CommandResult<Object> {
        let (name, one, _) = part.words();
        match self.get(&format!("{one}/{}", escape(key))).await {
            Err(HttpError::Status { code: 404, .. }) => {
                let field = part.key().1.replace("Name", "name");
                Err(format!("{} not found with {field} {key:?}", capital(name)).into())
            }
            found => found.context(format!("Error reading {name} {key:?}")),
        }
    }

    /// Sets the fields that have a flag. `is_new`: some flags are required.
    fn fill_part(&self, part: Part, object: &mut Object, is_new: bool) -> CommandResult<()> {
        let (fields, required): (_, &[&str]) = match part {
            Part::Method => (METHOD, &["type", "name"]),
            Part::Rule => (RULE, &["method", "bind-name"]),
        };
        if let Some(flag) = required.iter().find(|flag| is_new && self.p.given(flag).is_none()) {
            let what = format!("Missing required '-{flag}' flag");
            return Err(self.p.spec.wrong_usage(&what).into());
        }
        for (flag, name) in fields {
            if let Some(value) = self.p.one(flag) {
                object.insert((*name).into(), value.into());
            }
        }
        if part == Part::Rule {
            object.extend(self.variables("bind-vars")?.map(|all| ("BindVars".to_owned(), all)));
            object.entry("BindType").or_insert_with(|| "service".into());
            return Ok(());
        }
        if let Some(argument) = self.p.given("config") {
            let text = kv::text(argument).context("Error loading configuration file")?;
            let config: Value =
                serde_json::from_str(&text).context("Error parsing JSON for auth method config")?;
            object.insert("Config".into(), config);
        }
        let is_kubernetes = object.get("Type").and_then(Value::as_str) == Some("kubernetes");
        for (flag, name) in KUBERNETES {
            match self.p.given(flag) {
                Some(value) => {
                    let value = match value.strip_prefix('@') {
                        Some(_) => String::from_utf8_lossy(&kv::data(value)?).into_owned(),
                        None => value.to_owned(),
                    };
                    let config = object.entry("Config").or_insert_with(|| json!({}));
                    config[*name] = value.into();
                }
                None if is_new && is_kubernetes && self.p.given("config").is_none() => {
                    return Err(format!("Missing required '-{flag}' flag").into());
                }
                None => {}
            }
        }
        Ok(())
    }

    pub(super) async fn login(&self) -> CommandResult<String> {
        let needed =
            |flag| self.p.given(flag).ok_or_else(|| format!("Missing required '-{flag}' flag"));
        let method = needed("method")?;
        let (sink, from) = (needed("token-sink-file")?, needed("bearer-token-file")?);
        let bearer = net_tokio::base::input::read_text(from)
            .map_err(|e| format!("open {}: {}", printable(from, &[]), reason(&e)))?;
        if bearer.trim().is_empty() {
            return Err(format!("No bearer token found in {}", printable(from, &[])).into());
        }
        let unwritable = |e: io::Error| {
            format!("Error writing token to {}: {}", printable(sink, &[]), reason(&e))
        };
        // First, so that no token is created that nobody gets.
        let file = SecretFile::new(sink).map_err(unwritable)?;
        let mut meta = Object::new();
        for pair in self.p.many("meta") {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            meta.insert(name.into(), value.into());
        }
        let body = json!({ "AuthMethod": method, "BearerToken": bearer.trim(), "Meta": meta });
        let path = with_query("/v1/acl/login", self.p, &[]);
        let sent =
            self.client.send_body(Method::POST, &path, body.to_string().into(), CHANGE_TIMEOUT);
        let answer = sent.await.map_err(|e| {
            // Nothing was written to it.
            let _ = fs::remove_file(format!("{sink}.new"));
            format!("Error logging in: {e}")
        })?;
        let token: Value = serde_json::from_slice(&answer)?;
        let secret = token["SecretID"].as_str().ok_or("the answer has no SecretID")?;
        file.keep(secret).map_err(unwritable)?;
        Ok(String::new())
    }

    pub(super) async fn logout(&self) -> CommandResult<String> {
        let path = with_query("/v1/acl/logout", self.p, &[]);
        let done = self.client.send(Method::POST, &path, CHANGE_TIMEOUT).await;
        done.map(|_| String::new()).context("Error destroying token")
    }

    pub(super) async fn translate(&self) -> CommandResult<String> {
        let operands = self.p.operands();
        let [rules] = operands.as_slice() else {
            return Err(self.p.spec.wrong_usage("Error! Missing TRANSLATE argument").into());
        };
        let text = kv::text(rules)?;
        let text = match ["token-accessor", "token-secret"].map(|f| self.p.is_on(f)) {
            [false, false] => text,
            [_, is_secret] => self.rules_of(text.trim(), is_secret).await?,
        };
        let new = store::access::translate(&text).map_err(|e| {
            let line = 1 + text[..e.at.min(text.len())].matches('\n').count();
            format!("Error translating rules: line {line}: {}", e.what)
        })?;
        Ok(new + "\n")
    }

    /// The rules of a token that has its own.
    async fn rules_of(&self, id: &str, is_secret: bool) -> CommandResult<String> {
        let step = "Error reading token";
        let token: Value = match is_secret {
            true => {
                let secret = escape(id);
                let found = self.get(&format!("/v1/acl/info/{secret}")).await;
                // Errors contain the address.
                found.map_err(|e| e.to_string().replace(&*secret, "<hidden>")).context(step)?
            }
            false => {
                let id = self.whole_id(Thing::Token, id).await.context(step)?;
                self.get(&Thing::Token.path(&id)).await.context(step)?
            }
        };
        let rules = token.get("Rules").or_else(|| token.get(0)?.get("Rules"));
        let rules = rules.and_then(Value::as_str).filter(|rules| !rules.is_empty());
        rules.map(str::to_owned).ok_or_else(|| "Token is not a legacy token with rules".into())
    }
}

/// A new file for a secret, which only its owner can read.
struct SecretFile<'a> {
    path: &'a str,
    file: File,
}

impl<'a> SecretFile<'a> {
    fn new(path: &'a str) -> io::Result<Self> {
        if let Some(directory) = Path::new(path).parent() {
            quorate_host::fs::create_dir_all(directory)?;
        }
        let new = format!("{path}.new");
        // One that is left from a crash may be open to others.
        if let Err(e) = fs::remove_file(&new)
            && e.kind() != io::ErrorKind::NotFound
        {
            return Err(e);
        }
        let file = quorate_host::fs::create_new(&new, 0o600)?;
        Ok(Self { path, file })
    }

    /// Puts the secret in its place. Readers see the old one or the new one.
    fn keep(mut self, secret: &str) -> io::Result<()> {
        self.file.write_all(secret.as_bytes())?;
        fs::rename(format!("{}.new", self.path), self.path)
    }
}
