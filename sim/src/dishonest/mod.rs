//! The program that root runs on a compromised client, beside the host's real agent.
//!
//! It has the gossip key, the host's signing key and its credential, and it reads all datagrams
//! that reach the host. It sends datagrams from any address, opens streams, and answers some of the
//! streams that others open. Its messages are [generated](arbitrary) from the types of the
//! protocol, are overheard ones with or without changes, or are [well-formed lies](lies).
//!
//! The step `lie n5 for 20s` runs this program on the client n5.
//!
//! All safety invariants hold while it lies, except that the host may sign any version of its own
//! records. The liveness bounds apply once the lies have ended, because the program can cause false
//! suspicions. Each of the patches `sim/bugs/signed-*.patch` removes one check of signatures, and
//! `sweep --aim dishonest` finds it.

mod arbitrary;
mod connection;
mod lies;

use std::collections::BTreeMap;

use quorate_core::{
    Claim, Label, Record, StreamId,
    signed::Signer,
    wire::{
        self, Brief, Encryptor, Envelope, Hello, Keyring, Message, Packed, Purpose, Seal, Sender,
        Summary, Welcome,
    },
};

use self::{
    arbitrary::{Samples, keep},
    connection::Connection,
};
use crate::keyed::Draws;

/// A message, and the seal that precedes it.
type Frame = (Option<Seal>, Message);

#[derive(Debug)]
pub(crate) struct Liar {
    pub(crate) draws: Draws,
    label: Label,
    signer: Signer,
    /// The record of the host's agent, without its proof.
    own: Record,
    pub(crate) keys: Option<Keyring>,
    samples: Samples,
    /// What the program has overheard, by the tag of the message.
    heard: BTreeMap<u8, Vec<Frame>>,
    connections: BTreeMap<StreamId, Connection>,
    /// Rises with each use, so that a lie overrides the ones before it.
    counter: u64,
}

impl Liar {
    pub(crate) fn new(draws: Draws, label: Label, signer: Signer, own: Record) -> Self {
        Self {
            draws,
            label,
            signer,
            own,
            keys: None,
            samples: Samples::default(),
            heard: BTreeMap::new(),
            connections: BTreeMap::new(),
            counter: 0,
        }
    }

