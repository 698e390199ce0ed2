//! Fuzzes the parsers of signed ACME requests and of their CSRs.
#![no_main]

quorate_fuzz::parsers_target!(net_tokio::fuzzing::ACME);
