//! What `why` says about a key or a lock: whether the token may read it, and who holds it.

use serde_json::Value;

use crate::{
    cli::parse::Parsed,
    client::{
        error::{CommandResult, Context as _, refuse_line},
        http::Client,
        keys::{Entry, Keys},
        request::READ_TIMEOUT,
    },
    text::{self, escape},
};

/// Explains the key `name`, and the lock that `quorate lock` keeps below that prefix.
pub(super) async fn explain(p: &Parsed, client: &Client, name: &str) -> CommandResult<String> {
    let keys = Keys { client, flags: p };
    let path = name.trim_matches('/');
    for key in [path.to_owned(), format!("{path}/.lock")] {
        let read = keys.read::<Entry>(&key, &[], READ_TIMEOUT).await;
        let (_, entries) =
            read.context(format!("No service '{name}' found, and the key cannot be read"))?;
        let Some(entry) = entries.first() else { continue };
        let line = match &entry.session {
            Some(id) => holder(client, &key, id).await,
            None => format!("key {key} has {} bytes, and no session holds it", entry.value.len()),
        };
        return Ok(text::lines([line]));
    }
    refuse_line(&format!(
        "No agent has a service '{name}' that this token may read, and there is no such key. \
         'quorate kv get -keys' lists keys, and 'quorate kv put' writes one."
    ))
}

async fn holder(client: &Client, key: &str, id: &str) -> String {
    let path = format!("/v1/session/info/{}", escape(id));
    // The token may lack the permission to read sessions.
    let sessions: Vec<Value> = client.get_raw(&path).await.unwrap_or_default();
    let about = sessions.first().map(|session| {
        let ttl = session["TTL"].as_str().filter(|ttl| !ttl.is_empty()).unwrap_or("none");
        format!(" (name {}, node {}, TTL {ttl})", session["Name"], session["Node"])
    });
    format!(
        "key {key} is locked by the session {id}{}; stop its program, or if that is gone, send \
         PUT /v1/session/destroy/{id}",
        about.unwrap_or_default()
    )
}