    const fn count(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    // ---- listening ----

    pub(crate) fn hear_datagram(&mut self, bytes: &[u8]) {
        let body = wire::peek_datagram(self.keys.as_ref(), bytes).unwrap_or_default();
        let mut seal = None;
        for (tag, body) in wire::bodies(&body).flatten() {
            match Message::decode(tag, body) {
                Ok(Some(message)) => self.hear((seal.take(), message)),
                _ => seal = Seal::decode(body).ok(),
            }
        }
    }

    fn hear(&mut self, frame: Frame) {
        match &frame.1 {
            Message::Claim(claim) => self.hear_claim(claim),
            Message::Claims(list) => {
                for claim in list.bodies().flatten().flat_map(Packed::decode) {
                    self.hear_claim(&claim.on_wire());
                }
            }
            Message::Records(records) => {
                self.samples.add(records);
                self.samples.add(&records.owner);
                self.samples.add(&records.top);
            }
            Message::BootstrapReport(report) => self.samples.add(&report.memory),
            _ => {}
        }
        if let Some(seal) = &frame.0 {
            self.samples.add(seal);
        }
        keep(self.heard.entry(frame.1.tag()).or_default(), frame);
    }

    fn hear_claim(&mut self, claim: &Claim) {
        let Record { id, version, addr, .. } = *claim.record;
        self.samples.add(&*claim.record);
        self.samples.add(&id);
        self.samples.add(&addr);
        self.samples.add(&Sender { id, version });
        self.samples.add(&Summary { id, version, state: claim.state() });
    }

    // ---- choosing messages ----

    /// Adds no seal, one that was made for another message, or one by the host's own key.
    fn with_false_seal(&mut self, message: Message) -> Frame {
        let seal = match self.draws.below(6) {
            0 => self.samples.pick(&mut self.draws),
            1 => Seal::new(&self.signer.key, &message, Vec::new()),
            _ => None,
        };
        (seal, message)
    }

    /// An overheard message with its seal. Half of the time, one bit of the message is changed.
    fn replay(&mut self) -> Option<Frame> {
        let kind = self.draws.below(self.heard.len() as u64) as usize;
        let (seal, message) = self.draws.pick(self.heard.values().nth(kind)?)?;
        let mut body = Vec::new();
        message.encode_body(&mut body);
        if self.draws.percent(50) {
            let at = self.draws.below(body.len() as u64) as usize;
            *body.get_mut(at)? ^= 1 << self.draws.below(8);
        }
        Some((seal.clone(), Message::decode(message.tag(), &body).ok()??))
    }

    fn any_frame(&mut self) -> Option<Frame> {
        let message = match self.draws.below(10) {
            0..4 => self.samples.generate(&mut self.draws)?,
            4..6 => return self.replay(),
            6..8 => Message::Claim(self.false_claim()?),
            _ => Message::Records(self.false_records()?),
        };
        Some(self.with_false_seal(message))
    }

    /// The record with which the program greets: its host's, or a false one.
    fn greeting_record(&mut self) -> Record {
        if self.draws.percent(30)
            && let Some(claim) = self.false_claim()
        {
            return Record::clone(&claim.record);
        }
        self.signer.sign_record(&self.own)
    }

    /// What follows the greeting. A message that does not fit the stream ends it, so the lies for
    /// its purpose come first.
    fn conversation(&mut self, purpose: Purpose) -> Vec<Frame> {
        let fitting = if self.draws.percent(70) { self.lies_for(purpose) } else { None };
        let mut all =
            Vec::from_iter(fitting.into_iter().flatten().map(|m| self.with_false_seal(m)));
        all.extend((0..self.draws.below(3)).filter_map(|_| self.any_frame()));
        if self.draws.percent(70) {
            all.push((None, Message::Done(())));
        }
        all
    }

    fn opening(&mut self) -> Vec<Frame> {
        let mut all = Vec::new();
        if self.draws.percent(20) {
            all.extend(self.samples.generate(&mut self.draws).map(Message::ClusterHello));
        }
        let generated =
            if self.draws.percent(75) { self.samples.generate(&mut self.draws) } else { None };
        let purpose = generated.unwrap_or(Purpose::Catalog);
        all.push(Message::Hello(Hello { purpose, record: self.greeting_record() }));
        all.into_iter().map(|message| (None, message)).chain(self.conversation(purpose)).collect()
    }

    fn answer(&mut self, hello: &Hello) -> Vec<Frame> {
        let first = if self.draws.percent(30) {
            self.samples.generate(&mut self.draws).map(Message::Reject)
        } else if hello.purpose == Purpose::Catalog {
            None
        } else {
            Some(Message::Welcome(Welcome { record: self.greeting_record() }))
        };
        let first = first.map(|message| (None, message));
        first.into_iter().chain(self.conversation(hello.purpose)).collect()
    }

    // ---- sending ----

    /// The next datagram, if the drawn message is valid.
    pub(crate) fn datagram(&mut self) -> Option<Vec<u8>> {
        let (seal, message) = self.any_frame()?;
        let salt = u128::from(self.draws.bits()).to_le_bytes();
        let encryptor = self.keys.clone().map(|ring| Encryptor::new(ring, salt, 1));
        let mut envelope = Envelope::new(self.label.clone(), encryptor);
        let mut bytes = Vec::new();
        envelope.begin(&mut bytes);
        if self.draws.percent(20) {
            Brief::of(&self.false_claim()?).append(&mut bytes);
        }
        if let Some(seal) = seal {
            seal.append(&mut bytes);
        }
        wire::append_message(&message, &mut bytes);
        envelope.finish(&mut bytes);
        Some(bytes)
    }

    /// The ID for a stream that the program opens. The host's agent never counts that far.
    pub(crate) fn open(&mut self) -> StreamId {
        let id = StreamId::opened(1 << 30 | self.count());
        self.adopt(id);
        id
    }

    /// Takes over a stream, so that the host's agent never learns of it.
    pub(crate) fn adopt(&mut self, id: StreamId) {
        let key = self.keys.as_ref().and_then(|ring| ring.keys().next().cloned());
        self.connections.insert(id, Connection::new(id, &self.label, key));
    }

    pub(crate) fn owns(&self, id: StreamId) -> bool {
        self.connections.contains_key(&id)
    }

    pub(crate) fn forget(&mut self, id: StreamId) {
        self.connections.remove(&id);
    }

    /// Takes the bytes that have arrived on an open stream, and returns those to write.
    pub(crate) fn on_stream(&mut self, id: StreamId, bytes: &[u8]) -> Vec<u8> {
        let Some(mut connection) = self.connections.remove(&id) else { return Vec::new() };
        for frame in connection.read(bytes) {
            if let Message::Hello(hello) = &frame.1 {
                connection.say(&self.answer(hello));
            }
            self.hear(frame);
        }
        if !id.is_accepted() && connection.is_ready() && !connection.has_spoken {
            connection.say(&self.opening());
        }
        let output = std::mem::take(&mut connection.output);
        self.connections.insert(id, connection);
        output
    }
}
