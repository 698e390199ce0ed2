//! A program that keeps reporting members as failed. It needs only the gossip key, so an eviction
//! does not stop it.

use std::{collections::BTreeMap, io, net::SocketAddr, time::Duration};

use quorate_core::{
    Claim, Evidence, Label, NodeId, Statement, Version,
    wire::{self, Brief, Encryptor, Envelope, Keyring, Message, SALT_BYTES, Salt},
};
use quorate_host::net::DatagramSocket;
use tokio::{sync::watch, time::sleep};

const ROUND: Duration = Duration::from_millis(100);
/// More datagrams than a member sends during the drill.
const SKIPPED_COUNTERS: u32 = 100_000;
/// The ID that the reports name as their author.
const AUTHOR: NodeId = NodeId::from_bytes([66; 16]);

/// What the accuser does besides its reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tactic {
    OnlyReports,
    /// It uses up the replay counters of all members, so that they drop each other's datagrams.
    SuppressRefutations,
}

struct Accuser {
    socket: DatagramSocket,
    ring: Keyring,
    own: Envelope,
    /// The gossip address of each honest member.
    members: BTreeMap<NodeId, SocketAddr>,
    /// The newest signed record of each member.
    claims: BTreeMap<NodeId, Claim>,
    /// For each boot ID that was heard, an envelope with a counter far ahead of the real one.
    forged: BTreeMap<Salt, Envelope>,
}

fn label() -> Label {
    Label::new("dc1").expect("a label")
}

fn envelope(ring: &Keyring, boot: Salt) -> Envelope {
    Envelope::new(label(), Some(Encryptor::new(ring.clone(), boot, 1)))
}

fn datagram(envelope: &mut Envelope, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    envelope.begin(&mut bytes);
    bytes.extend(body);
    envelope.finish(&mut bytes);
    bytes
}

impl Accuser {
    /// Collects records and boot IDs from the datagrams that have arrived.
    fn listen(&mut self) {
        let boot_at = wire::stream_head(&label()).len() + self.ring.primary().0.len();
        let mut buffer = [0; 2048];
        while let Ok((length, _)) = self.socket.try_recv_from(&mut buffer) {
            let bytes = &buffer[..length];
            let Some(body) = wire::peek_datagram(Some(&self.ring), bytes) else { continue };
            let boot = *bytes[boot_at..].first_chunk().expect("a whole header");
            self.forged.entry(boot).or_insert_with(|| {
                let mut ahead = envelope(&self.ring, boot);
                let mut unsent = Vec::new();
                (0..SKIPPED_COUNTERS).for_each(|_| ahead.begin(&mut unsent));
                ahead
            });
            for message in wire::messages(&body) {
                if let Ok(Some(Message::Claim(claim))) = message {
                    self.claims.insert(claim.id(), claim);
                }
            }
        }
    }

    /// Tells the member `to` that all others have exited, and asks for its newest record.
    fn accuse(&mut self, to: NodeId, tactic: Tactic) {
        let mut question = Vec::new();
        Brief { id: to, version: Version::default(), statement: Statement::Alive }
            .append(&mut question);
        let mut datagrams = vec![datagram(&mut self.own, &question)];
        let exited = Statement::Suspect {
            by: AUTHOR,
            evidence: Evidence::Refused,
            confirmations: Statement::EXITED,
        };
        for claim in self.claims.values().filter(|claim| claim.id() != to) {
            let mut body = Vec::new();
            for statement in [Statement::Failed { by: AUTHOR }, exited] {
                let report = Message::Claim(Claim { statement, ..claim.clone() });
                wire::append_message(&report, &mut body);
            }
            datagrams.push(datagram(&mut self.own, &body));
        }
        if tactic == Tactic::SuppressRefutations {
            datagrams.extend(self.forged.values_mut().map(|ahead| datagram(ahead, &[])));
        }
        for bytes in datagrams {
            // The next round makes up for a lost datagram.
            let _ = self.socket.try_send(&bytes, self.members[&to], None);
        }
    }
}

/// Reports all `members` to each other from `addr`, until the sender of `tactic` is dropped.
pub(super) async fn run(
    addr: SocketAddr,
    ring: Keyring,
    members: BTreeMap<NodeId, SocketAddr>,
    tactic: watch::Receiver<Tactic>,
) -> io::Result<()> {
    let ids = Vec::from_iter(members.keys().copied());
    let mut accuser = Accuser {
        socket: DatagramSocket::bind(addr)?,
        own: envelope(&ring, [66; SALT_BYTES]),
        ring,
        members,
        claims: BTreeMap::new(),
        forged: BTreeMap::new(),
    };
    while tactic.has_changed().is_ok() {
        accuser.listen();
        for id in &ids {
            accuser.accuse(*id, *tactic.borrow());
        }
        sleep(ROUND).await;
    }
    Ok(())
}
