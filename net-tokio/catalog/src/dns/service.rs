//! Answers about services: which instances are in an answer, in which order, and under which names.
//!
//! Only healthy instances are returned, in random order. An instance with a higher weight is more
//! often among the first ones, so that clients that take the first address follow the weights.

use std::{
    borrow::Cow,
    cmp::Reverse,
    collections::{BTreeSet, BinaryHeap},
    net::IpAddr,
};

use hickory_proto::rr::{
    Name, RData, Record, RecordType,
    rdata::{CNAME, SRV},
};
use store::{
    access::{Access, Kind},
    prepared::Prepared,
    text::duration::parse_duration,
};

use super::{
    answer::{
        Answer, Context, Lookup, Question, address, asks_for_ipv4, host_name, node_ip, node_name,
        sees, wants,
    },
    zone::ServiceName,
};
use crate::{
    dns::PLAIN_UDP_BYTES,
    prepared::instances,
    record::CheckStatus,
    view::{Address, Instance, Instances, Member, Service, View},
};

/// Size of the smallest record in an answer: an IPv4 address with a compressed name.
const RECORD_BYTES: u16 = 16;

/// A service, and those of its instances that have the tags in the query.
type Selected<'a> = (&'a Service, Cow<'a, Instances>);

#[derive(Clone, Copy)]
pub(super) struct Healthy<'a> {
    member: &'a Member,
    instance: &'a Instance,
    pub weight: u16,
    port: u16,
    /// The instance's WAN address and port, if it has them and the client is in another datacenter.
    outside: Option<(IpAddr, u16)>,
}

impl<'a> Healthy<'a> {
    fn new(cx: &Context, member: &'a Member, instance: &'a Instance, status: CheckStatus) -> Self {
        let outside = || {
            let all = instance.record().tagged_addresses;
            let wan = all.into_iter().find(|address| address.name == "wan")?;
            let port = if wan.port == 0 { instance.port } else { wan.port };
            Some((wan.address.parse().ok()?, port))
        };
        let outside = if cx.is_outside { outside() } else { None };
        Self { member, instance, weight: instance.weight(status), port: instance.port, outside }
    }

    /// Selects one of the instance's named ports. `None` if it has no port with this name.
    fn at_port(self, name: &str) -> Option<Self> {
        let all = self.instance.record().ports();
        let port = all.iter().find(|port| port.name.eq_ignore_ascii_case(name))?.port;
        // The WAN port replaces only the default port. Other named ports keep their numbers.
        let is_default = port == self.port;
        let outside = self.outside.map(|(ip, wan)| (ip, if is_default { wan } else { port }));
        Some(Self { port, outside, ..self })
    }

    pub(super) fn port(&self) -> u16 {
        self.outside.map_or(self.port, |(_, port)| port)
    }

    /// The instance's IP address for this type of question. `None` if its address is a host name.
    pub(super) fn ip(&self, cx: &Context, kind: RecordType) -> Option<IpAddr> {
        let of_version = || self.instance.ip_of(asks_for_ipv4(kind)?);
        match self.instance.address {
            _ if self.outside.is_some() => self.outside.map(|(ip, _)| ip),
            _ if let Some(ip) = of_version() => Some(ip),
            Address::Node => node_ip(cx, self.member, kind),
            Address::Ip(ip) => Some(ip),
            Address::Host => None,
        }
    }

    /// The instance's node, if the node's DNS name can be the SRV target for `ip`. As in Consul,
    /// that needs an instance without an address of its own, and `ip` must be the node's main
    /// address.
    pub(super) fn node_at(&self, ip: IpAddr) -> Option<&'a Member> {
        let has_own = !matches!(self.instance.address, Address::Node);
        Some(self.member).filter(|member| !has_own && member.ip() == Some(ip))
    }

    /// The host name of an instance that has no IP address. `None` if it is not valid in DNS.
    fn host_name(&self) -> Option<Name> {
        host_name(&match self.instance.address {
            Address::Host => self.instance.record().address,
            _ => self.member.address(),
        })
    }
}

impl<'a> Lookup<'a> {
    /// Answers a lookup of a service. Returns `None` if no healthy instance matches the name.
    pub(crate) fn service(&self, asked: &ServiceName) -> Option<Answer> {
        self.with_instances(asked, |all, ttl_s| self.records(all, ttl_s))
    }

