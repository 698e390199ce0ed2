//! Counters of the gossip driver and of the DNS and HTTP servers. They cover IO that never reaches
//! the gossip state machine (`Node`), which has its own counters. The field names are the names of
//! the metrics.

use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! counters {
    ($(#[$head:meta])* $name:ident: $($(#[$doc:meta])* $field:ident,)+) => {
        $(#[$head])*
        #[derive(Debug, Default)]
        pub struct $name { $($(#[$doc])* pub $field: AtomicU64,)+ }

        impl $name {
            /// All counters with the names of their metrics, without the prefix `quorate`.
            pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
                [$((stringify!($field), self.$field.load(Ordering::Relaxed)),)+].into_iter()
            }
        }
    };
}

counters! {
    /// The gossip driver's socket counters since the agent started. They are never reset.
    IoCounters:
    /// Datagrams that the system refused to send.
    io_send_errors,
    /// Number of times that the send buffer of the gossip socket was full.
    io_send_blocked,
    /// Errors while receiving datagrams.
    io_receive_errors,
    /// Errors while accepting gossip TCP connections, for example because of too many open files.
    io_accept_errors,
    /// Gossip TCP connections refused because a connection limit was reached.
    io_streams_refused,
    /// Gossip TCP connections aborted because the remote end did not read the data.
    io_streams_stalled,
}

counters! {
    /// The DNS server's counters since the agent started. They are never reset.
    DnsCounters:
    /// Queries answered or forwarded.
    dns_queries,
    /// Packets ignored because they are shorter than a DNS header, or are replies.
    dns_drop_not_queries,
    /// Malformed queries, answered with FORMERR.
    dns_drop_malformed,
    /// TCP connections refused because a limit was reached.
    dns_connections_refused,
}

counters! {
    /// The HTTP server's counters since the agent started. They are never reset.
    HttpCounters:
    /// Accepted connections.
    http_connections,
    /// Connections closed right after accepting them, because too many were open.
    http_connections_refused,
    /// Connections that ended with an error or timeout.
    http_connections_broken,
    /// Errors while accepting connections.
    http_accept_errors,
    /// Answered requests.
    http_requests,
    /// Replies with a status from 400 to 499.
    http_client_errors,
    /// Replies with a status of 500 or above.
    http_server_errors,
    /// Request bodies that were too large, too slow or invalid.
    http_bodies_refused,
}

/// Increments a counter.
pub fn count(c: &AtomicU64) {
    c.fetch_add(1, Ordering::Relaxed);
}
