//! How far the servers are in choosing the initial Raft voters, for `/v1/operator/bootstrap` and
//! `/v1/agent/self`.

use std::collections::BTreeMap;

use quorate_catalog::view::{AgentInfo, View};

use crate::{
    call::Call,
    reply::Reply,
    responses::{Bootstrap, Voter},
};

fn json(view: &View) -> Bootstrap {
    let b = view.bootstrap();
    let quorum = b.quorum.as_ref();
    let voters = quorum.map_or(&[][..], |q| &q.voters).iter().map(|v| Voter {
        id: v.id.to_string(),
        node: view.member(v.id).map_or("", |m| m.record.name.as_str()).into(),
        address: view.voter_addr(v).to_string(),
        status: view.member(v.id).map_or("unknown", |m| m.status.as_str()).into(),
    });
    Bootstrap {
        state: b.state.to_string(),
        expect: b.expect,
        in_contact: b.contact.iter().map(|n| n.as_str().into()).collect(),
        missing: b.missing,
        awaited: b.awaited_names(),
        cluster_id: quorum.map_or_else(String::new, |q| q.cluster.to_string()),
        voter: b.voter,
        voters: voters.collect(),
    }
}

/// `GET /v1/operator/bootstrap`.
pub(crate) fn status(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    call.reply(&json(view))
}

/// The section `bootstrap` of `/v1/agent/self`.
pub(crate) fn section(view: &View) -> BTreeMap<&'static str, String> {
    let b = json(view);
    let voters: Vec<String> = b.voters.iter().map(|v| v.address.clone()).collect();
    BTreeMap::from([
        ("awaited", b.awaited.join(",")),
        ("cluster_id", b.cluster_id),
        ("expect", b.expect.to_string()),
        ("in_contact", b.in_contact.join(",")),
        ("missing", b.missing.to_string()),
        ("state", b.state),
        ("voter", b.voter.to_string()),
        ("voters", voters.join(",")),
    ])
}