    /// If all healthy instances for `asked` are on failed members that may still be running beyond
    /// a network partition, returns a view in which those members count as alive. See
    /// [`View::last_resort`].
    pub(super) fn last_resort(&self, asked: &ServiceName) -> Option<View> {
        self.view.last_resort(|view, candidates| {
            // Ask for SRV records, because every instance has one, whatever kind of address it has.
            let q = Question { kind: RecordType::SRV, ..self.q };
            Lookup { view, q, ..*self }.with_instances(asked, |healthy, _| {
                for found in healthy {
                    if !candidates.add(found.instance.node, CheckStatus::Passing) {
                        break;
                    }
                }
            });
        })
    }

    /// Calls `write` with the healthy instances that match `asked`, in weighted random order, and
    /// with the TTL for their records. Returns `None` if there is no such instance.
    pub(super) fn with_instances<T>(
        &self,
        asked: &ServiceName,
        write: impl FnOnce(&mut dyn Iterator<Item = Healthy<'_>>, u32) -> T,
    ) -> Option<T> {
        let ((service, all), port) = self.select(asked)?;
        // A `.connect` lookup finds proxies. Each is a service with its own name, and needs its own
        // read permission.
        let is_secure = matches!(asked, ServiceName::Secure(_));
        let sees = |i: &Healthy<'_>| {
            !is_secure || self.who.may(Kind::Service, &i.instance.record().name, Access::Read)
        };
        // A lookup of `_NAME._tcp` leaves out UDP-only instances, unless all instances have the tag
        // `udp`.
        let is_tcp = matches!(asked, ServiceName::Underscored { tag: None, .. })
            && (1..service.instances().len()).contains(&service.with_tags(["udp"]).len());
        let fits = |i: &Healthy<'_>| !is_tcp || !is_udp_only(&i.instance.record().tags);
        let healthy = self.healthy(&all, service.heaviest()).filter(sees).filter(fits);
        let healthy = healthy.filter_map(|i| port.map_or(Some(i), |name| i.at_port(name)));
        let mut healthy = healthy.peekable();
        healthy.peek()?;
        // Skip the scan of the instances if none can have a record of this type. That is common,
        // because resolvers also send AAAA queries for IPv4-only services.
        let has_records = match self.q.kind {
            RecordType::A | RecordType::ANY | RecordType::CNAME | RecordType::SRV => true,
            RecordType::AAAA => !service.is_ipv4() || self.view.has_ipv6(),
            _ => false,
        };
        let ttl_s = self.zone.config.service_ttl.of(service.name());
        if has_records {
            Some(write(&mut healthy, ttl_s))
        } else {
            Some(write(&mut std::iter::empty(), ttl_s))
        }
    }

    /// Answers a prepared query. Returns `None` if it finds no instance in this datacenter.
    pub(crate) fn prepared(&self, query: &Prepared) -> Option<Answer> {
        let found = instances(self.view, self.who, &query.service);
        let ttl = parse_duration(&query.dns.ttl).ok();
        let ttl_s = ttl.map_or_else(
            || self.zone.config.service_ttl.of(&query.service.service),
            |ttl| u32::try_from(ttl.as_secs()).unwrap_or(u32::MAX),
        );
        let all = found.iter().map(|(member, instance)| {
            let status = self.view.health(instance).min(CheckStatus::Warning);
            Healthy::new(&self.cx, member, instance, status)
        });
        let all: Vec<_> = all.collect();
        match query.service.near.as_str() {
            _ if all.is_empty() => None,
            "" => Some(self.records(by_weight(all, self.cx.seed), ttl_s)),
            _ => Some(self.records(all.into_iter(), ttl_s)),
        }
    }

