//! Records who opens a connection to a virtual address.
//!
//! The kernel forgets the owner of a socket when it is closed, and a program can send and close
//! before the proxy accepts. So an eBPF filter (`tc`) on the loopback interface notes the user and
//! the control group of each SYN in a map. It changes no packet.

use std::{
    io,
    net::SocketAddrV4,
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::fs::chown,
    },
};

use nix::libc;

use super::{
    LOOPBACK, Owner,
    bpf::{Instruction, create_map, load_program, lookup, open, pin, pins},
    netlink::{REPLACE, attribute, bytes, change, nested},
};
use crate::types::NETWORK;

/// The capacity of the eBPF map that records who has opened each connection. It far exceeds the
/// proxy's accept queue, so an entry lasts until its connection is accepted.
const MAX_CONNECTIONS: u32 = 16_384;
/// The size of a map key in bytes: both IPv4 addresses and both ports, in packet order.
const KEY: usize = 12;
/// The size of a map value in bytes: the user ID and the cgroup ID, with 64 bits each.
const VALUE: usize = 16;

// From `linux/bpf.h`, `linux/pkt_sched.h` and `linux/pkt_cls.h`.
const MAP_TYPE_LRU_HASH: u32 = 9;
const PROG_TYPE_SCHED_CLS: u32 = 3;
const CLSACT: u32 = 0xffff_fff1;
const EGRESS: u32 = 0xffff_fff3;
const TCA_BPF_FD: u16 = 6;
const TCA_BPF_NAME: u16 = 7;
const TCA_BPF_FLAGS: u16 = 8;
const DIRECT_ACTION: u32 = 1;

/// The `tc` program. Its stack holds the map value at -56, the IP header at -40, and the TCP header
/// at -20. The addresses and ports are thus adjacent, and form the map key at -28.
#[rustfmt::skip]
fn program(map: &OwnedFd) -> [Instruction; 40] {
    const END: i16 = 38;
    [
        (0xbf, 6, 1, 0, 0),                   // r6 = the packet
        (0xb7, 2, 0, 0, 14),
        (0xbf, 3, 10, 0, 0),
        (0x07, 3, 0, 0, -40),
        (0xb7, 4, 0, 0, 20),
        (0x85, 0, 0, 0, 26),                  // skb_load_bytes: the IP header
        (0x55, 0, 0, END, 0),
        (0x71, 2, 10, -24, 0),
        (0x55, 2, 0, END, NETWORK.into()),    // not for a virtual address
        (0x71, 2, 10, -31, 0),
        (0x55, 2, 0, END, libc::IPPROTO_TCP), // not TCP
        (0x71, 2, 10, -40, 0),
        (0x57, 2, 0, 0, 0x0f),
        (0x67, 2, 0, 0, 2),
        (0x07, 2, 0, 0, 14),                  // r2 = the end of the IP options
        (0xbf, 1, 6, 0, 0),
        (0xbf, 3, 10, 0, 0),
        (0x07, 3, 0, 0, -20),
        (0xb7, 4, 0, 0, 14),
        (0x85, 0, 0, 0, 26),                  // skb_load_bytes: the TCP header
        (0x55, 0, 0, END, 0),
        (0x71, 2, 10, -7, 0),
        (0x57, 2, 0, 0, 0x12),
        (0x55, 2, 0, END, 0x02),              // not SYN without ACK
        (0xbf, 1, 6, 0, 0),
        (0x85, 0, 0, 0, 47),                  // get_socket_uid
        (0x7b, 10, 0, -56, 0),
        (0xbf, 1, 6, 0, 0),
        (0x85, 0, 0, 0, 79),                  // skb_cgroup_id
        (0x7b, 10, 0, -48, 0),
        (0x18, 1, 1, 0, map.as_raw_fd()),
        (0x00, 0, 0, 0, 0),
        (0xbf, 2, 10, 0, 0),
        (0x07, 2, 0, 0, -28),
        (0xbf, 3, 10, 0, 0),
        (0x07, 3, 0, 0, -56),
        (0xb7, 4, 0, 0, 0),
        (0x85, 0, 0, 0, 2),                   // map_update_elem(map, key, value, 0)
        (0xb7, 0, 0, 0, -1),                  // END: on to the next filter
        (0x95, 0, 0, 0, 0),
    ]
}

/// `struct tcmsg` for the loopback interface, and the kind of the queue or filter.
fn head(handle: u32, parent: u32, info: u32, kind: &[u8]) -> Vec<u8> {
    let fields = [0, LOOPBACK, handle, parent, info].map(u32::to_ne_bytes).concat();
    [fields, attribute(libc::TCA_KIND, kind)].concat()
}

/// The header that identifies quorate's IPv4 filter. It uses [`NETWORK`] as its `tc` priority.
fn filter() -> Vec<u8> {
    let protocol = (libc::ETH_P_IP as u16).to_be();
    head(1, EGRESS, u32::from(NETWORK) << 16 | u32::from(protocol), b"bpf\0")
}

/// Adds or replaces the `tc` filter that records who opens each connection. Besides root, `user`
/// may read the eBPF map with those records.
pub(super) fn add(user: u32) -> io::Result<()> {
    let file = pins()?.openers;
    let map = open(&file).or_else(|_| {
        let map = create_map(MAP_TYPE_LRU_HASH, KEY, VALUE, MAX_CONNECTIONS)?;
        pin(&map, &file).map(|()| map)
    })?;
    chown(&file, Some(user), None)?;
    let program = load_program(PROG_TYPE_SCHED_CLS, 0, &program(&map))?;
    let queue = head(0xffff_0000, CLSACT, 0, b"clsact\0");
    change(libc::RTM_NEWQDISC, libc::NLM_F_ACK | libc::NLM_F_CREATE, &[queue], &[])?;
    let options = [
        attribute(TCA_BPF_FD, &program.as_raw_fd().to_ne_bytes()),
        attribute(TCA_BPF_NAME, b"quorate\0"),
        attribute(TCA_BPF_FLAGS, &DIRECT_ACTION.to_ne_bytes()),
    ];
    change(libc::RTM_NEWTFILTER, REPLACE, &[filter(), nested(libc::TCA_OPTIONS, &options)], &[])
}

/// Removes the filter. The qdisc stays, because other programs may have filters on it.
pub(super) fn remove() -> io::Result<()> {
    change(libc::RTM_DELTFILTER, libc::NLM_F_ACK, &[filter()], &[])
}

/// Looks up the user and cgroup that opened a connection to a virtual address. This works even if
/// the client has already closed its socket.
pub fn opener(from: SocketAddrV4, to: SocketAddrV4) -> Option<Owner> {
    let file = pins().ok()?.openers;
    let ports = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
    let key = [&from.ip().octets()[..], &to.ip().octets(), &ports].concat();
    let mut value = [0; VALUE];
    // SAFETY: key and value have the sizes with which the map was created.
    unsafe { lookup(&open(&file).ok()?, &key, &mut value) }.ok()?;
    let user = bytes(&value, 0).map(u32::from_ne_bytes);
    Some(Owner { user, group: u64::from_ne_bytes(bytes(&value, 8)?) })
}
