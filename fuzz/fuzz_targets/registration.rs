//! Fuzzes the parsers of Docker's container descriptions and Nomad's allocations.
//!
//! No container label can make the agent run a command, or aim a health check at the agent's own
//! API. The resulting services can be saved.
#![no_main]

quorate_fuzz::parsers_target!(net_tokio::fuzzing::REGISTRATION);
