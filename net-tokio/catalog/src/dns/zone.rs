//! Parses DNS names of the agent's domains, such as `NAME.node.dc1.consul`.
//!
//! Names are parsed from the end: domain, optional datacenter, kind (such as `node` or `service`),
//! and the rest. Node names can therefore contain dots. The case of ASCII letters is ignored.
//! The datacenter is `dc1` or, since Consul 1.11, `dc1.dc`. Since 1.22, `PORT.port` can stand
//! beside it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hickory_proto::rr::Name;
use serde::{Deserialize, Serialize};
use store::addresses::remote_name;

use super::{DnsConfig, ServiceTtl, SoaConfig};
use crate::view::AgentInfo;

/// The labels that select a kind of lookup. They are never read as the name of a datacenter.
const KINDS: [&str; 4] = ["node", "service", "addr", "query"];

/// The transport of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// UDP, with replies of at most 1,232 bytes to other hosts.
    Udp,
    /// TCP, with replies of at most 65,535 bytes.
    Tcp,
}

/// Why the zone cannot be served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ZoneError {
    /// The domain is not a valid DNS name.
    #[error(
        "the DNS domain '{0}' is not valid; use labels of 1 to 63 characters, separated by dots"
    )]
    Domain(String),
}

/// A domain for which the agent answers.
#[derive(Clone, Debug)]
pub struct Domain {
    /// The full name, in lower case.
    pub(super) apex: Name,
    pub(super) labels: Vec<Vec<u8>>,
}

/// The agent's domains and DNS settings.
#[derive(Clone, Debug)]
pub struct Zone {
    /// The main domain, followed by the alternative one. Reverse lookups return names in the main
    /// domain.
    domains: Vec<Domain>,
    /// The name of the datacenter, in lower case.
    pub datacenter: String,
    /// Suffixes such as `.node.consul`. Lookups also try them, to find nodes whose own name already
    /// ends with one.
    pub(super) node_suffixes: Vec<String>,
    /// Settings of the DNS server.
    pub config: DnsConfig,
}

/// The DNS settings that an agent sends along when it forwards a query to another datacenter. They
/// travel as JSON, so a new field needs a default for older senders.
#[doc(hidden)]
#[derive(Debug, Serialize, Deserialize)]
pub struct AnswerSettings {
    domains: Vec<String>,
    node_ttl_s: u32,
    service_ttl_s: Vec<(String, u32)>,
    only_passing: bool,
    node_meta_txt: bool,
    soa_s: [u32; 4],
    udp_answer_limit: usize,
    a_record_limit: Option<usize>,
    enable_truncate: bool,
}

/// The meaning of a name in one of the agent's domains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryTarget {
    /// The top of a zone, such as `consul`, `dc1.consul` or `service.consul`. The agent answers for
    /// all names below it, so it has an SOA record of its own.
    Apex,
    /// A name without records that has other names below it: an empty non-terminal.
    Empty,
    /// A node. The name is in lower case.
    Node(String),
    /// A service. The name is in lower case.
    Service(ServiceName),
    /// An IP address, encoded in the name.
    Addr(IpAddr),
    /// A prepared query. The name is in lower case.
    Prepared(String),
    /// The virtual address of a service. The name is in lower case. For a service of another
    /// datacenter, it is `DATACENTER/SERVICE`.
    Virtual(String),
    /// A name in another datacenter. The string is that datacenter.
    Elsewhere(String),
    /// The apex of another datacenter, such as `dc2.consul`. It exists only if that datacenter
    /// does.
    Datacenter(String),
    /// A name that cannot exist.
    Nothing,
}

/// The datacenter that a name refers to.
enum Location {
    Here,
    /// Another datacenter, with this name.
    There(String),
    Nowhere,
}

