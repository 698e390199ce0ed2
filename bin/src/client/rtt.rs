//! `rtt`: estimates the round-trip time between two nodes from their network coordinates.
//! Output and exit codes are Consul's.

use net_tokio::http::responses::{CoordinateJson, NodeCoordinate};
use serde::Deserialize;

use super::{
    error::{CommandResult, Context as _},
    hidden::{Listed, warn_if_hidden},
    http::{Client, HttpError},
    request::{AgentConfig, AgentSelf},
};
use crate::{cli::parse::Parsed, output, text::printable};

/// The estimated round-trip time in seconds.
fn distance(a: &CoordinateJson, b: &CoordinateJson) -> f64 {
    let squares = a.vec.iter().zip(&b.vec).map(|(a, b)| (a - b).powi(2));
    let raw = squares.sum::<f64>().sqrt() + a.height + b.height;
    let adjusted = raw + a.adjustment + b.adjustment;
    if adjusted > 0.0 { adjusted } else { raw }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Datacenter {
    datacenter: String,
    coordinates: Vec<NodeCoordinate>,
}

/// Fetches the network coordinates of this datacenter's nodes, or with `is_wan` those of all
/// datacenters' servers, named `NODE.DATACENTER`.
async fn entries(client: &Client, is_wan: bool) -> Result<Vec<NodeCoordinate>, HttpError> {
    if !is_wan {
        return client.get("/v1/coordinate/nodes").await;
    }
    let all: Vec<Datacenter> = client.get("/v1/coordinate/datacenters").await?;
    let mut entries = Vec::new();
    for Datacenter { datacenter, mut coordinates } in all {
        coordinates.iter_mut().for_each(|e| e.node += &format!(".{datacenter}"));
        entries.extend(coordinates);
    }
    Ok(entries)
}

pub(super) async fn command(p: &Parsed, client: &Client) -> CommandResult {
    let is_wan = p.is_on("wan");
    let (one, other) = match p.operands()[..] {
        [one] => {
            let agent = client.get::<AgentSelf>("/v1/agent/self").await;
            let AgentConfig { node_name, datacenter } =
                agent.context("Unable to look up agent info")?.config;
            (one.to_owned(), if is_wan { format!("{node_name}.{datacenter}") } else { node_name })
        }
        [one, other] => (one.to_owned(), other.to_owned()),
        _ => return p.wrong_usage("One or two node names must be specified"),
    };
    if is_wan && !(one.contains('.') && other.contains('.')) {
        return p.wrong_usage("Node names must be specified as <node name>.<datacenter> with -wan");
    }
    let entries = entries(client, is_wan).await.context("Error getting coordinates")?;
    let text = estimate(&entries, &one, &other, if is_wan { "WAN" } else { "LAN" });
    if text.is_err() && !is_wan {
        warn_if_hidden(p, client, Listed::Catalog).await;
    }
    let missing =
        |name: &str| format!("Could not find a coordinate for node \"{}\"", printable(name, &[]));
    Ok(output::print(&text.map_err(missing)?))
}

/// Formats the estimated round-trip time between the nodes `one` and `other`.
///
/// # Errors
/// Returns the name of a node that has no coordinate.
fn estimate<'a>(
    entries: &[NodeCoordinate],
    one: &'a str,
    other: &'a str,
    pool: &str,
) -> Result<String, &'a str> {
    let find = |name: &'a str| {
        let entry = entries.iter().find(|e| e.node.eq_ignore_ascii_case(name));
        entry.map(|e| &e.coord).ok_or(name)
    };
    let ms = distance(find(one)?, find(other)?) * 1000.0;
    Ok(format!("Estimated {one} <-> {other} rtt: {ms:.3} ms (using {pool} coordinates)\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_has_consuls_format() {
        let coord = |node: &str, x: f64, adjustment: f64| {
            format!(
                r#"{{"Node":"{node}","Segment":"","Coord":{{"Vec":[{x},0,0,0,0,0,0,0],"Error":0.1,
                    "Adjustment":{adjustment},"Height":1e-5}}}}"#
            )
        };
        let json = format!("[{},{}]", coord("a", 0.0005, 0.00003), coord("B", 0.0, 0.000015));
        let entries: Vec<NodeCoordinate> = serde_json::from_str(&json).unwrap();
        assert_eq!(
            estimate(&entries, "a", "b", "LAN").unwrap(),
            "Estimated a <-> b rtt: 0.565 ms (using LAN coordinates)\n"
        );
        assert_eq!(estimate(&entries, "a", "c", "LAN"), Err("c"));
    }
}
