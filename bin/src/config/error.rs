//! What is wrong with a configuration.

use std::{borrow::Cow, fmt, io, net::IpAddr, path::PathBuf};

use net_tokio::{
    certificates::tls::TlsError,
    pool::address::AddressError,
    services::{DefinitionError, LocalError},
};
use quorate_core::{MAX_VOTERS, NameError, PairsError};

use super::addr::AddrError;

/// A position in a configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(super) path: PathBuf,
    pub(super) line: usize,
    pub(super) column: usize,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: line {}, column {}", self.path.display(), self.line, self.column)
    }
}

/// The advice for a file that the agent may not read. It gives the numeric ID of the user, because
/// a user name in a container means nothing on the host, where the file may be.
fn read_advice(cause: &io::Error) -> String {
    if cause.kind() != io::ErrorKind::PermissionDenied {
        return String::new();
    }
    format!("; let the user {} read it", quorate_host::user::own_label())
}

/// What is wrong with a configuration.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("{}: cannot be read: {cause}{}", path.display(), read_advice(cause))]
    Read { path: PathBuf, cause: io::Error },
    #[error("{}: the file is too large; the limit is {most} bytes", path.display())]
    TooLarge { path: PathBuf, most: u64 },
    #[error(
        "{}: the configuration is too large with this file; the limit is {limit} bytes for all \
         files, so move other files out of the directory",
        path.display()
    )]
    TotalTooLarge { path: PathBuf, limit: usize },
    /// Invalid JSON or HCL.
    #[error("{place}: {what}")]
    Syntax { place: Place, what: String },
    #[error("{place}: {key} must be {expected}, not {found}")]
    Type { place: Place, key: String, expected: &'static str, found: Cow<'static, str> },
    /// A key that neither quorate nor any version of Consul has.
    #[error("{place}: unknown key '{key}'{}", hint(*near))]
    UnknownKey { place: Place, key: String, near: Option<&'static str> },
    /// An invalid definition of a service or check.
    #[error("{place}: {what}")]
    Definition { place: Place, what: DefinitionError },
    #[error(
        "{place}: the {what} '{id}' has the same ID as another one ({first}), and would replace \
         it; set a different 'id' in each"
    )]
    SameId { place: Place, what: &'static str, id: String, first: Place },
    /// An error that may be due to configuration files that were skipped because of their
    /// extensions.
    #[error(
        "{cause} (files skipped: {}; their names must end in .json or .hcl, unless you set \
         -config-format)",
        files.join(", ")
    )]
    Skipped { cause: Box<Self>, files: Vec<String> },
    /// An invalid value, with its position in a file.
    #[error("{cause} ({place})")]
    Placed { cause: Box<Self>, place: Place },
    /// The agent does not accept a service or check.
    #[error("services and checks: {0}")]
    Local(LocalError),
    #[error(
        "cannot start with these security settings: {}; quorate does not support them yet, and \
         would run without their protection; remove them or turn them off if you accept that",
        .0.join(", ")
    )]
    Protection(Vec<String>),
    #[error("-{name}: '{value}' is not {expected}")]
    Flag { name: &'static str, value: String, expected: &'static str },
    #[error(
        "unexpected arguments: {0}; start flags with a dash, and write true or false as -flag=false"
    )]
    ExtraArguments(String),
    #[error("-config-format must be either 'hcl' or 'json'")]
    Format,
    #[error(
        "data_dir cannot be empty; set it in a file or with -data-dir, or use -dev to store \
         nothing on disk"
    )]
    NoDataDir,
    #[error(
        "the datacenter is '{configured}', but the data directory belongs to '{saved}'; set \
         datacenter = \"{saved}\", and check whether a configuration file is missing. To move \
         this agent, use an empty data directory; to rename the whole datacenter, remove {} on \
         each host",
        file.display()
    )]
    OtherDatacenter { configured: String, saved: String, file: PathBuf },
    #[error("'bootstrap_expect > 0' requires 'server = true'")]
    ExpectNeedsServer,
    #[error("'bootstrap = true' requires 'server = true'")]
    BootstrapNeedsServer,
    #[error("'bootstrap_expect > 0' and 'bootstrap = true' are mutually exclusive")]
    ExpectAndBootstrap,
    #[error("'bootstrap_expect > 0' not allowed in dev mode")]
    ExpectInDev,
    #[error("{0} cannot be '{1}'; use allow or deny")]
    DefaultPolicy(&'static str, String),
    #[error("bootstrap_expect cannot be {0}. Must be greater than or equal to zero")]
    ExpectNegative(i64),
    #[error("bootstrap_expect cannot be {0}; the limit is {max} servers", max = MAX_VOTERS)]
    ExpectTooLarge(i64),
    #[error("node_name '{name}' is not valid: {cause}; choose one with -node")]
    NodeName { name: String, cause: NameError },
    #[error("node_id '{0}' is not a UUID (8-4-4-4-12 hexadecimal digits)")]
    NodeId(String),
    #[error("node_meta is not valid: {0}")]
    NodeMeta(#[from] PairsError),
    /// An invalid address of another agent.
    #[error("{key}: {cause}")]
    Join { key: &'static str, cause: AddressError },
    #[error("encrypt has an invalid key: {0}; create one with 'quorate keygen'")]
    EncryptKey(String),
    #[error("{key} cannot be {value}; use {allowed}")]
    Range { key: &'static str, value: i64, allowed: &'static str },
    #[error("{first} and {second} are both {port}; change one of them")]
    SamePort { first: &'static str, second: &'static str, port: u16 },
    #[error("{key} '{value}' is not valid; use {allowed}")]
    Value { key: &'static str, value: String, allowed: &'static str },
    #[error("{key} does not contain {own}, the address of this agent; add its network")]
    NotAllowed { key: &'static str, own: IpAddr },
    #[error("protocol cannot be {value}; this agent supports versions {min} to {max}")]
    Protocol { value: i64, min: u8, max: u8 },
    /// Invalid settings for `auto_encrypt`, the CA or enrollment. The string is the whole message.
    #[error("{0}")]
    Issuing(&'static str),
    /// The invitation, the secret with which a new host enrolls in a cluster, cannot be parsed.
    #[error("{0}")]
    Invitation(net_tokio::enrollment::MistypedInvitation),
    /// The operating system lacks a feature.
    #[error("{0}")]
    Platform(&'static str),
    /// A certificate that cannot be used.
    #[error("{0}")]
    Tls(TlsError),
    #[error(
        "{key} '{value}' is not a valid domain name; use at most 128 characters, in labels of 1 to \
         63 letters, digits, dashes and underscores"
    )]
    Domain { key: &'static str, value: String },
    #[error(
        "recursors: '{text}' is not the address of a DNS server: {cause}; use one such as 192.0.2.1"
    )]
    Recursor { text: String, cause: io::Error },
    #[error(
        "node_id differs from {0}, under which this server votes, so the cluster could lose its \
         quorum; set that ID, or replace the server"
    )]
    OtherNodeId(quorate_core::NodeId),
    #[error(
        "data_dir {} is empty, but this server's data is in {old}; stop the agent and move the \
         files, or remove {old} if its data is outdated", new.display()
    )]
    DataLeftBehind { new: PathBuf, old: &'static str },
    #[error(
        "data_dir {} belongs to the enrolled host {name}, but this configuration lacks its \
         cluster.hcl; if that file is lost, repeat 'quorate join' with a new invitation, or see \
         docs/recovery.md if no other server is left", dir.display()
    )]
    SettingsLost { dir: PathBuf, name: quorate_core::Name },
    /// The running agent cannot take the new settings.
    #[error(transparent)]
    Reload(net_tokio::start::ReconfigureError),
    /// A recursor is the agent's own DNS address.
    #[error("recursors: {0}")]
    DnsLoop(net_tokio::dns::DnsError),
    #[error("{key}: {cause}")]
    Addr { key: &'static str, cause: AddrError },
    #[error("{key} cannot be {ip}; other agents need an address at which they can reach this host")]
    AdvertiseAny { key: &'static str, ip: IpAddr },
    /// `atlas_join` without one of the settings that it needs.
    #[error("atlas_join needs {0}")]
    Atlas(&'static str),
    #[error("atlas_endpoint: {0}")]
    Endpoint(String),
    #[error(
        "bind_addr {bind} and advertise_addr {advertise} do not match; use IPv4 for both, or IPv6 \
         for both"
    )]
    Families { bind: IpAddr, advertise: IpAddr },
}

