//! Answers a host's request for its credential and its grants.

use std::net::IpAddr;

use quorate_catalog::{
    doctor::report::{Notice, subject::HOST_COPIED},
    lead,
    view::{Status, View},
};
use store::{
    access::Caller,
    client::REQUEST_TIMEOUT,
    manage::ops::{BindHost, CredentialRequest, Issued, Refusal, Rivals, authority_of},
    state::AGENT_CAS,
    versions::SENDERS,
};

use super::HostAdmission;

/// Compares a request from the address `from` with one view of the cluster.
fn rivals(view: &View, request: &CredentialRequest, from: IpAddr) -> Result<Rivals, Refusal> {
    if request.cluster.zip(lead::cluster(view)).is_some_and(|(theirs, own)| theirs != own) {
        return Err(Refusal::Failed("it belongs to another Raft cluster".into()));
    }
    // As the leader, such a server would drop the bindings of hosts, and send agents none.
    if view.servers().any(|m| m.status != Status::Left && m.record.protocol.1 < SENDERS) {
        return Err(Refusal::Unsupported("a server is too old for credentials; upgrade it".into()));
    }
    let id_holder = view.by_id(request.member);
    let other = id_holder.filter(|m| !m.record.name.as_str().eq_ignore_ascii_case(&request.node));
    if other.is_some_and(|m| m.external.is_some()) {
        let why = "an external node has the node ID of this host; give one of them another ID";
        return Err(Refusal::Conflict(why.into()));
    }
    // A member at the same address is this host before the loss of its data directory.
    let name_holder = view
        .member_by_name(&request.node)
        .filter(|m| m.status == Status::Alive && m.record.addr.ip() != from.to_canonical());
    Ok(Rivals {
        id_holder: other.map(|m| m.record.name.to_string()),
        name_holder: name_holder.map(|m| m.record.id),
    })
}

impl HostAdmission {
    /// Lets the leader approve a request from the address `from`, and signs the result.
    pub(crate) async fn issue(
        &self,
        request: CredentialRequest,
        from: IpAddr,
    ) -> Result<Issued, Refusal> {
        let rivals = rivals(&self.view.load(), &request, from)?;
        let cas =
            self.local.own_entries(AGENT_CAS, true, REQUEST_TIMEOUT).await.unwrap_or_default();
        let Some(authority) = authority_of(&cas) else {
            return Err(Refusal::Failed("it does not have the cluster's data yet".into()));
        };
        let is_name_taken = rivals.name_holder.is_some_and(|holder| holder != request.member);
        let answer =
            self.leader.run(&Caller::Anybody, BindHost { host: (request.clone(), rivals) }).await;
        let approval = answer.map_err(|e| Refusal::Failed(e.to_string()))?;
        let copy = Notice::about(HOST_COPIED, &format!("{} {}", from.to_canonical(), request.node));
        // Enforcing gossip reports no conflict with an agent that has no credential, because
        // anybody could make one up. Here, the leader has checked the agent's token.
        if is_name_taken
            && self.host.enforces_hosts()
            && matches!(approval, Err(Refusal::Conflict(_)))
        {
            self.history.notices.add(copy);
        } else if approval.is_ok() {
            // A host that has lost its data is refused only until its former member has failed.
            self.history.notices.remove(&copy);
        }
        let issued = approval?.sign(&authority, &request);
        issued.ok_or_else(|| Refusal::Invalid("the node name is invalid".into()))
    }
}
