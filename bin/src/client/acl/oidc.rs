//! `login` for people: with a browser on this host, or with a code for a browser elsewhere.

use std::{process::Stdio, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use quorate_host::{process, random};
use serde::Deserialize;
use serde_json::{Value, json};
use store::login::oidc::{is_https, is_loopback};
use tokio::time::{sleep, timeout};

use super::{
    Requests,
    callback::{Callback, parameter},
};
use crate::{
    client::{
        error::{CommandResult, refuse},
        http::HttpError,
        retry,
    },
    output,
    text::printable,
};

/// The default of `-oidc-callback-listen-addr`, as in Consul.
const CALLBACK_ADDRESS: &str = "localhost:8550";
/// How long the command waits for the person. The leader would refuse a slower login.
const PATIENCE: Duration = Duration::from_secs(600);
/// What each request to slow down adds to the time between polls (RFC 8628, section 3.5).
const SLOW_DOWN: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Where the person's browser runs.
#[derive(Clone, Copy)]
pub(super) enum Browser {
    Here,
    Elsewhere,
}

/// The answer of `acl/oidc/device-code`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DeviceCode {
    state: String,
    user_code: String,
    #[serde(rename = "VerificationURI")]
    url: String,
    interval: u32,
}

impl Requests<'_> {
    /// Chooses the flow for an auth method. `None` if the method does not have the type `oidc`.
    pub(super) async fn browser(&self, method: &str) -> Result<Option<Browser>, HttpError> {
        if self.p.is_on("device") {
            return Ok(Some(Browser::Elsewhere));
        }
        if self.p.given("oidc-callback-listen-addr").is_some() {
            return Ok(Some(Browser::Here));
        }
        let methods: Vec<Value> = match self.get("/v1/acl/oidc/methods").await {
            // An older agent or leader lacks the route.
            Err(HttpError::Status { code: 404 | 501, .. }) => Vec::new(),
            listed => listed?,
        };
        let Some(found) = methods.iter().find(|known| known["Name"] == method) else {
            return Ok((self.p.given("type") == Some("oidc")).then_some(Browser::Here));
        };
        let needs_device = found["DeviceFlow"] == true && browser_command().is_none();
        Ok(Some(if needs_device { Browser::Elsewhere } else { Browser::Here }))
    }

    /// Lets the person log in at the auth method's provider. Returns the new ACL token.
    pub(super) async fn log_person_in(
        &self,
        method: &str,
        browser: Browser,
    ) -> CommandResult<Value> {
        let mut nonce = [0; 16];
        random::fill(&mut nonce).map_err(|e| e.to_string())?;
        let common = json!({ "AuthMethod": method, "ClientNonce": URL_SAFE_NO_PAD.encode(nonce) });
        let mut first = common.clone();
        first["Meta"] = self.p.pairs("meta").collect();
        let done = match browser {
            Browser::Here => timeout(PATIENCE, self.code_flow(first, common)).await,
            Browser::Elsewhere => timeout(PATIENCE, self.device_flow(first, common)).await,
        };
        done.unwrap_or_else(|_| refuse("the login was not finished in time; start it again"))
    }

    async fn oidc_step(&self, name: &str, body: &Value) -> Result<Value, HttpError> {
        let path = self.p.with_query(&format!("/v1/acl/oidc/{name}"), &[]);
        Ok(serde_json::from_slice(&self.client.post(&path, body.to_string()).await?)?)
    }

    /// Repeats a step while the leader's rate limit refuses it, which leaves the login valid.
    async fn patient_step(&self, name: &str, body: &Value) -> Result<Value, HttpError> {
        loop {
            match self.oidc_step(name, body).await {
                Err(HttpError::Status { code: 429, .. }) => sleep(RETRY_PAUSE).await,
                done => return done,
            }
        }
    }

    /// The authorization code flow. `first` and `second` are the bodies of its two requests.
    async fn code_flow(&self, mut first: Value, mut second: Value) -> CommandResult<Value> {
        let address = self.p.given("oidc-callback-listen-addr").unwrap_or(CALLBACK_ADDRESS);
        let callback = Callback::listen(address)?;
        first["RedirectURI"] = callback.url.as_str().into();
        let begun = self.oidc_step("auth-url", &first).await?;
        let url = begun["AuthURL"].as_str().unwrap_or_default();
        let state = parameter(url, "state");
        // The program that opens the URL would open files and other applications, too.
        let is_web_page = is_https(url) || is_loopback(url);
        if !is_web_page || state.is_empty() {
            return refuse("the answer has no valid AuthURL");
        }
        output::note(&format!(
            "Log in with a browser on this host, or start again with -device:\n\n    {}\n\n",
            printable(url, &[])
        ));
        if let Some(mut command) = browser_command() {
            command.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            // If no browser starts, the person opens the printed address.
            let _ = process::spawn(&mut command);
        }
        let redirect = callback.wait(&state).await?;
        let code = parameter(&redirect, "code");
        if code.is_empty() {
            let why = ["error", "error_description"].map(|name| parameter(&redirect, name));
            let advice = if why[0] == "invalid_scope" {
                "; check OIDCScopes of the auth method"
            } else {
                ""
            };
            let why = why.join(" ");
            let why = printable(why.trim(), &[]);
            return refuse(format!("the provider has refused: {why}{advice}"));
        }
        second["State"] = state.into();
        second["Code"] = code.into();
        second["Iss"] = parameter(&redirect, "iss").into();
        let callback = || self.patient_step("callback", &second);
        Ok(retry::briefly("Error finishing the login", callback).await?)
    }

    /// The device flow. `first` is the body of its first request, and `poll` that of the others.
    async fn device_flow(&self, first: Value, mut poll: Value) -> CommandResult<Value> {
        let begun = self.patient_step("device-code", &first).await?;
        let begun: DeviceCode = serde_json::from_value(begun)?;
        output::note(&format!(
            "Open {} in a browser on any device, and enter the code {}\n",
            printable(&begun.url, &[]),
            printable(&begun.user_code, &[])
        ));
        poll["State"] = begun.state.into();
        let mut interval = Duration::from_secs(begun.interval.max(1).into());
        loop {
            sleep(interval).await;
            match self.oidc_step("device-token", &poll).await {
                Err(HttpError::Status { code: 202, .. }) => {}
                Err(HttpError::Status { code: 429, .. }) => interval += SLOW_DOWN,
                Err(e) if e.is_temporary() => {
                    output::note(&format!("Trying again: {e}\n"));
                    interval += SLOW_DOWN;
                }
                done => return Ok(done?),
            }
        }
    }
}

/// The command that shows a URL to the person. `None` over SSH, and on a host without a desktop.
fn browser_command() -> Option<tokio::process::Command> {
    let variable = |name: &str| process::variable(name).filter(|value| !value.is_empty());
    if variable("SSH_CONNECTION").is_some() {
        return None;
    }
    if let Some(program) = variable("BROWSER") {
        return Some(tokio::process::Command::new(program));
    }
    let has_desktop = variable("DISPLAY").is_some() || variable("WAYLAND_DISPLAY").is_some();
    let (program, argument) = match std::env::consts::OS {
        "macos" => ("open", None),
        "windows" => ("rundll32", Some("url.dll,FileProtocolHandler")),
        _ if has_desktop => ("xdg-open", None),
        _ => return None,
    };
    let mut command = tokio::process::Command::new(program);
    command.args(argument);
    Some(command)
}
