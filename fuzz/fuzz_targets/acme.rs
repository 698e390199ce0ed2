//! Fuzzes the parsers of signed ACME requests and of their CSRs.
//!
//! A signature is accepted only with its own key and algorithm. An accepted CSR has the name that
//! was ordered.
#![no_main]

quorate_fuzz::parsers_target!(net_tokio::fuzzing::ACME);
