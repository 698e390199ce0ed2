//! `connect ca`: how certificates for services are signed.

use std::process::ExitCode;

use hyper::Method;
use net_tokio::base::input::read_file;
use serde_json::Value;

use super::{
    http::Client,
    request::{CHANGE_TIMEOUT, get_raw, with_query},
};
use crate::{
    cli::parse::Parsed,
    output,
    text::{escape_all, table},
};

const PATH: &str = "/v1/connect/ca/configuration";

/// Prints the settings.
pub(super) async fn show(p: &Parsed, client: &Client) -> ExitCode {
    match get_raw::<Value>(client, &with_query(PATH, p, &[])).await {
        Ok(mut found) => {
            // As in Consul, it is only in the answer of the agent.
            found.as_object_mut().and_then(|f| f.remove("ForceWithoutCrossSigning"));
            output::print(&format!("{:#}\n", escape_all(found)))
        }
        Err(e) => output::fail(&format!("Error querying CA configuration: {e}")),
    }
}

/// Replaces the settings by those in a file.
pub(super) async fn change(p: &Parsed, client: &Client) -> ExitCode {
    let Some(path) = p.one("config-file") else {
        return output::fail("The -config-file flag is required");
    };
    let body = match read_file(path) {
        Ok(body) => body.into(),
        Err(e) => return output::fail(&format!("Error reading config file: {path}: {e}")),
    };
    match client.send_body(Method::PUT, PATH, body, CHANGE_TIMEOUT).await {
        Ok(_) => output::print("Configuration updated!\n"),
        Err(e) => output::fail(&format!("Error setting CA configuration: {e}")),
    }
}

/// Prints what an ACME client has to set to use the token of this command.
pub(super) async fn acme(client: &Client) -> ExitCode {
    let key = match get_raw::<Value>(client, "/v1/acme/key").await {
        Ok(key) => key,
        Err(e) => return output::fail(&format!("Error: {e}")),
    };
    let row = |name: &str, value: &str| vec![format!("{name}:"), value.to_owned()];
    let mut rows = vec![row("Directory", &client.url("/acme/directory"))];
    let text = |name: &str| key[name].as_str().unwrap_or_default();
    if !text("KeyID").is_empty() {
        rows.extend([row("Key ID", text("KeyID")), row("HMAC key", text("HMACKey"))]);
    }
    output::print(&table(&rows))
}
