//! What a secondary datacenter copies from the primary one, and which requests it passes on.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::{Value, json};
use store::{
    access::Switch,
    authority::{Made, Root},
    manage::{
        Manage, Managed, News, Proof, Question,
        ops::{
            CompareAcls, CompareMesh, CompareUsedAcls, EnsureCa, FollowAcls, FollowMesh, Followed,
            Operation,
        },
    },
    server::{Attempt, Call, Control, Request, Response},
};

use super::{
    cluster::Cluster,
    data::first_attempt,
    hosts::secret,
    settle,
    setup::{ANONYMOUS, DENY, OPERATOR, closed, control, healthy, text},
};
use crate::{drill::Checked, keyed::Draws};

const ACLS: [&str; 3] = ["acl/policy/", "acl/role/", "acl/token/"];
const RULES: [&str; 3] = ["acl/intention/", "acl-name/intention/", "acl/config/"];
const CAS: [&str; 1] = ["acl/authority/"];

type Records = BTreeMap<String, Bytes>;
/// The result of one ACL replication cycle: how many groups of records the primary datacenter sent
/// because their hashes differed, and whether the secondary's data changed.
type Round = (usize, bool);

fn records(c: &Cluster, prefixes: &[&str]) -> Checked<Records> {
    let own = c.state()?.own();
    let all = prefixes.iter().flat_map(|prefix| own.tree(prefix));
    Ok(all.map(|(key, entry)| (key.to_string(), entry.value.clone())).collect())
}

fn is_among(key: &str, ids: &[&String]) -> bool {
    ids.iter().any(|id| key.ends_with(id.as_str()))
}

fn secondary(switch: Option<Switch>) -> Control {
    Control { datacenter: "dc2".into(), primary: Some("dc1".into()), ..control(switch) }
}

/// Creates a policy, role or token, and returns its ID.
fn create(c: &mut Cluster, kind: &str, body: &Value) -> Checked<String> {
    let answer = c.manage(&format!("PUT /v1/acl/{kind}"), body)?;
    Ok(text(&answer, if kind == "token" { "AccessorID" } else { "ID" }))
}

fn follow(copy: &mut Cluster, news: Option<News>, is_partial: bool) -> Checked<Followed> {
    let news = news.map(Box::new);
    let used = is_partial.then(|| "true".into());
    copy.run("", FollowAcls { news, used })?.map_err(|e| e.to_string())
}

/// Runs one round of ACL replication. For a secondary without a replication token, `used` has the
/// secrets of the tokens that were newly used there.
fn replicate(primary: &mut Cluster, copy: &mut Cluster, used: Option<&[&str]>) -> Checked<Round> {
    let groups = match (follow(copy, None, used.is_some())?, used) {
        (Followed::Digests(digests), None) => primary.operate(CompareAcls { digests })?,
        (Followed::Used(mut tokens), Some(new)) => {
            tokens.secrets.extend(new.iter().copied().map(str::to_owned));
            primary.operate(CompareUsedAcls { tokens, used: None })?
        }
        _ => return Err("the copy asks the wrong question".into()),
    };
    let count = groups.len();
    let followed = follow(copy, Some(News::Groups(groups)), used.is_some())?;
    Ok((count, matches!(followed, Followed::Applied(true))))
}

/// Whether the secondary datacenter `copy` forwards a request to the primary. Also checks that it
/// never repeats a request that the primary may have applied.
fn passes(copy: &mut Cluster, line: &str, body: &Value) -> Checked<bool> {
    let request = Request::Manage(Box::new(copy.route(line, body)));
    let first = first_attempt(copy)?;
    let call = copy.call(request);
    let response = copy.ask(Call { attempt: Some(first), ..call.clone() })?;
    if matches!(&response, Response::Managed(_, managed) if managed.status == 200) {
        return Ok(false);
    }
    ensure_eq!(response, Response::AskPrimary("dc1".into()), "{line}");
    let attempt = Some(Attempt { doubts: 1, ..first });
    ensure_eq!(copy.ask(Call { attempt, ..call })?, Response::Unknown, "a retry of {line}");
    Ok(true)
}

fn status(copy: &mut Cluster) -> Checked<Value> {
    let request = copy.route("GET /v1/acl/replication", &Value::Null);
    serde_json::from_str(&copy.submit("", request)?.body).map_err(|e| e.to_string())
}

