//! Derives a simulated member's address, name and services from its number.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use net_tokio::catalog::record::{CheckRecord, CheckStatus, ServiceRecord, TaggedAddress};
use quorate_core::{
    BUILD_TAG, Name, NodeId, PROTOCOL_VERSIONS, Pairs, Record, Version,
    catalog::{Entry, RecordKey},
    wire::Sender,
};

use crate::Result;

/// The gossip port of all simulated members.
pub(crate) const PORT: u16 = 9301;
const FIRST_HOST: u32 = Ipv4Addr::new(10, 1, 0, 0).to_bits();
const SERVICES: u64 = 2000;
const TEAMS: [&str; 5] = ["billing", "search", "identity", "storefront", "logistics"];
const ROLES: [&str; 4] = ["api", "worker", "gateway", "cache"];

pub(crate) fn hash(of: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    of.hash(&mut hasher);
    hasher.finish()
}

pub(crate) fn addr(host: u32) -> SocketAddr {
    (Ipv4Addr::from_bits(FIRST_HOST + host), PORT).into()
}

/// The number of the simulated host that has this address.
pub(crate) fn at(ip: IpAddr) -> u32 {
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.to_bits().wrapping_sub(FIRST_HOST),
        IpAddr::V6(_) => u32::MAX,
    }
}

pub(crate) fn sender(host: u32) -> Sender {
    let bits = u128::from(hash((host, "high"))) << 64 | u128::from(hash((host, "low")));
    let version = Version { generation: 1, incarnation: 0 };
    Sender { id: NodeId::from_random(bits.to_be_bytes()), version }
}

pub(crate) fn name(host: u32) -> String {
    format!("{}-{:012x}", TEAMS[host as usize % TEAMS.len()], hash(host) >> 16)
}

pub(crate) fn record(host: u32) -> Result<Record> {
    let Sender { id, version } = sender(host);
    let rack = host / 40;
    let meta = [
        ("rack", format!("r{rack}")),
        ("type", ["standard-16", "memory-32"][rack as usize % 2].to_owned()),
        ("zone", format!("eu-west-{}", rack % 3)),
    ];
    Ok(Record {
        version,
        protocol: PROTOCOL_VERSIONS,
        tags: Pairs::new([(BUILD_TAG, env!("CARGO_PKG_VERSION"))])?,
        meta: Pairs::new(meta)?,
        ..Record::of_client(id, Name::new(name(host))?, addr(host))
    })
}

pub(crate) fn service_on(host: u32, slot: u32) -> usize {
    (hash((host, slot, "service")) % SERVICES) as usize
}

pub(crate) fn service_name(service: usize) -> String {
    let team = TEAMS[service % TEAMS.len()];
    let role = ROLES[service % ROLES.len()];
    format!("{team}-{role}-{}", service / (TEAMS.len() * ROLES.len()))
}

/// Builds the catalog records of instance number `slot` on `host`, and of its HTTP check. Every
/// third service runs in containers with their own addresses, and a tenth of the instances run the
/// next version.
pub(crate) fn instance(host: u32, slot: u32, is_passing: bool) -> Result<[Entry; 2]> {
    let service = service_on(host, slot);
    let random = hash((host, slot));
    let name = service_name(service);
    let port = 20_000 + (random % 12_007) as u16;
    let id = format!("{name}-{:08x}", random >> 32);
    let version = u8::from(random % 10 == 3);
    let own = service.is_multiple_of(3).then(|| {
        Ipv4Addr::from_bits(Ipv4Addr::new(100, 64, 0, 0).to_bits() + host * 256 + slot).to_string()
    });
    let ip = own.clone().unwrap_or_else(|| addr(host).ip().to_string());
    let tagged =
        |name: &str| Some(TaggedAddress { name: name.into(), address: own.clone()?, port });
    let (status, result) = match is_passing {
        true => (CheckStatus::Passing, r#"200 OK Output: {"status":"up"}"#),
        false => (CheckStatus::Critical, "503 Service Unavailable Output: draining"),
    };
    let check = CheckRecord {
        name: format!("Service '{name}' check"),
        service_id: id.clone(),
        status,
        output: format!("HTTP GET http://{ip}:{port}/health: {result}"),
        kind: "http".into(),
        since: 1_780_000_000 + random % 2_000_003,
        ..CheckRecord::default()
    };
    let record = ServiceRecord {
        name,
        tags: vec!["production".into(), "http".into(), format!("v{}.{version}", service % 17)],
        port,
        tagged_addresses: ["lan_ipv4", "wan_ipv4"].into_iter().filter_map(tagged).collect(),
        address: own.unwrap_or_default(),
        meta: vec![
            ("commit".into(), format!("{:010x}", hash((service, version)) >> 24)),
            ("team".into(), TEAMS[service % TEAMS.len()].into()),
        ],
        ..ServiceRecord::default()
    };
    Ok([
        (RecordKey::service(&id)?, Some(record.encode()?)),
        (RecordKey::check(&format!("service:{id}"))?, Some(check.encode()?)),
    ])
}
