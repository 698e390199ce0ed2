//! DNS answers. [`answer`](answer()) computes them without IO, from the question, the agent's DNS
//! settings (`Zone`) and its copy of the catalog (`View`).

pub mod answer;
#[doc(hidden)]
pub mod meaning;
pub mod owner;
pub mod service;
pub mod wire;
pub mod zone;

use std::{net::SocketAddr, time::Duration};

pub use self::{
    answer::{Answer, Context, Outcome, Question, answer},
    zone::{Transport, Zone, ZoneError},
};

/// Largest UDP reply without EDNS (RFC 1035 §4.2.1).
pub const PLAIN_UDP_BYTES: u16 = 512;

/// Settings of the DNS server (`dns_config`, `recursors`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsConfig {
    /// Addresses to listen on, UDP and TCP (`-client`, `-dns-port`). Empty disables DNS.
    pub addrs: Vec<SocketAddr>,
    /// TTL of records about nodes, in seconds (`node_ttl`).
    pub node_ttl_s: u32,
    /// TTLs of records about services (`service_ttl`).
    pub service_ttl: ServiceTtl,
    /// Whether instances with a warning are left out (`only_passing`). Those in a critical state
    /// always are.
    pub only_passing: bool,
    /// Whether address answers also contain the node's metadata as TXT records
    /// (`enable_additional_node_meta_txt`).
    pub node_meta_txt: bool,
    /// Timers of the SOA record.
    pub soa: SoaConfig,
    /// Maximum number of service instances in a UDP answer without EDNS (`udp_answer_limit`).
    pub udp_answer_limit: usize,
    /// Maximum number of addresses in any answer about a service (`a_record_limit`).
    pub a_record_limit: Option<usize>,
    /// Whether an answer with only some of a service's instances has the TC flag, so that clients
    /// ask again over TCP (`enable_truncate`).
    pub enable_truncate: bool,
    /// Datacenters that answer for a service without a healthy instance in this one, the nearest
    /// first (`fallback_datacenters`).
    pub fallback_datacenters: Vec<String>,
    /// Whether to answer from old data while another datacenter cannot be reached, or while this
    /// agent may be cut off (`allow_stale`).
    pub allow_stale: bool,
    /// The maximum age of the data in a stale answer (`max_stale`).
    pub max_stale: Duration,
    /// DNS servers for other domains. They are tried in this order.
    pub recursors: Vec<SocketAddr>,
    /// Timeout for each recursor (`recursor_timeout`).
    pub recursor_timeout: Duration,
}

impl DnsConfig {
    /// How old the data in a stale answer may be: `max_stale`, or zero if `allow_stale` is off.
    pub const fn max_age(&self) -> Duration {
        if self.allow_stale { self.max_stale } else { Duration::ZERO }
    }
}

impl Default for DnsConfig {
    fn default() -> Self {
        Self {
            addrs: Vec::new(),
            node_ttl_s: 0,
            service_ttl: ServiceTtl::default(),
            only_passing: false,
            node_meta_txt: true,
            soa: SoaConfig::default(),
            udp_answer_limit: 3,
            a_record_limit: None,
            enable_truncate: false,
            fallback_datacenters: Vec::new(),
            allow_stale: true,
            // Ten years, as in Consul.
            max_stale: Duration::from_secs(87_600 * 3600),
            recursors: Vec::new(),
            recursor_timeout: Duration::from_secs(2),
        }
    }
}

/// TTLs of services, in seconds. 0 is the default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceTtl(Vec<(String, u32)>);

impl ServiceTtl {
    /// Creates a table. Its keys are names of services, or the beginning of names with a `*` at the
    /// end. Case does not matter.
    pub const fn new(table: Vec<(String, u32)>) -> Self {
        Self(table)
    }

    /// The TTL of a service: the entry for its exact name, or else the entry with the longest
    /// matching prefix.
    pub fn of(&self, name: &str) -> u32 {
        let length = |key: &str| match key.strip_suffix('*') {
            None => key.eq_ignore_ascii_case(name).then_some(usize::MAX),
            Some(start) => {
                let head = name.as_bytes().get(..start.len())?;
                head.eq_ignore_ascii_case(start.as_bytes()).then_some(start.len())
            }
        };
        let matching = self.0.iter().filter_map(|(key, ttl_s)| Some((length(key)?, *ttl_s)));
        matching.max_by_key(|(length, _)| *length).map_or(0, |(_, ttl_s)| ttl_s)
    }
}

/// Timers of the SOA record (`dns_config.soa`), all in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SoaConfig {
    /// Time between refreshes of a secondary server.
    pub refresh_s: u32,
    /// Time until a secondary server retries a failed refresh.
    pub retry_s: u32,
    /// Time after which a secondary server discards the zone if it cannot refresh it.
    pub expire_s: u32,
    /// Time for which resolvers may cache a negative answer.
    pub min_ttl_s: u32,
}

impl SoaConfig {
    /// The refresh, retry and expiry times, as the signed numbers that an SOA record has.
    fn timers(&self) -> [i32; 3] {
        [self.refresh_s, self.retry_s, self.expire_s].map(|s| i32::try_from(s).unwrap_or(i32::MAX))
    }
}

impl Default for SoaConfig {
    fn default() -> Self {
        Self { refresh_s: 3600, retry_s: 600, expire_s: 86_400, min_ttl_s: 0 }
    }
}
