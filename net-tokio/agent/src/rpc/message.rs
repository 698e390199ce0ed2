//! Messages on the server port: what agents ask each other, and packets between servers.
//!
//! A message may grow at its end: older versions skip what follows the part that they know, and
//! newer ones take the default for what is missing. `docs/internals/formats.md` has the rules.
//!
//! Most requests are for the store, and use the store's encoding. Each kind of request has a
//! numeric tag. Up to version 0.3.0, store and agent requests shared one sequence of tags.

#[cfg(test)]
pub(crate) mod tests;

use std::time::Duration;

use bytes::Bytes;
use postcard::ser_flavors::Flavor;
use quorate_certificates::issuer::Application;
use quorate_core::{BoundedVec, NodeId};
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};
use store::{
    access::{Caller, HostProof, NOBODY, Sender},
    limits::decode_limited,
    replica::Packet,
    server::{self, Call},
};

/// The tags of the kinds of messages.
const PACKET: u32 = 0;
const REQUEST: u32 = 1;
const HOST: u32 = 2;
const CANCEL: u32 = 3;

/// The wire tags of requests that the agent handles itself instead of passing them to the store.
/// The next free tag is 67, because unused lower tags are reserved for new store requests.
const SIGN: u32 = 7;
const PASS: u32 = 9;
const HISTORY: u32 = 10;
const FORWARD: u32 = 64;
const FORWARD_HISTORY: u32 = 65;
const RELAYED: u32 = 66;

/// The tags of responses that do not come from the store.
const SIGNED: u32 = 10;
const PASSED: u32 = 13;
const NO_PATH: u32 = 14;
const REMEMBERED: u32 = 15;

/// The first protocol version with the `Sign`, `Pass` and `History` requests. It is also the first
/// that skips an unknown message, instead of closing the connection.
pub(crate) const SINCE: u8 = 3;

/// The room with which the encoding of a message begins. Most messages need no more.
const USUAL_BYTES: usize = 512;

const TOKEN_HEADER: &str = "x-consul-token";
/// Maximum number of headers in a forwarded request. Agents send two.
const MAX_HEADERS: usize = 32;
/// Maximum size of a forwarded request without its HTTP body.
const MAX_HEAD_BYTES: usize = 1 << 20;
/// Maximum size of a forwarded HTTP body: the highest value of `limits.kv_max_value_size`. The
/// setting itself applies at the agent that has received the request from its caller.
const MAX_BODY_BYTES: usize = 16 << 20;

/// What an agent asks a server.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Request {
    /// A request for the receiving server's store.
    Store(Call),
    /// The sending agent wants a certificate.
    Sign(Application),
    /// A request to forward to a datacenter, with the client's ACL identity.
    Pass(Caller, Box<Passed>),
    /// Synchronizes the sender's history of cluster changes with the leader's. `history_sync.rs`
    /// defines the payload.
    History(Bytes),
    /// A store request that the receiver should forward to the leader with this ID.
    Forward(NodeId, Call),
    /// A [`Request::History`] that the receiver should forward to the leader with this ID.
    ForwardHistory(NodeId, Bytes),
    /// The request of another agent, which a server has got in a [`Request::Forward`].
    Relayed(Sender, Call),
    /// A [`Request::Pass`] of a caller whose token is valid only in its own datacenter. Version 0.7
    /// reads it as a request of the anonymous token.
    Visit(Visitor, Box<Passed>),
}

/// Who is behind a [`Request::Visit`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub enum Visitor {
    /// The caller with its local token, which goes only to a server of its own datacenter.
    Local(Caller),
    /// A host with these rules for reading nodes and services. Only servers may say that.
    Host(String),
}

/// A server's answer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Response {
    /// The store's response. Its error variants also serve to refuse other kinds of requests.
    Store(server::Response),
    /// The store's answer to a stale read, and how long ago the server was last caught up with a
    /// leader. Version 0.6 ignores the duration.
    Aged(server::Response, Duration),
    /// A certificate, and those of all CAs of the cluster, in PEM.
    Signed(String),
    /// The response to a request that was forwarded to a datacenter.
    Passed(Replied),
    /// Forwarding has failed. After [`Request::Pass`], the flag says whether the datacenter is
    /// known. After [`Request::Forward`], it says whether the leader may have received the request.
    NoPath(bool),
    /// The leader's response to [`Request::History`].
    History(Bytes),
}

/// A request forwarded to a datacenter, whose servers answer as if the client had asked them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Passed {
    /// The datacenter that has to answer.
    pub datacenter: String,
    /// The HTTP request, DNS query or ping to answer.
    pub asked: Asked,
}

