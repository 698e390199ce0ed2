//! `/v1/quorate/doctor`: collects reports from all agents, and returns the detected problems
//! (findings) that the caller may read. `/v1/quorate/path` arranges them along the path to a name.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quorate_agent::{
    doctor::{WholeReports, inquire_anywhere},
    servers::StoreError,
};
use quorate_catalog::{
    doctor::{
        Examination, Finding, FindingId, Property, Reader, Severity, diagnose_hosts,
        is_closed_to_all, merge, own_connections, reminders,
        report::{Response, Survey},
        trace::trace,
    },
    view::View,
};
use store::{
    access::{Access, Kind, Who, Whole},
    manage::ops::{HostSummary, ListHosts},
};
use tokio::time::timeout;

use crate::{
    budget::{ELEMENT, LOOKUP},
    call::Call,
    compute::{Work, compute},
    error::ApiError,
    reply::Reply,
    state::ServerState,
};

/// Timeout for asking the leader for the enrolled hosts. `?quick` divides it by 8.
const HOSTS_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a server's survey on behalf of a client. `?quick` divides it by 8.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum length of the name in `/v1/quorate/path`.
const MAX_NAME_BYTES: usize = 1024;

/// Advice on the ACL rules that a token needs to see all problems that `doctor` finds, or with
/// `is_local` only those of this agent, whose name is `own`.
fn needed_rules(own: &str, is_local: bool) -> String {
    let (first, more) = match is_local {
        true => (format!("policy = \"write\" in agent {own:?}"), ""),
        false => ("operator = \"read\"".to_owned(), ", agent_prefix \"\""),
    };
    format!(
        "use a token with {first}, and with policy = \"read\" in node_prefix \"\"{more} and \
         service_prefix \"\""
    )
}

/// Fails unless the caller may run `doctor`. The caller must be able to read all members, because
/// the description of one node's problem can name other nodes.
fn check(who: &Who, view: &View, own: &str, is_local: bool) -> Result<(), ApiError> {
    // Accept the recovery token, which is the only token in a cluster that has never had a leader.
    // Unlike a stored token with the same rules, it has no accessor.
    let is_owner =
        (is_local || who.accessor().is_empty()) && who.may(Kind::Agent, own, Access::Write);
    let is_operator = is_owner || who.may_whole(Whole::Operator, Access::Read);
    let sees_all = !who.is_controlled()
        || view.members().all(|m| who.may(Kind::Node, m.record.name.as_str(), Access::Read));
    match is_operator && sees_all {
        true => Ok(()),
        false => {
            let why = format!("Permission denied: {}", needed_rules(own, is_local));
            Err(StoreError::Denied(why).into())
        }
    }
}

/// Whether `doctor?local` on the host `own` reports the problem `f`. It reports that host's
/// problems, and faults of the servers or the cluster that are visible from outside, as a closed
/// port is.
fn concerns(f: &Finding, view: &View, own: &str) -> bool {
    let is_server = |name: &String| view.servers().any(|m| m.record.name.as_str() == name);
    let is_of_service = !f.services.is_empty() || f.has(Property::OfServices);
    let is_shared = f.is_observable && f.severity == Severity::Fault && !is_of_service;
    f.nodes.contains(own) || is_shared && (f.nodes.is_empty() || f.nodes.iter().any(is_server))
}

/// Asks the leader for the enrolled hosts. A failure gives `None` and no error, because other
/// checks of `doctor` report its cause.
async fn hosts(server: &ServerState, call: &Call<'_>) -> Option<Vec<HostSummary>> {
    if !server.store().is_enrolled() || server.view().lead().is_none() {
        return None;
    }
    let time = if call.query.has("quick") { HOSTS_TIMEOUT / 8 } else { HOSTS_TIMEOUT };
    timeout(time, server.store().run(call.caller, ListHosts { node: None })).await.ok()?.ok()?.ok()
}

