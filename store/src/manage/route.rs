//! A row of the leader's table, and the checks that follow from its columns. The table of the HTTP
//! API has some of these columns, too.

use super::{
    limits, names, primary,
    request::{Manage, Managed, Plan, PlanContext, Planned},
};
use crate::{
    access::{Access, Whole},
    state::migration::IN_CONSUL,
};

/// What a caller needs. The leader checks it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// Nothing: any token will do, even one that does not exist, such as an old one in the
    /// environment.
    Public,
    /// A token that exists, or none. The handler knows what it has to allow.
    Token,
    /// Tokens, policies and roles.
    Acl(Access),
    /// The servers of the cluster.
    Operator(Access),
}

/// What a route does. That decides what a read-only client gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It shows no secret. A read-only client gets the answer.
    Shows,
    /// Some fields can have tokens. A read-only client gets the rest.
    ShowsTokens,
    /// The answer is a private key or another secret. A read-only client is refused.
    ShowsSecret,
    /// A read-only client is refused.
    Changes,
    /// The same. The agent answers once its replica has the change, and so decides by it.
    Updates,
    /// The same for a removal.
    Deletes,
}

/// Where a request goes during a live migration from Consul.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forwarding {
    /// Only to quorate.
    Stays,
    /// The same, but it may bring a management token that only Consul knows.
    Start,
    /// Nowhere: neither cluster has all of its data.
    Refused,
    /// To Consul. It is a read, which quorate can repeat after the handover.
    Repeatable,
    /// The same for a session renewal, which waits for no other request.
    Renewal,
    /// To Consul, once.
    Once,
    /// The same for a write of something that agents have a copy of.
    Copied,
    /// To Consul's catalog, and then to quorate's.
    Catalog,
    /// To both agents of this host, unless Consul refuses it.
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
    /// Other records that agents answer from, such as CAs.
    Replicated,
    /// The Raft servers.
    Servers,
    /// Records that only servers read.
    Cluster,
}

/// Which datacenter answers a request in a secondary one.
#[derive(Clone, Copy, Debug)]
pub(super) enum Owner {
    Here,
    /// This one. If it has only a partial copy, its driver adds the answer of the primary one.
    Both,
    Primary,
    PrimaryUnless(fn(&PlanContext<'_>, &Manage) -> bool),
}

/// An entry of the table.
#[derive(Debug)]
pub struct Route {
    /// The method, such as `GET`.
    pub method: &'static str,
    /// The path, with the name of its variable part, such as `/v1/acl/role/{*id}`.
    pub pattern: &'static str,
    /// What the caller needs.
    pub right: Right,
    #[doc(hidden)]
    pub effect: Effect,
    #[doc(hidden)]
    pub forwarding: Forwarding,
    #[doc(hidden)]
    pub subject: Subject,
    pub(super) owner: Owner,
    pub(super) handler: fn(&PlanContext<'_>, &Manage) -> Planned,
    /// What the request does. Empty: only agents send it, clients cannot.
    pub about: &'static str,
}

impl Route {
    /// The path of a [`Manage`].
    pub fn path(&self) -> String {
        let Some((head, rest)) = self.pattern.split_once('{') else { return self.pattern.into() };
        let (_, tail) = rest.split_once('}').unwrap_or_default();
        format!("{head}{{}}{tail}")
    }

    /// A request without arguments.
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

    /// What to do about a request, if the caller has the right for it.
    pub(super) fn plan(&self, cx: &PlanContext<'_>, request: &Manage) -> Planned {
        if self.subject == Subject::Acls && !cx.acls.is_on() {
            return Err(Managed { status: 401, body: "ACL support disabled".into() });
        }
        let primary = match self.owner {
            Owner::Here | Owner::Both => None,
            Owner::Primary if self.subject == Subject::Rules => cx.keeper(primary::RULES),
            Owner::Primary => cx.primary,
            Owner::PrimaryUnless(is_local) => cx.primary.filter(|_| !is_local(cx, request)),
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
        limits::check(cx, request, names::reclaim(cx, (self.handler)(cx, request)?))
    }
}
