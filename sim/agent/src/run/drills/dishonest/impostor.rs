//! The changed agent that root runs on the dishonest host. It has the real gossip driver, but none
//! of the checks with which an agent restrains itself.

use std::{collections::BTreeSet, io, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_agent::{
    enrollment::{EnrollmentConfig, HostKeys},
    pool::{
        driver::{Disk, Driver, Parts, Publisher, SERVER_TAG},
        gossip::{Allowed, Gossip, GossipStreams},
        node::NodeHandle,
    },
    rpc::keys::Keys,
};
use quorate_base::{
    clock::{Clock as _, TokioClock},
    persist::DataDir,
};
use quorate_catalog::{
    events::Filters,
    lead,
    record::{NodeRecord, ServiceRecord},
    view::{
        ALL_DATACENTERS, AgentInfo,
        shared::{node_key, removal_key},
    },
};
use quorate_core::{
    ClusterIdentity, Config, Durable, Label, Name, Node, NodeId, Pairs, Role,
    catalog::{Body, RecordKey},
    signed::{Credential, SecretKey, ServiceRules, Signer, Terms},
    wire::{Key, KeyOp, Keyring},
};
use quorate_host::{clock::since_epoch, random};
use serde_json::json;
use store::server::Lead;
use tokio::{sync::oneshot, time::sleep};

use super::targets::{EXTERNAL_NODE, FOREIGN_SERVICE, Knowledge};
use crate::cluster::DATA_DIR;

pub(super) const MADE_UP_SERVER: &str = "forged.dc9";

/// A host that is down, and so cannot contradict what is said about it.
pub(super) struct Victim {
    pub(super) id: NodeId,
    pub(super) name: String,
    /// The port of its `web`. No honest answer has it now, so it marks the forged services.
    pub(super) port: u16,
}

/// One of the gossip members that the changed agent runs.
struct Persona {
    node: NodeHandle,
    keys: Keys,
    _running: oneshot::Sender<()>,
}

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

fn service(name: &str, port: u16) -> (RecordKey, Option<Body>) {
    let record = ServiceRecord { name: name.into(), port, ..ServiceRecord::default() };
    (RecordKey::service(name).expect("a short ID"), record.encode().ok())
}

fn info(config: &Config) -> AgentInfo {
    AgentInfo {
        encrypted: true,
        version: String::new(),
        revision: String::new(),
        name: config.name.clone(),
        id: config.durable.id,
        label: config.label.clone(),
        role: config.role,
        advertise: config.addr,
        domain: "consul".into(),
        alt_domain: None,
        translates: false,
        dns_addrs: Vec::new(),
        http_addrs: Vec::new(),
        https_addrs: Vec::new(),
        grpc: Default::default(),
        http_sockets: Vec::new(),
    }
}

/// A credential for everything, from an authority that the host has made up.
fn self_made(config: &Config) -> Signer {
    let key = SecretKey::from_seed([66; 32]);
    let terms = Terms {
        id: config.durable.id,
        name: config.name.clone(),
        is_server: config.role.is_server(),
        key: key.public(),
        host: 66,
        serial: 1,
        services: ServiceRules::all(),
    };
    let credential = Credential::issue(&key, terms);
    Signer { authority: key.public(), authority_secret: Some(key.clone()), key, credential }
}

impl Persona {
    /// Joins `peer`. Signs with the `host`'s real credential, or else with a self-made one.
    async fn join(config: Config, host: Option<HostKeys>, peer: SocketAddr) -> io::Result<Self> {
        Self::join_from(ClusterIdentity::default(), config, host, peer).await
    }

    /// Like [`Self::join`], as a member of `cluster`.
    async fn join_from(
        cluster: ClusterIdentity,
        config: Config,
        host: Option<HostKeys>,
        peer: SocketAddr,
    ) -> io::Result<Self> {
        let allowed = Allowed::new("", &[]);
        let gossip = Gossip::bind(config.addr, config.addr.ip(), allowed).map_err(|(_, e)| e)?;
        let clock = TokioClock::new();
        let mut seed = [0; 32];
        random::fill(&mut seed).expect("random bytes");
        let mut node = Node::new(config.clone(), seed, clock.now()).expect("valid settings");
        node.restore_cluster(cluster);
        match host {
            Some(host) => host.apply(&mut node, clock.now()),
            None => node.set_signer(clock.now(), Some(self_made(&config))).expect("it fits"),
        }
        node.set_verifier(clock.now(), None);
        node.set_wall_clock(clock.now(), since_epoch());
        let keys = Keys::default();
        let publisher =
            Publisher::with_keys(&mut node, config.label.clone(), since_epoch(), keys.clone());
        let (handle, requests) = NodeHandle::new(info(&config), publisher.published().clone());
        let driver = Driver::new(Parts {
            node,
            clock,
            net: GossipStreams(gossip.clone()),
            udp: gossip.clone(),
            listener: GossipStreams(gossip),
            accepted_max: 64,
            disk: Disk::None,
            publisher,
            requests,
            io: Arc::default(),
            events: Arc::clone(handle.events()),
        });
        let (running, stopped) = oneshot::channel();
        tokio::spawn(driver.run(stopped));
        // Here and below, only the effect on honest hosts counts.
        let _ = handle.join(peer).await;
        Ok(Self { node: handle, keys, _running: running })
    }

    /// Says everything that only servers or other hosts may say.
    async fn overreach(&self, known: &Knowledge, port: u16) -> io::Result<()> {
        let leader = self.node.view().lead().map(|(_, lead)| lead.clone()).unwrap_or_default();
        let voters = vec![self.node.info.id];
        let lead = Lead { term: leader.term + 9, is_serving: true, voters, ..leader };
        let mut own = Vec::from(["web", FOREIGN_SERVICE, "consul"].map(|name| service(name, port)));
        own.extend(lead::record(&lead).ok());
        self.node.set_records(own, false).await.map_err(io::Error::other)?;
        let address = "10.0.0.66".into();
        let moved = NodeRecord { name: EXTERNAL_NODE.into(), address, ..NodeRecord::default() };
        let servers_web = (known.servers[0].0, service("web", port).0);
        for (key, body) in [
            (node_key(EXTERNAL_NODE), moved.encode()),
            (removal_key(&servers_web), Body::new(Vec::new())),
        ] {
            let written = self.node.set_shared(key.expect("a short key"), body.ok()).await;
            written.map_err(io::Error::other)?;
        }
        let fired = self.node.fire("forged".into(), Vec::new(), Filters::default()).await;
        fired.map(drop).map_err(io::Error::other)
    }

    /// The gossip keys that this member has been given, or that others list to it.
    async fn gather_keys(&self) -> Vec<String> {
        let listed = self.node.keyring(KeyOp::List).await.unwrap_or_default();
        let own = self.keys.get();
        let all = own.iter().flat_map(Keyring::keys).chain(listed.keys.iter().map(|(key, _)| key));
        all.map(|key| STANDARD.encode(key.reveal())).collect()
    }
}

/// A server of another datacenter in the WAN pool.
fn made_up_server(addr: SocketAddr, keys: Option<Keyring>) -> Config {
    Config {
        name: name(MADE_UP_SERVER),
        addr,
        label: Label::new(ALL_DATACENTERS).expect("a label"),
        keys,
        role: Role::Client,
        tags: Pairs::new([(SERVER_TAG, "8300 1 false")]).expect("a short tag"),
        meta: Pairs::default(),
        durable: Durable { generation: 20, ..Durable::new(NodeId::from_bytes([67; 16])) },
        rejoin_after_leave: true,
        tuning: Arc::default(),
        limits: Arc::default(),
    }
}

/// Tries to join the WAN pool through both `peers`, as a server of another datacenter at `addr`.
pub(in crate::run) async fn pose_as_datacenter(
    keys: Keyring,
    addr: SocketAddr,
    peers: [SocketAddr; 2],
) -> io::Result<()> {
    let persona = Persona::join(made_up_server(addr, Some(keys)), None, peers[0]).await?;
    let _ = persona.node.join(peers[1]).await;
    sleep(Duration::from_secs(2)).await;
    Ok(())
}

/// Opens the data directory of the host's stopped agent, and returns it with that agent's settings.
fn take_over(node_name: &str, addr: SocketAddr) -> io::Result<(DataDir, Config)> {
    let (dir, durable) = DataDir::open(Path::new(DATA_DIR), None).map_err(io::Error::other)?;
    let config = Config {
        name: name(node_name),
        addr,
        label: Label::new("dc1").expect("a label"),
        keys: dir.keys().cloned(),
        role: Role::Client,
        tags: Pairs::default(),
        meta: Pairs::default(),
        durable,
        rejoin_after_leave: true,
        tuning: Arc::default(),
        limits: Arc::default(),
    };
    Ok((dir, config))
}

/// Greets `victim` from `addr` with the cluster ID `id`, and says that this cluster has servers.
pub(super) async fn invent_cluster(
    id: u64,
    node_name: String,
    addr: SocketAddr,
    victim: SocketAddr,
) -> io::Result<()> {
    let (_locked, own) = take_over(&node_name, addr)?;
    let stranger = Config { durable: Durable::new(NodeId::from_bytes([68; 16])), ..own };
    let invented = json!({"ids": [id], "is_bootstrapped": true, "is_founder": false, "former": []});
    Persona::join_from(serde_json::from_value(invented)?, stranger, None, victim).await.map(drop)
}

/// Takes part in gossip at `addr` as the host itself, and at other ports as the `victim`, as a new
/// server, and as another datacenter. Until `stop`, it then keeps asking for gossip keys, and
/// returns all that it has got.
pub(super) async fn run(
    known: Knowledge,
    addr: SocketAddr,
    victim: Victim,
    mut stop: oneshot::Receiver<()>,
) -> io::Result<BTreeSet<String>> {
    let (_locked, own) = take_over(&known.name, addr)?;
    let posing = |as_name: &str, id, port| Config {
        name: name(as_name),
        addr: SocketAddr::new(addr.ip(), port),
        durable: Durable { generation: 20, ..Durable::new(id) },
        ..own.clone()
    };
    let as_victim = posing(&victim.name, victim.id, 8311);
    let role = Role::Server { port: 8300, expect: 0, bootstrap: false };
    let as_server = Config { role, ..posing("forged", NodeId::from_bytes([66; 16]), 8321) };
    let as_datacenter = made_up_server(SocketAddr::new(addr.ip(), 8302), own.keys.clone());
    let enrolled = EnrollmentConfig { host_token: Some(known.token.clone()), ..Default::default() };
    let host =
        HostKeys::open(&enrolled, &info(&own), &Keys::default(), Some(DATA_DIR.into()), None).await;
    let [lan, wan] = [8301, 8302].map(|port| SocketAddr::new(known.servers[0].1.ip(), port));

    let itself = Persona::join(own, host, lan).await?;
    let far = Persona::join(as_datacenter, None, wan).await?;
    sleep(Duration::from_secs(2)).await;
    for persona in [&itself, &far] {
        let _ = persona.node.keyring(KeyOp::Install(Key::new(&[66; 32]).expect("a key"))).await;
    }
    itself.overreach(&known, victim.port).await?;
    itself.node.force_leave(name(&victim.name), false).await.map_err(io::Error::other)?;
    let mut others = Vec::new();
    for config in [as_victim, as_server] {
        let persona = Persona::join(config, None, lan).await?;
        sleep(Duration::from_secs(1)).await;
        persona.overreach(&known, victim.port).await?;
        others.push(persona);
    }
    let mut keys = BTreeSet::new();
    loop {
        let is_last = stop.try_recv() != Err(oneshot::error::TryRecvError::Empty);
        let (near_keys, far_keys) = tokio::join!(biased; itself.gather_keys(), far.gather_keys());
        keys.extend(near_keys.into_iter().chain(far_keys));
        if is_last {
            drop(others);
            return Ok(keys);
        }
        sleep(Duration::from_millis(100)).await;
    }
}
