//! Concurrent requests about one name, one node ID, or one host's record.
//!
//! The servers' disks are slow, so that the leader plans each request while the write of its rival
//! is still on its way through the Raft log.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_agent::{
    enrollment::{Contact, EnrollError, Invitation},
    rpc::message::{Request, Response},
};
use quorate_core::{NodeId, signed::SecretKey};
use serde_json::{Value, json};
use store::{
    access::Caller,
    manage::{
        HostRequest,
        ops::{CredentialRequest, HeldGrants, ReportAlias, proof_of},
    },
    server::{self, Call},
};
use tokio::time::sleep;

use super::{
    client::connect,
    finish, replace,
    requests::operation,
    start,
    targets::{self, EXTERNAL_NODE, Knowledge},
};
use crate::{
    cluster::WEB_PORT,
    lock,
    random::Random,
    run::{
        World,
        drills::{
            Checked,
            enrolled::{enroll_guest, limit},
        },
    },
};

const DISK_LATENCY: Duration = Duration::from_millis(40);
/// Number of node IDs for which two clients compete.
const RACES: usize = 6;
/// Number of writes that the dishonest host sends at once on each of its connections. One succeeds
/// in each round of Raft, so an eviction that had to queue behind them would miss its bound.
const BATCH: usize = 48;
/// Time for the leader's review, its repetition after a lost write, and the way to all agents.
const AMENDMENT_MS: u64 = 5000;
/// Time for an eviction to delete the host's record.
const REVOCATION_MS: u64 = 1500;

fn random_id(random: &mut Random) -> NodeId {
    NodeId::from_random(std::array::from_fn(|_| random.bits() as u8))
}

fn invite(w: &mut World, mut terms: Value) -> Checked<Invitation> {
    terms["Addresses"] = (1..=w.scenario.servers).map(|n| format!("n{n}")).collect();
    let created = w.put(0, "quorate/invitation", terms)?;
    created["Token"].as_str().unwrap_or_default().parse().map_err(|_| format!("{created}"))
}

/// A host that has no agent.
#[derive(Clone)]
struct Spare {
    invitation: Invitation,
    host: HostRequest,
}

impl Spare {
    /// Chooses its secrets, and the server that it asks.
    fn new(w: &mut World, node: &str, invitation: &Invitation) -> Self {
        let mut invitation = invitation.clone();
        invitation.servers = vec![w.random.pick(&invitation.servers)];
        let host = HostRequest {
            node: node.into(),
            token: random_id(&mut w.random).to_string(),
            management: invitation.is_server.then(|| random_id(&mut w.random).to_string()),
            invitation: Some(invitation.secret()),
            is_returning: false,
        };
        Self { invitation, host }
    }

    /// Enrolls, unless it is enrolled, and asks for a credential with the node ID `member`.
    async fn claim(self, member: NodeId) -> Result<(), EnrollError> {
        let contact = Contact::find(&self.invitation).await?;
        let grant = contact.enroll(&self.host).await?;
        let request = CredentialRequest {
            node: self.host.node,
            token: self.host.token,
            member,
            key: SecretKey::from_seed([1; 32]).public(),
            ca: grant.ca.as_deref().map(proof_of),
            cluster: None,
            services: None,
            tokens: BTreeMap::new(),
            held: HeldGrants::default(),
        };
        contact.credential(request).await.map(drop)
    }
}

/// Runs one claim on the machine `at`.
fn claim(w: &mut World, at: usize, spare: Spare, member: NodeId) -> Checked {
    let running = start(w, at, async move { spare.claim(member).await.map_err(io::Error::other) });
    finish(w, running)
}

/// Runs two claims at once, of which exactly one must get `what`. Returns the winner.
fn race(w: &mut World, at: usize, claims: [(Spare, NodeId); 2], what: &str) -> Checked<Spare> {
    let [first, second] = claims.clone().map(|(spare, member)| spare.claim(member));
    let running = start(w, at, async move { Ok(tokio::join!(first, second)) });
    let (winner, refusal) = match finish(w, running)? {
        (Ok(()), Err(refusal)) => (0, refusal),
        (Err(refusal), Ok(())) => (1, refusal),
        both => return Err(format!("two requests for {what} get {both:?}")),
    };
    let names_owner = refusal.to_string().contains(&format!("{what} belongs to"));
    ensure!(names_owner, "the second request for {what} gets: {refusal}");
    Ok(claims[winner].0.clone())
}

fn prune(w: &mut World, node: &str) -> Checked {
    w.put(0, &format!("agent/force-leave/{node}?prune"), Value::Null).map(drop)
}

/// Hosts of an autoscaling group compete with each other, and with another group.
fn compete(w: &mut World, at: usize) -> Checked {
    let group = invite(w, json!({"Uses": -1, "Services": ["db"]}))?;
    let names = ["spare-a", "spare-b"];
    let mut spares = Vec::new();
    for node in names {
        let claims = [(); 2].map(|()| (Spare::new(w, node, &group), random_id(&mut w.random)));
        spares.push(race(w, at, claims, &format!("the node name {node}"))?);
    }
    for _ in 0..RACES {
        let member = random_id(&mut w.random);
        let claims = [0, 1].map(|n| (spares[n].clone(), member));
        race(w, at, claims, &format!("the node ID {member}"))?;
    }
    names.into_iter().try_for_each(|node| prune(w, node))?;
    w.lend(at - 1..at, |w| {
        enroll_guest(w, at - 1, &group.reveal())?;
        w.pass(3000)?;
        w.kill(at - 1);
        succeed_guest(w, at, &group)
    })?;
    w.start(at - 1);
    w.serves(at - 1)
}

