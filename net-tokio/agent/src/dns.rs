//! The DNS server. It answers lookups in the local datacenter without waiting, from the agent's
//! in-memory copy of the catalog (the view).
//!
//! - [`answer`](answer()) is a pure function: it computes a reply from zone, view and question.
//! - [`quorate_catalog::dns::wire`] does the same for the usual queries, from bytes to bytes.
//! - [`Responder`] forwards queries for other domains, and limits the size of replies.
//! - [`DnsServer`] reads and writes the sockets.
//!
//! [`DnsServer`] replaces `hickory_server::Server`, which has no limit for concurrent tasks and
//! connections. Here, at most 256 queries wait for other DNS servers, and at most
//! [`MAX_CONNECTIONS`] TCP connections are open.
//!
//! Invariants: UDP replies have at most 512 bytes, or 1,232 with EDNS. Clients on the same host get
//! as many as they ask for. Replies that do not fit have the TC flag, unless they are a random
//! sample of a service's instances. Negative answers contain the SOA record. No packet causes a
//! panic, or allocates much more than its reply takes.

mod encode;
mod federation;
mod packet;
mod responder;
mod server;
mod truncate;
mod udp;
mod upstream;

#[cfg(test)]
mod tests;

pub use quorate_catalog::dns::{
    Answer, Context, DnsConfig, Outcome, Question, ServiceTtl, SoaConfig, Transport, Zone,
    ZoneError, answer::answer, owner::Owner,
};

pub use self::{
    packet::{reply_to_other, reply_to_packet},
    responder::{Other, Responder},
    server::{DnsError, DnsServer, MAX_CONNECTIONS, check_recursors},
};
