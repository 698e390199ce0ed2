//! `/v1/coordinate`: the network coordinates of members.
//!
//! The gossip layer stores coordinates as integer nanoseconds. Consul's clients expect seconds as
//! floats.

use std::sync::Arc;

use hyper::StatusCode;
use quorate_agent::{handle::AgentHandle, pool::node::Coordinates};
use quorate_catalog::{
    topics::Topic,
    view::{
        Member, Status,
        shared::{coordinate_body, coordinate_key},
    },
};
use quorate_core::{Coordinate, DIMENSIONS};
use serde_json::{Map, Value};
use store::access::{Access, Kind};

use crate::{
    blocking,
    body::{self, each},
    budget::{ELEMENT, LOOKUP},
    call::Call,
    compute::{Work, compute},
    error::ApiError,
    forward,
    list::List,
    reply::Reply,
    responses::{CoordinateJson, NodeCoordinate},
    state::ServerState,
};

impl From<&Coordinate> for CoordinateJson {
    fn from(c: &Coordinate) -> Self {
        let seconds = |ns: i64| ns as f64 / 1e9;
        Self {
            vec: c.vec_ns.map(seconds).into(),
            error: f64::from(c.error_ppm) / 1e6,
            adjustment: seconds(c.adjustment_ns),
            height: seconds(c.height_ns),
        }
    }
}

impl NodeCoordinate {
    pub(crate) fn new(node: &str, at: &Coordinate) -> Self {
        Self { node: node.into(), segment: String::new(), coord: at.into() }
    }
}

/// The known coordinates of these nodes, sorted by name. Members that have left are not included.
pub(crate) fn listed<'a>(
    nodes: impl Iterator<Item = &'a Member>,
    known: &Coordinates,
) -> Vec<NodeCoordinate> {
    let members = nodes.filter(|m| m.status != Status::Left);
    let placed = members.filter_map(|m| Some((m.record.name.as_str(), known.of(m.record.id)?)));
    let mut all = Vec::from_iter(placed);
    all.sort_by_key(|(name, _)| *name);
    all.into_iter().map(|(name, at)| NodeCoordinate::new(name, at)).collect()
}

/// `GET /v1/coordinate/nodes` and `/v1/coordinate/node/NAME`. The latter returns 404 if the
/// coordinate is not known.
pub(crate) async fn nodes(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let index = blocking::wait_for_change(server, call.query, &Topic::Coordinates).await?;
    let known = server.latest_distances().await?;
    let work: Work = Arc::new(move |_, view, call| {
        if !call.spend(view.node_count() * LOOKUP) {
            return Ok(Reply::default());
        }
        let name = Some(call.param).filter(|n| !n.is_empty());
        let wanted =
            |m: &&Member| name.is_none_or(|n| m.record.name.as_str().eq_ignore_ascii_case(n));
        let mut nodes = listed(view.nodes().filter(wanted), &known.1);
        nodes.retain(|n| call.sees_node(&n.node));
        // A named network segment is always empty, because quorate has only the default segment.
        if call.query.get("segment").is_some() {
            nodes.clear();
        }
        call.affords(nodes.len() * ELEMENT);
        let reply = match name.is_some() && nodes.is_empty() {
            true => Reply::empty(StatusCode::NOT_FOUND),
            false => List::of(call, nodes.iter()),
        };
        Ok(reply.with_index(index, view))
    });
    compute(server, call, work).await
}