/// Asks a server for the reports of other agents, if the caller may see inside them.
async fn whole_reports(server: &ServerState, call: &Call<'_>, who: &Who) -> WholeReports {
    if !who.may_whole(Whole::Operator, Access::Read) {
        return WholeReports::default();
    }
    let time = if call.query.has("quick") { REPORTS_TIMEOUT / 8 } else { REPORTS_TIMEOUT };
    let query = ["quick", "cached"].into_iter().find(|name| call.query.has(name));
    Box::pin(WholeReports::fetch(server, call.caller, query.unwrap_or_default(), time)).await
}

/// `GET /v1/quorate/doctor?reports`: the reports of the agents that the caller may see inside. A
/// report can name any service, so the caller must be able to read them all.
fn reports(survey: &Survey, call: &Call<'_>) -> Reply {
    let who = call.permit.unobserved();
    let reader = Reader { who: &who, own_node: None };
    let reads_all = survey.view.services.listings().all(|service| {
        [Kind::Service, Kind::Intention].iter().all(|k| who.may(*k, service.name(), Access::Read))
    });
    let mut shown = Vec::new();
    for m in survey.view.members() {
        if let Some(Response::Report(report, _)) = survey.responses.get(&m.record.id)
            && reads_all
            && reader.sees_inside(m.record.name.as_str())
        {
            shown.push((m.record.id, reader.addressed_part(report)));
        }
    }
    call.reply(&shown)
}

/// `GET /v1/quorate/doctor`. With `?local`, a caller with `agent:write` gets the problems that
/// concern this agent.
pub(crate) async fn examine(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    // Do not record these ACL checks for `acl suggest`, which derives policies from what tokens
    // use. `quorate why` and the web UI send this request automatically, so it does not show that
    // the token needs the permission.
    let who = call.who().clone().unobserved();
    let own = server.info.name.as_str();
    if call.query.has("inbound") {
        return inbound(server, call, &who).await;
    }
    let is_local = call.query.has("local");
    check(&who, &server.view(), own, is_local)?;
    let doctor = server.config.doctor.as_ref().ok_or(ApiError::Stopped)?;
    let survey = async {
        match (call.query.has("quick"), call.query.has("cached")) {
            (true, _) => doctor.quick_survey().await,
            (_, true) => doctor.cached_survey().await,
            _ => doctor.survey().await,
        }
    };
    let whole = whole_reports(server, call, &who);
    let (survey, hosts, whole) = tokio::join!(biased; survey, hosts(server, call), whole);
    let survey = whole.complete(survey.ok_or(ApiError::Stopped)?);
    let work: Work = Arc::new(move |handle, _, call| match call.spend(cost(&survey.view)) {
        true if call.query.has("reports") => Ok(reports(&survey, call)),
        true => diagnose(&survey, hosts.as_deref(), handle.info.name.as_str(), call),
        false => Ok(Reply::default()),
    });
    compute(server, call, work).await
}

/// `GET /v1/quorate/doctor?inbound`: reports only whether this agent's gossip port is closed to
/// others. That finding names no other node, so the caller need not read any.
async fn inbound(server: &ServerState, call: &Call<'_>, who: &Who) -> Result<Reply, ApiError> {
    let own = server.info.name.as_str();
    if !who.may(Kind::Agent, own, Access::Write) {
        let why = format!("Permission denied: this needs policy = \"write\" in agent {own:?}");
        return Err(StoreError::Denied(why).into());
    }
    let doctor = server.config.doctor.as_ref().ok_or(ApiError::Stopped)?;
    let survey = doctor.inbound_survey().await.ok_or(ApiError::Stopped)?;
    let work: Work = Arc::new(move |handle, _, call| {
        if !call.spend(cost(&survey.view)) {
            return Ok(Reply::default());
        }
        let is_own_port = |f: &Finding| {
            f.nodes.iter().eq([handle.info.name.as_str()])
                && is_closed_to_all(f, handle.info.advertise.port())
        };
        let findings = diagnose_hosts(&survey, None, &is_own_port).findings;
        Ok(call.reply(&BTreeMap::from([("Findings", findings)])))
    });
    compute(server, call, work).await
}

/// The work of a diagnosis.
fn cost(view: &View) -> usize {
    view.node_count() * ELEMENT / 2 + view.services.instance_count() / LOOKUP
}