/// What stands before `service` or `connect` in a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceName {
    /// `[TAG.]NAME`. Both can contain dots.
    Plain(String),
    /// `_NAME._TAG`, or `_NAME._tcp` for any tag, as in RFC 2782.
    Underscored {
        /// The service.
        name: String,
        /// The tag. `None` for `_tcp`, which matches any tag.
        tag: Option<String>,
    },
    /// `[TAG.]NAME` before `connect`: the mesh endpoints of a service.
    Secure(String),
    /// A `Plain` or `Underscored` name followed by `PORT.port`, which selects a named port.
    Port(Box<Self>, String),
}

/// The result of parsing a name.
#[derive(Clone, Debug)]
pub enum ParsedName<'a> {
    /// The name is in one of the agent's domains. The number counts the labels of the closest
    /// enclosing zone ([`QueryTarget::Apex`]). It is 2 for `web.service.consul`, whose zone is
    /// `service.consul`.
    Inside(&'a Domain, usize, QueryTarget),
    /// A reverse lookup of this address.
    Reverse(IpAddr),
    /// The name belongs to another domain.
    Outside,
}

impl Zone {
    /// Creates the zone of an agent.
    ///
    /// # Errors
    /// [`ZoneError::Domain`] if a domain is not a valid DNS name.
    pub fn new(info: &AgentInfo, config: DnsConfig) -> Result<Self, ZoneError> {
        let mut domains = vec![Domain::new(&info.domain)?];
        for alt in info.alt_domain.iter().filter(|a| !a.trim_matches('.').is_empty()) {
            domains.push(Domain::new(alt)?);
        }
        let datacenter = info.label.as_str().to_ascii_lowercase();
        let suffixes = |d: &Domain| {
            let apex = d.labels.join(&b'.');
            let apex = String::from_utf8_lossy(&apex);
            [format!(".node.{apex}"), format!(".node.{datacenter}.{apex}")]
        };
        let node_suffixes = domains.iter().flat_map(suffixes).collect();
        Ok(Self { domains, datacenter, node_suffixes, config })
    }

    /// The settings to send with a forwarded query, so that another datacenter answers it as this
    /// agent would.
    #[doc(hidden)]
    pub fn answer_settings(&self) -> AnswerSettings {
        let text = |d: &Domain| String::from_utf8_lossy(&d.labels.join(&b'.')).into_owned();
        let config = &self.config;
        let SoaConfig { refresh_s, retry_s, expire_s, min_ttl_s } = config.soa;
        AnswerSettings {
            domains: self.domains.iter().map(text).collect(),
            node_ttl_s: config.node_ttl_s,
            service_ttl_s: config.service_ttl.0.clone(),
            only_passing: config.only_passing,
            node_meta_txt: config.node_meta_txt,
            soa_s: [refresh_s, retry_s, expire_s, min_ttl_s],
            udp_answer_limit: config.udp_answer_limit,
            a_record_limit: config.a_record_limit,
            enable_truncate: config.enable_truncate,
        }
    }

    /// A copy of this zone with the DNS settings of an agent that has forwarded a query from
    /// another datacenter. Returns `None` if those settings have no domain or an invalid one.
    #[doc(hidden)]
    pub fn with_settings(&self, theirs: &AnswerSettings) -> Option<Self> {
        let domains: Option<Vec<Domain>> =
            theirs.domains.iter().map(|text| Domain::new(text).ok()).collect();
        let [refresh_s, retry_s, expire_s, min_ttl_s] = theirs.soa_s;
        Some(Self {
            domains: domains.filter(|all| !all.is_empty())?,
            datacenter: self.datacenter.clone(),
            node_suffixes: self.node_suffixes.clone(),
            config: DnsConfig {
                node_ttl_s: theirs.node_ttl_s,
                service_ttl: ServiceTtl::new(theirs.service_ttl_s.clone()),
                only_passing: theirs.only_passing,
                node_meta_txt: theirs.node_meta_txt,
                soa: SoaConfig { refresh_s, retry_s, expire_s, min_ttl_s },
                udp_answer_limit: theirs.udp_answer_limit,
                a_record_limit: theirs.a_record_limit,
                enable_truncate: theirs.enable_truncate,
                ..self.config.clone()
            },
        })
    }