impl ConfigError {
    /// The error message for `quorate doctor`, whose output people share. It gives the position but
    /// quotes nothing from the file, because after a syntax mistake any value or key may be a
    /// secret.
    pub(crate) fn without_values(&self) -> String {
        match self {
            Self::Skipped { cause, .. } => cause.without_values(),
            Self::Placed { cause, place } => format!("{place}: {}", cause.without_values()),
            Self::Syntax { place, .. } => format!("{place}: the text is not valid"),
            Self::Type { place, expected, .. } => format!("{place}: the value must be {expected}"),
            Self::UnknownKey { place, near, .. } => format!("{place}: unknown key{}", hint(*near)),
            Self::Definition { place, .. } => format!("{place}: the definition is not valid"),
            Self::Flag { name, expected, .. } => format!("-{name} is not {expected}"),
            Self::ExtraArguments(_) => "the command has unexpected arguments".into(),
            Self::Value { key, allowed, .. } => format!("{key} is not valid; use {allowed}"),
            Self::Addr { .. } | Self::AdvertiseAny { .. } | Self::Range { .. } => self.to_string(),
            _ => self.key().map_or_else(|| self.to_string(), |key| format!("{key} is not valid")),
        }
    }

    /// The setting whose value is wrong, if it is a single one.
    pub(super) const fn key(&self) -> Option<&'static str> {
        Some(match self {
            Self::DefaultPolicy(key, _) => key,
            Self::NodeName { .. } => "node_name",
            Self::NodeId(_) => "node_id",
            Self::NodeMeta(_) => "node_meta",
            Self::EncryptKey(_) => "encrypt",
            Self::Protocol { .. } => "protocol",
            Self::Recursor { .. } => "recursors",
            Self::Endpoint(_) => "atlas_endpoint",
            Self::Join { key, .. }
            | Self::Range { key, .. }
            | Self::Value { key, .. }
            | Self::Domain { key, .. }
            | Self::Addr { key, .. }
            | Self::AdvertiseAny { key, .. } => key,
            _ => return None,
        })
    }
}

fn hint(near: Option<&str>) -> String {
    match near {
        Some(near) => format!(" (did you mean '{near}'?)"),
        None => "; Consul does not have it either, so correct or remove it".into(),
    }
}
