//! `/v1/quorate/proxy`: the endpoints that configure quorate's built-in mesh proxy.
//!
//! The responses are endless streams. Each line is a [`Line`], or an empty heartbeat.

use std::{net::Ipv4Addr, time::Duration};

use hyper::body::Bytes;
use quorate_agent::{
    enrollment::has_pending_tokens,
    handle::AgentHandle,
    proxy_config::{self as feed, News, Wanted},
};
use quorate_base::task;
use quorate_proxy::{
    changes::{HEARTBEAT, Line, difference},
    plan::Destination,
};
use serde::Serialize;
use serde_json::Value;
use store::{
    access::{Access, Kind},
    prepared,
};
use tokio::{sync::mpsc, time::timeout};

use crate::{call::Call, error::ApiError, reply::Reply};

fn lines<T: Serialize + Send + Sync + 'static>(handle: &AgentHandle, mut news: News<T>) -> Reply {
    let (parts, body) = mpsc::channel(1);
    let handle = handle.clone();
    let may_have_stand_in = has_pending_tokens(&handle);
    task::spawn(async move {
        let mut known = Value::Null;
        loop {
            let next = tokio::select! {
                () = parts.closed() => return,
                next = timeout(HEARTBEAT, news.recv()) => next,
            };
            // That caller will lose its permissions. The proxy connects again, as its host.
            if may_have_stand_in && !has_pending_tokens(&handle) {
                return;
            }
            let line = match next {
                Ok(None) => return,
                Ok(Some(Ok(state))) => {
                    let state = serde_json::to_value(&*state).unwrap_or_default();
                    let changes = difference(&known, &state);
                    known = state;
                    Some(Line::Changes(changes))
                }
                Ok(Some(Err(why))) => Some(Line::Problem(why.to_string())),
                Err(_) => None,
            };
            let text = line.and_then(|line| serde_json::to_string(&line).ok()).unwrap_or_default();
            if parts.send(Bytes::from(text + "\n")).await.is_err() {
                return;
            }
        }
    });
    Reply::stream(body)
}

/// `GET /v1/quorate/proxy/setup`.
pub(crate) async fn setup(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let given = |name| call.query.get(name).map(str::to_owned);
    let wanted = given("id").map(Wanted::Sidecar).or_else(|| given("service").map(Wanted::Service));
    let wanted =
        wanted.ok_or_else(|| ApiError::Parameter("set one of 'id' and 'service'".into()))?;
    Ok(lines(handle, feed::full_setup(handle, call.caller, wanted)))
}

/// `PUT /v1/quorate/proxy/host/{port}`.
pub(crate) async fn host(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let port = call.param.parse().ok().filter(|port| *port > 0);
    let port = port.ok_or_else(|| ApiError::Parameter("the port must be 1 to 65535".into()))?;
    Ok(lines(handle, feed::full_setup(handle, call.caller, Wanted::Host(port))))
}

/// `GET /v1/quorate/proxy/reach/{service}`.
pub(crate) async fn reach(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let to = Destination {
        name: call.param.to_owned(),
        is_query: call.query.has("prepared"),
        datacenter: call.query.get("in").unwrap_or_default().to_owned(),
    };
    if !to.is_query && to.name.parse::<Ipv4Addr>().is_err() {
        call.who().check(Kind::Service, &to.name, Access::Read)?;
    }
    Ok(lines(handle, feed::reach(handle, call.caller, to)))
}

/// `GET /v1/quorate/revoked`: the hosts whose service certificates this datacenter has revoked, or
/// `null` if `?known=` is the digest of that list. Like any revocation list, it is public.
pub(crate) async fn revoked(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let hosts = handle.access().with_book(|acls| acls.revoked().tags().collect());
    let is_known = call.query.get("known") == Some(&feed::digest(&hosts).to_string());
    Ok(call.reply(&(!is_known).then_some(hosts)))
}

/// `GET /v1/quorate/instances/{service}`: a service's mesh endpoints, for another datacenter.
/// Unlike [`reach`], this is a blocking query and not a stream.
pub(crate) async fn instances(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let gate = handle.access();
    let mut who = call.who().clone();
    let mut wanted = match call.query.get("query") {
        Some(text) => serde_json::from_str(text).map_err(|e| ApiError::Body(e.to_string()))?,
        None => prepared::Wanted::default(),
    };
    call.param.clone_into(&mut wanted.service);
    if call.query.has("prepared") {
        let query = gate.prepared(call.param).await?;
        who = gate.asker(&query, who)?;
        wanted = query.service;
    }
    let (known, limit) = call.query.blocking()?.unwrap_or((0, Duration::ZERO));
    let index = feed::wait_for_instances(handle, &wanted.service, known, limit).await;
    who.check(Kind::Service, &wanted.service, Access::Read)?;
    let found = feed::local(handle, &who, &wanted, call.query.has("outside"));
    let found = found.map_err(|_| ApiError::no_cluster(handle))?;
    Ok(call.reply(&found).with_index(index, &handle.view()))
}
