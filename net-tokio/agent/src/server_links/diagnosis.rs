//! Explains to the user why no leader answers.

use quorate_catalog::{
    lead::{broken_disks, obstacle},
    view::View,
};
use quorate_core::NodeId;

use super::ServerLinks;
use crate::rpc::{failures::LinkError, keys::ServerTls};

impl ServerLinks {
    /// Why this agent cannot reach other agents or the leader, if the cause is known.
    pub(crate) fn trouble(&self) -> Option<String> {
        self.history.trouble(&self.view.load())
    }

    /// Why no leader can be elected. If no server is known, prefers the reason why joining failed.
    pub(crate) fn obstacle(&self) -> Option<String> {
        let view = self.view.load();
        let why = obstacle(&view)?;
        match self.history.trouble(&view) {
            Some(trouble) if view.servers().next().is_none() => Some(trouble),
            _ => Some(why),
        }
    }

    /// Explains to the user why no leader has answered a request in time. `unreachable` is the
    /// leader, if one is known but no connection to it works.
    pub(crate) fn why_not(&self, unreachable: Option<NodeId>) -> String {
        if let Some(why) = unreachable.and_then(|id| self.failure(id)) {
            return why;
        }
        let view = self.view.load();
        let leader = unreachable.and_then(|id| view.by_id(id));
        if let Some((member, at)) = leader.and_then(|m| Some((m, View::server_addr(m)?))) {
            let name = &member.record.name;
            return format!(
                "{name} leads, but this agent cannot reach {at} (TCP); check firewalls"
            );
        }
        if let Some(why) = self.history.trouble(&view) {
            return why;
        }
        let why = broken_disks(&view).unwrap_or_else(|| "see the servers' logs".into());
        format!("no server was elected in time; {why}")
    }

    /// Why connections to the leader fail. `None` if they work, or the network may be the cause.
    pub(super) fn failure(&self, leader: NodeId) -> Option<String> {
        let view = self.view.load();
        let member = view.by_id(leader)?;
        let at = View::server_addr(member)?;
        let cause = self.keys().failures.with(at.ip())?;
        let mut why = cause.to_string();
        let uses_tls = |tls: &ServerTls| tls.certificates.current().verify_outgoing;
        if cause == LinkError::Closed && !self.keys().tls().is_some_and(uses_tls) {
            why += ", and whether it requires TLS, which this agent does not use (auto_encrypt)";
        }
        Some(format!("{} leads, but the connection to {at} fails: {why}", member.record.name))
    }
}
