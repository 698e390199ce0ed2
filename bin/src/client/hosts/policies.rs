//! `hosts -enforce`, which shows its effect before it asks.

use serde::Deserialize;
use serde_json::json;

use crate::{
    cli::{confirm, parse::Parsed},
    client::{
        error::{CommandResult, Context as _, refuse},
        http::Client,
    },
    output::print,
    text::table,
};

const ENFORCEMENT: &str = "/v1/quorate/enforcement";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Preview {
    enforced: bool,
    refused: Vec<RefusedHost>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RefusedHost {
    node: String,
    reason: String,
}

fn describe(refused: Vec<RefusedHost>) -> String {
    if refused.is_empty() {
        return "All members are ready for enforcement.\n".into();
    }
    let mut rows = vec![["Node", "Reason"].map(String::from).to_vec()];
    rows.extend(refused.into_iter().map(|host| vec![host.node, host.reason]));
    format!("Under enforcement, these members get no certificates for services:\n{}", table(&rows))
}

pub(super) async fn enforce(p: &Parsed, client: &Client, is_on: bool) -> CommandResult {
    if is_on {
        let preview: Preview = client.get(ENFORCEMENT).await.context("Error")?;
        if client.is_filtered() {
            return refuse("Error: this needs a token that may read all nodes");
        }
        print(&describe(preview.refused));
        if preview.enforced {
            return Ok(print("Host policies are enforced already.\n"));
        }
        print("HMAC keys that 'quorate acme' has printed so far will create no more accounts.\n");
        confirm::loss(p, "Enforce host policies?")?;
    }
    client.put(ENFORCEMENT, json!({ "Enforced": is_on }).to_string()).await.context("Error")?;
    Ok(print(match is_on {
        true => "Servers enforce host policies. Gossip is still trusted.\n",
        false => "Host policies are not enforced.\n",
    }))
}
