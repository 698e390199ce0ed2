//! `maint`: takes a node or a service instance out of DNS for a while.

use std::collections::BTreeMap;

use net_tokio::{
    http::responses::Change,
    services::{NODE_MAINTENANCE, SERVICE_MAINTENANCE},
};

use super::{
    error::{CommandResult, Context as _, refuse},
    http::Client,
    impact,
    request::{AgentSelf, Check},
};
use crate::{
    cli::parse::Parsed,
    output,
    text::{escape, printable},
};

/// Changes the maintenance mode. Without flags, it is shown.
pub(super) async fn command(p: &Parsed, client: &Client) -> CommandResult {
    let enable = p.is_on("enable");
    let disable = p.is_on("disable");
    let service = p.given("service");
    let reason = p.given("reason");
    let what = match (enable, disable) {
        (true, true) => "Only one of -enable or -disable may be provided",
        (false, _) if reason.is_some() => "Reason may only be provided with -enable",
        (false, false) if service.is_some() => {
            "Service requires either -enable or -disable to be provided"
        }
        (false, false) => return show(client).await,
        _ => {
            if enable {
                let instance = service.map(String::from);
                impact::confirm(p, client, Change::Maintenance { instance }).await?;
            }
            return set(client, enable, service, reason.unwrap_or_default()).await;
        }
    };
    refuse(what)
}

async fn set(client: &Client, enable: bool, service: Option<&str>, reason: &str) -> CommandResult {
    let path = match service {
        Some(id) => format!("/v1/agent/service/maintenance/{}", escape(id)),
        None => "/v1/agent/maintenance".to_owned(),
    };
    let path = format!("{path}?enable={enable}&reason={}", escape(reason));
    let (doing, done) = if enable { ("enabling", "enabled") } else { ("disabling", "disabled") };
    let step = format!("Error {doing} {} maintenance", service.map_or("node", |_| "service"));
    client.put(&path, "").await.context(step)?;
    if !enable {
        note_remaining(client, service).await;
    }
    Ok(output::print_line(&match service {
        Some(id) => format!("Service maintenance is now {done} for \"{id}\""),
        None => format!("Node maintenance is now {done}"),
    }))
}

/// Says what still keeps instances out of DNS, because a node and each of its services have
/// separate maintenance modes. `service` is the instance whose mode has ended, if not the node's.
async fn note_remaining(client: &Client, service: Option<&str>) {
    let checks: Option<BTreeMap<String, Check>> = impact::look(client, "/v1/agent/checks").await;
    for (id, check) in checks.unwrap_or_default() {
        if service.is_some() && id == NODE_MAINTENANCE {
            output::note("Note: the node stays in maintenance; 'maint -disable' ends that\n");
        } else if service.is_none() && is_of_service(&id) {
            let id = printable(&check.service_id, &[]);
            output::note(&format!(
                "Note: \"{id}\" stays in maintenance; add -service with this ID to end that\n"
            ));
        }
    }
}

async fn show(client: &Client) -> CommandResult {
    let agent = client.get::<AgentSelf>("/v1/agent/self").await;
    let checks = client.get::<BTreeMap<String, Check>>("/v1/agent/checks").await;
    let node = agent.context("Error querying Consul agent")?.config.node_name;
    Ok(output::print(&text(&node, &checks.context("Error getting checks")?)))
}

fn is_of_service(check_id: &str) -> bool {
    check_id.split_once(':').is_some_and(|(kind, _)| kind == SERVICE_MAINTENANCE)
}

fn text(node: &str, checks: &BTreeMap<String, Check>) -> String {
    let describe = |(id, Check { service_id, notes, .. }): (&String, &Check)| {
        if id == NODE_MAINTENANCE {
            return Some(format!("Node:\n  Name:   {node}\n  Reason: {notes}\n\n"));
        }
        let is_service = is_of_service(id);
        is_service.then(|| format!("Service:\n  ID:     {service_id}\n  Reason: {notes}\n\n"))
    };
    checks.iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_maintenance_checks_are_shown() {
        let json = r#"{"_node_maintenance":{"Notes":"disk swap"},"service:web":{"Notes":"x"},
            "_service_maintenance:db":{"ServiceID":"db","Notes":"upgrade"}}"#;
        let checks = serde_json::from_str(json).unwrap();
        let want = "Node:\n  Name:   one\n  Reason: disk swap\n\n\
                    Service:\n  ID:     db\n  Reason: upgrade\n\n";
        assert_eq!(text("one", &checks), want);
    }
}
