//! Fuzzes certificates and keys in PEM and DER, and the fallback verifier for X.509.
//!
//! quorate's fallback verifier for X.509 accepts no certificate for another name, time, usage or
//! CA. An accepted CA key makes valid signatures.
#![no_main]

quorate_fuzz::parsers_target!(net_tokio::fuzzing::X509);