    fn records<'i>(&self, all: impl Iterator<Item = Healthy<'i>>, ttl_s: u32) -> Answer {
        let is_srv = self.q.kind == RecordType::SRV;
        let mut reply = if is_srv { self.targets(all, ttl_s) } else { self.addresses(all, ttl_s) };
        reply.is_sample = !self.zone.config.enable_truncate;
        reply.truncated &= !reply.is_sample;
        reply
    }

    /// The instances that a queried name selects, and the named port that it asks for, if any.
    pub(super) fn select<'n>(
        &self,
        asked: &'n ServiceName,
    ) -> Option<(Selected<'_>, Option<&'n str>)> {
        let found = match asked {
            ServiceName::Port(name, port) => return Some((self.select(name)?.0, Some(port))),
            ServiceName::Underscored { name, tag } => {
                self.instances(name, tag.as_deref()).or_else(|| {
                    // Try the form with several tags: `_NAME._TAG._TAG`.
                    let (name, tags) = name.split_once("._")?;
                    self.instances(name, tags.split("._").chain(tag.as_deref()))
                })
            }
            ServiceName::Plain(text) => self.tagged(text),
            // As in Consul, a `.connect` lookup ignores the tag.
            ServiceName::Secure(text) => {
                let service = self.readings(text).find_map(|(name, _)| self.readable(name, true));
                service.map(|service| (service, Cow::Borrowed(service.instances())))
            }
        };
        found.map(|found| (found, None)).or_else(|| {
            // Try the form `_PORT._tcp.NAME`, which clients that follow RFC 2782 build from a host
            // name.
            let ServiceName::Plain(text) = asked else { return None };
            let (port, rest) = text.strip_prefix('_')?.split_once('.')?;
            Some((self.tagged(without_protocol(rest)?)?, Some(port)))
        })
    }

    /// The [`readings`] that may answer a query. Policies limit the names of a host's services, but
    /// not their tags. So under enforcement, the longest registered name hides the shorter ones,
    /// and `web` cannot answer for the service `db.web` with the tag `db`.
    pub(super) fn readings<'t>(
        &self,
        text: &'t str,
    ) -> impl Iterator<Item = (&'t str, Option<&'t str>)> + use<'t> {
        let mut longest = None;
        if self.view.is_enforced {
            let dotted = readings(text).map(|(name, _)| name).filter(|name| name.contains('.'));
            longest = dotted.filter(|name| self.view.services.is_offered(name)).map(str::len).max();
        }
        readings(text).filter(move |(name, _)| longest.is_none_or(|len| name.len() == len))
    }

    /// The instances for `[TAG.]NAME`, or else for `TAG.TAG.NAME` with any number of tags.
    fn tagged(&self, text: &str) -> Option<Selected<'_>> {
        self.readings(text).find_map(|(name, tag)| self.instances(name, tag)).or_else(|| {
            self.readings(text).find_map(|(name, tags)| {
                let tags = tags.filter(|tags| tags.contains('.'))?;
                let (unknown, tags) = split_tags(self.readable(name, false)?, tags);
                if !unknown.is_empty() {
                    return None;
                }
                self.instances(name, tags)
            })
        })
    }

    /// The instances of a service that have all of these tags, if there are any.
    fn instances<'t>(
        &self,
        name: &str,
        tags: impl IntoIterator<Item = &'t str>,
    ) -> Option<Selected<'_>> {
        let service = self.readable(name, false)?;
        let all = service.with_tags(tags);
        (!all.is_empty()).then_some((service, all))
    }

    pub(super) fn readable(&self, name: &str, is_secure: bool) -> Option<&Service> {
        let sees = |name: &str| self.who.may(Kind::Service, name, Access::Read);
        self.view.services.get_if(name, is_secure, sees)
    }

    /// Whether a longer service name in DNS ends with the labels `above`, as
    /// `api.v2.service.consul` does for `v2`. A query for `above` must then not get NXDOMAIN.
    /// `above` can contain dots.
    pub(super) fn has_services_below(
        &self,
        above: &str,
        is_below: impl Fn(&str, &str) -> bool,
    ) -> bool {
        let sees = |name: &str| self.who.may(Kind::Service, name, Access::Read);
        // Check for tags that contain dots: if `web` has the tag `v1.2`, then `2.web` has the name
        // `v1.2.web` below it.
        let mut tagged =
            readings(above).filter_map(|(name, tag)| self.readable(name, false).zip(tag));
        let is_end = |(service, tag): (&Service, &str)| {
            // A query can have several tags, as in `v1.2.eu.web`. To recognize its suffix
            // `2.eu.web`, also compare after stripping the service's complete tags (`eu`).
            let (unknown, _) = split_tags(service, tag);
            service.tags().any(|t| is_below(t, tag) || is_below(t, unknown))
        };
        if tagged.any(is_end) {
            return true;
        }
        // Check for named ports: if `web` has any, then `_tcp.web` has names such as
        // `_http._tcp.web` below it.
        if let Some((_, all)) = without_protocol(above).and_then(|name| self.tagged(name))
            && all.iter().any(|i| !i.record().ports().is_empty())
        {
            return true;
        }
        // Check for service names that contain dots: with a service `api.v2`, both `v2` and
        // `v2._TAG` have names below them.
        let name = above.rsplit_once('.').filter(|(_, tag)| tag.starts_with('_'));
        let name = name.map_or(above, |(name, _)| name);
        self.view.services.listings_below(name).any(|s| is_below(s.name(), name) && sees(s.name()))
    }

    /// The healthy instances in random order. The chance to be next is proportional to the weight.
    /// Those without a weight come last. `heaviest` is the highest weight, or more.
    ///
    /// Most answers contain only a few instances, so the first ones of a long list are found by
    /// rejection sampling: a random instance is accepted with the probability `weight / heaviest`.
    /// The remaining instances are scanned only once the draws are used up.
    fn healthy<'i>(
        &'i self,
        all: &'i Instances,
        heaviest: u16,
    ) -> impl Iterator<Item = Healthy<'i>> {
        let length = all.len();
        let mut seed = self.cx.seed;
        let mut draws = length / 8;
        let mut drawn = BTreeSet::new();
        let mut rest = None;
        std::iter::from_fn(move || {
            while draws > 0 {
                draws -= 1;
                let at = (uniform(&mut seed) * length as f64) as usize % length;
                let least = uniform(&mut seed) * f64::from(heaviest);
                let found = self.if_healthy(&all[at]).filter(|i| f64::from(i.weight) >= least);
                if found.is_some() && drawn.insert(at) {
                    return found;
                }
            }
            let others = || {
                let others = all.iter().enumerate().filter(|(at, _)| !drawn.contains(at));
                by_weight(others.filter_map(|(_, i)| self.if_healthy(i)).collect(), seed)
            };
            rest.get_or_insert_with(others).next()
        })
    }

    fn if_healthy<'i>(&'i self, instance: &'i Instance) -> Option<Healthy<'i>> {
        let only_passing = self.zone.config.only_passing;
        let worst = if only_passing { CheckStatus::Passing } else { CheckStatus::Warning };
        let status = self.view.health(instance);
        let member = self.view.by_id(instance.node)?;
        if status > worst || !sees(self.who, member) {
            return None;
        }
        Some(Healthy::new(&self.cx, member, instance, status))
    }

    /// The maximum number of instances in an answer. If there are more, the answer is truncated.
    pub(super) fn limit(&self) -> usize {
        let fitting = usize::from(self.cx.max_bytes / RECORD_BYTES);
        match self.cx.max_bytes {
            ..=PLAIN_UDP_BYTES => self.zone.config.udp_answer_limit.min(fitting),
            _ => fitting,
        }
    }

    /// Answers with the instances' IP addresses, without duplicates. An instance with a host name
    /// is used only if none has an IP address, because a CNAME cannot stand beside other records.
    fn addresses<'i>(&self, all: impl Iterator<Item = Healthy<'i>>, ttl_s: u32) -> Answer {
        let owner = || self.q.name.clone();
        let mut reply = Answer::found();
        let mut seen = BTreeSet::new();
        let mut alias = None;
        let most = self.zone.config.a_record_limit.unwrap_or(usize::MAX);
        for i in all {
            match i.ip(&self.cx, self.q.kind) {
                Some(ip) if wants(self.q.kind, ip) && seen.insert(ip) => {
                    if reply.answers.len() == self.limit() {
                        reply.truncated = true;
                        break;
                    }
                    reply.answers.push(address(owner(), ttl_s, ip));
                    if reply.answers.len() == most {
                        break;
                    }
                }
                None if alias.is_none() => alias = i.host_name(),
                _ => {}
            }
        }
        if reply.answers.is_empty()
            && let Some(alias) = alias
        {
            reply.answers.push(Record::from_rdata(owner(), ttl_s, RData::CNAME(CNAME(alias))));
        }
        reply
    }

    /// Answers with SRV records, and adds the addresses of their targets.
    fn targets<'i>(&self, all: impl Iterator<Item = Healthy<'i>>, ttl_s: u32) -> Answer {
        let mut reply = Answer::found();
        let mut seen = BTreeSet::new();
        let mut named = BTreeSet::new();
        for i in all {
            let Some((target, ip)) = self.target(&i) else { continue };
            if !seen.insert((target.clone(), i.port())) {
                continue;
            }
            if reply.answers.len() == self.limit() {
                reply.truncated = true;
                break;
            }
            let data = RData::SRV(SRV::new(1, i.weight, i.port(), target.clone()));
            reply.answers.push(Record::from_rdata(self.q.name.clone(), ttl_s, data));
            if let Some(ip) = ip
                && named.insert(target.clone())
            {
                reply.additionals.push(address(target, ttl_s, ip));
            }
        }
        reply
    }

    /// The SRV target of an instance, and the IP address for its additional record. The target is
    /// the node's name, unless the instance has an address of its own.
    fn target(&self, i: &Healthy<'_>) -> Option<(Name, Option<IpAddr>)> {
        let Some(ip) = i.ip(&self.cx, self.q.kind) else { return Some((i.host_name()?, None)) };
        let node = i.node_at(ip).and_then(|node| node_name(self.zone, self.domain, node));
        let name = node.or_else(|| {
            let hex = match ip {
                IpAddr::V4(ip) => format!("{:08x}", ip.to_bits()),
                IpAddr::V6(ip) => format!("{:032x}", ip.to_bits()),
            };
            self.domain.child([&*hex, "addr", &*self.zone.datacenter])
        });
        Some((name?, Some(ip)))
    }
}

