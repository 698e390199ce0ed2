//! Checks that every agent keeps serving all requests while one port, or the network path between
//! two hosts, is blocked.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::{task::JoinSet, time::sleep};

use super::{Checked, World, servers::transfer_lead};
use crate::{client::Response, cluster::MANAGEMENT, workload::User};

/// Time after the start of the fault by which requests must succeed again.
const RECOVERY_TIME: Duration = Duration::from_secs(5);
/// Time that a request may take once [`RECOVERY_TIME`] has passed.
const REQUEST_TIME: Duration = Duration::from_secs(1);
/// How long the fault lasts: longer than it takes to declare a host failed and end its sessions.
const FAULT_TIME: Duration = Duration::from_secs(30);
const ROUND_INTERVAL: Duration = Duration::from_millis(1500);

/// Makes server `leader` the Raft leader, and creates a session on each host.
pub(super) fn prepare(w: &mut World, leader: usize) -> Checked {
    transfer_lead(w, leader % w.scenario.servers)?;
    (0..w.scenario.primary())
        .try_for_each(|host| w.put(host, "session/create", json!({"Name": "before"})).map(drop))
}

/// Checks that all agents serve their clients under the faults that have just begun, and keep their
/// sessions.
pub(super) fn serve(w: &mut World, _: usize) -> Checked {
    let users = w.users[..w.scenario.primary()].to_vec();
    let since = w.now();
    let sessions = |w: &mut World| -> Checked<Vec<Value>> {
        let all = w.get(0, "session/list")?;
        let old = all.as_array().into_iter().flatten().filter(|s| s["Name"] == "before");
        Ok(old.map(|session| session["Node"].clone()).collect())
    };
    let results = w.wait_for(async move {
        let mut clients = JoinSet::new();
        for (host, user) in users.iter().enumerate() {
            let user = user.clone();
            let other = users[(host + 1) % users.len()].clone();
            clients.spawn_local(async move { Visitor { user, other, since }.run().await });
        }
        clients.join_all().await
    });
    results.ok_or("another invariant is broken")?.into_iter().collect::<Checked>()?;
    let kept = sessions(w)?;
    ensure!(kept.len() == w.scenario.primary(), "only {} have their sessions", json!(kept));
    Ok(())
}

/// A simulated application that keeps sending requests to one agent during the fault.
struct Visitor {
    user: User,
    /// A user on another host, who makes changes that must reach the agent of `user`.
    other: User,
    /// When the fault began.
    since: Duration,
}

impl Visitor {
    async fn run(&self) -> Checked {
        for round in 0.. {
            if let Err(why) = self.round(&format!("n{}-{round}", self.user.host() + 1)).await {
                let elapsed = self.user.now() - self.since;
                ensure!(elapsed < RECOVERY_TIME, "{elapsed:?} after the fault, {why}");
            }
            if self.user.now() >= self.since + FAULT_TIME {
                break;
            }
            sleep(ROUND_INTERVAL).await;
        }
        Ok(())
    }

    async fn send(&self, at: &User, line: &str, token: &str, body: Value) -> Checked<Response> {
        let began = at.now();
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = at.client.send(line, token, body.into()).await;
        let time = at.now() - began;
        let host = at.host() + 1;
        let is_late = time > REQUEST_TIME && at.now() > self.since + RECOVERY_TIME;
        ensure!(!is_late, "{line} at n{host} has taken {time:?}");
        response.map_err(|why| format!("{line} at n{host}: {why}"))
    }

    async fn ask(&self, at: &User, line: &str, body: Value) -> Checked<Value> {
        let response = self.send(at, line, MANAGEMENT, body).await?;
        ensure!(response.status == 200, "{line} at n{}: {}", at.host() + 1, response.text());
        Ok(response.json())
    }

    async fn round(&self, name: &str) -> Checked {
        let own = &self.user;
        let other = &self.other;
        let null = || Value::Null;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let id = text(&self.ask(own, "PUT /v1/session/create", null()).await?["ID"]);
        self.ask(own, &format!("PUT /v1/kv/{name}?acquire={id}"), null()).await?;
        self.ask(own, &format!("PUT /v1/session/renew/{id}"), null()).await?;
        let read = self.ask(own, &format!("GET /v1/kv/{name}"), null()).await?;
        ensure_eq!(read[0]["Session"], id.as_str(), "the holder of {name}");
        self.ask(own, &format!("PUT /v1/session/destroy/{id}"), null()).await?;
        self.ask(own, "GET /v1/kv/?keys&stale", null()).await?;
        self.ask(own, &format!("GET /v1/agent/connect/ca/leaf/{name}"), null()).await?;
        self.ask(own, "GET /v1/snapshot", null()).await?;

        let token = self.ask(other, "PUT /v1/acl/token", json!({})).await?;
        let secret = text(&token["SecretID"]);
        let accessor = text(&token["AccessorID"]);
        let status = async || {
            Checked::Ok(self.send(own, "GET /v1/agent/members", &secret, null()).await?.status)
        };
        ensure_eq!(status().await?, 200, "a new token of {name}");
        self.ask(other, &format!("DELETE /v1/acl/token/{accessor}"), null()).await?;
        let intention = json!({"SourceName": name, "DestinationName": "api", "Action": "allow"});
        self.ask(other, "POST /v1/connect/intentions", intention).await?;
        sleep(REQUEST_TIME).await;
        ensure_eq!(status().await?, 403, "a deleted token of {name}");
        let line = format!("GET /v1/connect/intentions/check?source={name}&destination=api");
        ensure_eq!(self.ask(own, &line, null()).await?["Allowed"], true, "{line}");
        Ok(())
    }
}
