//! `event`: sends an event to all members.

use super::{
    error::{CommandResult, Context as _},
    http::Client,
    request::{Created, put},
};
use crate::{cli::parse::Parsed, output, text::escape};

/// Runs `event`.
pub(super) async fn command(p: &Parsed, client: &Client) -> CommandResult {
    let Some(name) = p.given("name") else {
        return Err(p.spec.wrong_usage("Event name must be specified").into());
    };
    let operands = p.operands();
    let payload = match operands.as_slice() {
        [] => "",
        [payload] => payload,
        _ => return Err(p.spec.wrong_usage("Too many command line arguments.").into()),
    };
    let filters = ["node", "service", "tag"].into_iter().filter_map(|key| {
        let pattern = p.given(key)?;
        Some(format!("{key}={}", escape(pattern)))
    });
    let filters = filters.collect::<Vec<_>>().join("&");
    let path = format!("/v1/event/fire/{}?{filters}", escape(name));
    let Created { id } = put(client, &path, payload.into()).await.context("Error firing event")?;
    Ok(output::print(&format!("Event ID: {id}\n")))
}
