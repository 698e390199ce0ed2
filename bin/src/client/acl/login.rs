//! The configuration of auth methods, `login`, `logout` and `acl translate-rules`.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
};

use serde_json::{Value, json};

use super::{Object, Requests, oidc::Browser};
use crate::{
    cli::table::access::AclKind,
    client::{
        error::{CommandResult, Context as _, refuse},
        http::reason,
        kv,
    },
    text::{escape, printable},
};

/// Each `-kubernetes-*` flag with the field that it sets in the auth method's configuration.
const KUBERNETES: &[(&str, &str)] = &[
    ("kubernetes-host", "Host"),
    ("kubernetes-ca-cert", "CACert"),
    ("kubernetes-service-account-jwt", "ServiceAccountJWT"),
];

/// How a login proves who is logging in.
enum Credential {
    Bearer(String),
    Person(Browser),
}

impl Requests<'_> {
    /// Sets the configuration of an auth method from the flags. A new method (`is_new`) of type
    /// `kubernetes` needs either `-config` or all `-kubernetes-*` flags.
    pub(super) fn fill_config(&self, object: &mut Object, is_new: bool) -> CommandResult<()> {
        if let Some(argument) = self.p.given("config") {
            let text = kv::text(argument).context("Error loading configuration file")?;
            let config: Object =
                serde_json::from_str(&text).context("Error parsing JSON for auth method config")?;
            object.insert("Config".into(), config.into());
        }
        let is_kubernetes = object.get("Type").and_then(Value::as_str) == Some("kubernetes");
        for (flag, name) in KUBERNETES {
            if let Some(value) = self.p.given(flag) {
                let bytes = if value.starts_with('@') { kv::data(value)? } else { value.into() };
                let config = object.entry("Config").or_insert_with(|| json!({}));
                config[*name] = String::from_utf8_lossy(&bytes).into();
            } else if is_new && is_kubernetes && self.p.given("config").is_none() {
                return refuse(format!("Missing required '-{flag}' flag"));
            }
        }
        Ok(())
    }

    pub(super) async fn login(&self) -> CommandResult<String> {
        let needed =
            |flag| self.p.given(flag).ok_or_else(|| format!("Missing required '-{flag}' flag"));
        let method = needed("method")?;
        let sink = needed("token-sink-file")?;
        let credential = self.credential(method).await?;
        let unwritable = |e: io::Error| {
            format!("Error writing token to {}: {}", printable(sink, &[]), reason(&e))
        };
        // Create the file before the login, so that no token is created that cannot be saved.
        let new = format!("{sink}.new");
        let mut file = create_secret_file(sink, &new).map_err(unwritable)?;
        let token = match &credential {
            Credential::Bearer(bearer) => self.log_program_in(method, bearer).await,
            Credential::Person(browser) => self.log_person_in(method, *browser).await,
        };
        let token = token.map_err(|e| {
            // The temporary file is still empty, so it does no harm if it cannot be removed.
            let _ = fs::remove_file(&new);
            format!("Error logging in: {e}")
        })?;
        let secret = token["SecretID"].as_str().ok_or("the answer has no SecretID")?;
        // The rename is atomic, so readers see either the old secret or the new one.
        let kept = file.write_all(secret.as_bytes()).and_then(|()| fs::rename(&new, sink));
        kept.map_err(unwritable)?;
        if matches!(credential, Credential::Bearer(_)) {
            return Ok(String::new());
        }
        let field =
            |name: &str| printable(token[name].as_str().unwrap_or_default(), &[]).into_owned();
        Ok(format!(
            "Logged in as {} until {}.\nTo use the token, set CONSUL_HTTP_TOKEN_FILE to {}\n",
            field("Name"),
            field("ExpirationTime"),
            printable(sink, &[])
        ))
    }

    async fn credential(&self, method: &str) -> CommandResult<Credential> {
        let from = self.p.given("bearer-token-file");
        let has_callback = self.p.given("oidc-callback-listen-addr").is_some();
        let ways = [from.is_some(), self.p.is_on("device"), has_callback];
        if ways.iter().filter(|is_chosen| **is_chosen).count() > 1 {
            return refuse(
                "Use only one of -bearer-token-file, -device and -oidc-callback-listen-addr",
            );
        }
        let Some(from) = from else {
            let browser = self.browser(method).await.context("Error logging in")?;
            let browser = browser.ok_or("Missing required '-bearer-token-file' flag")?;
            return Ok(Credential::Person(browser));
        };
        let bearer = net_tokio::base::input::read_text(from)
            .map_err(|e| format!("open {}: {}", printable(from, &[]), reason(&e)))?;
        if bearer.trim().is_empty() {
            return refuse(format!("No bearer token found in {}", printable(from, &[])));
        }
        Ok(Credential::Bearer(bearer.trim().to_owned()))
    }

    /// Exchanges a bearer token for an ACL token.
    async fn log_program_in(&self, method: &str, bearer: &str) -> CommandResult<Value> {
        let meta: Value = self.p.pairs("meta").collect();
        let body = json!({ "AuthMethod": method, "BearerToken": bearer, "Meta": meta });
        let path = self.p.with_query("/v1/acl/login", &[]);
        Ok(serde_json::from_slice(&self.client.post(&path, body.to_string()).await?)?)
    }

    pub(super) async fn logout(&self) -> CommandResult<String> {
        if let Some(person) = self.p.one("name") {
            return self.end_logins(person).await;
        }
        if self.p.is_on("dry-run") {
            return self.p.wrong_usage("-dry-run needs -name");
        }
        let done = self.client.post(&self.p.with_query("/v1/acl/logout", &[]), String::new()).await;
        done.map(|_| String::new()).context("Error destroying token")
    }

    pub(super) async fn translate(&self) -> CommandResult<String> {
        let [rules] = self.p.operands()[..] else {
            return self.p.wrong_usage("Error! Missing TRANSLATE argument");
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

    /// The rules that are embedded in a legacy token.
    async fn rules_of(&self, id: &str, is_secret: bool) -> CommandResult<String> {
        let step = "Error reading token";
        let token: Value = match is_secret {
            true => {
                let secret = escape(id);
                let found = self.get(&format!("/v1/acl/info/{secret}")).await;
                // Redact the token's secret, which is part of the URL that the error quotes.
                found.map_err(|e| e.to_string().replace(&*secret, "<hidden>")).context(step)?
            }
            false => {
                let id = self.whole_id(AclKind::Token, id).await.context(step)?;
                self.get(&AclKind::Token.path(&id)).await.context(step)?
            }
        };
        let rules = token.get("Rules").or_else(|| token.get(0)?.get("Rules"));
        let rules = rules.and_then(Value::as_str).filter(|rules| !rules.is_empty());
        rules.map(str::to_owned).ok_or_else(|| "Token is not a legacy token with rules".into())
    }
}

/// Creates the file `new`, which only its owner can read, in the directory of `sink`.
fn create_secret_file(sink: &str, new: &str) -> io::Result<File> {
    if let Some(directory) = Path::new(sink).parent() {
        quorate_host::fs::create_dir_all(directory)?;
    }
    // Do not reuse a file that a crash has left behind, because others may have access to it.
    match fs::remove_file(new) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => quorate_host::fs::create_new(new, 0o600),
    }
}
