//! The record of an enrolled host, from its enrollment to its removal and a restore.

use quorate_core::PROTOCOL_VERSIONS;
use serde_json::{Value, json};
use store::{
    manage::{
        HostRequest,
        ops::{
            ConfirmServer, EnrollHost, HostSummary, ListHosts, ReadOwnToken, Refusal, RemoveHost,
            RestoreAgentCas, ServerReport, proof_of,
        },
    },
    server::Response,
    state::{AGENT_CAS, Answer, Command, Query},
    versions::FORWARDING,
};

use super::{
    cluster::{Cluster, read},
    hosts::{has_tokens, invite, request, secret},
};
use crate::drill::{Checked, choose};

const CA: &str = "the agent CA with its key";

fn operator(c: &Cluster) -> String {
    c.control.management.clone().unwrap_or_default()
}

pub(super) fn record(c: &mut Cluster, node: &str) -> Checked<Option<HostSummary>> {
    let all = c.run(&operator(c), ListHosts { node: None })?.map_err(|e| e.to_string())?;
    let one = c.run(&operator(c), ListHosts { node: Some(node.to_uppercase()) })?;
    let one = one.map_err(|e| e.to_string())?;
    let listed = all.iter().find(|h| h.node == node);
    ensure_eq!(one.first().map(|h| &h.id), listed.map(|h| &h.id), "the record of {node}");
    Ok(listed.cloned())
}

/// Checks that an operator can change the services in a host's policy, but cannot remove the
/// permissions that the host needs to answer DNS queries.
fn edit_policy(c: &mut Cluster, host: &HostSummary) -> Checked {
    let path = format!("/v1/acl/policy/{{}} {}", host.id);
    let node = &host.node;
    ensure!(c.manage(&format!("DELETE {path}"), &Value::Null).is_err(), "its policy is deleted");
    let own = format!("node {node:?} {{ policy = \"write\" }}\n");
    let services = "service_prefix \"\" { policy = \"read\" }\n\
                    service \"db\" { policy = \"write\" }\n\
                    service \"db-sidecar-proxy\" { policy = \"write\" }\n";
    let agent = format!("agent {node:?} {{ policy = \"write\" }}\n");
    let nodes = "node_prefix \"\" { policy = \"read\" }\n";
    let all = format!("{own}{agent}{nodes}{services}");
    for (rules, datacenters, is_due) in [
        (&all.replace(&own, ""), json!([]), false),
        (&all.replace(&agent, ""), json!([]), false),
        (&all.replace(nodes, ""), json!([]), false),
        (&all.replace(services, ""), json!([]), false),
        (&all, json!(["dc2"]), false),
        (&all, json!(["dc2", "dc1"]), true),
        (&all, json!([]), true),
    ] {
        let policy = json!({"Name": node, "Rules": rules, "Datacenters": datacenters});
        let result = c.manage(&format!("PUT {path}"), &policy);
        ensure_eq!(result.is_ok(), is_due, "{policy} gets {result:?}");
    }
    let services = record(c, node)?.map(|host| host.services);
    ensure_eq!(services, Some(vec!["db".to_owned()]), "its services");
    Ok(())
}

/// Checks that the leader records the node ID that a host reports only if the host is a server and
/// proves that it has the CA for agent certificates. Reporting again must not recreate a deleted
/// initial management token.
fn confirm(c: &mut Cluster, host: &HostRequest) -> Checked {
    let cas = vec![(format!("{AGENT_CAS}1").into(), CA.to_owned())];
    c.run(&operator(c), RestoreAgentCas { cas })?.map_err(|e| e.to_string())?;
    let id = secret(c);
    let initial = secret(c);
    let is_server = host.management.is_some();
    let report = |c: &mut Cluster, ca: &str| {
        let node_id = id.clone();
        let initial = Some(initial.clone());
        let report = ServerReport {
            node_id,
            cluster: None,
            ca: proof_of(ca),
            initial,
            protocol: None,
            federates: false,
        };
        Checked::Ok(c.run(&host.token, ConfirmServer { report })?.is_ok())
    };
    ensure_eq!([report(c, "another")?, report(c, CA)?], [false, is_server], "its reports");
    let recorded = record(c, &host.node)?.and_then(|host| host.node_id);
    ensure_eq!(recorded.as_ref(), is_server.then_some(&id), "its node ID");
    let holder = HostRequest { token: initial.clone(), management: None, ..host.clone() };
    has_tokens(c, &holder, is_server)?;
    if let Ok(token) = c.run(&initial, ReadOwnToken {})? {
        c.manage(&format!("DELETE /v1/acl/token/{{}} {}", token.accessor), &Value::Null)?;
        report(c, CA)?;
    }
    has_tokens(c, &holder, false)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Removal,
    /// Another host takes the node name.
    Replacement,
    /// The host enrolls again, with new secrets.
    Rotation,
    /// An operator deletes the host's token.
    Deletion,
}

fn enroll(c: &mut Cluster, host: &HostRequest, former: Option<&str>) -> Checked<Option<Refusal>> {
    let host = (host.clone(), Some(former.is_some()));
    let former = former.map(proof_of);
    Ok(c.run(
        "",
        EnrollHost {
            host,
            former,
            obstacle: None,
            member: None,
            rival: None,
            renamed: None,
            elsewhere: None,
        },
    )?
    .err())
}

