//! The commands that create a cluster and add hosts.

use super::{
    Action, Ask,
    Operands::Any,
    Spec, ask,
    client::{FORMAT, IDENTITY, WAN},
    run,
};
use crate::flag::{Flag, many, one, switch};

/// The flags of `init`, and of `join` with an invitation.
pub(crate) const HOST: &[Flag] = &[
    one("node", "name", "Node name of the new host. Default: the host name."),
    one("bind", "address", "IP address of the new host for cluster traffic, if it has several."),
    one("advertise", "address", "Address at which others reach the new host, behind NAT."),
    one("config-dir", "dir", "Directory for the new host's settings. Default /etc/quorate.d."),
    one("data-dir", "dir", "Data directory of the new host. Default /var/lib/quorate."),
    switch("start", "Start the new host's agent and proxy with systemd. Default true."),
];

const INIT_FLAGS: &[Flag] = &[
    one("datacenter", "name", "Name of the datacenter. Default dc1."),
    one("restore", "file", "Continue the cluster of this snapshot, after the loss of all servers."),
    switch(
        "enforce",
        "Hold each host to its list of services, so that version 0.6 cannot join. Default true.",
    ),
];

/// The flags that find the files of a running agent.
const AGENT_DIRS: &[Flag] = &[
    one(
        "config-dir",
        "dir",
        "Directory from which the agent reads settings. Default /etc/quorate.d.",
    ),
    one("data-dir", "dir", "Data directory of the agent, if only a flag of the agent names it."),
];

const ADOPT_FLAGS: &[Flag] = &[
    switch("finish", "End the adoption, and lock out the hosts that have not joined."),
    switch("abort", "Undo the adoption on this server, unless all servers have joined."),
];

const REKEY_FLAGS: &[Flag] = &[
    switch("finish", "End the rekeying, and lock out the hosts that have not joined."),
    switch("list", "List the leaked secrets that you have to replace yourself."),
];

const HOSTS_FLAGS: &[Flag] = &[
    one("node", "name", "The host whose list of services -allow and -remove change."),
    many("allow", "service", "Add a service, or a prefix such as 'db-*'. May be repeated."),
    many("remove", "service", "Remove a service, or a prefix such as 'db-*'. May be repeated."),
    many("limit", "node", "Cut this client's list down to its running services. May be repeated."),
    switch("limit-all", "Cut the list of each live client down to its running services."),
    switch("enforce", "Hold each host to its list. With =false, stop that."),
    one("remove-datacenter", "name", "Remove another datacenter, and trust it no more."),
];

const INVITE_FLAGS: &[Flag] = &[
    switch("server", "Invite servers. A server gets all secrets of the cluster."),
    one("datacenter", "name", "Invite the first server of another datacenter with this name."),
    one("uses", "count", "Number of hosts that may join, or unlimited. Default 1."),
    one("ttl", "duration", "Time until the invitation expires, at most 8760h. Default 1h."),
    many(
        "service",
        "name",
        "Service that the hosts may announce, or '*'. May be repeated. Default: all for a new \
         host; a known one keeps its list.",
    ),
    many(
        "address",
        "address",
        "DNS name or address of servers. May be repeated. Default: those of the live servers.",
    ),
    switch("list", "List the invitations."),
    one("revoke", "id", "Revoke the invitation with this ID."),
    one("format", "format", "Output format: pretty, json or token. Default pretty."),
];

/// The flags of `join` on a host that is set up.
pub(crate) const REJOIN: &[Flag] = &[
    switch("rotate", "Replace the tokens of this host, and revoke the old ones."),
    switch("reset", "If this host's files do not fit, move them away and join as a new host."),
];

pub(super) const ROWS: &[Spec] = &[
    ask("adopt", Ask::Adopt, &[AGENT_DIRS, ADOPT_FLAGS]),
    ask("hosts", Ask::Hosts, &[FORMAT, HOSTS_FLAGS]),
    run("init", Action::Init, &[HOST, INIT_FLAGS, IDENTITY]),
    ask("invite", Ask::Invite, &[INVITE_FLAGS]),
    ask("join", Ask::Join, &[&[WAN], HOST, REJOIN]).takes(Any("<address...|invitation|@file|->")),
    ask("rekey", Ask::Rekey, &[AGENT_DIRS, REKEY_FLAGS]),
];
