//! The fuzz targets of the server port.

pub use crate::server_port::fuzz_tests::{RPC, snapshot_requests, snapshot_stream};
