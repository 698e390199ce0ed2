//! Streams a proxy's configuration from its agent. While the agent is down, the proxy keeps using
//! what it received last.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use hyper::Method;
use net_tokio::{
    base::limit::ConnectionCount,
    proxy::{
        Proxy,
        changes::{HEARTBEAT, Line, apply},
        destinations::Subscribe,
        plan::{Count, Problem},
    },
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::sleep;

use super::purpose::REQUEST_TIMEOUT;
use crate::{client::http::Client, text::escape};

/// Time until an agent that has not answered is asked again.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);
/// The pause before reconnecting to the agent grows by [`RECONNECT_INTERVAL`] for every this many
/// upstream services, because each of them has its own stream to reconnect.
const DESTINATIONS_PER_INTERVAL: usize = 100;

/// Streams a JSON value from the agent's API at `path`. Calls `each` with the value after every
/// change, or with an error message if it is unavailable. Reconnects forever. `what` names the
/// value in the log.
///
/// A proxy has one stream for each upstream service, and all of them fail together when the agent
/// is down. For these streams, `many` has the proxy, which rate-limits the warnings, and the number
/// of streams, by which the reconnects are slowed down.
///
/// Each stream begins with the token that the host has at that time. A reload cannot replace the
/// token of the process that carries the open connections, which would end them all once a rekeying
/// has revoked that token.
pub(super) async fn follow<T: DeserializeOwned>(
    client: &Client,
    method: &Method,
    path: &str,
    what: &str,
    many: Option<(&Proxy, &ConnectionCount)>,
    mut each: impl FnMut(Result<T, &str>),
) {
    let mut told = None;
    let mut is_logged = false;
    let mut take = |state: Result<T, String>| match state {
        Ok(state) => {
            told = None;
            if std::mem::take(&mut is_logged) {
                tracing::info!(subject = %what, "received {what}");
            }
            each(Ok(state));
        }
        Err(why) if told.as_ref() == Some(&why) => {}
        Err(why) => {
            let line = format!("cannot get {what}: {why} (trying again)");
            if many.is_none_or(|(proxy, _)| proxy.admit_warning(&line)) {
                tracing::warn!(subject = %what, error = %why, "{line}");
                is_logged = true;
            }
            each(Err(told.insert(why)));
        }
    };
    loop {
        let client = client.with_current_token();
        let has_former_token = |why: &str| {
            Problem::decode(why) == Problem::UnknownToken
                && client.with_current_token().token() != client.token()
        };
        let mut state = Value::Null;
        let mut line = Vec::new();
        let read = |part: &[u8]| {
            for piece in part.split_inclusive(|byte| *byte == b'\n') {
                line.extend_from_slice(piece);
                if !line.ends_with(b"\n") {
                    continue;
                }
                // Lines that do not parse are skipped: they are heartbeats, or from a newer agent.
                match serde_json::from_slice(&std::mem::take(&mut line)) {
                    Ok(Line::Changes(changes)) => {
                        apply(&mut state, changes);
                        take(T::deserialize(&state).map_err(|e| e.to_string()));
                    }
                    Ok(Line::Problem(why)) if has_former_token(&why) => {
                        return ControlFlow::Break(());
                    }
                    Ok(Line::Problem(why)) => take(Err(why)),
                    Err(_) => {}
                }
            }
            ControlFlow::Continue(())
        };
        if let Err(e) = client.follow(method, path, 3 * HEARTBEAT, read).await {
            take(Err(e.to_string()));
        }
        let more = many.map_or(0, |(_, all)| all.get() / DESTINATIONS_PER_INTERVAL);
        sleep(RECONNECT_INTERVAL * (1 + u32::try_from(more).unwrap_or(0))).await;
    }
}

/// Sends the proxy's incidents and counts to the agent. Undelivered counts stay in `waiting`.
pub(super) async fn report(client: &Client, proxy: &Proxy, waiting: &mut Vec<Count>) {
    let client = client.with_current_token();
    let incidents = proxy.incidents();
    if !incidents.is_empty() {
        let body = serde_json::to_vec(&incidents).unwrap_or_default().into();
        // An older agent lacks the route, and a lasting failure is reported again anyway.
        let path = "/v1/quorate/proxy/incidents";
        let _ = client.exchange(Method::POST, path, body, REQUEST_TIMEOUT).await;
    }
    // Take new counts only after the old ones are delivered. The proxy keeps adding up meanwhile.
    if waiting.is_empty() {
        *waiting = proxy.counts();
    }
    while !waiting.is_empty() {
        let rest = waiting.len().saturating_sub(500);
        let body = serde_json::to_vec(&waiting[rest..]).unwrap_or_default().into();
        let path = "/v1/quorate/proxy/counts";
        if client.exchange(Method::POST, path, body, REQUEST_TIMEOUT).await.is_err() {
            return;
        }
        waiting.truncate(rest);
    }
}

/// Returns the callback with which the proxy subscribes to the instances of a destination service.
pub(super) fn subscriber(client: Arc<Client>, proxy: Arc<Proxy>) -> Subscribe {
    let all = ConnectionCount::default();
    Box::new(move |to, own| {
        let kind = if to.is_query { "&prepared" } else { "" };
        let name = escape(&to.name);
        let datacenter = escape(&to.datacenter);
        let path = format!("/v1/quorate/proxy/reach/{name}?in={datacenter}{kind}");
        let what = format!("the instances of {}", to.name);
        let client = Arc::clone(&client);
        let proxy = Arc::clone(&proxy);
        let all = all.clone();
        let task = tokio::spawn(async move {
            let _counted = all.add();
            let each = |reach: Result<_, &str>| match (own.upgrade(), reach) {
                (Some(targets), Ok(reach)) => proxy.set_reach(&targets, reach),
                (Some(targets), Err(why)) => proxy.set_reach_problem(&targets, why),
                (None, _) => {}
            };
            follow(&client, &Method::GET, &path, &what, Some((&proxy, &all)), each).await;
        });
        task.abort_handle()
    })
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::UnixListener,
        sync::mpsc,
        time::timeout,
    };

    use super::*;
    use crate::client::addr::Endpoint;

    #[tokio::test]
    async fn lines_that_arrive_together_all_count() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent");
        let listener = UnixListener::bind(&path).unwrap();
        let client = Client::new(Endpoint::Unix(path), Vec::new());
        let (sender, mut states) = mpsc::unbounded_channel();
        let each = |state: Result<u8, &str>| sender.send(state.ok()).unwrap();
        let agent = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u8().await.unwrap();
            let answer = "HTTP/1.1 200 OK\r\n\r\n{\"Changes\":1}\n\n{\"Changes\":2}\n";
            stream.write_all(answer.as_bytes()).await.unwrap();
            assert_eq!([states.recv().await, states.recv().await], [Some(Some(1)), Some(Some(2))]);
        };
        let following = follow(&client, &Method::GET, "/", "the setup", None, each);
        tokio::select! { () = following => {} () = agent => {} }
    }

    #[tokio::test]
    async fn a_refused_token_is_no_problem_if_the_host_has_a_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let [path, file] = ["agent", "host-token"].map(|name| dir.path().join(name));
        let listener = UnixListener::bind(&path).unwrap();
        quorate_host::fs::write(&file, "former\n").unwrap();
        let client = Client::new(Endpoint::Unix(path), Vec::new());
        let client = client.with_token_file(Some(file.clone()));
        let (sender, mut problems) = mpsc::unbounded_channel();
        let each = |state: Result<u8, &str>| sender.send(state.is_err()).unwrap();
        let refusal = Line::Problem(store::manage::UNKNOWN_TOKEN.into());
        let refusal = format!("HTTP/1.1 200 OK\r\n\r\n{}\n", serde_json::json!(refusal));
        let agent = async {
            for token in ["former", "new"] {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap().into());
                }
                assert!(head.contains(&format!(": {token}\r\n")), "{head}");
                assert!(problems.is_empty());
                quorate_host::fs::write(&file, "new\n").unwrap();
                stream.write_all(refusal.as_bytes()).await.unwrap();
            }
            assert_eq!(problems.recv().await, Some(true), "the present token is refused, too");
        };
        let following = follow(&client, &Method::GET, "/", "the setup", None, each);
        tokio::select! { () = following => {} () = agent => {} }
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_that_is_down_is_asked_after_pauses_and_reported_once() {
        let dir = tempfile::tempdir().unwrap();
        let client = Client::new(Endpoint::Unix(dir.path().join("agent")), Vec::new());
        let mut problems = 0;
        let each = |state: Result<u8, &str>| problems += usize::from(state.is_err());
        timeout(
            10 * RECONNECT_INTERVAL,
            follow(&client, &Method::GET, "/", "the setup", None, each),
        )
        .await
        .unwrap_err();
        assert_eq!(problems, 1);
    }
}
