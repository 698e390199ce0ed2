//! The finding about gossip that agents refuse because they enforce the policies of hosts.

use std::{collections::BTreeSet, fmt};

use quorate_core::signed::{Refusal, Subject};
use serde::{Deserialize, Serialize};

use super::{
    finding::Finding,
    id::FindingId,
    report::{Notice, Survey},
};

/// The subject of the notice with which an agent reports a refusal.
pub(super) const GOSSIP_REFUSED: &str = FindingId::GossipRefused.as_str();
/// Maximum number of characters of a service's name, which the refused host has chosen.
const MAX_NAME_CHARS: usize = 64;

/// A kind of statement that an agent refuses from one host.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Refused {
    /// The host's node name, or its IP address.
    pub host: String,
    reason: String,
    service: Option<String>,
}

impl Refused {
    pub fn new(host: String, refusal: &Refusal) -> Self {
        let service = match &refusal.subject {
            Subject::Service(name) => Some(name.chars().take(MAX_NAME_CHARS).collect()),
            _ => None,
        };
        Self { host, reason: refusal.reason.as_str().into(), service }
    }

    pub fn notice(&self) -> Notice {
        Notice::about(GOSSIP_REFUSED, &serde_json::to_string(self).unwrap_or_default())
    }

    /// The finding for the detail of a [`Self::notice`].
    pub(super) fn finding(detail: &str) -> Option<Finding> {
        let refused: Self = serde_json::from_str(detail).ok()?;
        let repair = match refused.reason.as_str() {
            _ if refused.service.is_some() => {
                "add the service to that host's list with 'quorate hosts -node=NODE -allow=NAME', \
                 or register it again with a token that may write it"
            }
            "unsigned" => "upgrade that host, or run 'quorate join' there with a new invitation",
            "quota" => "deregister services there, or raise limits.catalog_max_size on all agents",
            _ => "see that host's log",
        };
        let removal = match refused.reason.as_str() {
            // Such an agent need not be enrolled under its name, or at all.
            "unsigned" => {
                "use force-leave -evict on the host in 'quorate hosts' whose token it has, or \
                 'quorate keyring -rotate' if it has none"
            }
            _ => "remove it with force-leave -evict",
        };
        let fix = format!("{repair}; if it is compromised, {removal}");
        let finding =
            Finding::new(FindingId::GossipRefused, format!("gossip is refused: {refused}"), fix);
        Some(match &refused.service {
            Some(service) => finding.about(service),
            None => finding,
        })
    }
}

/// The hosts whose gossip a server refuses because it has no signature.
pub(super) fn unsigned_hosts(survey: &Survey) -> BTreeSet<String> {
    let servers = survey.reports().filter(|(m, _)| m.record.role.is_server());
    let details = servers.flat_map(|(_, report)| report.details(GOSSIP_REFUSED));
    let all = details.filter_map(|detail| serde_json::from_str::<Refused>(detail).ok());
    all.filter(|refused| refused.reason == "unsigned").map(|refused| refused.host).collect()
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.host.escape_debug())?;
        if let Some(service) = &self.service {
            return write!(f, "announces {} without permission", service.escape_debug());
        }
        f.write_str(match self.reason.as_str() {
            "unsigned" => "sends statements without a signature",
            "forged" => "sends statements with a wrong signature",
            "not_server" => "says what only servers may say",
            "quota" => "exceeds its share of the catalog",
            _ => "says what its policy does not allow",
        })
    }
}
