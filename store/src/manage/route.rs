//! A row of the leader's route table, and the checks that run before its handler. The route table
//! of the HTTP API shares some of these types.

use super::{
    limits, names,
    request::{Manage, Managed, Plan, PlanContext, Planned, RULES},
};
use crate::{
    access::{Access, Whole},
    state::migration::IN_CONSUL,
};

/// The permission that a route requires. The leader checks it before the handler runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// No permission. Even an unknown token is accepted, such as an outdated one that the client
    /// still has in an environment variable.
    Public,
    /// A valid token, or none at all. The handler checks any further permissions.
    Token,
    /// This level of the `acl` permission.
    Acl(Access),
    /// This level of the `operator` permission.
    Operator(Access),
}

/// The agents from which the leader takes a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Senders {
    /// Any agent. The caller's token decides, by the route's [`Right`] and in its handler.
    Agents,
    /// Servers and enrolled hosts. Any agent, unless the cluster enforces the policies of hosts.
    Hosts,
    /// Servers, and clients whose request the leader's agent has checked. That check needs the
    /// catalog or a signature, which the store cannot read.
    Vetted,
    /// Only servers.
    Servers,
}

/// The refusal of a client's request that only servers may send.
pub(crate) const SERVERS_ONLY: &str = "Permission denied: only servers may send this request";

impl Senders {
    fn check(self, cx: &PlanContext<'_>) -> Result<(), Managed> {
        match self {
            Self::Servers if !cx.sender.is_server() => Err(Managed::denied(SERVERS_ONLY)),
            Self::Hosts if cx.acls.confines(cx.sender) && cx.acls.host(cx.sender).is_none() => {
                Err(Managed::denied(
                    "Permission denied: this agent has shown no valid host token; upgrade it, or \
                     run 'quorate join' there with a new invitation",
                ))
            }
            Self::Agents | Self::Hosts | Self::Vetted | Self::Servers => Ok(()),
        }
    }
}

/// Whether a route writes or reveals secrets. That decides what an HTTP client gets that the agent
/// limits to read-only access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The route reads, and shows no secret. A read-only client gets the whole answer.
    Shows,
    /// Some fields of the answer may contain tokens. A read-only client gets the answer without
    /// them.
    ShowsTokens,
    /// The answer is a private key or another secret. A read-only client is refused.
    ShowsSecret,
    /// The route writes. A read-only client is refused.
    Changes,
    /// Like `Changes`, but the agent answers only once its ACL replica has the update, so that
    /// later requests are checked against it.
    Updates,
    /// Like `Updates`, for a route that deletes a record.
    Deletes,
}

/// Where a request goes during a live migration from Consul.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forwarding {
    /// quorate handles the request itself.
    Stays,
    /// quorate handles the request, which starts the migration and may carry a management token
    /// that only Consul knows.
    Start,
    /// The request is refused, because neither Consul nor quorate has all the data that it needs.
    Refused,
    /// A read that goes to Consul. It is safe to retry in quorate once quorate has taken over the
    /// data.
    Repeatable,
    /// A session renewal. It goes to Consul like `Repeatable`, but never waits for other requests.
    Renewal,
    /// A write that goes to Consul, and must not be repeated.
    Once,
    /// A write that goes to Consul like `Once`, and changes records that quorate copies from there.
    Copied,
    /// The request goes to Consul's catalog first, and then to quorate's.
    Catalog,
    /// To both the Consul agent and the quorate agent on this host, unless Consul refuses the
    /// request.
    Both,
}

/// The records that a route of the leader is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// Tokens and what grants them permissions. Such a route needs ACLs to be on.
    Acls,
    /// Intentions and config entries.
    Rules,
    /// Prepared queries.
    Queries,
    /// Other records of which agents keep a replica, such as CAs.
    Replicated,
    /// The Raft servers.
    Servers,
    /// Records that only servers read.
    Cluster,
}

/// Which datacenter answers a request that arrives in a secondary datacenter.
#[derive(Clone, Copy, Debug)]
pub(super) enum Owner {
    Here,
    /// The secondary answers. If it replicates only some ACLs, because it has no replication token,
    /// it also asks the primary and merges the two answers.
    Both,
    Primary,
    PrimaryUnless(fn(&PlanContext<'_>, &Manage) -> bool),
}

/// A row of the table of requests that the leader answers.
#[derive(Debug)]
pub struct Route {
    /// The method, such as `GET`.
    pub method: &'static str,
    /// The path, with the name of its variable part, such as `/v1/acl/role/{*id}`.
    pub pattern: &'static str,
    /// The permission that the caller needs.
    pub right: Right,
    #[doc(hidden)]
    pub senders: Senders,
    #[doc(hidden)]
    pub effect: Effect,
    #[doc(hidden)]
    pub forwarding: Forwarding,
    #[doc(hidden)]
    pub subject: Subject,
    pub(super) owner: Owner,
    pub(super) handler: fn(&PlanContext<'_>, &Manage) -> Planned,
    /// A description of the route for users. Empty if only agents may send the request, and clients
    /// cannot.
    pub about: &'static str,
}

impl Route {
    /// The pattern with `{}` for its variable part, which is how a [`Manage`] names its route.
    pub fn path(&self) -> String {
        let Some((head, rest)) = self.pattern.split_once('{') else { return self.pattern.into() };
        let (_, tail) = rest.split_once('}').unwrap_or_default();
        format!("{head}{{}}{tail}")
    }

    /// Builds a request for this route, without arguments or a body.
    #[doc(hidden)]
    pub fn request(&self, random: [u8; 32]) -> Manage {
        Manage { method: self.method.into(), path: self.path(), random, ..Manage::default() }
    }

    /// Whether a request has this route.
    #[doc(hidden)]
    pub fn is_for(&self, request: &Manage) -> bool {
        let head = self.pattern.split('{').next().unwrap_or_default();
        self.method == request.method
            && request.path.starts_with(head)
            && self.path() == request.path
    }

    /// Plans a request: forwards it to the primary datacenter, or checks the caller's permission,
    /// runs the handler and enforces the limits.
    pub(super) fn plan(&self, cx: &PlanContext<'_>, request: &Manage) -> Planned {
        if self.subject == Subject::Acls && !cx.acls.is_on() {
            return Err(Managed { status: 401, body: "ACL support disabled".into() });
        }
        self.senders.check(cx)?;
        let primary = match self.owner {
            Owner::Here | Owner::Both => None,
            Owner::Primary if self.subject == Subject::Rules => cx.primary_for(RULES),
            Owner::Primary => cx.primary,
            Owner::PrimaryUnless(is_local) => match cx.primary {
                Some(primary) if !is_local(cx, request) => Some(primary),
                _ => None,
            },
        };
        if let Some(primary) = primary {
            return Ok(Plan::Pass(primary.to_owned()));
        }
        match self.right {
            Right::Public | Right::Token => {}
            Right::Acl(access) => cx.who.check_whole(Whole::Acl, access)?,
            Right::Operator(access) => cx.who.check_whole(Whole::Operator, access)?,
        }
        if self.forwarding == Forwarding::Copied && cx.state.is_migrating() {
            return Err(Managed::failed(IN_CONSUL));
        }
        let plan = (self.handler)(cx, request)?;
        limits::check(cx, request, names::reclaim(cx, plan))
    }
}
