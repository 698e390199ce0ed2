//! Fuzzes the server port: connection headers, frames, requests, responses, snapshot streams and
//! enrollment. Also fuzzes the diagnostic connections between agents, which have the same frames.
//!
//! No message passes without the gossip key. Messages survive a round trip. `auto_encrypt` issues
//! no reserved name. No changed credential, grant or receipt verifies. Only a server's signature
//! gets a whole report.
#![no_main]

use net_tokio::{
    fuzzing::{ENROLLMENT, Parser, RPC, session, sessions, snapshot_requests, snapshot_stream},
    http::{HttpConfig, HttpStreams},
};
use quorate_fuzz::agent;

fn stream(data: &[u8]) -> bool {
    snapshot_stream(HttpStreams::new(agent::handle(), HttpConfig::default()), data)
}

const PARSERS: [Parser; 9] = [
    RPC[0],
    RPC[1],
    RPC[2],
    RPC[3],
    Parser { check: stream, seeds: snapshot_requests },
    ENROLLMENT[0],
    ENROLLMENT[1],
    ENROLLMENT[2],
    Parser { check: |data| session(&agent::handle(), data), seeds: || sessions(agent::info().id) },
];

quorate_fuzz::parsers_target!(PARSERS);
