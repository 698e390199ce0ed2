//! Fuzzes the server port: connection headers, frames, requests, responses and snapshot streams.
#![no_main]

use net_tokio::{
    fuzzing::{Parser, RPC, snapshot_requests, snapshot_stream},
    http::{HttpConfig, HttpStreams},
};
use quorate_fuzz::agent;

fn stream(data: &[u8]) -> bool {
    snapshot_stream(HttpStreams::new(agent::handle(), HttpConfig::default()), data)
}

const PARSERS: [Parser; 5] =
    [RPC[0], RPC[1], RPC[2], RPC[3], Parser { check: stream, seeds: snapshot_requests }];

quorate_fuzz::parsers_target!(PARSERS);