    /// The domain for the names in reverse lookups.
    pub(super) fn main(&self) -> &Domain {
        &self.domains[0]
    }

    /// Parses a name. If one domain contains the other, the longer one counts.
    pub fn parse(&self, name: &Name) -> ParsedName<'_> {
        let (mut labels, lowercase): (Vec<&[u8]>, _);
        labels = name.iter().collect();
        if labels.iter().any(|label| label.iter().any(u8::is_ascii_uppercase)) {
            lowercase = name.to_lowercase();
            labels = lowercase.iter().collect();
        }
        let end = |domain: &Domain| &labels[labels.len().saturating_sub(domain.labels.len())..];
        let inside = self.domains.iter().filter(|domain| domain.labels == end(domain));
        if let Some(domain) = inside.max_by_key(|d| d.labels.len()) {
            let rest = &labels[..labels.len() - domain.labels.len()];
            let (below, target) = self.target(rest);
            return ParsedName::Inside(domain, labels.len() - below, target);
        }
        reverse(&labels).map_or(ParsedName::Outside, ParsedName::Reverse)
    }

    /// Parses the labels before the domain. Returns how many of them precede the closest enclosing
    /// zone (1 for `web.service`, whose zone is `service.consul`), and what they refer to.
    fn target(&self, labels: &[&[u8]]) -> (usize, QueryTarget) {
        // A dot inside a label is not a separator. No valid name contains one.
        let texts: Option<Vec<&str>> = labels
            .iter()
            .map(|l| std::str::from_utf8(l).ok().filter(|t| !t.contains('.')))
            .collect();
        let Some(texts) = texts else { return (labels.len(), QueryTarget::Nothing) };
        self.with_port(&texts).unwrap_or_else(|| self.without_port(&texts))
    }

    /// Parses a name such as `web.service.http.port`, which selects a named port. Returns `None` if
    /// there is no label `port`, or if that label is part of another name.
    fn with_port(&self, labels: &[&str]) -> Option<(usize, QueryTarget)> {
        let at = labels.iter().rposition(|label| *label == "port")?;
        let rest = &labels[at + 1..];
        let is_kind = |t: &&str| KINDS.contains(t) || matches!(*t, "connect" | "virtual");
        if rest.first().map_or(self.datacenter == "port", is_kind) {
            return None;
        }
        let Some((port, front)) = labels[..at].split_last() else {
            let is_place = !matches!(self.place(rest), Location::Nowhere);
            if !is_place || rest.iter().any(is_kind) {
                return None;
            }
            return Some((1, QueryTarget::Empty));
        };
        let (below, target) = self.without_port(&[front, rest].concat());
        match target {
            QueryTarget::Datacenter(_) if front.is_empty() => Some((labels.len(), target)),
            // A label such as `service` follows `port`, as in `a.port.b.service`. Here `port` is
            // part of a name or tag, and does not select a named port.
            _ if below > front.len() || rest.iter().any(is_kind) => None,
            QueryTarget::Service(
                name @ (ServiceName::Plain(_) | ServiceName::Underscored { .. }),
            ) => Some((
                below,
                QueryTarget::Service(ServiceName::Port(name.into(), (*port).to_owned())),
            )),
            QueryTarget::Apex | QueryTarget::Empty | QueryTarget::Elsewhere(_) => {
                Some((below, target))
            }
            _ => None,
        }
    }

    /// Like [`Zone::target`], for a name that selects no named port with `PORT.port`. Returns the
    /// number of labels before the closest enclosing zone, and what the name refers to.
    fn without_port(&self, texts: &[&str]) -> (usize, QueryTarget) {
        let nothing = (texts.len(), QueryTarget::Nothing);
        let kind = texts.iter().rposition(|t| KINDS.contains(t));
        let kind = kind.or_else(|| self.mesh_kind(texts, "connect").filter(|at| *at > 0));
        let kind = kind.or_else(|| self.mesh_kind(texts, "virtual"));
        let Some(at) = kind else { return self.without_kind(texts) };
        let parts = &texts[..at];
        let target = match (self.place(&texts[at + 1..]), texts[at], parts) {
            (Location::Nowhere, ..) => return nothing,
            // The local proxy knows only the virtual IPs of this datacenter, so a service of
            // another datacenter gets one here.
            (Location::There(datacenter), "virtual", [_, ..]) => {
                QueryTarget::Virtual(remote_name(&datacenter, &parts.join(".")))
            }
            // Forward names of other datacenters, except `HEX.addr`: that name encodes the IP
            // address, so this agent can answer it.
            (Location::There(datacenter), kind, _) if kind != "addr" => {
                QueryTarget::Elsewhere(datacenter)
            }
            (.., []) => QueryTarget::Apex,
            (_, "node", _) => QueryTarget::Node(parts.join(".")),
            (_, "addr", [hex]) => {
                encoded_address(hex).map_or(QueryTarget::Nothing, QueryTarget::Addr)
            }
            (_, "service", _) => service(parts),
            (_, "connect", _) => QueryTarget::Service(ServiceName::Secure(parts.join("."))),
            (_, "virtual", _) => QueryTarget::Virtual(parts.join(".")),
            (_, "query", _) => QueryTarget::Prepared(query(parts)),
            _ => QueryTarget::Nothing,
        };
        (at, target)
    }

    /// The position of the label `kind` in `[TAG.]NAME.connect` or `NAME.virtual`. `None` if the
    /// label is missing, or stands for a datacenter with that name.
    fn mesh_kind(&self, labels: &[&str], kind: &str) -> Option<usize> {
        let at = labels.iter().rposition(|label| *label == kind)?;
        let is_service = at > 0 && labels[at - 1].starts_with('_');
        (!is_service && self.datacenter != kind).then_some(at)
    }

    /// Whether a name has an explicit datacenter before its domain, as in `web.service.dc1.consul`.
    pub(super) fn names_datacenter(&self, domain: &Domain, name: &Name) -> bool {
        let below = usize::from(name.num_labels()).saturating_sub(domain.labels.len());
        let from_end = |n| below.checked_sub(n).and_then(|at| name.iter().nth(at));
        let has_port = from_end(1).is_some_and(|label| label.eq_ignore_ascii_case(b"port"));
        let last = from_end(if has_port && self.datacenter != "port" { 3 } else { 1 });
        last.is_some_and(|label| {
            label.eq_ignore_ascii_case(b"dc")
                || label.eq_ignore_ascii_case(self.datacenter.as_bytes())
        })
    }

    /// Finds the datacenter in the labels that follow `service`, `node` or the like, such as `dc1`
    /// or `dc1.dc`. Names of Consul Enterprise can also have a namespace (`ns`) and a partition
    /// (`ap`), of which only `default` exists here.
    fn place(&self, labels: &[&str]) -> Location {
        let named = match labels {
            [dc] => Some(*dc),
            _ => {
                let is_known = |pair: &[&str]| matches!(pair, [_, "dc"] | ["default", "ns" | "ap"]);
                if !labels.chunks(2).all(is_known) {
                    return Location::Nowhere;
                }
                labels.chunks(2).find(|pair| pair[1] == "dc").map(|pair| pair[0])
            }
        };
        match named {
            Some(dc) if dc != self.datacenter => Location::There(dc.to_owned()),
            _ => Location::Here,
        }
    }

    /// Parses a name without a label such as `node` or `service`. It is either a datacenter, or a
    /// service in the form `_NAME._tcp`.
    fn without_kind(&self, labels: &[&str]) -> (usize, QueryTarget) {
        let below = labels.iter().take_while(|label| label.starts_with('_')).count();
        let target = match (&labels[..below], self.place(&labels[below..])) {
            // A name such as `dc.consul` exists without records, because `dc1.dc.consul` is below
            // it. The same holds for `ns` and `ap`.
            ([], _)
                if let [word @ ("dc" | "ns" | "ap"), rest @ ..] = labels
                    && *word != self.datacenter
                    && rest.len().is_multiple_of(2)
                    && !matches!(self.place(rest), Location::Nowhere) =>
            {
                return (1, QueryTarget::Empty);
            }
            ([], Location::Here) => QueryTarget::Apex,
            ([], Location::There(datacenter)) => {
                return (labels.len(), QueryTarget::Datacenter(datacenter));
            }
            ([_, ..], Location::There(datacenter)) => QueryTarget::Elsewhere(datacenter),
            ([_], Location::Here) => QueryTarget::Empty,
            ([_, _, ..], Location::Here) => service(&labels[..below]),
            _ => {
                let is_here = labels.last().is_some_and(|last| *last == self.datacenter);
                return (labels.len() - usize::from(is_here), QueryTarget::Nothing);
            }
        };
        (below, target)
    }
}

