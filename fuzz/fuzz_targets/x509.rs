//! Certificates and keys in PEM and DER, and the X.509 fallback.
#![no_main]

quorate_fuzz::parsers_target!(net_tokio::fuzzing::X509);