/// A request that agents forward to another datacenter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Asked {
    /// Checks whether the datacenter is reachable.
    Ping,
    /// An HTTP request.
    Http {
        /// The method.
        method: String,
        /// The path with its parameters.
        target: String,
        /// The names and values of the request's headers.
        #[serde(deserialize_with = "few_headers")]
        headers: Vec<(String, String)>,
        /// The body.
        body: Bytes,
    },
    /// A DNS query.
    Dns {
        /// The packet as it has arrived.
        query: Bytes,
        /// Whether the client uses TCP.
        is_tcp: bool,
        /// The prepared query being looked up, if any, and the sender's DNS settings, in JSON.
        prepared: String,
        /// Whether the answer should use WAN addresses.
        is_outside: bool,
    },
}

/// Counts while decoding, because an empty header takes far more memory than room in a message.
fn few_headers<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<(String, String)>, D::Error> {
    Ok(BoundedVec::<(String, String), MAX_HEADERS>::deserialize(from)?.to_vec())
}

/// The answer to [`Asked`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Replied {
    /// The reply to [`Asked::Ping`].
    Pong,
    /// The answer to an HTTP request.
    Http {
        /// The status code.
        status: u16,
        /// The names and values of the response's headers.
        headers: Vec<(String, String)>,
        /// The body.
        body: Bytes,
    },
    /// The response packet for a DNS query, or empty if the query gets no response.
    Dns(Bytes),
}

impl Asked {
    /// An HTTP request with the caller's token. An anonymous caller gets the anonymous token
    /// explicitly, so that the remote agent does not substitute its own default token.
    #[doc(hidden)]
    pub fn http_as(caller: &Caller, method: String, target: String, body: Bytes) -> Self {
        let mut asked = Self::Http { method, target, headers: Vec::new(), body };
        asked.set_token(caller);
        asked
    }

    /// Replaces the token of an HTTP request. A DNS query has none.
    pub(crate) fn set_token(&mut self, caller: &Caller) {
        let Self::Http { headers, .. } = self else { return };
        let token = if caller.secret().is_empty() { NOBODY } else { caller.secret() };
        headers.retain(|(name, _)| name != TOKEN_HEADER);
        headers.push((TOKEN_HEADER.into(), token.into()));
    }

    /// Whether this request exceeds what an agent takes at its own HTTP or DNS port.
    pub(crate) fn is_too_large(&self) -> bool {
        match self {
            Self::Ping => false,
            Self::Http { method, target, headers, body } => {
                let headers: usize = headers.iter().map(|(name, v)| name.len() + v.len()).sum();
                // Version 0.3.0 has no streams for snapshots.
                let is_snapshot = target.split('?').next() == Some("/v1/snapshot");
                method.len() + target.len() + headers > MAX_HEAD_BYTES
                    || body.len() > MAX_BODY_BYTES && !is_snapshot
            }
            Self::Dns { query, prepared, .. } => {
                query.len() > usize::from(u16::MAX) || prepared.len() > MAX_HEAD_BYTES
            }
        }
    }

    /// Whether this request is safe to retry if its response is lost.
    pub(crate) fn can_repeat(&self) -> bool {
        match self {
            Self::Http { method, .. } => method == "GET" || method == "HEAD",
            Self::Ping | Self::Dns { .. } => true,
        }
    }
}

impl Request {
    /// The first protocol version that supports this request.
    pub(crate) fn since(&self) -> u8 {
        match self {
            Self::Store(call) => call.request.since(),
            Self::Forward(..) | Self::ForwardHistory(..) => store::versions::FORWARDING,
            Self::Relayed(..) => store::versions::SENDERS,
            Self::Sign(_) | Self::Pass(..) | Self::Visit(..) | Self::History(_) => SINCE,
        }
    }

    /// What this request forwards to a datacenter, if it is of that kind.
    pub(crate) const fn passed(&self) -> Option<&Passed> {
        match self {
            Self::Pass(_, passed) | Self::Visit(_, passed) => Some(passed),
            _ => None,
        }
    }

    /// Whether this may be a blocking query. Such a request changes nothing, so it can be cancelled
    /// or repeated.
    pub(crate) fn may_block(&self) -> bool {
        match self {
            Self::Store(call) | Self::Forward(_, call) | Self::Relayed(_, call) => {
                matches!(call.request, server::Request::Query { after: Some(_), .. })
            }
            Self::Pass(_, passed) | Self::Visit(_, passed) => {
                matches!(passed.asked, Asked::Http { .. }) && passed.asked.can_repeat()
            }
            Self::Sign(_) | Self::History(_) | Self::ForwardHistory(..) => false,
        }
    }