/// All ways to split `[TAG.]NAME` into a service name and a tag, since both may contain dots. The
/// split at the last dot comes first. The others follow, from the longest name to the shortest.
pub(super) fn readings(text: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    let usual = text.rsplit_once('.').map(|(tag, name)| (name, Some(tag)));
    let split = text.match_indices('.').map(|(at, _)| (&text[at + 1..], Some(&text[..at])));
    usual.into_iter().chain([(text, None)]).chain(split)
}

/// Splits dot-separated `text` into tags that `service` has, working from the right. A tag may
/// contain dots, so the longest match wins. Returns the unmatched start of `text`, and the tags.
pub(super) fn split_tags<'t>(service: &Service, mut text: &'t str) -> (&'t str, BTreeSet<&'t str>) {
    let mut tags = BTreeSet::new();
    while !text.is_empty() {
        let split = |tag: &str| {
            let (front, end) = text.split_at_checked(text.len().checked_sub(tag.len())?)?;
            let front = if front.is_empty() { front } else { front.strip_suffix('.')? };
            end.eq_ignore_ascii_case(tag).then_some((front, end))
        };
        let longest = service.tags().filter_map(split).max_by_key(|(_, tag)| tag.len());
        let Some((front, tag)) = longest else { break };
        tags.insert(tag);
        text = front;
    }
    (text, tags)
}

