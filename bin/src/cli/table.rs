//! The table of commands and flags. The parser, the help and the completions read it.

pub(crate) mod access;
mod client;
mod connect;
mod envoy;
pub(crate) mod migrate;
mod services;
pub(crate) mod setup;

pub(crate) use connect::{Document, Rule};

use crate::{
    config::keys,
    flag::{Flag, many, switch},
};
use access::Acl;
use client::{
    AUTOPILOT, CA, CATALOG_NODES, CATALOG_SERVICES, CERTIFICATE, CLIENT, CONFIG_FORMAT, DEMO,
    DOCTOR, EVENT, HISTORY, KEYRING, KV_DELETE, KV_GET, KV_IMPORT, KV_PUT, LOCK, MAINT, MEMBERS,
    MONITOR, PRUNE, READ, RECOVER, REMOVE_PEER, TRANSFER, VALIDATE, VERSION, WAN, WATCH, WHY,
};

/// The arguments that a command takes after its flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operands {
    /// None.
    None,
    /// Any number. The text describes them in the usage line.
    Any(&'static str),
    /// Any number. They can begin with dashes, except for the first one: they are the arguments of
    /// a program, or data.
    Verbatim(&'static str),
}

/// What a command does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Run an agent.
    Agent,
    /// Print completions of a shell.
    Completion,
    /// Start a cluster on this machine.
    Demo,
    /// Create a cluster.
    Init,
    /// Create an encryption key.
    Keygen,
    /// Print the manual page.
    Man,
    /// Show what a snapshot contains.
    SnapshotInspect,
    /// Check configuration files.
    Validate,
    /// Run a proxy for a service.
    Proxy,
    /// Prepare the host for it.
    Prepare,
    /// Print the version.
    Version,
    /// Make the certificate of a CA.
    CreateCa,
    /// Make a certificate for an agent or a command.
    CreateCertificate,
    /// Ask an agent.
    Ask(Ask),
}

/// What a command asks an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ask {
    /// Tokens, policies and roles.
    Acl(Acl),
    /// Show how programs get certificates.
    Acme,
    /// Show how servers replace each other.
    AutopilotShow,
    /// Change it.
    AutopilotChange,
    /// List the datacenters.
    CatalogDatacenters,
    /// List the nodes.
    CatalogNodes,
    /// List the services.
    CatalogServices,
    /// Remove services from the agent.
    Deregister,
    /// Start Envoy.
    Envoy,
    /// Send an event to all members.
    Event,
    /// Mark a failed member as left.
    ForceLeave,
    /// Show what has changed.
    History,
    /// Show the agent's internal state.
    Info,
    /// Work with config entries.
    Config(Document),
    /// Keep the certificate of a service in files.
    Certificate,
    /// Show how certificates for services are signed.
    CaShow,
    /// Change it.
    CaChange,
    /// Who may connect to whom.
    Intention(Rule),
    /// Create, list or revoke invitations.
    Invite,
    /// Join a cluster.
    Join,
    /// List or change the cluster's encryption keys.
    Keyring,
    /// Delete keys.
    KvDelete,
    /// Print keys and values as JSON.
    KvExport,
    /// Read keys.
    KvGet,
    /// Write the keys of an export.
    KvImport,
    /// Write a key.
    KvPut,
    /// Leave the cluster.
    Leave,
    /// Run a program while it holds a lock.
    Lock,
    /// Show or change the maintenance mode.
    Maint,
    /// List the members.
    Members,
    /// Migrate a running Consul cluster.
    Migrate(migrate::Step),
    /// Show the agent's log.
    Monitor,
    /// Show the state of the bootstrap quorum.
    Operator,
    /// List the servers that keep the data.
    RaftPeers,
    /// Continue after the loss of a majority.
    RaftRecover,
    /// Remove a server.
    RaftRemove,
    /// Let another server lead.
    RaftTransfer,
    /// Register services with the agent.
    Register,
    /// Reload the agent's configuration.
    Reload,
    /// Estimate a round-trip time.
    Rtt,
    /// Replace all data with a snapshot.
    SnapshotRestore,
    /// Save a snapshot.
    SnapshotSave,
    /// Print definitions for what listens on this host.
    Suggest,
    /// Wait for changes.
    Watch,
    /// Explain why a service is not in DNS.
    Why,
    /// Find faults and unsafe settings.
    Doctor,
}

