//! Tests of enabling and disabling ACLs, and of servers whose copy of the tokens is outdated.

use serde_json::{Value, json};
use store::{
    access::{AclReplica, Switch},
    replica::{Health, Presence},
    server::{Attempt, Call, Control, Event, Request, Response},
    state::{Answer, Command, Found, Outcome, Query, Verb, external::ExternalChange},
    versions::RELEASED,
};

use super::{
    access::{create_token, update},
    cluster::{ANSWER, Cluster, STEP, node, op, read, set},
    data::first_attempt,
    expiry::{create_session, end_session},
    faults::expect_successor,
    hosts::secret,
    setup::{ALLOW, DENY, OPERATOR, closed, control, launch, open, text},
};
use crate::{drill::Checked, keyed::Draws};

/// Milliseconds within which the leader runs its periodic ACL maintenance twice.
const REVIEWS: u64 = 1200;
const LIST: &str = "GET /v1/acl/policies";

fn stale_read() -> Request {
    read(Query::Key("x".into()), true, None)
}

fn expect_switch(c: &mut Cluster, due: Switch) -> Checked {
    c.expect((0, REVIEWS), &format!("the cluster has {due:?}"), |c| {
        let entry = c.state()?.own().get("acl/switch/").ok_or("no switch")?;
        Ok(serde_json::from_slice::<Switch>(&entry.value).is_ok_and(|switch| switch == due))
    })
}

/// Checks that the server with the strictest ACL settings determines those of the cluster, until it
/// has left. A server whose log lags must learn from gossip that ACLs are enabled.
pub(super) fn enable(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 3)?;
    let [first, second] = c.followers()[..] else { return Err("no followers".into()) };
    let configure = |c: &mut Cluster, n, switch| {
        c.control.switch = Some(switch);
        c.restart(n);
        expect_switch(c, switch)
    };
    ensure_eq!(c.status("", LIST, &Value::Null)?, 401, "without ACLs");
    ensure_eq!(c.status("", "GET /v1/acl/policies/{}", &Value::Null)?, 501, "an unknown route");
    c.control.switch = Some(ALLOW);
    c.restart(first);
    c.wait(ANSWER)?;
    c.hosts[second].is_deaf = true;
    expect_switch(c, ALLOW)?;
    c.wait(100)?;
    let has_switch = c.replica(second)?.state().own().get("acl/switch/").is_some();
    let response = c.ask_at(second, stale_read(), 0)?;
    ensure!(has_switch || response == Response::NotLeader, "a server that lags: {response:?}");
    c.hosts[second].is_deaf = false;
    ensure_eq!(c.status("", LIST, &Value::Null)?, 403, "without a token");
    configure(c, second, DENY)?;
    c.stop(second, Presence::Failed);
    c.wait(REVIEWS)?;
    expect_switch(c, DENY)?;
    // The ACL settings that a server has gossiped remain visible after it has left, but the leader
    // must ignore them.
    c.hosts[second].presence = Some(Presence::Left);
    c.gossip();
    expect_switch(c, ALLOW)?;
    configure(c, first, Switch::default())
}

