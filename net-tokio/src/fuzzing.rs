//! Private parsers, for the targets in `fuzz`. This module is no part of the public API.
//!
//! Each parser's fuzz harness is in a `fuzz_tests.rs` next to the parser. A harness adds valid
//! signatures and checksums to the input where the parser would otherwise reject nearly all of it.

pub use quorate_agent::{
    doctor::fuzz_tests::{session, sessions},
    servers::fuzz_tests::{RPC, snapshot_requests},
};
pub use quorate_certificates::{fuzzing::Parser, tls::fuzz_tests::X509};
pub use quorate_http::ACME;

pub use crate::envoy::fuzz_tests::XDS;
use std::sync::Arc;

use quorate_agent::{
    rpc::{
        fuzz_tests as rpc,
        message::{Asked, Replied},
    },
    servers::Answers,
};
use quorate_base::task::BoxFuture;
use quorate_http::HttpStreams;
use store::access::Caller;
use tokio::io::DuplexStream;

use crate::registration::{docker, nomad};

/// The fuzzed parsers of the messages of enrollment.
pub const ENROLLMENT: [Parser; 3] = [
    Parser { check: rpc::enrollment, seeds: rpc::enrollments },
    Parser { check: rpc::credential, seeds: rpc::credentials },
    Parser { check: rpc::receipt, seeds: rpc::receipts },
];

/// The fuzzed parsers of responses from Docker and Nomad.
pub const REGISTRATION: [Parser; 2] =
    [docker::fuzz_tests::CONTAINER, nomad::fuzz_tests::ALLOCATION];

#[derive(Debug)]
struct Snapshots(HttpStreams);

impl Answers for Snapshots {
    fn answer<'a>(&'a self, _: &'a Caller, _: Asked) -> BoxFuture<'a, Replied> {
        unreachable!("a stream has no such requests")
    }

    fn serve(&self, stream: DuplexStream, is_near: bool) -> BoxFuture<'_, ()> {
        Box::pin(self.0.serve_snapshots(stream, is_near))
    }
}

/// Fuzzes the HTTP snapshot requests that arrive on a stream of the server port.
pub fn snapshot_stream(server: HttpStreams, data: &[u8]) -> bool {
    quorate_agent::servers::fuzz_tests::snapshot_stream(Arc::new(Snapshots(server)), data)
}
