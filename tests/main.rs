//! End-to-end tests with real `quorate` processes, and checks of the code's form ([`tidy`]).
//!
//! All of them are one program, because each program takes long to link.
#![forbid(unsafe_code)]
#![allow(clippy::disallowed_methods, reason = "these tests run real processes")]

mod access;
mod acme;
mod addresses;
mod balancing;
mod bootstrap;
mod catalog;
mod certificates;
mod cli;
mod clusters;
mod commands;
mod config_entries;
mod connections;
mod consul;
mod damage;
mod data_dir;
mod datacenters;
mod demo;
mod discover;
mod dns;
mod doctor;
mod encryption;
mod enrollment;
mod envoy;
mod errors;
mod events;
mod history;
#[cfg(target_os = "linux")]
mod host_proxy;
mod hostile;
mod hosts;
mod identity;
mod keyring;
mod keys;
mod limits;
mod live;
mod locks;
mod logs;
mod moving;
mod names;
mod permissions;
mod picture;
mod ports;
mod protocol;
mod proxies;
mod queries;
mod recovery;
mod registration;
mod reload;
mod renewal;
mod revert;
mod routes;
mod rtt;
mod saved;
mod scheduled_snapshots;
mod servers;
mod service_ca;
mod shapes;
mod signals;
mod snapshots;
mod store;
mod suggest;
mod support;
mod thirty;
mod tidy;
mod tls;
mod tutorial;
mod two_hosts;
mod txn;
mod ui;
mod upgrade;
mod watches;
mod web;
