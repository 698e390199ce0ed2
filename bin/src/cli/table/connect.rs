//! The commands for who may connect to whom.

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
    switch("deny", "Refuse them."),
    switch("file", "The arguments are files with intentions in JSON."),
    many("meta", "key=value", "Keep this text with the intention. May be repeated."),
    switch("replace", "Replace an intention with the same names."),
];

const MATCH: &[Flag] = &[
    switch("destination", "The service is the one that others connect to. This is the default."),
    switch("source", "The service is the one that connects."),
];

const fn spec(
    name: &'static str,
    rule: Rule,
    operands: &'static str,
    about: &'static str,
    flags: &'static [&'static [Flag]],
) -> Spec {
    let operands = if operands.is_empty() { Operands::None } else { Operands::Any(operands) };
    Spec { name, action: Action::Ask(Ask::Intention(rule)), operands, about, flags }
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

const KIND: &[Flag] =
    &[one("kind", "kind", "service-intentions, service-defaults or proxy-defaults.")];
const NAME: &[Flag] = &[one("name", "name", "Its name.")];
const CAS: &[Flag] = &[
    switch("cas", "Change the entry only if it has the index of -modify-index."),
    one("modify-index", "index", "The ModifyIndex of the entry."),
];

const fn document(
    name: &'static str,
    what: Document,
    operands: Operands,
    about: &'static str,
    flags: &'static [&'static [Flag]],
) -> Spec {
    Spec { name, action: Action::Ask(Ask::Config(what)), operands, about, flags }
}

pub(super) const CONFIG_DELETE: Spec = document(
    "config delete",
    Document::Delete,
    Operands::None,
    "Delete a config entry",
    &[KIND, NAME, CAS, READ, CLIENT],
);
pub(super) const CONFIG_LIST: Spec = document(
    "config list",
    Document::List,
    Operands::None,
    "List the config entries of a kind",
    &[KIND, READ, CLIENT],
);
pub(super) const CONFIG_READ: Spec = document(
    "config read",
    Document::Read,
    Operands::None,
    "Show a config entry",
    &[KIND, NAME, READ, CLIENT],
);
pub(super) const CONFIG_WRITE: Spec = document(
    "config write",
    Document::Write,
    Operands::Any("<file|->"),
    "Write a config entry, such as all intentions for a service",
    &[CAS, READ, CLIENT],
);

const FILES: &[Flag] = &[
    one("out", "directory", "Where to write the files."),
    one("owner", "user[:group]", "Who owns them. Default: who runs this command."),
    one("reload", "command", "Run this in a shell after each new certificate."),
    one("password", "password", "Of the file for Java. Default 'changeit'."),
    switch("once", "Do not wait for the next certificate."),
];

pub(super) const ACME: Spec = Spec {
    name: "acme",
    action: Action::Ask(Ask::Acme),
    operands: Operands::None,
    about: "Show what programs such as Caddy and certbot need to get certificates",
    flags: &[CLIENT],
};
pub(super) const CERTIFICATE: Spec = Spec {
    name: "certificate",
    action: Action::Ask(Ask::Certificate),
    operands: Operands::Any("<service>"),
    about: "Keep the certificate of a service in files, and reload its program",
    flags: &[FILES, CLIENT],
};
pub(super) const AUTHORITY_SHOW: Spec = Spec {
    name: "connect ca get-config",
    action: Action::Ask(Ask::AuthorityShow),
    operands: Operands::None,
    about: "Show how certificates for services are signed",
    flags: &[READ, CLIENT],
};
pub(super) const AUTHORITY_CHANGE: Spec = Spec {
    name: "connect ca set-config",
    action: Action::Ask(Ask::AuthorityChange),
    operands: Operands::None,
    about: "Change how certificates for services are signed",
    flags: &[&[one("config-file", "file", "The new settings, in JSON.")], CLIENT],
};
const PROXY_FLAGS: &[Flag] = &[
    one("sidecar-for", "id", "The service for which this proxy is registered on the local agent."),
    one("proxy-id", "id", "The ID of this proxy on the local agent."),
    one(
        "service",
        "name",
        "The service whose certificate this proxy shows, without a registration.",
    ),
    one("service-addr", "address:port", "With -listen: where the service itself listens."),
    one(
        "listen",
        "address:port",
        "Where other services connect. For the whole host, the default is the address of the \
         agent and port 20999.",
    ),
    many(
        "upstream",
        "name:[address:]port",
        "With -service: connect programs on this port to another service. May be repeated.",
    ),
    switch("register", "With -listen: register this proxy as long as it runs."),
    one("register-id", "suffix", "With -register: the end of its ID."),
    switch(
        "virtual",
        "For the whole host: take the connections to NAME.virtual.consul. Default true.",
    ),
    many(
        "containers",
        "network",
        "For the whole host: a network of containers, beside those of Docker, Podman and Nomad. \
         May be repeated.",
    ),
    switch(
        "plain-text",
        "Connect without encryption to hosts that have no proxy, if everybody may connect to the \
         service.",
    ),
    switch(super::UNTIL_STDIN_ENDS, ""),
    one("log-level", "level", "trace, debug, info, warn or err. Default info."),
    switch("log-json", "Write each log line as a JSON object."),
];

pub(super) const PROXY: Spec = Spec {
    name: "connect proxy",
    action: Action::Proxy,
    operands: Operands::None,
    about: "Connect the services of this host with others, encrypted, or only one of them",
    flags: &[PROXY_FLAGS, CLIENT],
};
pub(super) const PREPARE: Spec = Spec {
    name: "connect prepare",
    action: Action::Prepare,
    operands: Operands::None,
    about: "As root, prepare this host for a proxy that answers NAME.virtual.consul",
    flags: &[&[
        one("user", "name", "Who runs the proxy."),
        switch("remove", "Take it back. A restart of the host does that, too."),
    ]],
};
pub(super) const CHECK: Spec = spec(
    "intention check",
    Rule::Check,
    "<source> <destination>",
    "Say whether a service may connect to another one",
    &[READ, CLIENT],
);
pub(super) const CREATE_SPEC: Spec = spec(
    "intention create",
    Rule::Create,
    "<source> <destination>",
    "Say that a service may connect to another one, or not",
    &[CREATE, READ, CLIENT],
);
pub(super) const DELETE: Spec = spec(
    "intention delete",
    Rule::Delete,
    "<source> <destination>",
    "Delete an intention, by its names or its ID",
    &[READ, CLIENT],
);
pub(super) const GET: Spec = spec(
    "intention get",
    Rule::Get,
    "<source> <destination>",
    "Show an intention, by its names or its ID",
    &[READ, CLIENT],
);
pub(super) const LIST: Spec =
    spec("intention list", Rule::List, "", "List all intentions", &[READ, CLIENT]);
pub(super) const MATCH_SPEC: Spec = spec(
    "intention match",
    Rule::Match,
    "<service>",
    "List the intentions that decide about a service",
    &[MATCH, READ, CLIENT],
);
pub(super) const SUGGEST: Spec = spec(
    "intention suggest",
    Rule::Suggest,
    "",
    "Show intentions that allow what proxies have seen, and forbid the rest",
    &[&[one("format", "format", "pretty or json. Default pretty.")], READ, CLIENT],
);