    /// For a request that [may block](Self::may_block): the request that gets the current answer.
    pub(crate) fn without_wait(&self) -> Option<Self> {
        if !self.may_block() {
            return None;
        }
        let mut request = self.clone();
        match &mut request {
            Self::Store(call) | Self::Forward(_, call) | Self::Relayed(_, call) => {
                if let server::Request::Query { after, .. } = &mut call.request {
                    *after = None;
                }
            }
            Self::Pass(_, passed) | Self::Visit(_, passed) => {
                if let Asked::Http { target, .. } = &mut passed.asked
                    && (target.contains("index=") || target.contains("wait="))
                {
                    // The first value of a parameter counts, and 0 would mean the default.
                    *target = target.replacen('?', "?wait=1ms&", 1);
                }
            }
            Self::Sign(_) | Self::History(_) | Self::ForwardHistory(..) => {}
        }
        Some(request)
    }
}

impl From<Call> for Request {
    fn from(call: Call) -> Self {
        Self::Store(call)
    }
}

impl From<server::Response> for Response {
    fn from(response: server::Response) -> Self {
        Self::Store(response)
    }
}

/// A decoded message that a server has received on its RPC port.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "a box would cost each request an allocation")]
pub(crate) enum Received {
    /// A Raft packet from another server. It gets no response.
    Packet(Box<Packet>),
    /// A request with its sequence number, which the response repeats so that they can be matched.
    Request(u64, Request),
    /// The agent has shown its host token, which counts for all later requests on the connection.
    Host(HostProof),
    /// The caller of the blocking query with this number has gone. The query gets no response.
    Cancel(u64),
    /// A request of a kind that only newer versions know. Holds its number, for the response.
    UnknownRequest(u64),
    /// A message of a newer version that is not a request, and so needs no answer.
    Unknown,
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    append(Vec::with_capacity(USUAL_BYTES), value)
}

fn append(bytes: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    // Postcard fails only on sequences of unknown length, which no message contains.
    postcard::serialize_with_flavor(value, Appender(bytes)).unwrap_or_default()
}

/// An output for postcard that continues a vector. Postcard's own copies byte by byte.
struct Appender(Vec<u8>);

impl Flavor for Appender {
    type Output = Vec<u8>;

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<Vec<u8>> {
        Ok(self.0)
    }
}

/// Decodes a value, and returns the bytes that follow it.
fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, &[u8])> {
    postcard::take_from_bytes(bytes).ok()
}

/// Encodes a packet for another server.
pub(crate) fn encode_packet(packet: &Packet) -> Vec<u8> {
    encode(&(PACKET, packet))
}

/// Encodes the message with which an enrolled agent begins a connection.
pub(crate) fn encode_host(token: &str) -> Vec<u8> {
    encode(&(HOST, token))
}

/// Encodes the message that cancels a blocking query. Servers up to version 0.7 skip it.
pub(crate) fn encode_cancel(number: u64) -> Vec<u8> {
    encode(&(CANCEL, number))
}

/// Encodes a request with its sequence `number`, which the response will repeat.
pub(crate) fn encode_request(number: u64, request: &Request) -> Vec<u8> {
    let (mut bytes, caller, attempt) = match request {
        Request::Store(Call { request, caller, attempt }) => {
            (encode(&(REQUEST, number, request)), caller, attempt.as_ref())
        }
        Request::Forward(leader, Call { request, caller, attempt }) => {
            (encode(&(REQUEST, number, FORWARD, leader, request)), caller, attempt.as_ref())
        }
        Request::Relayed(sender, Call { request, caller, attempt }) => {
            (encode(&(REQUEST, number, RELAYED, sender, request)), caller, attempt.as_ref())
        }
        Request::Sign(wanted) => return encode(&(REQUEST, number, SIGN, wanted)),
        Request::Pass(caller, passed) => (encode(&(REQUEST, number, PASS, passed)), caller, None),
        Request::Visit(visitor, passed) => {
            return encode(&(REQUEST, number, PASS, passed, Caller::new(NOBODY), visitor));
        }
        Request::History(question) => return encode(&(REQUEST, number, HISTORY, question)),
        Request::ForwardHistory(leader, question) => {
            return encode(&(REQUEST, number, FORWARD_HISTORY, leader, question));
        }
    };
    // A missing caller decodes as the default, so omit it, unless the `attempt` field follows it.
    if *caller != Caller::default() || attempt.is_some() {
        bytes = append(bytes, caller);
    }
    if let Some(attempt) = attempt {
        bytes = append(bytes, attempt);
    }
    bytes
}