impl Domain {
    fn new(text: &str) -> Result<Self, ZoneError> {
        let trimmed = text.trim_matches('.').to_ascii_lowercase();
        let name = Name::from_labels(trimmed.split('.').map(str::as_bytes));
        let apex = name.map_err(|_| ZoneError::Domain(text.to_owned()))?;
        let labels = apex.iter().map(<[u8]>::to_vec).collect();
        Ok(Self { apex, labels })
    }

    /// Creates a name in this domain. `None` if it is not valid in DNS.
    pub(super) fn child<'l>(&'l self, labels: impl IntoIterator<Item = &'l str>) -> Option<Name> {
        let below = labels.into_iter().map(str::as_bytes);
        Name::from_labels(below.chain(self.apex.iter())).ok()
    }
}

/// Extracts the name of a prepared query from the labels `NAME` or `_NAME._tcp`. The name can
/// contain dots.
fn query(parts: &[&str]) -> String {
    match parts {
        [name @ .., last] if last.starts_with('_') && !name.is_empty() => {
            let name = name.join(".");
            name.strip_prefix('_').map_or_else(|| parts.join("."), str::to_owned)
        }
        _ => parts.join("."),
    }
}

fn service(parts: &[&str]) -> QueryTarget {
    QueryTarget::Service(match parts {
        [name @ .., last]
            if parts.len() > 1 && last.starts_with('_') && parts[0].starts_with('_') =>
        {
            let tag = if *last == "_tcp" { None } else { Some(last[1..].to_owned()) };
            ServiceName::Underscored { name: name.join(".")[1..].to_owned(), tag }
        }
        _ => ServiceName::Plain(parts.join(".")),
    })
}