/// Checks that ACLs and initial config entries are set up only once an old server is upgraded.
/// Meanwhile, no client may be told that ACLs are disabled.
pub(super) fn await_upgrade(draws: &mut Draws) -> Checked {
    let is_on = draws.percent(60);
    let entries = vec![br#"{"Kind": "service-defaults", "Name": "web"}"#.into()];
    let c = &mut launch(draws, 3, Control { entries, ..control(Some(Switch { is_on, ..DENY })) });
    let current = std::mem::replace(&mut c.hosts[2].protocol, RELEASED);
    c.gossip();
    c.wait(3500)?;
    let leader = c.leader()?;
    let old = vec![node(2)];
    let reports = c.hosts[leader].reports.iter().filter(|e| **e == Event::Outdated(old.clone()));
    ensure_eq!(reports.count(), usize::from(is_on), "reports of the old server");
    let list = Request::Manage(Box::new(c.route(LIST, &Value::Null)));
    ensure_eq!(c.ask(c.call(list))? == Response::Upgrade(old), is_on, "it is named");
    ensure_eq!(c.ask(c.call(stale_read()))? == Response::NotLeader, is_on, "a stale read waits");
    c.manage("GET /v1/operator/autopilot/configuration", &Value::Null)?;
    c.hosts[2].protocol = current;
    c.gossip();
    c.wait(REVIEWS)?;
    for method in ["GET", "DELETE"] {
        c.manage(&format!("{method} /v1/config/{{}} service-defaults/web"), &Value::Null)?;
    }
    c.rests(REVIEWS)
}

/// Checks that each initial management token is created only once, and disables the ACL bootstrap
/// endpoint.
pub(super) fn initialize(draws: &mut Draws) -> Checked {
    let c = &mut closed(draws, 1)?;
    ensure_eq!(c.status("", "PUT /v1/acl/bootstrap", &json!({}))?, 403, "a bootstrap");
    for exists in [false, true] {
        let secret = secret(c);
        if exists {
            c.manage("PUT /v1/acl/token", &json!({"SecretID": secret}))?;
        }
        c.control.management = Some(secret.clone());
        c.restart(0);
        c.wait(REVIEWS)?;
        let token = c.manage("GET /v1/acl/token/self", &Value::Null)?;
        ensure_eq!(token["Policies"].is_null(), exists, "it keeps its policies");
        let delete = format!("DELETE /v1/acl/token/{{}} {}", text(&token, "AccessorID"));
        ensure_eq!(c.status(OPERATOR, &delete, &Value::Null)?, 200, "its deletion");
        c.rests(REVIEWS)?;
        c.control.management = Some(OPERATOR.into());
    }
    // Step the clock back. Unlike a forward step, this must not delay the deletion of expired
    // tokens.
    c.hosts[0].clock_error = -5000;
    c.wait(100)?;
    let token = c.manage("PUT /v1/acl/token", &json!({"ExpirationTTL": "1m"}))?;
    let key = format!("acl/token/{}", text(&token, "AccessorID"));
    c.now += 60_000;
    c.expect((0, REVIEWS), "it is deleted", |c| Ok(c.state()?.own().get(&key).is_none()))
}

/// Checks that a server which may be behind (a follower or a deposed leader) answers `NotLeader` to
/// a token or query index that it does not know, because that may just be new. The real leader must
/// answer without extra delay.
pub(super) fn judge(draws: &mut Draws) -> Checked {
    let c = &mut closed(draws, 3)?;
    let mut replica = AclReplica::default();
    let old = c.leader()?;
    let follower = c.follower();
    c.ask_at(old, set("x"), 3 * STEP)?;
    let ahead = read(Query::Key("x".into()), true, Some(1_000_000));
    ensure!(matches!(c.ask_at(old, ahead.clone(), 0)?, Response::Answer(..)), "a foreign index");
    ensure_eq!(c.ask_at(follower, ahead, 0)?, Response::NotLeader, "the same at a follower");
    update(c, &mut replica)?;
    let acls = |is_stale, version| read(Query::Access(version), is_stale, Some(version));
    c.ask(c.call(acls(false, replica.index + 1)))?;
    let waiting = [0, 1].map(|lead| c.send(follower, acls(true, replica.index + lead)));
    for sent in waiting {
        ensure!(!c.answers.contains_key(&sent?), "a follower offers ACLs that are not newer");
    }
    c.hosts[old].is_cut = true;
    c.wait(ANSWER)?;
    c.tell(old, Some(Presence::Failed));
    expect_successor(c, old, 500)?;
    let caller = create_token(c, r#"key "x" { policy = "write" }"#, json!({}))?;
    let sent = c.send_call(old, Call { caller, ..set("x").into() })?;
    ensure_eq!(c.answer(sent, 2200)?, Response::NotLeader, "a new token at a deposed leader");
    Ok(())
}

/// Checks that answers leave out what a token may not read, and say so. That includes the answer to
/// a retry.
pub(super) fn filter(draws: &mut Draws) -> Checked {
    let c = &mut closed(draws, 1)?;
    let caller = create_token(c, r#"key "t/b" { policy = "read" }"#, json!({}))?;
    ["t/a", "t/b"].into_iter().try_for_each(|key| c.ask(c.call(set(key))).map(drop))?;
    let session = create_session(c, 0, 0)?;
    let only = c.state()?.answer(&Query::Key("t/b".into()));
    for (query, due, is_filtered) in [
        (Query::Tree("t/".into()), only.clone(), true),
        (Query::Tree("t/b".into()), only, false),
        (Query::Names("t/".into(), String::new()), Answer::Names(vec!["t/b".into()]), true),
        (Query::Sessions(None), Answer::Sessions(Vec::new()), true),
    ] {
        let answer = Response::Answer(c.state()?.index_of(&query.topic()), due);
        let due = if is_filtered { Response::Filtered(Box::new(answer)) } else { answer };
        ensure_eq!(c.ask_as(caller.secret(), read(query.clone(), false, None))?, due, "{query:?}");
    }
    let first = first_attempt(c)?;
    let ops =
        vec![op("t/", Verb::GetTree), ExternalChange::default().to_op(), first.name.to_op("")];
    for doubts in [0, 1] {
        let request = Request::Write(Command::Keys(ops.clone()));
        let attempt = Some(Attempt { doubts, ..first });
        let response = c.ask(Call { request, caller: caller.clone(), attempt })?;
        let is_right = matches!(&response, Response::Written(_, Outcome::Found(found))
            if matches!(found.first(), Some(Found::Read(entries)) if entries.len() == 1));
        ensure!(is_right, "attempt {doubts} at a transaction gets {response:?}");
    }
    // A prepared query is deleted with its session, so its name must be reusable immediately, even
    // before the leader's next periodic cleanup.
    let query = |id: String| json!({"Name": "q", "Session": id, "Service": {"Service": "s"}});
    c.manage("POST /v1/query", &query(session.to_string()))?;
    end_session(c, session)?;
    ensure_eq!(c.state()?.own().tree("acl/query/").count(), 0, "queries after their session");
    let session = create_session(c, 0, 0)?;
    c.manage("POST /v1/query", &query(session.to_string()))?;
    c.health = Health::Bad;
    c.expect((0, REVIEWS), "it ends", |c| Ok(c.state()?.sessions().get(session).is_none()))?;
    c.manage("POST /v1/query", &query(String::new())).map(drop)
}
