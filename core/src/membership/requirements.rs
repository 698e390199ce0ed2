//! What an enforcing node requires of each message, and which messages a server seals.
//!
//! Any member can send any message from any port, and can replay or relay what it has received. No
//! stream is therefore trusted as a whole. Either a message is signed, or nothing lasting follows
//! from it.

use alloc::vec::Vec;

use super::{Node, exchange};
use crate::{
    config::PROTOCOL_VERSIONS,
    identity::NodeId,
    record::Record,
    signed::{PROOF_TAG, Reason, Subject},
    stream::StreamId,
    wire::{Message, Purpose, Reject, Seal},
};

/// The first protocol version in which agents sign.
const SIGNATURES: u8 = 7;

/// What a message needs to have an effect on an enforcing node.
#[derive(Clone, Copy, Debug)]
enum Requirement {
    /// Nothing, because a lie has no lasting effect.
    Nothing,
    /// Each claim needs its member's proof. `Members::believes` checks that.
    MemberProof,
    /// Each event needs a seal, which is stored with it. `Events::receive` checks that.
    EventSeal,
    /// The records need their owner's signature. The catalog checks that.
    OwnerSignature,
    /// A seal, unless the members are long gone or replaced. `on_forgotten` checks that.
    SealOrAbsence,
    /// A seal, if the member with this ID is a server.
    SealOfServer(NodeId),
    /// A seal that was made for this stream and this node.
    FreshSeal,
}

/// The match has no wildcard, so a new message does not compile without a decision.
const fn requirement(message: &Message) -> Requirement {
    match message {
        // The record in a greeting is a claim like any other, and proves nothing about the stream.
        Message::Claim(_)
        | Message::Claims(_)
        | Message::Leave(_)
        | Message::Hello(_)
        | Message::Welcome(_) => Requirement::MemberProof,
        Message::UserEvent(_) | Message::Events(_) => Requirement::EventSeal,
        Message::Records(_) => Requirement::OwnerSignature,
        Message::Forgotten(_) => Requirement::SealOrAbsence,
        // A client's report only asks for a server's. The echoed cookie prevents replays.
        Message::BootstrapReport(report) => Requirement::SealOfServer(report.from.id),
        Message::KeyRequest(_) => Requirement::FreshSeal,
        // Failure detection. A lie causes a suspicion, which its victim refutes, or delays one.
        Message::Ping(_)
        | Message::Ack(_)
        | Message::PlacedAck(_)
        | Message::StreamAck(_)
        | Message::NotMe(_)
        | Message::ProbeRequest(_)
        | Message::Nack(_)
        | Message::Heartbeat(_)
        | Message::Watching(_)
        | Message::KeepAlive(()) => Requirement::Nothing,
        // Comparisons only decide which signed data is sent. The next one repairs an omission.
        Message::Buckets(_)
        | Message::Mismatch(_)
        | Message::Summaries(_)
        | Message::Want(_)
        | Message::EventDigest(_)
        | Message::EventKeys(_)
        | Message::CatalogDigest(_)
        | Message::Tops(_)
        | Message::WantRecords(_)
        | Message::Done(()) => Requirement::Nothing,
        // Answers of a member that this node has chosen to ask. A lie spoils that one request.
        Message::LeaveAck(_) | Message::KeyReply(_) | Message::Reject(_) | Message::Refer(_) => {
            Requirement::Nothing
        }
        // A member can add cluster IDs, but not displace the earlier ones. Signatures keep the
        // members of other clusters out, whatever their cluster ID.
        Message::ClusterStamp(_) | Message::ClusterHello(_) => Requirement::Nothing,
    }
}

impl Node {
    /// Whether a message may go to the part that handles it. If not, the refusal is noted.
    pub(super) fn admits_message(&mut self, stream: Option<StreamId>, message: &Message) -> bool {
        if !self.is_enforcing() {
            return true;
        }
        let (node, subject) = match requirement(message) {
            Requirement::Nothing
            | Requirement::MemberProof
            | Requirement::EventSeal
            | Requirement::OwnerSignature
            | Requirement::SealOrAbsence => return true,
            Requirement::SealOfServer(id) => {
                let is_server = self.members.claim(id).is_some_and(|c| c.record.role.is_server());
                if !is_server || self.cx.valid_seal(message).is_some() {
                    return true;
                }
                (Some(id), Subject::Bootstrap)
            }
            Requirement::FreshSeal => {
                let expected = stream.and_then(|id| self.fresh_note(id, self.members.my_id()));
                if expected.is_some() && self.cx.sealed_note(message) == expected.as_deref() {
                    return true;
                }
                (None, Subject::Keyring)
            }
        };
        let name = node.and_then(|id| self.members.claim(id)).map(|claim| &claim.record.name);
        self.cx.refuse(node, name, subject, Reason::NotServer);
        false
    }

    /// The note that binds a seal to one encrypted stream: the node that has accepted the stream,
    /// and the random salt that it has chosen for it.
    fn fresh_note(&self, id: StreamId, acceptor: NodeId) -> Option<Vec<u8>> {
        let stream = self.cx.streams.get(&id)?;
        let (_, salt) = if id.is_accepted() { stream.key } else { stream.reader.key() }?;
        Some([&acceptor.as_bytes()[..], &salt].concat())
    }

    /// Turns away an agent that is too old to sign, so that its operator sees why it cannot join.
    ///
    /// A newer agent without a valid credential is served, but not listed. It may be about to get
    /// one, and refusing it would protect nothing: it could greet with another member's record.
    pub(super) fn refuse_too_old(&self, record: &Record) -> Option<Reject> {
        let is_signed = record.tags.get(PROOF_TAG).is_some();
        if !self.is_enforcing() || is_signed || record.protocol.1 >= SIGNATURES {
            return None;
        }
        Some(Reject::Incompatible { min: SIGNATURES, max: PROTOCOL_VERSIONS.1 })
    }

    /// Sends this side's first messages on a stream, with the seals that they need.
    pub(super) fn say_first(&mut self, id: StreamId, purpose: Purpose, messages: &[Message]) {
        let seal = |message: &Message| match (message, purpose) {
            (Message::KeyRequest(_), Purpose::Keys { target }) => {
                self.cx.make_seal(message, self.fresh_note(id, target)?)
            }
            (Message::Events(_), _) => self.events.seal_of(message),
            _ => exchange::seal(&self.cx, &self.members, message),
        };
        let sealed: Vec<_> = messages.iter().map(|message| (seal(message), message)).collect();
        self.cx.say_with_seals(id, sealed);
    }

    /// The seal for a bootstrap report, unless its receiver knows no seals.
    pub(super) fn seal_report(&self, to: NodeId, report: &Message) -> Option<Seal> {
        let receiver = self.members.claim(to)?;
        if receiver.record.protocol.1 < SIGNATURES && receiver.proof().is_none() {
            return None;
        }
        self.cx.make_seal(report, self.events.time_note(self.cx.now))
    }
}
