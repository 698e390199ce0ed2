//! Decides which findings a token may read.

use store::access::{Access, Kind, Who, Whole};

use super::{finding::Finding, id::Property, observation::Observation, report::Report};

/// Somebody who asks for findings.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a> {
    /// The permissions of the reader's token.
    pub who: &'a Who,
    /// The node whose agent the reader controls, and may examine without `operator:read`.
    pub own_node: Option<&'a str>,
}

impl Reader<'_> {
    /// Whether the reader may know the internal state of a node's agent.
    pub fn sees_inside(&self, node: &str) -> bool {
        let is_operator = self.who.may_whole(Whole::Operator, Access::Read);
        (is_operator || self.own_node == Some(node))
            && self.who.may(Kind::Agent, node, Access::Read)
    }

    /// Whether the reader may read a KV key, and so learn of failed requests for it.
    pub fn reads_key(&self, key: &str) -> bool {
        self.who.may(Kind::Key, key, Access::Read)
    }

    /// Whether a finding is meant for this reader at all. Those about the tokens of clients are
    /// only for administrators of ACLs, so a result without them is still complete.
    pub fn is_addressed(&self, f: &Finding) -> bool {
        !f.has(Property::RevealsClientTokens) || self.who.may_whole(Whole::Acl, Access::Read)
    }

    /// A report without the observations whose findings are not [meant](Self::is_addressed) for
    /// this reader, or name a KV key or a departed service that the reader may not read.
    pub fn addressed_part(&self, report: &Report) -> Report {
        let mut part = report.clone();
        part.notices.retain(|notice| match serde_json::from_str(&notice.detail) {
            Ok(Observation::ClientTokenExpires { .. } | Observation::ClientTokenRefused(_)) => {
                self.who.may_whole(Whole::Acl, Access::Read)
            }
            Ok(Observation::Repeated(repeated)) => {
                repeated.is_for(&|key| self.reads_key(key)) && self.may_read(&repeated.finding())
            }
            _ => true,
        });
        part
    }

    /// Whether the reader may read everything that a finding reveals.
    pub fn may_read(&self, f: &Finding) -> bool {
        let reads = |kind, name: &str| self.who.may(kind, name, Access::Read);
        let shows_intentions = f.has(Property::RevealsIntentions);
        let sees_service = |name: &String| {
            reads(Kind::Service, name) && (!shows_intentions || reads(Kind::Intention, name))
        };
        let sees_node =
            |name: &String| reads(Kind::Node, name) && (f.is_observable || self.sees_inside(name));
        self.is_addressed(f) && f.services.iter().all(sees_service) && f.nodes.iter().all(sees_node)
    }
}
