//! The commands for the service mesh: intentions, config entries, the CA and proxies.

use super::{
    Action, Ask,
    Operands::{self, Any},
    Spec, ask,
    client::{FORMAT, READ},
    run,
};
use crate::flag::{Flag, many, one, switch};

/// What a command does with intentions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IntentionCommand {
    /// Say whether a service may connect to another one.
    Check,
    Create,
    Delete,
    Get,
    List,
    /// List the intentions that match a service.
    Match,
    /// Suggest intentions for the connections that proxies have seen.
    Suggest,
}

const CREATE: &[Flag] = &[
    switch("allow", "Allow the connections. This is the default."),
    switch("deny", "Deny the connections."),
    switch("file", "The arguments are files with intentions in JSON."),
    many("meta", "key=value", "Metadata of the intention. May be repeated."),
    switch("replace", "Replace an intention with the same source and destination."),
];

const MATCH: &[Flag] = &[
    switch("destination", "Match intentions by destination. This is the default."),
    switch("source", "Match intentions by source."),
];

/// What a command does with config entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConfigCommand {
    Delete,
    List,
    Read,
    Write,
}

const KIND: &[Flag] = &[one(
    "kind",
    "kind",
    "Kind of config entry: service-intentions, service-defaults or proxy-defaults.",
)];
const NAME: &[Flag] = &[one("name", "name", "Name of the config entry.")];
const FILENAME: &[Flag] =
    &[one("filename", "file", "File with the config entry, instead of -kind and -name.")];
const FILTER: &[Flag] =
    &[one("filter", "expression", "Filter expression, such as 'Protocol == http'.")];
const CAS: &[Flag] = &[
    switch("cas", "Check-and-set: only if the entry's ModifyIndex is -modify-index."),
    one("modify-index", "index", "The ModifyIndex of the entry, for -cas."),
];

const FILES: &[Flag] = &[
    one("out", "directory", "Directory for the certificate, private key and CA files."),
    one("owner", "user[:group]", "Owner of the files. Default: the current user."),
    one("reload", "command", "Shell command to run after each new certificate."),
    one("password", "password", "Password of the PKCS#12 keystore. Default 'changeit'."),
    switch("once", "Write the files once and exit, without renewal."),
];

const PROXY_FLAGS: &[Flag] = &[
    one("sidecar-for", "id", "Run as the registered sidecar proxy of this service instance."),
    one("proxy-id", "id", "Service ID of this proxy on the local agent."),
    one("service", "name", "Service whose mTLS identity the proxy uses. It needs no registration."),
    one("service-addr", "address:port", "With -listen: address of the local service."),
    one(
        "listen",
        "address:port",
        "Address for inbound mTLS connections. The host proxy's default is the agent's address \
         and port 20999.",
    ),
    many(
        "upstream",
        "name:[address:]port",
        "With -service: an upstream service and its local port. May be repeated.",
    ),
    switch("register", "With -listen: register this proxy while it runs."),
    one("register-id", "suffix", "With -register: suffix of the proxy's service ID."),
    switch(
        "virtual",
        "Host proxy: accept connections to virtual IPs (NAME.virtual.consul). Default true.",
    ),
    many(
        "containers",
        "network",
        "Host proxy: a container network, in addition to those of Docker, Podman and Nomad. May \
         be repeated.",
    ),
    switch(
        "plain-text",
        "Connect without mTLS to hosts that have no proxy, if intentions allow every source.",
    ),
    switch(super::UNTIL_STDIN_ENDS, ""),
    one(super::VIRTUAL_STATUS_FILE, "file", ""),
    one("log-level", "level", "Log level: trace, debug, info, warn or err. Default info."),
    switch("log-json", "Write each log line as a JSON object."),
];

const CA_FLAGS: &[Flag] = &[
    one("config-file", "file", "The new CA configuration, in JSON."),
    one("private-key", "file", "The private key of your own CA: PEM, DER or PKCS#12."),
    one(
        "root-cert",
        "file",
        "The certificates of your own CA, if they are not in the file of -private-key.",
    ),
    one("password-file", "file", "The password of a PKCS#12 file."),
];

const PREPARE: &[Flag] = &[
    one("user", "name", "User that runs the proxy."),
    switch("remove", "Remove the virtual addresses from this host. A reboot removes them, too."),
    switch(
        "keep-rules",
        "Keep running on a prepared host, and restore the nftables rules whenever a firewall has \
         deleted them. A proxy that runs as root does that itself.",
    ),
];

const PAIR: Operands = Any("<source> <destination>");

pub(super) const ROWS: &[Spec] = &[
    ask("acme", Ask::Acme, &[]),
    ask("certificate", Ask::Certificate, &[FILES]).takes(Any("<service>")),
    ask("config delete", Ask::Config(ConfigCommand::Delete), &[KIND, NAME, FILENAME, CAS, READ]),
    ask("config list", Ask::Config(ConfigCommand::List), &[KIND, FILTER, READ]),
    ask("config read", Ask::Config(ConfigCommand::Read), &[KIND, NAME, READ]),
    ask("config write", Ask::Config(ConfigCommand::Write), &[CAS, READ]).takes(Any("<file|->")),
    ask("connect ca get-config", Ask::CaShow, &[READ]),
    ask("connect ca set-config", Ask::CaChange, &[CA_FLAGS]),
    run("connect prepare", Action::Prepare, &[PREPARE]),
    run("connect proxy", Action::Proxy, &[PROXY_FLAGS]),
    ask("intention check", Ask::Intention(IntentionCommand::Check), &[READ]).takes(PAIR),
    ask("intention create", Ask::Intention(IntentionCommand::Create), &[CREATE, READ]).takes(PAIR),
    ask("intention delete", Ask::Intention(IntentionCommand::Delete), &[READ]).takes(PAIR),
    ask("intention get", Ask::Intention(IntentionCommand::Get), &[READ]).takes(PAIR),
    ask("intention list", Ask::Intention(IntentionCommand::List), &[READ]),
    ask("intention match", Ask::Intention(IntentionCommand::Match), &[MATCH, READ])
        .takes(Any("<service>")),
    ask("intention suggest", Ask::Intention(IntentionCommand::Suggest), &[FORMAT, READ]),
];
