//! End-to-end tests with real `quorate` processes, and checks of the code's form ([`tidy`]).
//!
//! All of them are one program, because each program takes long to link.
#![forbid(unsafe_code)]

mod access;
mod acme;
mod addresses;
mod bootstrap;
mod catalog;
mod certificates;
mod cli;
mod commands;
mod connections;
mod consul;
mod data_dir;
mod datacenters;
mod demo;
mod discover;
mod dns;
mod encryption;
mod envoy;
mod errors;
mod events;
mod history;
mod hostile;
mod identity;
mod keyring;
mod keys;
mod live;
mod locks;
mod logs;
mod names;
mod picture;
mod protocol;
mod proxies;
mod queries;
mod recovery;
mod reload;
mod renewal;
mod rtt;
mod saved;
mod servers;
mod shapes;
mod signals;
mod snapshots;
mod store;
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
