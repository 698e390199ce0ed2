//! Fuzzes the parsers of Docker's container descriptions and Nomad's allocations.
#![no_main]

quorate_fuzz::parsers_target!(net_tokio::fuzzing::REGISTRATION);