/// One command. Its summary and examples are in `topics.txt`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Spec {
    /// The name on the command line, in one or several words.
    pub(crate) name: &'static str,
    /// The action that it runs.
    pub(crate) action: Action,
    /// The arguments after the flags.
    pub(crate) operands: Operands,
    /// The flags in groups, in the order of the help. Those for settings of `agent` are in the
    /// table of settings.
    flags: &'static [&'static [Flag]],
}

impl Spec {
    pub(crate) fn flags(&self) -> impl Iterator<Item = &'static Flag> + use<> {
        let is_agent = self.action == Action::Agent;
        let settings = keys::flags().filter(move |_| is_agent).map(|(_, flag)| flag);
        self.flags.iter().flat_map(|group| group.iter()).chain(settings)
    }

    pub(crate) fn flag(&self, name: &str) -> Option<&'static Flag> {
        self.flags().find(|f| f.name == name)
    }
}

/// Hidden flag: the agent exits when its standard input is closed. `demo` uses it.
pub(crate) const UNTIL_STDIN_ENDS: &str = "until-stdin-ends";

/// The flags of `agent` that are no settings.
const AGENT: &[Flag] = &[
    switch("dev", "Development mode: a single in-memory server on the loopback address."),
    many("config-file", "file", "Configuration file: *.json or *.hcl. May be repeated."),
    many(
        "config-dir",
        "dir",
        "Directory with configuration files. Its *.json and *.hcl files are read in alphabetical \
         order. May be repeated.",
    ),
    CONFIG_FORMAT,
    many("hcl", "text", "Configuration in HCL. It overrides files and flags. May be repeated."),
    switch(UNTIL_STDIN_ENDS, ""),
];