/// Parses an address: 8 hexadecimal digits for IPv4, 32 for IPv6.
fn encoded_address(hex: &str) -> Option<IpAddr> {
    if !hex.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    match hex.len() {
        8 => Some(IpAddr::V4(Ipv4Addr::from(u32::from_str_radix(hex, 16).ok()?))),
        32 => Some(IpAddr::V6(Ipv6Addr::from(u128::from_str_radix(hex, 16).ok()?))),
        _ => None,
    }
}

/// Parses the name of a reverse lookup (RFC 1035 §3.5, RFC 3596 §2.5).
fn reverse(labels: &[&[u8]]) -> Option<IpAddr> {
    let octet = |label: &[u8]| -> Option<u8> {
        let is_decimal = label.iter().all(u8::is_ascii_digit);
        if !is_decimal {
            return None;
        }
        std::str::from_utf8(label).ok()?.parse().ok()
    };
    match *labels {
        [d, c, b, a, b"in-addr", b"arpa"] => {
            Some([octet(a)?, octet(b)?, octet(c)?, octet(d)?].into())
        }
        [ref d @ .., b"ip6", b"arpa"] if d.len() == 32 => {
            let bits = d.iter().rev().try_fold(0_u128, |sum, label| match label[..] {
                [c] => Some(sum << 4 | u128::from(char::from(c).to_digit(16)?)),
                _ => None,
            })?;
            Some(IpAddr::from(Ipv6Addr::from(bits)))
        }
        _ => None,
    }
}