/// Ends the enrollment of `host` as `ending` says. Returns the new holder of its name, if any.
fn end(c: &mut Cluster, host: &HostRequest, ending: Ending) -> Checked<Option<HostRequest>> {
    let old = record(c, &host.node)?.ok_or("no record")?;
    if ending == Ending::Deletion {
        c.manage(&format!("DELETE /v1/acl/token/{{}} {}", old.id), &Value::Null)?;
        let lacks = record(c, &host.node)?.map(|host| host.lacks);
        ensure_eq!(lacks, Some(vec!["token".to_owned()]), "what it lacks");
        return Ok(None);
    } else if ending == Ending::Removal {
        for (node, was_enrolled) in [(&*host.node, true), (&host.node, true), ("nobody", false)] {
            let removed =
                c.run(&operator(c), RemoveHost { node: node.to_uppercase(), keys: None })?;
            ensure_eq!(removed, Ok(was_enrolled), "the removal of {node}");
        }
        return Ok(None);
    }
    let is_returning = ending == Ending::Rotation;
    let heir = HostRequest { is_returning, ..invite(c, &host.node, old.server, Some(1))? };
    if is_returning {
        // Try to enroll a clone of the host while the original is alive. For a server, the
        // forwarding agent sees the original at another address, and tells the leader in
        // `obstacle`. The leader must refuse a cloned client without that hint.
        let former = Some(proof_of("another token"));
        let obstacle = old.server.then(|| "a copy".into());
        let clone = EnrollHost {
            host: (heir.clone(), Some(true)),
            former,
            obstacle,
            member: None,
            rival: None,
            renamed: None,
            elsewhere: None,
        };
        let clone = c.run("", clone)?.err();
        ensure!(matches!(clone, Some(Refusal::Conflict(_))), "a clone gets {clone:?}");
    }
    ensure_eq!(enroll(c, &heir, is_returning.then_some(&host.token))?, None, "{ending:?}");
    let node_id = record(c, &host.node)?.and_then(|new| new.node_id);
    let expected_id = if is_returning { old.node_id } else { None };
    ensure_eq!(node_id, expected_id, "the node ID after {ending:?}");
    has_tokens(c, &heir, true).map(|()| Some(heir))
}

/// Checks that a host's tokens stop working when it is removed, replaced or enrolled again, and
/// that a snapshot restore neither brings them back nor harms the next holder of the name.
pub(super) fn revoke(c: &mut Cluster) -> Checked {
    if c.control.switch.is_none() {
        return Ok(());
    }
    let name = format!("record-{}", c.now);
    let is_server = c.draws.percent(50);
    let uses = if is_server || c.draws.percent(50) { Some(1) } else { None };
    let host = invite(c, &name, is_server, uses)?;
    ensure_eq!(request(c, &host, None)?, 200, "the enrollment");
    let first = record(c, &name)?.ok_or("no record")?;
    let facts = (first.server, first.ephemeral, first.lacks.len());
    ensure_eq!(facts, (is_server, uses.is_none(), 0), "{first:?}");
    edit_policy(c, &first)?;
    confirm(c, &host)?;
    let Response::Answer(_, Answer::Copy(saved)) =
        c.ask(c.call(read(Query::Snapshot, false, None)))?
    else {
        return Err("no snapshot".into());
    };
    let endings = [Ending::Removal, Ending::Replacement, Ending::Rotation, Ending::Deletion];
    let ending = choose(&mut c.draws, &endings);
    let heir = end(c, &host, ending)?;
    let management = if ending == Ending::Deletion { None } else { host.management.clone() };
    let revoked = HostRequest { management, ..host.clone() };
    let is_removed = ending != Ending::Deletion && !(ending == Ending::Rotation && is_server);
    let has_old_servers = c.draws.percent(40);
    for is_restored in [false, true] {
        if is_restored {
            if has_old_servers {
                set_protocol(c, FORWARDING);
            }
            c.write(Command::Restore { offset: 0, part: saved.to_bytes().into(), is_last: true })?;
            set_protocol(c, PROTOCOL_VERSIONS.1);
        }
        has_tokens(c, &revoked, false)
            .map_err(|why| format!("{why}, after {ending:?}; restored: {is_restored}"))?;
        let status = enroll(c, &host, None)?.map(|refusal| refusal.status());
        ensure_eq!(status, Some(410), "a repeated first request after {ending:?}");
        let returning = HostRequest { is_returning: true, ..host.clone() };
        let status = enroll(c, &returning, None)?.map(|refusal| refusal.status());
        ensure_eq!(status, Some(if is_removed { 410 } else { 403 }), "a return after {ending:?}");
        c.wait(1000)?;
        let is_kept = record(c, &name)?.is_some_and(|now| now.id == first.id);
        ensure_eq!(is_kept, ending == Ending::Deletion, "its record after {ending:?}");
        let own = c.state()?.own();
        let stored = ["acl/token", "acl/policy", "revoked", "acl/revoked"]
            .map(|kind| own.get(&format!("{kind}/{}", first.id)).is_some());
        ensure_eq!(stored, [false, is_kept, true, true], "token, policy and revocations");
    }
    let Some(heir) = heir else { return Ok(()) };
    // With servers of version 0.6, the restore has dropped the heir. It must still be revocable.
    has_tokens(c, &heir, !has_old_servers)?;
    c.run(&operator(c), RemoveHost { node: name, keys: None })?.map_err(|e| e.to_string())?;
    let status = enroll(c, &heir, None)?.map(|refusal| refusal.status());
    ensure_eq!(status, Some(410), "the return of the removed heir");
    Ok(())
}

fn set_protocol(c: &mut Cluster, version: u8) {
    c.hosts.iter_mut().for_each(|host| host.protocol = version);
    c.gossip();
}
