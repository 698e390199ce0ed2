//! The nftables tables `ip quorate` and `ip6 quorate`.
//!
//! Docker and CNI publish a port with DNAT for every local address, and virtual addresses are
//! local. Only the first NAT rule that matches a connection counts, so quorate adds an earlier rule
//! that translates each virtual address to itself. Another rule lets only the proxy and root send
//! from the source addresses that identify calling services.
//!
//! The numbers are those of `linux/netfilter/nf_tables.h`.

use std::{cell::RefCell, io};

use nix::libc;
use rustix::net::netlink::NETFILTER;

use super::{
    SOURCES_V6,
    netlink::{ThreadSocket, ask, ask_kept, attribute, find, message, nested, open},
};
use crate::types::NETWORK;

const NAME: &str = "quorate";
const SUBSYSTEM: u8 = 10;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const NEW_TABLE: u8 = 0;
const DELETE_TABLE: u8 = 2;
const NEW_CHAIN: u8 = 3;
const GET_CHAIN: u8 = 4;
const NEW_RULE: u8 = 6;
const IPV4: u8 = 2;
const IPV6: u8 = 10;
const PREROUTING: u32 = 0;
const OUTPUT: u32 = 3;
/// The earliest priority that NAT may have. Container engines use -100.
const PRIORITY: i32 = -199;
const REGISTER: u32 = 1;
/// The attribute of a chain that counts its rules.
const CHAIN_USE: u16 = 6;

/// The kind of a message, and its attributes.
type Command = (u8, Vec<Vec<u8>>);

fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, &[value.as_bytes(), &[0]].concat())
}

fn expression(name: &str, data: &[Vec<u8>]) -> Vec<u8> {
    nested(1, &[text(1, name), nested(2, data)])
}

/// An expression that loads `length` bytes of the IP header into the register.
fn load(offset: u32, length: usize) -> Vec<u8> {
    let data = [number(1, REGISTER), number(2, 1), number(3, offset), number(4, length as u32)];
    expression("payload", &data)
}

/// An expression that continues the rule only if the register equals `value`, or if it differs when
/// `is_equal` is false.
fn compare(is_equal: bool, value: &[u8]) -> Vec<u8> {
    let operator = number(2, (!is_equal).into());
    expression("cmp", &[number(1, REGISTER), operator, nested(3, &[attribute(1, value)])])
}

/// A base chain with one rule.
fn chain(name: &str, kind: &str, hook: u32, rule: &[Vec<u8>]) -> [Command; 2] {
    let hook = nested(4, &[number(1, hook), number(2, PRIORITY.cast_unsigned())]);
    [
        (NEW_CHAIN, vec![text(1, NAME), text(3, name), hook, text(7, kind)]),
        (NEW_RULE, vec![text(1, NAME), text(2, name), nested(4, rule)]),
    ]
}

/// A chain that lets only root and `user` send from addresses with `prefix`:
/// `saddr PREFIX meta skuid != 0 meta skuid != USER drop`
fn reserve_sources(offset: u32, prefix: &[u8], user: u32) -> [Command; 2] {
    let verdict_drop = nested(2, &[nested(2, &[number(1, 0)])]);
    let rule = [
        load(offset, prefix.len()),
        compare(true, prefix),
        expression("meta", &[number(1, REGISTER), number(2, 10)]),
        compare(false, &0_u32.to_ne_bytes()),
        compare(false, &user.to_ne_bytes()),
        expression("immediate", &[number(1, 0), verdict_drop]),
    ];
    chain("sources", "filter", OUTPUT, &rule)
}

/// Replaces the table of a family in one transaction. Without chains, it is removed.
fn replace(family: u8, chains: &[[Command; 2]]) -> io::Result<()> {
    let table = |kind| (kind, vec![text(1, NAME)]);
    // Create the table first, because deleting one that does not exist would fail.
    let mut commands = vec![table(NEW_TABLE), table(DELETE_TABLE)];
    if !chains.is_empty() {
        commands.push(table(NEW_TABLE));
    }
    commands.extend(chains.iter().flatten().cloned());
    let edge = |kind| message(kind, 0, &[0, 0, 0, SUBSYSTEM]);
    let mut batch = edge(BATCH_BEGIN);
    for (n, (kind, attributes)) in (1..).zip(&commands) {
        // Only the last command asks for an ack, so the first reply is an error or confirms all.
        let ack = if n == commands.len() { libc::NLM_F_ACK } else { 0 };
        let create = if *kind == DELETE_TABLE { 0 } else { libc::NLM_F_CREATE };
        let content = [vec![family, 0, 0, 0], attributes.concat()].concat();
        batch.extend(message(u16::from_be_bytes([SUBSYSTEM, *kind]), ack | create, &content));
    }
    batch.extend(edge(BATCH_END));
    ask(&open(Some(NETFILTER))?, &batch).map(drop)
}

/// Adds the table for IPv4. `user` is the proxy's user ID.
pub(super) fn add_v4(user: u32) -> io::Result<()> {
    // Translate each virtual address to itself: `ip daddr 240.0.0.0/8 dnat to ip daddr`
    let dnat = expression("nat", &[number(1, 1), number(2, IPV4.into()), number(3, REGISTER)]);
    let rule = [load(16, 1), compare(true, &[NETWORK]), load(16, 4), dnat];
    let chains = [
        chain("prerouting", "nat", PREROUTING, &rule),
        chain("output", "nat", OUTPUT, &rule),
        reserve_sources(12, &[NETWORK], user),
    ];
    replace(IPV4, &chains)
}

/// Adds the table for IPv6, which only reserves the source addresses for the proxy's `user`.
pub(super) fn add_v6(user: u32) -> io::Result<()> {
    replace(IPV6, &[reserve_sources(8, &SOURCES_V6.octets()[..12], user)])
}

/// Whether each of these chains exists and has a rule.
fn has_rules(family: u8, chains: &[&str]) -> bool {
    thread_local!(static SOCKET: ThreadSocket = const { RefCell::new(None) });
    chains.iter().all(|name| {
        let content = [vec![family, 0, 0, 0], text(1, NAME), text(3, name)].concat();
        let request = message(u16::from_be_bytes([SUBSYSTEM, GET_CHAIN]), 0, &content);
        let Ok(chain) = ask_kept(&SOCKET, Some(NETFILTER), &request) else { return false };
        find(&chain, 4, CHAIN_USE).map_or(0, u32::from_be_bytes) > 0
    })
}

/// Whether the rules of [`add_v4`] are in place.
pub(super) fn has_v4() -> bool {
    has_rules(IPV4, &["prerouting", "output", "sources"])
}

/// Whether the rule of [`add_v6`] is in place.
pub(super) fn has_v6() -> bool {
    has_rules(IPV6, &["sources"])
}

/// Removes the IPv4 and IPv6 tables.
pub(super) fn remove() -> io::Result<()> {
    replace(IPV4, &[]).and(replace(IPV6, &[]))
}
