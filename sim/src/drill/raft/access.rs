//! What the leader allows with a token, and for how long.

use serde_json::{Value, json};
use store::{
    access::{Access, AclReplica, Caller, Kind},
    manage::{ROUTES, Right},
    replica::Presence,
    server::{Call, Request, Response},
    state::{Answer, Command, Found, Outcome, Query, Verb},
};

use super::{
    cluster::{Cluster, op, read, set},
    expiry::{create_session, end_session, new_session},
};
use crate::drill::{Checked, choose};

/// The snapshot format of a state with templated policies. Older servers refuse this format.
const FORMAT_WITH_TEMPLATES: u8 = 4;

pub(super) fn create_token(c: &mut Cluster, rules: &str, mut token: Value) -> Checked<Caller> {
    let name = format!("p{}", c.now);
    c.manage("PUT /v1/acl/policy", &json!({"Name": name, "Rules": rules}))?;
    token["Policies"] = json!([{"Name": name}]);
    let token = c.manage("PUT /v1/acl/token", &token)?;
    Ok(Caller::new(token["SecretID"].as_str().ok_or("no secret")?))
}

/// Whether the leader carries out `request` for `caller`. An answer that ACL filtering has left
/// empty counts as a refusal.
fn is_allowed(c: &mut Cluster, caller: &Caller, request: Request) -> Checked<bool> {
    let is_empty = |answer: &Answer| match answer {
        Answer::Entries(all) => all.is_empty(),
        Answer::Names(all) => all.is_empty(),
        Answer::Sessions(all) => all.is_empty(),
        _ => false,
    };
    Ok(match c.ask(Call { caller: caller.clone(), ..request.into() })? {
        Response::Denied(_)
        | Response::Written(_, Outcome::Refused(_))
        | Response::Answer(_, Answer::Refused(_)) => false,
        Response::Filtered(rest) if matches!(&*rest, Response::Answer(_, a) if is_empty(a)) => {
            false
        }
        Response::Written(_, Outcome::Found(found)) | Response::Answer(_, Answer::Found(found)) => {
            found != [Found::Read(Vec::new())]
        }
        Response::Answer(_, answer) if !is_empty(&answer) => true,
        Response::Written(..) | Response::Done => true,
        other => return Err(format!("neither allowed nor denied: {other:?}")),
    })
}

/// Checks that routes which need `acl` or `operator` permission refuse `caller`, who has neither.
fn refuse_routes(c: &mut Cluster, caller: &Caller) -> Checked {
    let guarded = ROUTES.iter().filter(|r| matches!(r.right, Right::Acl(_) | Right::Operator(_)));
    for route in guarded.skip(c.draws.below(4) as usize).step_by(4) {
        let request = Request::Manage(Box::new(route.request([0; 32])));
        let response = c.ask(Call { caller: caller.clone(), ..request.into() })?;
        let is_denied = matches!(&response, Response::Managed(_, managed) if managed.status == 403);
        ensure!(is_denied, "{} {} gets {response:?}", route.method, route.pattern);
    }
    Ok(())
}

/// Checks that each kind of request needs its permission. Lists leave out what the token may not
/// read.
pub(super) fn permit(c: &mut Cluster) -> Checked {
    let Some(switch) = c.control.switch else { return Ok(()) };
    let keys = choose(&mut c.draws, &["deny", "read", "list", "write"]);
    let [sessions, below] = [(); 2].map(|()| choose(&mut c.draws, &["deny", "read", "write"]));
    let rules = format!(
        "key_prefix \"t/\" {{ policy = {keys:?} }}\nsession \"n\" {{ policy = {sessions:?} }}\n\
         {} \"t/z\" {{ policy = {below:?} }}",
        choose(&mut c.draws, &["key", "key_prefix"])
    );
    let caller = create_token(c, &rules, json!({}))?;
    let id = create_session(c, 0, 0)?;
    c.ask(c.call(set("t/a")))?;
    let get = |query| read(query, false, None);
    let write = Request::Write;
    let reads = keys != "deny";
    let index = c.state()?.keys().index_of("t/a");
    let lists = reads && (keys != "read" || !switch.lists_need_rule);
    let other = Box::new(new_session(c, 0, 0));
    let ending = Command::End { sessions: vec![id, other.id], delays: Vec::new() };
    for (request, is_due) in [
        (get(Query::Key("t/a".into())), reads),
        (get(Query::Expiry("t/a".into())), reads),
        (get(Query::Tree("t/".into())), lists),
        (get(Query::Names("t/".into(), String::new())), lists),
        (get(Query::Ops(vec![op("t/a", Verb::Get)])), reads),
        (get(Query::Ops(vec![op("t/a", Verb::CheckIndex(index))])), reads),
        (get(Query::Session(id)), sessions != "deny"),
        (get(Query::Snapshot), false),
        (write(Command::Restore { offset: 0, part: "".into(), is_last: true }), false),
        (write(Command::Keys(vec![op("t/", Verb::GetTree)])), reads),
        (set("t/a"), keys == "write"),
        (write(Command::Keys(vec![op("t/", Verb::DeleteTree)])), [keys, below] == ["write"; 2]),
        (Request::Renew(id), sessions == "write"),
        (write(Command::CreateSession(other)), sessions == "write"),
        (write(ending), sessions == "write"),
    ] {
        ensure_eq!(is_allowed(c, &caller, request.clone())?, is_due, "{request:?} with {rules:?}");
    }
    refuse_routes(c, &caller)?;
    if sessions == "write" { Ok(()) } else { end_session(c, id) }
}