/// Parses a network coordinate from Consul's JSON, whose values are in seconds.
fn coordinate(fields: Map<String, Value>) -> Result<Coordinate, body::BodyError> {
    /// The largest accepted magnitude of a coordinate's component, in seconds.
    const MAX: f64 = 10.0;
    let number = |name: &str, value: &Value, least: f64, most: f64| match value.as_f64() {
        Some(n) if (least..=most).contains(&n) => Ok(n),
        _ => Err(format!("Coord.{name} must be a number from {least} to {most}")),
    };
    let nanoseconds = |name: &str, value: &Value, least: f64| {
        number(name, value, least, MAX).map(|seconds| (seconds * 1e9).round() as i64)
    };
    let mut c = Coordinate::ORIGIN;
    each(fields, |name, field| {
        match name {
            "vec" => {
                let list = field.list()?;
                let values: Result<Vec<_>, _> =
                    list.iter().map(|value| nanoseconds("Vec", value, -MAX)).collect();
                c.vec_ns = values?.try_into().map_err(|v: Vec<_>| {
                    let count = v.len();
                    format!("incompatible coordinate: Vec has {count} numbers, not {DIMENSIONS}")
                })?;
            }
            "error" => c.error_ppm = (number("Error", &field.value, 0.0, 1.5)? * 1e6) as u32,
            "adjustment" => c.adjustment_ns = nanoseconds("Adjustment", &field.value, -MAX)?,
            "height" => c.height_ns = nanoseconds("Height", &field.value, 0.0)?,
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    Ok(c)
}

/// `PUT /v1/coordinate/update`: sets the coordinate of an external node. Agents measure their own.
pub(crate) async fn update(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let mut node = String::new();
    let mut new = None;
    body::read(call.body, |name, field| {
        match name {
            "node" => node = field.text()?.unwrap_or_default(),
            "coord" => new = Some(coordinate(field.object()?)?),
            "segment" if !body::is_empty(&field.value) => {
                return Err("there are no network segments; leave 'Segment' out".into());
            }
            "segment" | "datacenter" => {}
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    let bad = ApiError::Body;
    let new = new.ok_or_else(|| bad("Coord is missing".into()))?;
    let view = handle.view();
    call.who().check(Kind::Node, &node, Access::Write)?;
    let member = view.by_name(&node).ok_or_else(|| bad(format!("there is no node '{node}'")))?;
    if member.external.is_none() {
        return Err(bad(format!("the agent of '{node}' measures its coordinate itself")));
    }
    let id = member.record.id;
    drop(view);
    let is_set = || handle.view().coordinates.get(&id) == Some(&new);
    if handle.is_confined() {
        let reply = forward::to_server(handle, call, None).await?;
        if reply.status.is_success() {
            handle.changes().wait_until(&Topic::Coordinates, forward::ECHO_TIMEOUT, is_set).await;
        }
        return Ok(reply);
    }
    if !is_set() {
        let invalid = |e: quorate_core::TooLong| bad(e.to_string());
        let key = coordinate_key(&node).map_err(invalid)?;
        handle.set_shared(key, Some(coordinate_body(&new).map_err(invalid)?)).await?;
    }
    Ok(Reply::empty(StatusCode::OK))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: i64) -> Coordinate {
        let mut c = Coordinate::ORIGIN;
        c.vec_ns[0] = ms * 1_000_000;
        c
    }

    #[test]
    fn coordinates_of_others_are_read() {
        let read =
            |text: &str| coordinate(serde_json::from_str(text).unwrap()).map_err(String::from);
        let json = serde_json::to_string(&CoordinateJson::from(&at(-3))).unwrap();
        assert_eq!(read(&json), Ok(at(-3)));
        let wrong = |text: &str, want: &str| {
            let e = read(text).unwrap_err();
            assert!(e.contains(want), "{e}");
        };
        wrong(r#"{"Vec": [1]}"#, "incompatible coordinate: Vec has 1 numbers, not 8");
        wrong(r#"{"Height": 1e300}"#, "Coord.Height must be a number from 0 to 10");
        wrong(r#"{"Height": null}"#, "Coord.Height must be a number");
    }

    #[test]
    fn coordinates_are_converted_to_seconds() {
        let json = serde_json::to_value(CoordinateJson::from(&Coordinate::ORIGIN)).unwrap();
        assert_eq!(json["Height"], 1e-5);
        assert_eq!(json["Error"], 1.5);
        assert_eq!(json["Vec"].as_array().unwrap().len(), 8);
        assert_eq!(CoordinateJson::from(&at(-3)).vec[0], -0.003);
    }
}
