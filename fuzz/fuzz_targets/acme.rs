//! The signed requests of ACME clients, and their CSRs.
#![no_main]

quorate_fuzz::parsers_target!(net_tokio::fuzzing::ACME);