/// `GET /v1/quorate/path/{name}`. The agents are asked only for a caller who may run `doctor`,
/// at least for this host. Other callers get what follows from the catalog.
pub(crate) async fn path(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    if call.param.len() > MAX_NAME_BYTES {
        return Err(ApiError::Parameter(format!("the name has more than {MAX_NAME_BYTES} bytes")));
    }
    let who = call.who().clone().unobserved();
    let may_examine = check(&who, &server.view(), server.info.name.as_str(), true).is_ok();
    let (survey, hosts) = match &server.config.doctor {
        Some(doctor) if may_examine => {
            let whole = whole_reports(server, call, &who);
            let (survey, hosts, whole) =
                tokio::join!(biased; doctor.survey(), hosts(server, call), whole);
            (survey.map(|survey| whole.complete(survey)), hosts)
        }
        _ => (None, None),
    };
    let inquiry = inquire_anywhere(server, &who, call.caller, call.param).await;
    let inquiry = inquiry.map_err(ApiError::internal)?;
    let work: Work = Arc::new(move |handle, view, call| {
        if !call.spend(view.node_count() * ELEMENT + view.services.instance_count() * LOOKUP) {
            return Ok(Reply::default());
        }
        let reader = Reader { who: &who, own_node: Some(handle.info.name.as_str()) };
        // The reports may come from a cache, but the catalog must be as new as the DNS reply.
        let mut current = Survey {
            view: Arc::clone(view),
            responses: BTreeMap::new(),
            refuting: BTreeSet::new(),
        };
        let mut found = Vec::new();
        if let Some(survey) = &survey {
            current.responses.clone_from(&survey.responses);
            found = diagnose_hosts(survey, hosts.as_deref(), &|f| reader.may_read(f)).findings;
            let own = own_connections(survey, &found);
            found.extend(own.into_iter().filter(|f| reader.may_read(f)));
            let reminders = reminders(survey, &|key| reader.reads_key(key));
            found.extend(reminders.into_iter().filter(|f| reader.may_read(f)));
        }
        Ok(call.reply(&trace(&current, &found, &inquiry, reader)))
    });
    compute(server, call, work).await
}

/// Finds problems in the agents' reports (`survey`), and replies with those that the caller may
/// read. `own` is the name of this agent.
fn diagnose(
    survey: &Survey,
    hosts: Option<&[HostSummary]>,
    own: &str,
    call: &Call<'_>,
) -> Result<Reply, ApiError> {
    let who = call.permit.unobserved();
    let is_local = call.query.has("local");
    let view = &survey.view;
    check(&who, view, own, is_local)?;
    let reads = |kind, name: &str| who.may(kind, name, Access::Read);
    let reader = Reader { who: &who, own_node: is_local.then_some(own) };
    let sees_inside = |node: &str| reader.sees_inside(node);
    let has_hidden = std::cell::Cell::new(false);
    let may_read = |f: &Finding| {
        if is_local && !concerns(f, view, own) || !reader.is_addressed(f) {
            return false;
        }
        let may = reader.may_read(f);
        has_hidden.set(has_hidden.get() || !may);
        may
    };
    let mut diagnosis = diagnose_hosts(survey, hosts, &may_read);
    if is_local {
        let own = own_connections(survey, &diagnosis.findings);
        diagnosis.findings.splice(..0, own.into_iter().filter(may_read));
    }
    // A hidden reminder is no gap in the diagnosis. Anybody can cause one, with a refused request.
    let has_hidden_finding = has_hidden.get();
    let reminders = reminders(survey, &|key| reader.reads_key(key));
    let reminders = merge(reminders.into_iter().filter(may_read));
    let mut names = view.members().map(|m| m.record.name.as_str());
    let sees_all = (if is_local { sees_inside(own) } else { names.all(sees_inside) })
        && view.hosts.iter().all(|m| reads(Kind::Node, m.record.name.as_str()))
        && view.services.listings().all(|service| reads(Kind::Service, service.name()));
    if !sees_all || has_hidden_finding {
        let cause = "this token may not read everything, so there may be more findings";
        let fix = needed_rules(own, is_local);
        diagnosis.findings.insert(0, Finding::new(FindingId::PermissionDenied, cause, fix));
    }
    Ok(call.reply(&Examination { diagnosis, is_local, reminders }))
}
