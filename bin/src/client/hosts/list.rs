//! `hosts -allow` and `hosts -remove`: change the list of services that a host may announce.

use serde_json::json;
use store::manage::ops::EditedList;

use crate::{
    cli::{confirm, parse::Parsed},
    client::{
        enforcement::{check_unfiltered, remind},
        error::{CommandResult, Context as _},
        http::Client,
    },
    output::print,
    text::{escape, lines},
};

async fn send(
    p: &Parsed,
    client: &Client,
    node: &str,
    is_dry_run: bool,
) -> CommandResult<EditedList> {
    let path = format!("/v1/quorate/host-services/{}", escape(node));
    let body =
        json!({ "Allow": p.many("allow"), "Remove": p.many("remove"), "DryRun": is_dry_run });
    let answer = client.put(&path, body.to_string()).await;
    let answer = answer.context(format!("Error changing the list of {node}"))?;
    Ok(serde_json::from_slice(&answer)?)
}

pub(super) async fn edit(p: &Parsed, client: &Client) -> CommandResult {
    let has_services = !p.many("allow").is_empty() || !p.many("remove").is_empty();
    let node = match p.many("node")[..] {
        [node] if !node.is_empty() && has_services => node,
        _ => return p.wrong_usage("Use one -node together with -allow or -remove."),
    };
    let mut warned = Vec::new();
    let warning = |service: &String| format!("{service} runs on {node}, and leaves DNS.");
    if !p.many("remove").is_empty() {
        warned = send(p, client, node, true).await?.leaving;
        check_unfiltered(client)?;
        confirm::outage(p, &Vec::from_iter(warned.iter().map(warning)))?;
    }
    let EditedList { services, leaving, tokens } = send(p, client, node, false).await?;
    // A service may have started during the question.
    let further = leaving.iter().filter(|service| !warned.contains(service));
    confirm::warn(&Vec::from_iter(further.map(warning)));

    let list = if services.is_empty() { "no service".into() } else { services.join(", ") };
    let mut said = vec![format!("{node} may announce: {list}")];
    for (service, accessor) in tokens {
        said.push(format!(
            "{service} returns to the list if {node} shows its token again, as it does at once \
             with a token in its files. To prevent that, change or delete the token {accessor}."
        ));
    }
    let code = print(&lines(said));
    remind(client).await;
    Ok(code)
}