/// All commands, in alphabetical order.
pub(crate) const COMMANDS: &[Spec] = &[
    access::METHOD_CREATE,
    access::METHOD_DELETE,
    access::METHOD_LIST,
    access::METHOD_READ,
    access::METHOD_UPDATE,
    access::RULE_CREATE,
    access::RULE_DELETE,
    access::RULE_LIST,
    access::RULE_READ,
    access::RULE_UPDATE,
    access::BOOTSTRAP,
    access::POLICY_CREATE,
    access::POLICY_DELETE,
    access::POLICY_LIST,
    access::POLICY_READ,
    access::POLICY_UPDATE,
    access::ROLE_CREATE,
    access::ROLE_DELETE,
    access::ROLE_LIST,
    access::ROLE_READ,
    access::ROLE_UPDATE,
    access::SET_AGENT_TOKEN,
    access::SUGGEST,
    access::TOKEN_CLONE,
    access::TOKEN_CREATE,
    access::TOKEN_DELETE,
    access::TOKEN_LIST,
    access::TOKEN_READ,
    access::TOKEN_UPDATE,
    access::TRANSLATE_RULES,
    connect::ACME,
    Spec { name: "agent", action: Action::Agent, operands: Operands::None, flags: &[AGENT] },
    Spec {
        name: "catalog datacenters",
        action: Action::Ask(Ask::CatalogDatacenters),
        operands: Operands::None,
        flags: &[READ, CLIENT],
    },
    Spec {
        name: "catalog nodes",
        action: Action::Ask(Ask::CatalogNodes),
        operands: Operands::None,
        flags: &[CATALOG_NODES, READ, CLIENT],
    },
    Spec {
        name: "catalog services",
        action: Action::Ask(Ask::CatalogServices),
        operands: Operands::None,
        flags: &[CATALOG_SERVICES, READ, CLIENT],
    },
    connect::CERTIFICATE,
    Spec {
        name: "completion",
        action: Action::Completion,
        operands: Operands::Verbatim("<bash|zsh|fish>"),
        flags: &[],
    },
    connect::CONFIG_DELETE,
    connect::CONFIG_LIST,
    connect::CONFIG_READ,
    connect::CONFIG_WRITE,
    connect::CA_SHOW,
    connect::CA_CHANGE,
    envoy::ENVOY,
    connect::PREPARE,
    connect::PROXY,
    Spec { name: "demo", action: Action::Demo, operands: Operands::None, flags: &[DEMO] },
    Spec {
        name: "doctor",
        action: Action::Ask(Ask::Doctor),
        operands: Operands::None,
        flags: &[DOCTOR, READ, CLIENT],
    },
    Spec {
        name: "event",
        action: Action::Ask(Ask::Event),
        operands: Operands::Any("[payload]"),
        flags: &[EVENT, CLIENT],
    },
    Spec {
        name: "force-leave",
        action: Action::Ask(Ask::ForceLeave),
        operands: Operands::Any("<name>"),
        flags: &[PRUNE, CLIENT],
    },
    Spec {
        name: "history",
        action: Action::Ask(Ask::History),
        operands: Operands::Any("[service]"),
        flags: &[HISTORY, READ, CLIENT],
    },
    Spec {
        name: "info",
        action: Action::Ask(Ask::Info),
        operands: Operands::None,
        flags: &[CLIENT],
    },
    setup::INIT,
    connect::CHECK,
    connect::CREATE_SPEC,
    connect::DELETE,
    connect::GET,
    connect::LIST,
    connect::MATCH_SPEC,
    connect::SUGGEST,
    setup::INVITE,
    setup::JOIN,
    Spec { name: "keygen", action: Action::Keygen, operands: Operands::None, flags: &[] },
    Spec {
        name: "keyring",
        action: Action::Ask(Ask::Keyring),
        operands: Operands::None,
        flags: &[KEYRING, CLIENT],
    },
    Spec {
        name: "kv delete",
        action: Action::Ask(Ask::KvDelete),
        operands: Operands::Any("<key>"),
        flags: &[KV_DELETE, READ, CLIENT],
    },
    Spec {
        name: "kv export",
        action: Action::Ask(Ask::KvExport),
        operands: Operands::Any("[prefix]"),
        flags: &[READ, CLIENT],
    },
    Spec {
        name: "kv get",
        action: Action::Ask(Ask::KvGet),
        operands: Operands::Any("[key]"),
        flags: &[KV_GET, READ, CLIENT],
    },
    Spec {
        name: "kv import",
        action: Action::Ask(Ask::KvImport),
        operands: Operands::Verbatim("<json|@file|->"),
        flags: &[KV_IMPORT, READ, CLIENT],
    },
    Spec {
        name: "kv put",
        action: Action::Ask(Ask::KvPut),
        operands: Operands::Verbatim("<key> [data|@file|-]"),
        flags: &[KV_PUT, READ, CLIENT],
    },
    Spec {
        name: "leave",
        action: Action::Ask(Ask::Leave),
        operands: Operands::None,
        flags: &[CLIENT],
    },
    Spec {
        name: "lock",
        action: Action::Ask(Ask::Lock),
        operands: Operands::Verbatim("<prefix> <program...>"),
        flags: &[LOCK, READ, CLIENT],
    },
    access::LOG_IN,
    access::LOG_OUT,
    Spec {
        name: "maint",
        action: Action::Ask(Ask::Maint),
        operands: Operands::None,
        flags: &[MAINT, CLIENT],
    },
    Spec { name: "man", action: Action::Man, operands: Operands::None, flags: &[] },
    Spec {
        name: "members",
        action: Action::Ask(Ask::Members),
        operands: Operands::None,
        flags: &[MEMBERS, CLIENT],
    },
    migrate::FINISH,
    migrate::HOST,
    migrate::START,
    migrate::STATUS,
    Spec {
        name: "monitor",
        action: Action::Ask(Ask::Monitor),
        operands: Operands::None,
        flags: &[MONITOR, CLIENT],
    },
    Spec {
        name: "operator autopilot get-config",
        action: Action::Ask(Ask::AutopilotShow),
        operands: Operands::None,
        flags: &[READ, CLIENT],
    },
    Spec {
        name: "operator autopilot set-config",
        action: Action::Ask(Ask::AutopilotChange),
        operands: Operands::None,
        flags: &[AUTOPILOT, READ, CLIENT],
    },
    Spec {
        name: "operator bootstrap status",
        action: Action::Ask(Ask::Operator),
        operands: Operands::None,
        flags: &[CLIENT],
    },
    Spec {
        name: "operator raft list-peers",
        action: Action::Ask(Ask::RaftPeers),
        operands: Operands::None,
        flags: &[READ, CLIENT],
    },
    Spec {
        name: "operator raft recover",
        action: Action::Ask(Ask::RaftRecover),
        operands: Operands::None,
        flags: &[RECOVER, CLIENT],
    },
    Spec {
        name: "operator raft remove-peer",
        action: Action::Ask(Ask::RaftRemove),
        operands: Operands::None,
        flags: &[REMOVE_PEER, READ, CLIENT],
    },
    Spec {
        name: "operator raft transfer-leader",
        action: Action::Ask(Ask::RaftTransfer),
        operands: Operands::None,
        flags: &[TRANSFER, READ, CLIENT],
    },
    Spec {
        name: "reload",
        action: Action::Ask(Ask::Reload),
        operands: Operands::None,
        flags: &[CLIENT],
    },
    Spec {
        name: "rtt",
        action: Action::Ask(Ask::Rtt),
        operands: Operands::Any("<node1> [node2]"),
        flags: &[&[WAN], CLIENT],
    },
    services::DEREGISTER,
    services::REGISTER,
    services::SUGGEST,
    Spec {
        name: "snapshot inspect",
        action: Action::SnapshotInspect,
        operands: Operands::Any("<file>"),
        flags: &[],
    },
    Spec {
        name: "snapshot restore",
        action: Action::Ask(Ask::SnapshotRestore),
        operands: Operands::Any("<file>"),
        flags: &[
            &[switch("bootstrap", "Restore onto new servers with ACLs that have no token yet.")],
            READ,
            CLIENT,
        ],
    },
    Spec {
        name: "snapshot save",
        action: Action::Ask(Ask::SnapshotSave),
        operands: Operands::Any("<file>"),
        flags: &[READ, CLIENT],
    },
    Spec {
        name: "tls ca create",
        action: Action::CreateCa,
        operands: Operands::None,
        flags: &[CA],
    },
    Spec {
        name: "tls cert create",
        action: Action::CreateCertificate,
        operands: Operands::None,
        flags: &[CERTIFICATE],
    },
    Spec {
        name: "validate",
        action: Action::Validate,
        operands: Operands::Any("<path...>"),
        flags: &[VALIDATE],
    },
    Spec { name: "version", action: Action::Version, operands: Operands::None, flags: &[VERSION] },
    Spec {
        name: "watch",
        action: Action::Ask(Ask::Watch),
        operands: Operands::Verbatim("[program...]"),
        flags: &[WATCH, READ, CLIENT],
    },
    Spec {
        name: "why",
        action: Action::Ask(Ask::Why),
        operands: Operands::Any("[service]"),
        flags: &[WHY, READ, CLIENT],
    },
];

/// Consul's commands that quorate does not have.
pub(crate) const MISSING: &[&str] = &["connect expose", "debug", "exec"];

/// Finds a command by its name.
#[cfg(test)]
pub(crate) fn find(name: &str) -> Option<&'static Spec> {
    COMMANDS.iter().find(|c| c.name == name)
}

/// Finds the command with which the arguments begin, and returns the others as well.
pub(crate) fn select(words: &[String]) -> Option<(&'static Spec, &[String])> {
    COMMANDS.iter().find_map(|spec| {
        let count = spec.name.split(' ').count();
        let (name, rest) = words.split_at_checked(count)?;
        spec.name.split(' ').eq(name.iter().map(String::as_str)).then_some((spec, rest))
    })
}

/// The first words, as far as they name a group of commands such as `acl token`.
pub(crate) fn group(words: &[String]) -> &[String] {
    let is_group = |count: &usize| {
        let start = words[..*count].join(" ") + " ";
        COMMANDS.iter().any(|c| c.name.starts_with(&start))
    };
    &words[..(1..=words.len()).take_while(is_group).count()]
}

#[cfg(test)]
mod tests;
