//! End-to-end tests with real `quorate` processes, and checks of the repository's conventions
//! ([`tidy`]).
//!
//! All of them are one program, because each program takes long to link.
#![forbid(unsafe_code)]
#![allow(clippy::disallowed_methods, reason = "these tests run real processes")]

mod acl;
mod agent;
mod cli;
mod compatibility;
mod diagnosis;
mod discovery;
mod enrollment;
mod kv;
mod limits;
mod manual;
mod membership;
mod mesh;
mod migration;
mod servers;
mod support;
mod tidy;
mod tls;
mod ui;
