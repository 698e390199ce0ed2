//! The settings of ACLs, and the resolver of tokens.

pub use crate::acl::{AccessConfig, AccessError, AclResolver, AgentTokens};
