//! `connect ca`: shows or changes the configuration of the CA that signs service certificates.

use net_tokio::base::input::read_file;
use serde_json::{Map, Value};

use super::{
    ca_files,
    error::{CommandResult, Context as _, refuse},
    http::Client,
};
use crate::{
    cli::parse::Parsed,
    output,
    text::{pretty_json, table},
};

const PATH: &str = "/v1/connect/ca/configuration";

/// Prints the CA configuration as JSON.
pub(super) async fn show(p: &Parsed, client: &Client) -> CommandResult {
    let answer = client.get_raw::<Value>(&p.with_query(PATH, &[])).await;
    let mut found = answer.context("Error querying CA configuration")?;
    // Consul's API returns this field, but Consul's command does not print it.
    found.as_object_mut().and_then(|f| f.remove("ForceWithoutCrossSigning"));
    Ok(output::print(&pretty_json(&found)))
}

/// The CA configuration to send: from the given file, or else the current one. A certificate and
/// key from the flags are added.
async fn settings(p: &Parsed, client: &Client) -> CommandResult<Vec<u8>> {
    let read = |path| read_file(path).context(format!("Error reading config file: {path}"));
    let file = p.one("config-file").map(read).transpose()?;
    let certificate = p.one("root-cert");
    let password = p.one("password-file");
    let Some(key) = p.one("private-key") else {
        if certificate.or(password).is_some() {
            return refuse("-root-cert and -password-file need -private-key");
        }
        return file.ok_or_else(|| "The -config-file flag is required".into());
    };
    let (certificate, key) = ca_files::read(certificate.unwrap_or(key), key, password)
        .context("Error reading the CA")?;
    let mut all: Map<String, Value> = match file {
        Some(file) => serde_json::from_slice(&file).context("Error parsing config file")?,
        None => client.get_raw(PATH).await.context("Error querying CA configuration")?,
    };
    let name = all.keys().find(|name| name.eq_ignore_ascii_case("config")).cloned();
    let config = all.entry(name.unwrap_or_else(|| "Config".into())).or_insert(Map::new().into());
    let config = config.as_object_mut().ok_or("Error parsing config file: Config is no object")?;
    for (field, value) in [("RootCert", certificate), ("PrivateKey", key)] {
        config.retain(|name, _| !name.replace('_', "").eq_ignore_ascii_case(field));
        config.insert(field.into(), value.into());
    }
    Ok(Value::Object(all).to_string().into_bytes())
}

/// Replaces the CA configuration with the one that the flags give.
pub(super) async fn change(p: &Parsed, client: &Client) -> CommandResult {
    client.put(PATH, settings(p, client).await?).await.context("Error setting CA configuration")?;
    Ok(output::print("Configuration updated!\n"))
}

/// Prints the settings with which an ACME client gets certificates under this command's ACL token.
pub(super) async fn acme(client: &Client) -> CommandResult {
    let key = client.get_raw::<Value>("/v1/acme/key").await.context("Error")?;
    let row = |name: &str, value: &str| vec![format!("{name}:"), value.to_owned()];
    let mut rows = vec![row("Directory", &client.url("/acme/directory"))];
    let text = |name: &str| key[name].as_str().unwrap_or_default();
    if !text("KeyID").is_empty() {
        rows.extend([row("Key ID", text("KeyID")), row("HMAC key", text("HMACKey"))]);
    }
    Ok(output::print(&table(&rows)))
}