/// Checks that a secondary datacenter with a replication token has all global tokens. Records are
/// compared by hash in groups, and one change must transfer only the group that contains it.
pub(super) fn copy_all(draws: &mut Draws) -> Checked {
    let c = &mut closed(draws, 1)?;
    let copy = &mut healthy(draws, 1, secondary(Some(DENY)))?;
    ensure_eq!(records(copy, &["acl/token/"])?.len(), 1, "the tokens of a new secondary");
    ensure_eq!(status(copy)?["ReplicatedIndex"], 0, "before the first round");
    let policy = create(c, "policy", &json!({"Name": "old"}))?;
    let role = create(c, "role", &json!({"Name": "r"}))?;
    let global = create(c, "token", &json!({}))?;
    let local = create(c, "token", &json!({"Local": true}))?;
    let short = create(c, "token", &json!({"ExpirationTTL": "1m"}))?;
    replicate(c, copy, None)?;
    let own = create(copy, "token", &json!({"Local": true}))?;
    let compare = |c: &mut Cluster, copy: &mut Cluster, absent: &[&String]| -> Checked {
        let rounds = [replicate(c, copy, None)?, replicate(c, copy, None)?];
        ensure_eq!(rounds, [(1, true), (0, false)], "two rounds after a change");
        let mut due = records(c, &ACLS)?;
        let mut got = records(copy, &ACLS)?;
        due.retain(|key, _| !is_among(key, absent));
        ensure!(got.remove(&format!("acl/token/{own}")).is_some(), "its local token is gone");
        ensure_eq!(got, due, "the copy");
        Ok(())
    };
    for (line, body) in [
        (format!("PUT /v1/acl/policy/{{}} {policy}"), json!({"Name": "new"})),
        (format!("DELETE /v1/acl/role/{{}} {role}"), Value::Null),
        (format!("DELETE /v1/acl/token/{{}} {global}"), Value::Null),
        ("PUT /v1/acl/token".into(), json!({})),
    ] {
        ensure!(passes(copy, &line, &body)?, "a secondary answers {line}");
        c.manage(&line, &body)?;
        compare(c, copy, &[&local])?;
    }
    c.now += 60_000;
    c.wait(10)?;
    compare(c, copy, &[&local, &short])?;
    let delete = format!("DELETE /v1/acl/token/{{}} {own}");
    ensure!(!passes(copy, &delete, &Value::Null)?, "it passes on its local token");
    follow(copy, Some(News::Failed("no path".into())), false)?;
    let status = status(copy)?;
    let is_right = status["Enabled"] == true && status["LastErrorMessage"] == "no path";
    ensure!(is_right && status["ReplicatedIndex"] != 0, "the status is {status}");
    Ok(())
}

/// Checks that a secondary without a replication token copies only the tokens used there, with
/// their policies and roles, and keeps its own records.
pub(super) fn copy_used(draws: &mut Draws) -> Checked {
    let c = &mut closed(draws, 1)?;
    let has_rights = draws.percent(50);
    let management = Some(secret(c));
    let copy = &mut healthy(draws, 1, Control { management, ..control(Some(DENY)) })?;
    let edit_anonymous = format!("PUT /v1/acl/token/{{}} {ANONYMOUS}");
    if has_rights {
        copy.manage(&edit_anonymous, &json!({"ServiceIdentities": [{"ServiceName": "s"}]}))?;
    }
    copy.control = secondary(Some(DENY));
    copy.restart(0);
    settle(copy)?;
    let own = records(copy, &ACLS)?;
    let [public, direct, shared] =
        ["public", "direct", "shared"].map(|name| create(c, "policy", &json!({"Name": name})));
    let public = public?;
    let direct = direct?;
    let shared = shared?;
    let role = create(c, "role", &json!({"Name": "r", "Policies": [{"ID": shared}]}))?;
    let used = secret(c);
    let local = secret(c);
    let anonymous = ANONYMOUS.to_owned();
    let token = json!({"SecretID": used, "Roles": [{"ID": role}], "Policies": [{"ID": direct}]});
    let token = create(c, "token", &token)?;
    create(c, "token", &json!({"SecretID": local, "Local": true, "Roles": [{"ID": role}]}))?;
    let all = [&anonymous, &public, &token, &role, &direct, &shared];
    for (round, (new, count)) in
        [(&[&*local][..], 2), (&[&*used], 6), (&[], 6), (&[], 2)].into_iter().enumerate()
    {
        let rights = json!({"Description": round.to_string(), "Policies": [{"ID": public}]});
        c.manage(&edit_anonymous, &rights)?;
        if round == 3 {
            c.manage(&format!("DELETE /v1/acl/token/{{}} {token}"), &Value::Null)?;
        }
        replicate(c, copy, Some(new))?;
        ensure!(!replicate(c, copy, Some(&[]))?.1, "a second round changes the copy");
        // The secondary keeps its anonymous token if an operator has given that token permissions.
        let copied = &all[usize::from(has_rights)..count];
        let mut due = own.clone();
        due.extend(records(c, &ACLS)?.into_iter().filter(|(key, _)| is_among(key, copied)));
        ensure_eq!(records(copy, &ACLS)?, due, "the copy in round {round}");
        ensure_eq!(records(copy, &["acl-copied/"])?.len(), copied.len(), "its marks");
    }
    Ok(())
}

