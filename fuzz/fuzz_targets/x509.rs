//! Fuzzes certificates and keys in PEM and DER, and the fallback verifier for X.509.
#![no_main]

quorate_fuzz::parsers_target!(net_tokio::fuzzing::X509);