/// From another address, only its own `group` gets the name of the failed member `guest`.
fn succeed_guest(w: &mut World, at: usize, group: &Invitation) -> Checked {
    // Nobody can take the name of a host that has just enrolled.
    w.pass(31_000)?;
    let other_group = invite(w, json!({"Uses": -1, "Services": ["web"]}))?;
    let member = random_id(&mut w.random);
    let stranger = Spare::new(w, "guest", &other_group);
    let answer = claim(w, at, stranger, member);
    let is_refused = answer.as_ref().is_err_and(|why| why.contains("other services"));
    ensure!(is_refused, "another group asks for a name, and gets {answer:?}");
    let successor = Spare::new(w, "guest", group);
    claim(w, at, successor, member)?;
    prune(w, "guest")
}

/// Rewrites the host's record until the leader refuses that, and counts the successes.
async fn rewrite(known: &Knowledge, purpose: &str, writes: &AtomicUsize) -> io::Result<()> {
    let mut connection = connect(known, known.leader, true).await?;
    let mut random = Random::new(known.seed, purpose);
    loop {
        let batch = Vec::from_iter((0..BATCH).map(|_| {
            let request = operation(ReportAlias { member: random_id(&mut random) });
            Request::Store(Call { request, caller: Caller::new(&known.token), attempt: None })
        }));
        let Ok(responses) = connection.ask(&batch).await else { return Ok(()) };
        let is_done = |response: &&Response| match response {
            Response::Store(server::Response::Managed(_, answer)) => answer.status == 200,
            _ => false,
        };
        let done = responses.iter().filter(is_done).count();
        if done == 0 {
            return Ok(());
        }
        writes.fetch_add(done, Relaxed);
    }
}

/// Checks at all servers whether lookups of `service` have the instance with this port.
fn is_shown(w: &mut World, service: &str, port: u16, is_due: bool) -> Checked {
    for at in 0..w.scenario.servers {
        let ports = w.resolve(at, &format!("{service}.service"))?;
        ensure_eq!(ports.contains(&port), is_due, "n{} has {service} at port {port}", at + 1);
    }
    Ok(())
}

/// A host that always has a write of its record in the Raft log is limited, loses its node ID to a
/// server, and is evicted.
fn overrule(w: &mut World, host: usize, known: &Knowledge) -> Checked {
    let member = targets::node_id(w, host)?;
    let web_port = WEB_PORT + host as u16;
    let register = format!("agent/service/register?token={}", known.token);
    w.put(host, &register, json!({"Name": "extra", "Port": 2}))?;
    w.within(5000, |w| is_shown(w, "extra", 2, true))?;
    // The host's agent must not hear of the limit, because it would withdraw the service itself.
    // The writes with the host's token therefore come from another client's machine.
    let cuts = (0..w.scenario.servers).map(|server| (server, Some(8300)));
    lock(&w.network).links[host].faults.cuts = cuts.collect();
    let at = host - 1;
    let writes = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&writes);
    let root = known.clone();
    let running = start(w, at, async move {
        // The second connection begins later, so that it has requests while the first has none.
        let second = async {
            sleep(Duration::from_secs(1)).await;
            rewrite(&root, "second", &counter).await
        };
        tokio::try_join!(rewrite(&root, "first", &counter), second)
    });
    let keeps_writing = |w: &mut World| {
        let before = writes.load(Relaxed);
        w.within(20_000, |_| {
            ensure!(writes.load(Relaxed) > before, "the host's own writes do not succeed");
            Ok(())
        })
    };

    keeps_writing(w)?;
    limit(w, host, true)?;
    w.within(AMENDMENT_MS, |w| is_shown(w, "extra", 2, false))?;
    is_shown(w, "web", web_port, true)?;

    let invitation = invite(w, json!({"Server": true}))?;
    let server = Spare::new(w, "spare-server", &invitation);
    claim(w, at, server, member)?;
    w.within(AMENDMENT_MS, |w| is_shown(w, "web", web_port, false))?;

    w.kill(host);
    keeps_writing(w)?;
    let line = format!("PUT /v1/agent/force-leave/{}?evict", known.name);
    let eviction = w.begin(0, &line, String::new());
    w.within(REVOCATION_MS, |w| {
        let records = w.get(0, &format!("quorate/hosts?node={}", known.name))?;
        ensure_eq!(records, json!([]), "the records of the evicted host");
        Ok(())
    })?;
    let answer = w.finish(eviction)?;
    ensure!(answer.status == 200, "the eviction gets: {}", answer.text());
    finish(w, running)?;
    prune(w, "spare-server")
}

/// A name or a node ID gets one holder, and no host holds up the writes that take its rights.
pub(in crate::run::drills) fn contend(w: &mut World, _: usize) -> Checked {
    if !w.scenario.has("invite") || !w.scenario.enforces() || w.scenario.clients < 2 {
        return Ok(());
    }
    let host = w.scenario.primary() - 1;
    let known = targets::prepare(w, host)?;
    w.put(0, "catalog/deregister", json!({"Node": EXTERNAL_NODE}))?;
    for server in &w.machines[..w.scenario.servers] {
        lock(&server.disk).latency = DISK_LATENCY;
    }
    compete(w, host)?;
    overrule(w, host, &known)?;
    w.heal();
    let rotate = format!("operator/keyring/rotate?evicted={}", known.name);
    w.within(60_000, |w| w.put(0, &rotate, Value::Null).map(drop))?;
    replace(w, host, &known)
}
