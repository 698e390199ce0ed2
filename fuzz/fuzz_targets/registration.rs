//! What Docker says about a container, and Nomad about an allocation.
#![no_main]

quorate_fuzz::parsers_target!(net_tokio::fuzzing::REGISTRATION);
