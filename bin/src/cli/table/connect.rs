//! The commands for the service mesh: intentions, config entries, the CA and proxies.

use super::{
    Action, Ask, Operands, Spec,
    client::{CLIENT, READ},
};
use crate::flag::{Flag, many, one, switch};

/// What a command does with intentions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// Say whether a service may connect to another one.
    Check,
    /// Create some.
    Create,
    /// Delete one.
    Delete,
    /// Show one.
    Get,
    /// List all.
    List,
    /// List those about a service.
    Match,
    /// Show rules for what proxies have seen.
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

const fn spec(
    name: &'static str,
    rule: Rule,
    operands: &'static str,
    flags: &'static [&'static [Flag]],
) -> Spec {
    let operands = if operands.is_empty() { Operands::None } else { Operands::Any(operands) };
    Spec { name, action: Action::Ask(Ask::Intention(rule)), operands, flags }
}

/// What a command does with config entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Document {
    /// Delete one.
    Delete,
    /// List the names of a kind.
    List,
    /// Show one.
    Read,
    /// Create or change one.
    Write,
}

const KIND: &[Flag] = &[one(
    "kind",
    "kind",
    "Kind of config entry: service-intentions, service-defaults or proxy-defaults.",
)];
const NAME: &[Flag] = &[one("name", "name", "Name of the config entry.")];
const CAS: &[Flag] = &[
    switch("cas", "Check-and-set: only if the entry's ModifyIndex is -modify-index."),
    one("modify-index", "index", "The ModifyIndex of the entry, for -cas."),
];

const fn document(
    name: &'static str,
    what: Document,
    operands: Operands,
    flags: &'static [&'static [Flag]],
) -> Spec {
    Spec { name, action: Action::Ask(Ask::Config(what)), operands, flags }
}

pub(super) const CONFIG_DELETE: Spec =
    document("config delete", Document::Delete, Operands::None, &[KIND, NAME, CAS, READ, CLIENT]);
pub(super) const CONFIG_LIST: Spec =
    document("config list", Document::List, Operands::None, &[KIND, READ, CLIENT]);
pub(super) const CONFIG_READ: Spec =
    document("config read", Document::Read, Operands::None, &[KIND, NAME, READ, CLIENT]);
pub(super) const CONFIG_WRITE: Spec =
    document("config write", Document::Write, Operands::Any("<file|->"), &[CAS, READ, CLIENT]);

const FILES: &[Flag] = &[
    one("out", "directory", "Directory for the certificate, private key and CA files."),
    one("owner", "user[:group]", "Owner of the files. Default: the current user."),
    one("reload", "command", "Shell command to run after each new certificate."),
    one("password", "password", "Password of the PKCS#12 keystore. Default 'changeit'."),
    switch("once", "Write the files once and exit, without renewal."),
];

pub(super) const ACME: Spec = Spec {
    name: "acme",
    action: Action::Ask(Ask::Acme),
    operands: Operands::None,
    flags: &[CLIENT],
};
pub(super) const CERTIFICATE: Spec = Spec {
    name: "certificate",
    action: Action::Ask(Ask::Certificate),
    operands: Operands::Any("<service>"),
    flags: &[FILES, CLIENT],
};
pub(super) const CA_SHOW: Spec = Spec {
    name: "connect ca get-config",
    action: Action::Ask(Ask::CaShow),
    operands: Operands::None,
    flags: &[READ, CLIENT],
};
pub(super) const CA_CHANGE: Spec = Spec {
    name: "connect ca set-config",
    action: Action::Ask(Ask::CaChange),
    operands: Operands::None,
    flags: &[
        &[
            one("config-file", "file", "The new CA configuration, in JSON."),
            one("private-key", "file", "The private key of your own CA: PEM, DER or PKCS#12."),
            one("root-cert", "file", "Its certificates, if they are not in the same file."),
            one("password-file", "file", "The password of a PKCS#12 file."),
        ],
        CLIENT,
    ],
};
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
    one("log-level", "level", "Log level: trace, debug, info, warn or err. Default info."),
    switch("log-json", "Write each log line as a JSON object."),
];

pub(super) const PROXY: Spec = Spec {
    name: "connect proxy",
    action: Action::Proxy,
    operands: Operands::None,
    flags: &[PROXY_FLAGS, CLIENT],
};
pub(super) const PREPARE: Spec = Spec {
    name: "connect prepare",
    action: Action::Prepare,
    operands: Operands::None,
    flags: &[&[
        one("user", "name", "User that runs the proxy."),
        switch("remove", "Undo the setup. A reboot undoes it, too."),
    ]],
};
pub(super) const CHECK: Spec =
    spec("intention check", Rule::Check, "<source> <destination>", &[READ, CLIENT]);
pub(super) const CREATE_SPEC: Spec =
    spec("intention create", Rule::Create, "<source> <destination>", &[CREATE, READ, CLIENT]);
pub(super) const DELETE: Spec =
    spec("intention delete", Rule::Delete, "<source> <destination>", &[READ, CLIENT]);
pub(super) const GET: Spec =
    spec("intention get", Rule::Get, "<source> <destination>", &[READ, CLIENT]);
pub(super) const LIST: Spec = spec("intention list", Rule::List, "", &[READ, CLIENT]);
pub(super) const MATCH_SPEC: Spec =
    spec("intention match", Rule::Match, "<service>", &[MATCH, READ, CLIENT]);
pub(super) const SUGGEST: Spec = spec(
    "intention suggest",
    Rule::Suggest,
    "",
    &[&[one("format", "format", "Output format: pretty or json. Default pretty.")], READ, CLIENT],
);
