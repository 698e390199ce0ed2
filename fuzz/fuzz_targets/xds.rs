//! Fuzzes gRPC frames and the xDS requests in them.
#![no_main]

quorate_fuzz::parsers_target!(net_tokio::fuzzing::XDS);