/// Decodes what [`encode_packet`] and [`encode_request`] have encoded here or in another version.
pub(crate) fn decode_message(bytes: &[u8]) -> Received {
    let received = match decode(bytes) {
        Some((PACKET, rest)) => decode(rest).map(|(packet, _)| Received::Packet(packet)),
        Some((REQUEST, rest)) => decode(rest).map(|(number, rest)| match decode_request(rest) {
            Some(request) => Received::Request(number, request),
            None => Received::UnknownRequest(number),
        }),
        Some((HOST, rest)) => {
            decode::<String>(rest).map(|(token, _)| Received::Host(HostProof::new(&token)))
        }
        Some((CANCEL, rest)) => decode(rest).map(|(number, _)| Received::Cancel(number)),
        _ => None,
    };
    received.unwrap_or(Received::Unknown)
}

/// Decodes the caller, which is the default if omitted. A caller that cannot be decoded fails the
/// request, instead of being treated as anonymous.
fn decode_caller(bytes: &[u8]) -> Option<(Caller, &[u8])> {
    if bytes.is_empty() { Some((Caller::default(), bytes)) } else { decode(bytes) }
}

fn decode_request(bytes: &[u8]) -> Option<Request> {
    let (kind, rest) = decode_limited(bytes)?;
    Some(match kind {
        SIGN => Request::Sign(decode_limited(rest)?.0),
        PASS => {
            let (passed, rest) = decode_limited(rest)?;
            let (caller, rest) = decode_caller(rest)?;
            match decode_limited(rest) {
                Some((visitor, _)) if caller.secret() == NOBODY => Request::Visit(visitor, passed),
                _ => Request::Pass(caller, passed),
            }
        }
        HISTORY => Request::History(decode_limited(rest)?.0),
        FORWARD_HISTORY => {
            let ((leader, question), _) = decode_limited(rest)?;
            Request::ForwardHistory(leader, question)
        }
        FORWARD => {
            let (leader, rest) = decode_limited(rest)?;
            Request::Forward(leader, decode_call(rest)?)
        }
        RELAYED => {
            let (sender, rest) = decode_limited(rest)?;
            Request::Relayed(sender, decode_call(rest)?)
        }
        _ => Request::Store(decode_call(bytes)?),
    })
}

fn decode_call(bytes: &[u8]) -> Option<Call> {
    let (request, rest) = decode_limited(bytes)?;
    let (caller, rest) = decode_caller(rest)?;
    Some(Call { request, caller, attempt: decode_limited(rest).map(|(attempt, _)| attempt) })
}

/// Encodes the answer to the request with this number.
pub(crate) fn encode_response(number: u64, response: &Response) -> Vec<u8> {
    match response {
        // The trailing `true` says that ACLs have filtered the result.
        Response::Store(server::Response::Filtered(answer)) => encode(&(number, answer, true)),
        Response::Store(answer) => encode(&(number, answer)),
        Response::Aged(server::Response::Filtered(answer), age) => {
            encode(&(number, answer, true, age))
        }
        Response::Aged(answer, age) => encode(&(number, answer, false, age)),
        Response::Signed(certificates) => encode(&(number, SIGNED, certificates)),
        Response::Passed(replied) => encode(&(number, PASSED, replied)),
        Response::NoPath(is_known) => encode(&(number, NO_PATH, is_known)),
        Response::History(answer) => encode(&(number, REMEMBERED, answer)),
    }
}

/// Decodes an answer, and the number of its request. `None` if not even its number can be read.
pub(crate) fn decode_response(bytes: &[u8]) -> Option<(u64, Response)> {
    let (number, rest) = decode(bytes)?;
    // Servers send only responses that the requesting version knows. If one is unreadable anyway,
    // only this request gets an unknown outcome, and the connection stays usable.
    Some((number, decode_answer(rest).unwrap_or(server::Response::Unknown.into())))
}

fn decode_answer(bytes: &[u8]) -> Option<Response> {
    let (kind, rest) = decode(bytes)?;
    Some(match kind {
        SIGNED => Response::Signed(decode(rest)?.0),
        PASSED => Response::Passed(decode(rest)?.0),
        NO_PATH => Response::NoPath(decode(rest)?.0),
        REMEMBERED => Response::History(decode(rest)?.0),
        _ => {
            let (mut answer, rest) = decode(bytes)?;
            let (is_filtered, rest) = decode(rest).unwrap_or_default();
            if is_filtered {
                answer = server::Response::Filtered(Box::new(answer));
            }
            match decode(rest) {
                Some((age, _)) => Response::Aged(answer, age),
                None => Response::Store(answer),
            }
        }
    })
}