/// Sends a request, and creates a CA if the leader asks for one.
fn with_ca(c: &mut Cluster, mut request: Manage) -> Checked<Managed> {
    match c.ask_as(OPERATOR, Request::Manage(Box::new(request.clone())))? {
        Response::Managed(_, managed) => Ok(managed),
        Response::Ask(question) => {
            let Question::Sign(order) = *question else { return Err("a login".into()) };
            let root = Some(Root { id: order.id.clone(), key: "key".into(), ..Root::default() });
            let made = Made { order, root, certificate: String::new() };
            request.proof = Some(Proof::Made(Box::new(made)));
            c.submit(OPERATOR, request)
        }
        other => Err(format!("{request:?} gets {other:?}")),
    }
}

fn replicate_mesh(primary: &mut Cluster, copy: &mut Cluster) -> Checked<Round> {
    let Followed::Digests(digests) = copy.operate(FollowMesh { news: None })? else {
        return Err("the copy asks the wrong question".into());
    };
    let answer = with_ca(primary, CompareMesh { digests }.encode([1; 32]))?;
    let groups = answer.decode::<CompareMesh>().map_err(|e| e.to_string())?;
    let count = groups.len();
    let followed = copy.operate(FollowMesh { news: Some(Box::new(News::Groups(groups))) })?;
    Ok((count, matches!(followed, Followed::Applied(true))))
}

/// Checks that a secondary copies intentions and config entries, and receives the CA with its
/// private key only if ACLs are enabled.
pub(super) fn copy_mesh(draws: &mut Draws) -> Checked {
    let switch = if draws.percent(50) { Some(DENY) } else { None };
    let c = &mut healthy(draws, 1, control(switch))?;
    let copy = &mut healthy(draws, 1, secondary(switch))?;
    match switch {
        Some(_) => drop(replicate(c, copy, None)?),
        None => drop(with_ca(c, EnsureCa {}.encode([1; 32]))?),
    }
    with_ca(copy, EnsureCa {}.encode([2; 32]))?;
    let own_ca = records(copy, &CAS)?;
    let post = "POST /v1/connect/intentions";
    let rule = |to: &str| json!({"SourceName": "a", "DestinationName": to, "Action": "allow"});
    ensure!(!passes(copy, post, &rule("own"))?, "it passes on rules before it has a copy");
    replicate_mesh(c, copy)?;
    let first = text(&c.manage(post, &rule("b"))?, "ID");
    let delete = format!("DELETE /v1/connect/intentions/{{}} {first}");
    let entry = json!({"Kind": "service-defaults", "Name": "web"});
    for changes in [
        vec![("PUT /v1/config", entry)],
        vec![(&*delete, Value::Null), (post, rule("b"))],
        vec![("DELETE /v1/config/{} service-intentions/b", Value::Null)],
    ] {
        for (line, body) in changes {
            ensure!(passes(copy, line, &body)?, "a secondary answers {line}");
            ensure!(c.route(line, &body).changes_rules(), "proxies do not wait for {line}");
            c.manage(line, &body)?;
        }
        ensure!(replicate_mesh(c, copy)?.1, "a change is not applied");
        ensure_eq!(replicate_mesh(c, copy)?, (0, false), "a second round");
        ensure_eq!(records(copy, &RULES)?, records(c, &RULES)?, "the rules");
        let due = if switch.is_some() { records(c, &CAS)? } else { own_ca.clone() };
        ensure!(due.len() == 1 && records(copy, &CAS)? == due, "the copy has the wrong CA");
    }
    for line in ["GET /v1/config/{}", "PUT /v1/acl/policy"] {
        ensure!(!c.route(line, &Value::Null).changes_rules(), "proxies wait for {line}");
    }
    let settings = json!({"Config": {"RootCert": "certificate", "PrivateKey": "key"}});
    let request = copy.route("PUT /v1/connect/ca/configuration", &settings);
    let due = if switch.is_some() { 400 } else { 200 };
    ensure_eq!(with_ca(copy, request)?.status, due, "another CA at the secondary");
    Ok(())
}
