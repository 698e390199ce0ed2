//! Tests of ACLs: what each token may do on every HTTP route, also while all servers are down.

mod advisories;
mod audit;
mod expiry;
mod leader;
mod logins;
mod permissions;
pub(crate) mod routes;
pub(crate) mod tokens;