fn is_udp_only(tags: &[String]) -> bool {
    let has = |wanted: &str| tags.iter().any(|tag| tag.eq_ignore_ascii_case(wanted));
    has("udp") && !has("tcp")
}

/// What follows `_tcp.` or `_udp.` at the beginning of a name.
fn without_protocol(text: &str) -> Option<&str> {
    text.strip_prefix("_tcp.").or_else(|| text.strip_prefix("_udp."))
}

/// Shuffles instances so that those with a higher weight tend to come first. They are sorted
/// lazily, with a heap, because most answers use only the first few.
fn by_weight<'i>(
    all: Vec<Healthy<'i>>,
    mut seed: u64,
) -> impl Iterator<Item = Healthy<'i>> + use<'i> {
    let key = |(at, i): (usize, &Healthy<'i>)| {
        // Draw an exponential variable with the weight as its rate. Each instance then has the
        // smallest value with a chance proportional to its weight (Efraimidis and Spirakis).
        let time = uniform(&mut seed).ln().abs() / f64::from(i.weight.max(1));
        // `f64` is not `Ord`, but the bits of positive floats have the same order as their values.
        Reverse((i.weight == 0, time.to_bits(), at))
    };
    let mut order: BinaryHeap<_> = all.iter().enumerate().map(key).collect();
    std::iter::from_fn(move || order.pop().map(|Reverse((.., at))| all[at]))
}

/// A random number above 0 and up to 1 (SplitMix64).
fn uniform(seed: &mut u64) -> f64 {
    *seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *seed;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^= z >> 31;
    // The 53 highest bits are exact in a floating-point number.
    ((z >> 11) + 1) as f64 / (1_u64 << 53) as f64
}
