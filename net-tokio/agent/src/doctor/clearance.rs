//! Who gets an agent's whole report under enforcement.
//!
//! The gossip key opens a diagnostic connection, and every client has that key. So a server also
//! signs a challenge of the agent that it asks. A client cannot show its caller's token instead,
//! because the other agent could keep the token. It lets a server collect the reports.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_catalog::doctor::report::{Report, Response, Survey};
use quorate_core::{
    NodeId,
    signed::{Purpose, Signature},
};
use store::access::Caller;
use tokio::time::timeout;

use crate::{
    handle::AgentHandle,
    rpc::message::{Asked, Replied},
};

/// What is signed to answer a challenge. It names the challenger, which could otherwise pass on the
/// challenge of a third agent.
pub(super) fn statement(challenger: NodeId, challenge: u64) -> Vec<u8> {
    [&challenger.as_bytes()[..], &challenge.to_be_bytes()].concat()
}

/// Answers a challenge, if this agent has the key of the cluster's authority.
pub(super) fn sign(handle: &AgentHandle, challenger: NodeId, challenge: u64) -> Option<Signature> {
    let key = handle.own_host().authority_secret()?;
    Some(key.sign(Purpose::Report, &key.public(), &statement(challenger, challenge)))
}

/// Whether a server has answered this agent's challenge.
pub(super) fn verify(handle: &AgentHandle, challenge: u64, answer: &Signature) -> bool {
    let Some(key) = handle.own_host().authority() else { return false };
    key.verifies(Purpose::Report, &key, &statement(handle.info.id, challenge), answer)
}

/// The whole reports that a server has collected for a client.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct WholeReports(BTreeMap<NodeId, Report>);

impl WholeReports {
    /// Asks a server for the reports that `caller` may read, if this agent does not get them by
    /// itself. `query` has further parameters of `/v1/quorate/doctor`.
    pub async fn fetch(handle: &AgentHandle, caller: &Caller, query: &str, time: Duration) -> Self {
        if !handle.is_confined() {
            return Self::default();
        }
        let target = format!("/v1/quorate/doctor?reports&{query}");
        let asked = Asked::http_as(caller, "GET".into(), target, Bytes::new());
        let passed = handle.federation().pass_to_own_server(caller, asked, None);
        // After a failure, the diagnosis says which reports are incomplete.
        let Ok(Ok(Replied::Http { status: 200, body, .. })) = timeout(time, passed).await else {
            return Self::default();
        };
        let all: Vec<(NodeId, Report)> = serde_json::from_slice(&body).unwrap_or_default();
        Self(all.into_iter().collect())
    }

    /// Replaces the incomplete reports in `survey`.
    pub fn complete(self, mut survey: Arc<Survey>) -> Arc<Survey> {
        for (id, whole) in self.0 {
            let responses = &mut Arc::make_mut(&mut survey).responses;
            if let Some(Response::Report(report, _)) = responses.get_mut(&id)
                && report.is_withheld()
            {
                *report = Arc::new(whole);
            }
        }
        survey
    }
}