/// Checks that an expired token is refused and deleted. If the leader's clock has jumped ahead, the
/// deletion must wait for an hour, because the clock may be wrong.
pub(super) fn expire(c: &mut Cluster) -> Checked {
    if c.control.switch.is_none() {
        return Ok(());
    }
    let count = |c: &Cluster| Ok::<_, String>(c.state()?.own().tree("acl/token/").count());
    let before = count(c)?;
    let end = c.now + 60_000;
    let rules = r#"key "t/a" { policy = "write" }"#;
    let caller = create_token(c, rules, json!({"ExpirationTTL": "1m"}))?;
    let leader = c.leader()?;
    c.hosts[leader].clock_error = 600_000;
    c.wait(2000)?;
    ensure!(!is_allowed(c, &caller, set("t/a"))?, "it works after its time");
    if c.draws.percent(30) {
        // Skip most of the hour for which the deletion waits, as if the servers were paused.
        c.now += 3_590_000;
        c.expect((7900, 9000), "it is deleted after an hour", |c| Ok(count(c)? == before))?;
        c.hosts[leader].clock_error = 0;
        return Ok(());
    }
    c.hosts[leader].clock_error = 0;
    c.wait(100)?;
    ensure!(!is_allowed(c, &caller, set("t/a"))?, "it works again after a step back");
    // Restart the servers, so that they forget the clock step and no longer delay the deletion.
    for n in c.running() {
        c.stop(n, Presence::Failed);
        c.start(n);
    }
    c.wait(end - c.now - 1000)?;
    ensure!(is_allowed(c, &caller, set("t/a"))?, "it is refused before its time");
    c.expect((900, 2000), "it is deleted", |c| Ok(count(c)? == before))
}

/// Updates an agent's ACL replica from the leader. Returns whether the leader sent a full copy, and
/// the number of records sent.
pub(super) fn update(c: &mut Cluster, replica: &mut AclReplica) -> Checked<(bool, usize)> {
    let query = read(Query::Access(replica.index), false, None);
    let Response::Answer(index, Answer::Access { is_whole, records }) = c.ask(query.into())? else {
        return Err("an agent gets no ACLs".into());
    };
    let count = records.len();
    replica.update("dc1", index, is_whole, records, std::time::UNIX_EPOCH);
    Ok((is_whole, count))
}

/// Checks that an ACL replica is updated incrementally, and ignores permissions that are limited to
/// another datacenter.
pub(super) fn replicate(c: &mut Cluster) -> Checked {
    if c.control.switch.is_none() {
        return Ok(());
    }
    let mut replica = AclReplica::default();
    let name = format!("r{}", c.now);
    let places = [(); 4].map(|()| choose(&mut c.draws, &["dc1", "dc2"]));
    let rules = r#"key "k" { policy = "write" }"#;
    c.manage(
        "PUT /v1/acl/policy",
        &json!({"Name": name, "Rules": rules, "Datacenters": [places[0]]}),
    )?;
    ensure!(update(c, &mut replica)?.0, "a new agent gets only changes");
    let template = json!({
        "TemplateName": "builtin/service", "TemplateVariables": {"Name": "t"},
        "Datacenters": [places[3]],
    });
    let token = json!({
        "Policies": [{"Name": name}],
        "ServiceIdentities": [{"ServiceName": "s", "Datacenters": [places[1]]}],
        "NodeIdentities": [{"NodeName": "n", "Datacenter": places[2]}],
        "TemplatedPolicies": [template],
    });
    let token = c.manage("PUT /v1/acl/token", &token)?;
    ensure_eq!(token["Policies"][0]["Name"], name, "the name of its policy");
    ensure_eq!(
        [update(c, &mut replica)?, update(c, &mut replica)?],
        [(false, 1), (false, 0)],
        "updates"
    );
    let who =
        replica.book.who(token["SecretID"].as_str().unwrap_or_default(), 0).ok_or("no token")?;
    let items = [(Kind::Key, "k"), (Kind::Service, "s"), (Kind::Node, "n"), (Kind::Service, "t")];
    let allowed = items.map(|(kind, name)| who.may(kind, name, Access::Write));
    ensure_eq!(allowed, places.map(|place| place == "dc1"), "grants for {places:?}");
    let identities = ["s", "n.node"].map(|name| who.check_identity(name).is_ok());
    ensure_eq!(identities[..], allowed[1..3], "its identities in the mesh");
    ensure_eq!(
        who.may(Kind::Intention, "*", Access::Read),
        allowed[1..].contains(&true),
        "intentions"
    );
    // A disaster recovery stores the key `lock-floor`, which keeps lock indexes rising. A state
    // with that key is saved in the next higher snapshot format.
    let format = FORMAT_WITH_TEMPLATES + u8::from(c.state()?.own().get("lock-floor").is_some());
    ensure_eq!(c.state()?.to_bytes()[0], format, "the format of snapshots");
    // A prepared query is deleted with its session, and its name can be reused immediately.
    let mut session = create_session(c, 0, 0)?;
    for is_last in [false, true] {
        let query =
            json!({"Name": name, "Session": session.to_string(), "Service": {"Service": "s"}});
        c.manage("POST /v1/query", &query)?;
        if !is_last {
            let next = create_session(c, 0, 0)?;
            end_session(c, std::mem::replace(&mut session, next))?;
        }
    }
    for exists in [true, false] {
        c.wait(600)?;
        update(c, &mut replica)?;
        ensure_eq!(replica.book.queries().find(&name).is_ok(), exists, "the query exists");
        c.write(Command::End { sessions: vec![session], delays: Vec::new() })?;
    }
    Ok(())
}
