//! The table of commands and flags. The parser, the help and the completions read it.

pub(crate) mod access;
mod client;
mod connect;
mod envoy;
pub(crate) mod migrate;
mod risk;
pub(crate) mod setup;

pub(crate) use connect::{ConfigCommand, IntentionCommand};
pub(crate) use risk::Guard;

use std::sync::LazyLock;

use crate::{
    config::keys,
    flag::{Flag, many, switch},
};
use access::{Acl, META};
use client::{CLIENT, CONFIG_FORMAT, FORMAT, READ};

/// The arguments that a command takes after its flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operands {
    None,
    /// Any number. The text describes them in the usage line.
    Any(&'static str),
    /// Any number. Flag parsing stops at the first one, so later ones may begin with a dash. This
    /// suits data, and the arguments of a program to run.
    Verbatim(&'static str),
}

/// What a command does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Agent,
    Completion,
    Demo,
    Init,
    Keygen,
    Man,
    MayRemove,
    SnapshotInspect,
    Validate,
    /// Run a proxy for a service.
    Proxy,
    /// Prepare the host for the proxy's virtual addresses.
    Prepare,
    Version,
    CreateCa,
    /// Make a certificate for an agent or a command.
    CreateCertificate,
    /// Send requests to the HTTP API of an agent.
    Ask(Ask),
}

/// The commands that call an agent's HTTP API. `topics.txt` describes each of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ask {
    /// Tokens, policies and roles.
    Acl(Acl),
    Adopt,
    /// Show the settings for ACME clients.
    Acme,
    AutopilotShow,
    AutopilotChange,
    AutopilotState,
    CatalogDatacenters,
    CatalogNodes,
    CatalogServices,
    Deregister,
    Envoy,
    Event,
    ForceLeave,
    History,
    Hosts,
    Info,
    /// Work with config entries.
    Config(ConfigCommand),
    /// Keep the certificate of a service in files.
    Certificate,
    CaShow,
    CaChange,
    Intention(IntentionCommand),
    Invite,
    Join,
    /// Show or change what the journal of changes keeps.
    JournalSettings,
    Keyring,
    KvDelete,
    KvExport,
    KvGet,
    KvImport,
    KvPut,
    KvRevert,
    Leave,
    Lock,
    Maint,
    Members,
    Migrate(migrate::Step),
    Monitor,
    /// Show whether enough servers have met to form the cluster's first Raft quorum.
    BootstrapStatus,
    RaftPeers,
    /// Recover the cluster after it has lost a majority of its servers.
    RaftRecover,
    RaftRemove,
    RaftTransfer,
    Register,
    Rekey,
    Reload,
    Rtt,
    SnapshotRestore,
    SnapshotSave,
    /// Print service definitions for the programs that listen on this host's ports.
    Suggest,
    Watch,
    /// Explain why a service is not in DNS.
    Why,
    Doctor,
}

/// One command. Its summary and examples are in `topics.txt`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Spec {
    /// The name on the command line, in one or several words.
    pub(crate) name: &'static str,
    pub(crate) action: Action,
    /// The arguments after the flags.
    pub(crate) operands: Operands,
    /// The command's own flags in groups, in the order of the help. [`Spec::flags`] adds shared
    /// ones, such as `-http-addr`.
    flags: &'static [&'static [Flag]],
}

/// A command without operands.
const fn run(name: &'static str, action: Action, flags: &'static [&'static [Flag]]) -> Spec {
    Spec { name, action, operands: Operands::None, flags }
}

/// A command without operands that sends requests to an agent.
const fn ask(name: &'static str, what: Ask, flags: &'static [&'static [Flag]]) -> Spec {
    run(name, Action::Ask(what), flags)
}

impl Spec {
    const fn takes(self, operands: Operands) -> Self {
        Self { operands, ..self }
    }

    pub(crate) fn flags(&self) -> impl Iterator<Item = &'static Flag> + use<> {
        let implied: &[&[Flag]] = match self.action {
            Action::Ask(Ask::Acl(
                Acl::Create(_) | Acl::List(_) | Acl::Read(_) | Acl::Update(_),
            )) => &[META, FORMAT, READ, CLIENT],
            Action::Ask(Ask::Acl(_)) => &[READ, CLIENT],
            Action::Ask(_) | Action::Proxy => &[CLIENT],
            _ => &[],
        };
        let mut settings = Vec::new();
        if self.action == Action::Agent {
            settings.extend(keys::flags().map(|(_, flag)| flag));
        }
        let yes = if self.action.guard() == Guard::Asks { risk::YES } else { &[] };
        let own = self.flags.iter().copied().flatten().chain(yes);
        own.chain(implied.iter().copied().flatten()).chain(settings)
    }

    pub(crate) fn flag(&self, name: &str) -> Option<&'static Flag> {
        self.flags().find(|f| f.name == name)
    }
}

/// Hidden flag: the agent exits when its standard input is closed. `demo` uses it.
pub(crate) const UNTIL_STDIN_ENDS: &str = "until-stdin-ends";

/// Hidden flag for `demo`: the proxy writes `true` or `false` to this file, to say whether it can
/// accept connections to the virtual IPs of services.
pub(crate) const VIRTUAL_STATUS_FILE: &str = "virtual-status-file";

/// The flags of `agent` that have no matching key in configuration files.
pub(crate) const AGENT: &[Flag] = &[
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

/// The flags that the commands for the HTTP API share.
pub(crate) const SHARED: [&[Flag]; 2] = [CLIENT, READ];

/// All commands, in alphabetical order.
pub(crate) static COMMANDS: LazyLock<Vec<Spec>> = LazyLock::new(|| {
    let mut all =
        [access::ROWS, client::ROWS, connect::ROWS, envoy::ROWS, migrate::ROWS, setup::ROWS]
            .concat();
    all.push(run("agent", Action::Agent, &[AGENT]));
    all.sort_by_key(|spec| spec.name);
    all
});

/// Consul's commands that quorate does not have.
pub(crate) const MISSING: &[&str] = &[
    "connect expose",
    "connect redirect-traffic",
    "debug",
    "exec",
    "operator usage",
    "operator utilization",
    "peering",
    "resource",
    "services export",
    "services exported-services",
    "snapshot decode",
    "troubleshoot",
];

/// Finds a command by its name.
#[cfg(test)]
pub(crate) fn find(name: &str) -> Option<&'static Spec> {
    COMMANDS.iter().find(|c| c.name == name)
}

/// Finds the command with which the arguments begin. Also returns the remaining arguments.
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
