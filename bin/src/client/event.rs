//! `event`: sends an event to all members.

use super::{
    error::{CommandResult, Context as _},
    http::Client,
};
use crate::{
    cli::parse::Parsed,
    output,
    text::{escape, query},
};

pub(super) async fn command(p: &Parsed, client: &Client) -> CommandResult {
    let Some(name) = p.given("name") else {
        return p.wrong_usage("Event name must be specified");
    };
    let payload = p.operand().or_else(|_| p.wrong_usage("Too many command line arguments."))?;
    let payload = payload.unwrap_or_default();
    let filters = ["node", "service", "tag"].map(|key| Some((key, p.given(key)?)));
    let path = query(&format!("/v1/event/fire/{}", escape(name)), filters.into_iter().flatten());
    let id = client.create(&path, payload.into()).await.context("Error firing event")?;
    Ok(output::print(&format!("Event ID: {id}\n")))
}
