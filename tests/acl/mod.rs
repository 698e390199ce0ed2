//! ACLs: what each token may do, on every route and without servers.

mod permissions;
pub(crate) mod routes;
pub(crate) mod tokens;
