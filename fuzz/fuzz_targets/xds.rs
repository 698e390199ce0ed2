//! Fuzzes gRPC frames and the xDS requests in them.
//!
//! The requests are the same, however the stream is cut. Envoy gets exactly what it subscribes to,
//! once.
#![no_main]

quorate_fuzz::parsers_target!(net_tokio::fuzzing::XDS);
