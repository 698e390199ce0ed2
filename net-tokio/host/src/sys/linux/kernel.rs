//! Kernel support for the mesh proxy: routes virtual IPs to it, and finds who owns a socket.
//!
//! - `as_user` connects as another user.
//! - `extras` sets up the parts without which virtual addresses still work.
//! - `nftables` keeps published ports and other users away from virtual addresses.
//! - `openers` records who opens a connection.
//! - `bpf` has the `sk_lookup` program and its map.
//! - `routes` reads and changes routes and addresses.
//! - `netlink` sends requests, and asks who owns a socket.

mod as_user;
mod bpf;
mod extras;
mod netlink;
mod nftables;
mod openers;
mod routes;

pub use self::{
    as_user::connect_as,
    bpf::{attach, has_listener, may_use_sources, prepare},
    extras::{prepare_extras, remove, restore_rules},
    netlink::owner,
    openers::opener,
    routes::{check_addresses, local_interface, next_hop},
};
pub use crate::types::{LOOPBACK, NETWORK, NextHop, Owner, SOURCES_V6};
