//! ACLs: tokens, policies and roles, and the permission checks that agents and servers share.
//!
//! A module uses only those below it in this list:
//!
//! - `acl_replica` is an agent's copy of the ACLs.
//! - `acl_state` knows who has which rights.
//! - `bindings` has what the servers have signed for each host.
//! - `elsewhere` has the service certificates that other datacenters have revoked.
//! - `enforcement` has the switch by which servers hold hosts to their policies.
//! - `initial` remembers which initial management tokens were created.
//! - `sender` says which agent has sent a request.
//! - `revocations` has the revoked tokens of hosts.
//! - `seen` records the accesses that only the default ACL policy allows.
//! - `translate` reads rules of Consul before version 1.4.
//! - `records` are the tokens, policies and roles in the log.
//! - `rules` parses and evaluates the rules of policies.
//! - `templates` has the templated policies.
//! - `caller` says who sends a request.

mod acl_replica;
mod acl_state;
pub(crate) mod bindings;
mod caller;
#[doc(hidden)]
pub mod elsewhere;
pub(crate) mod enforcement;
pub(crate) mod initial;
pub(crate) mod records;
#[doc(hidden)]
pub mod revocations;
mod rules;
mod seen;
mod sender;
pub(crate) mod templates;
mod translate;

pub use acl_replica::AclReplica;
pub(crate) use acl_replica::INDEX_BITS;
#[doc(hidden)]
pub use acl_state::preview::{AclEdit, EditedKind, RecordEdit};
pub use acl_state::{AclState, Denied, PERMISSION_DENIED, Who};
#[doc(hidden)]
pub use bindings::Room;
pub use caller::{Caller, NOBODY};
pub use records::{Switch, is_uuid, same_secret, scrape_key};
pub use rules::{Access, Kind, Rules, Whole};
pub(crate) use rules::{NamedRule, quoted};
pub use seen::{Need, Seen};
pub use sender::{HostProof, Sender};
pub(crate) use translate::NAMED;
pub use translate::translate;

#[doc(hidden)]
pub use {AclReplica as Copy, AclState as Book};
