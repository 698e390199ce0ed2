//! Management requests, which only the leader answers: ACLs, the service mesh, prepared queries,
//! enrollment, migration and Autopilot.
//!
//! `plan` is a pure function of the state. It says what to answer, or what to write first. The
//! state does not contain writes that are proposed but not applied yet, so a plan guards its writes
//! with check-and-set conditions. If another write comes in between, a condition fails, and the
//! server plans the request again.
//!
//! A module uses only those below it in this list:
//!
//! - `cost` estimates the work of a request.
//! - `routes` has the table of requests, and answers them.
//! - `route` says what the columns of that table mean.
//! - `journal` says who has changed what, and undoes changes.
//! - `federation` enrolls and removes datacenters.
//! - `primary` copies tokens, policies and roles to other datacenters.
//! - `oidc` lets people log in at an OIDC provider.
//! - `login` exchanges a bearer token of another system for an ACL token.
//! - `method` has the auth methods.
//! - `binding` has the binding rules of auth methods.
//! - `suggest` derives policies from observed accesses.
//! - `pair` records which services connect to each other.
//! - `legacy_acl` has tokens as Consul before version 1.4 had them.
//! - `token` has the current token API.
//! - `role` gives a name to several policies.
//! - `grants` is common to tokens and roles.
//! - `policy` has policies, and `template` shows the templated ones.
//! - `agent_ca` restores the CAs of agents.
//! - `hosts` enrolls and removes hosts.
//! - `query` has prepared queries.
//! - `config` has the config entries.
//! - `intention` has the rules for who may connect to whom.
//! - `ca` signs certificates for services.
//! - `elsewhere` stores the revocations of other datacenters.
//! - `address` gives services virtual IPs.
//! - `acme` has the accounts of ACME clients.
//! - `external` writes and lists external nodes.
//! - `migration` starts and ends a live migration from Consul.
//! - `names` keeps names unique.
//! - `autopilot` has the Autopilot configuration.
//! - `limits` refuses records that are too large, or too many.
//! - `operation` encodes the typed requests of agents.
//! - `request` has the types of requests, plans and responses.

mod acme;
mod address;
mod agent_ca;
mod autopilot;
pub(crate) mod binding;
pub(crate) mod ca;
pub(crate) mod config;
mod cost;
mod elsewhere;
mod external;
mod federation;
mod grants;
mod hosts;
pub(crate) mod intention;
pub(crate) mod journal;
mod legacy_acl;
mod limits;
mod login;
pub(crate) mod method;
mod migration;
mod names;
mod oidc;
mod operation;
mod pair;
mod policy;
mod primary;
pub(crate) mod query;
mod request;
mod role;
mod route;
mod routes;
mod suggest;
mod template;
#[cfg(test)]
mod tests;
mod token;

pub use crate::state::own::HOSTS;
#[doc(hidden)]
pub use ca::WITH_PRIVATE_KEY;
pub use config::check_entry;
pub(crate) use cost::{cost, estimate_visits_records};
pub(crate) use federation::keep_removed;
pub(crate) use hosts::{
    bind::amend,
    displace::displace,
    enforcement::mark_enforcement,
    handover::end_handovers,
    old_restores::remember_hosts,
    upkeep::{forget_excess, is_removed_server, keep_revoked},
};
pub use hosts::{
    encoding::EnrolledHost,
    identify::HostRequest,
    invitation::{InvitationTerms, check_name},
};
#[doc(hidden)]
pub use journal::read::journal_page;
#[doc(hidden)]
pub use request::UNKNOWN_TOKEN;
pub use request::{Manage, Managed, News, Proof, Question};
pub(crate) use request::{Plan, PlanContext, ReplicationStatus, Then};
pub(crate) use route::SERVERS_ONLY;
pub use route::{Right, Route};
pub use routes::ROUTES;
pub(crate) use routes::{finish, handed_over, plan};

/// The typed operations that agents send to the leader, and the types of a [`Route`]'s fields.
#[doc(hidden)]
pub mod ops {
    pub use super::{journal::undo::UndoPage, routes::*};
}
