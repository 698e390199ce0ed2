//! The merged settings of files and flags, as [`super::files`] has read them.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use net_tokio::catalog::locality::Localities;
use net_tokio::{
    enrollment::Invitation,
    services::{CheckDefinition, ServiceDefinition, ServiceFields},
    start::{AgentConfig, PoolConfig},
};
use quorate_core::Tuning;
use quorate_host::{fs::Metadata, process};
use store::{server::RequestLimits, text::Tree};

use super::{
    addr::LOOPBACK,
    error::{ConfigError, Place},
    ignored::{self, Ignored},
    layout,
    value::{Secret, Source},
};
use crate::text::escape;

/// The merged settings. `None` means not set.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs, reason = "the table in `table` names and explains them")]
pub(crate) struct Settings {
    /// The agent's configuration, partly filled in: settings that need no conversion are stored in
    /// it directly, and `Plan::new` later computes its remaining fields.
    pub(crate) agent: AgentConfig,
    pub(crate) server: bool,
    pub(crate) bootstrap: bool,
    pub(crate) bootstrap_expect: i64,
    pub(crate) data_dir: Option<PathBuf>,
    pub(crate) snapshot_recipients: Vec<String>,
    pub(crate) node_name: Option<String>,
    pub(crate) node_id: Option<String>,
    pub(crate) node_meta: Vec<(String, String)>,
    pub(crate) region: Option<String>,
    pub(crate) zone: Option<String>,
    pub(crate) datacenter: Option<String>,
    pub(crate) primary_datacenter: Option<String>,
    pub(crate) bind_addr: Option<String>,
    pub(crate) advertise_addr: Option<String>,
    pub(crate) client_addr: Option<String>,
    pub(crate) http_addr: Option<String>,
    pub(crate) dns_addr: Option<String>,
    pub(crate) serf_lan: Option<String>,
    pub(crate) serf_lan_port: Option<i64>,
    pub(crate) serf_wan: Option<String>,
    pub(crate) allowed_lan: Vec<String>,
    pub(crate) allowed_wan: Vec<String>,
    pub(crate) serf_wan_port: Option<i64>,
    pub(crate) advertise_addr_wan: Option<String>,
    pub(crate) advertise_addr_ipv4: Option<String>,
    pub(crate) advertise_addr_ipv6: Option<String>,
    pub(crate) server_port: Option<i64>,
    pub(crate) response_headers: Vec<(String, String)>,
    pub(crate) writers: Vec<String>,
    pub(crate) ui: Option<bool>,
    pub(crate) max_per_address: Option<i64>,
    pub(crate) socket_group: Option<String>,
    pub(crate) socket_mode: Option<String>,
    pub(crate) socket_user: Option<String>,
    pub(crate) http_port: Option<i64>,
    pub(crate) sidecar_min_port: Option<i64>,
    pub(crate) sidecar_max_port: Option<i64>,
    pub(crate) https_addr: Option<String>,
    pub(crate) https_port: Option<i64>,
    pub(crate) grpc_addr: Option<String>,
    pub(crate) grpc_port: Option<i64>,
    pub(crate) grpc_tls_addr: Option<String>,
    pub(crate) grpc_tls_port: Option<i64>,
    /// Whether gRPC uses the certificate from `auto_encrypt` (`tls.grpc.use_auto_cert`).
    pub(crate) grpc_has_issued: Option<bool>,
    /// The section `tls.defaults`. The next three fields are `tls.grpc`, `tls.https` and
    /// `tls.internal_rpc`.
    pub(crate) tls: TlsLayer,
    pub(crate) tls_grpc: TlsLayer,
    pub(crate) tls_https: TlsLayer,
    pub(crate) tls_servers: TlsLayer,
    /// `acl.enabled`.
    pub(crate) acl_enabled: Option<bool>,
    /// The old name of the primary datacenter. Setting it also turns ACLs on.
    pub(crate) acl_datacenter: Option<String>,
    pub(crate) acl_default_policy: Option<String>,
    pub(crate) default_intention_policy: Option<String>,
    pub(crate) lists_need_rule: bool,
    /// The setting `auto_encrypt.allow_tls`. The next field is `auto_encrypt.tls`.
    pub(crate) issues_certificates: bool,
    pub(crate) wants_certificate: bool,
    pub(crate) dns_san: Vec<String>,
    pub(crate) ip_san: Vec<String>,
    pub(crate) ca: CaSettings,
    pub(crate) has_tls_for_checks: bool,
    pub(crate) server_name: Option<String>,
    pub(crate) dns_port: Option<i64>,
    pub(crate) domain: Option<String>,
    pub(crate) alt_domain: Option<String>,
    pub(crate) recursors: Vec<String>,
    pub(crate) node_ttl: Duration,
    pub(crate) service_ttl: Vec<(String, Duration)>,
    pub(crate) rendezvous: bool,
    pub(crate) rendezvous_port: Option<i64>,
    pub(crate) atlas_endpoint: Option<String>,
    pub(crate) atlas_infrastructure: Option<String>,
    pub(crate) atlas_join: bool,
    pub(crate) atlas_token: Option<String>,
    pub(crate) disable_coordinates: bool,
    pub(crate) disable_watches: bool,
    pub(crate) leave_on_terminate: Option<bool>,
    pub(crate) skip_leave_on_interrupt: Option<bool>,
    pub(crate) log_level: Option<String>,
    pub(crate) log_json: bool,
    pub(crate) log_file: Option<PathBuf>,
    pub(crate) log_rotate_bytes: i64,
    pub(crate) log_rotate_duration: Option<Duration>,
    pub(crate) log_rotate_max_files: i64,
    pub(crate) enable_syslog: bool,
    pub(crate) syslog_facility: Option<String>,
    pub(crate) pid_file: Option<PathBuf>,
    pub(crate) reloads_itself: bool,
    pub(crate) protocol: i64,
    pub(crate) encrypt: Option<String>,
    pub(crate) adopted: Adopted,
    pub(crate) invitation: Option<Secret>,
    pub(crate) invitation_file: Option<PathBuf>,
    pub(crate) enable_script_checks: bool,
    pub(crate) enable_local_script_checks: bool,
    pub(crate) check_output_max_size: Option<i64>,
    pub(crate) services: Vec<ServiceDefinition>,
    /// The services as the files give them, without defaults, for `services register`.
    pub(crate) given_services: Vec<(ServiceFields, Localities)>,
    /// The ACL tokens in the service definitions, each with the name of its service in lower case.
    pub(crate) service_tokens: Vec<(Secret, String)>,
    /// The checks that are defined outside of any service block.
    pub(crate) checks: Vec<CheckDefinition>,
    /// Where services and checks are defined.
    pub(crate) defined: Defined,
    pub(crate) watches: Vec<Watch>,
    pub(crate) request_limits: RequestLimits,
    /// Security settings of Consul that quorate lacks. Each has the place where it is turned on, or
    /// `None` if its last value turns it off.
    pub(crate) protections: BTreeMap<&'static str, Option<String>>,
    /// The names of ignored settings, for warnings. They are grouped by a description of their
    /// effect in Consul.
    pub(crate) idle: Vec<(&'static str, Vec<String>)>,
    /// The configuration files and directories that were named on the command line.
    pub(crate) paths: Vec<ConfigPath>,
    /// Size of the files that were read, in bytes.
    pub(crate) file_bytes: usize,
    /// Files that were not read because of their names.
    pub(crate) skipped: Vec<String>,
    /// Warnings about the files.
    pub(crate) warnings: Vec<String>,
}

/// The settings in `tls.defaults`, `tls.grpc`, `tls.https` or `tls.internal_rpc`.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs, reason = "the table in `table` names and explains them")]
pub(crate) struct TlsLayer {
    pub(crate) ca_file: Option<PathBuf>,
    pub(crate) ca_path: Option<PathBuf>,
    pub(crate) cert_file: Option<PathBuf>,
    pub(crate) key_file: Option<PathBuf>,
    pub(crate) min_version: Option<String>,
    pub(crate) cipher_suites: Option<String>,
    pub(crate) verify_incoming: Option<bool>,
    pub(crate) verify_outgoing: Option<bool>,
    pub(crate) verify_server_hostname: Option<bool>,
}

/// The settings in `enrollment.adopted`. They outrank the operator's own for TLS between agents and
/// for the gossip key, wherever those stand.
#[derive(Clone, Debug, Default)]
pub(crate) struct Adopted {
    /// The certificate of the agent CA. It is set on each adopted host, and on no other.
    pub(crate) ca_file: Option<PathBuf>,
    /// On servers: the private key and the certificate of that CA, in PEM.
    pub(crate) ca: Option<Secret>,
    /// The gossip key at the time of `join`.
    pub(crate) encrypt: Option<Secret>,
}

/// A file or directory with settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfigPath {
    pub(crate) path: PathBuf,
    /// Whether files count regardless of their extension, because `-config-format` is set.
    pub(crate) has_any_name: bool,
    /// The metadata of the files just before they were read.
    pub(crate) stamps: FileStamps,
}

/// The metadata (inode, size, modification time) of each configuration file, for detecting changes.
/// It is `None` for a file whose metadata cannot be read.
pub(crate) type FileStamps = Vec<(PathBuf, Option<Metadata>)>;

/// The settings in `connect.ca_config`.
#[derive(Clone, Debug, Default)]
pub(crate) struct CaSettings {
    /// Lifetime of certificates (`leaf_cert_ttl`).
    pub(crate) leaf_ttl: Option<Duration>,
    /// Lifetime of CAs (`root_cert_ttl`).
    pub(crate) root_ttl: Option<Duration>,
    /// The certificate of the operator's own CA, in PEM (`root_cert`).
    pub(crate) certificate: Option<String>,
    /// The private key of the operator's own CA, in PEM (`private_key`).
    pub(crate) key: Option<Secret>,
}

/// A watch that a configuration file defines.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Watch {
    /// The API path to watch. It contains a `?`, so that parameters can be appended.
    pub(crate) path: String,
    pub(crate) token: Option<String>,
    pub(crate) handler: Handler,
}

impl Watch {
    /// The certificate files, if this watch comes from a `certificate` block.
    pub(super) fn files(&self) -> Option<&CertificateFiles> {
        if let Handler::Certificate(files) = &self.handler { Some(files) } else { None }
    }
}

/// What a watch does each time that the watched data changes.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Handler {
    /// A program with its arguments, or a text for a shell.
    Program { words: Vec<String>, is_shell: bool },
    /// An HTTP request, with the watched state as its body.
    Http(Box<CheckDefinition>),
    /// Writes the watched certificate into these files.
    Certificate(Arc<CertificateFiles>),
}

/// The default password of Java keystores.
const PASSWORD: &str = "changeit";

/// The name of a service is unusable for its certificate files.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} cannot be the name of a file")]
pub(crate) struct InvalidFileName(String);

/// Where the certificate of a service is kept for other programs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CertificateFiles {
    pub(crate) service: String,
    pub(crate) dir: PathBuf,
    /// Who owns the files: `USER`, `USER:GROUP` or `:GROUP`. Empty: whoever writes them.
    pub(crate) owner: String,
    /// The password of the PKCS#12 keystore.
    pub(crate) password: Secret,
    /// What a shell runs after each new certificate. Empty: nothing.
    pub(crate) reload: String,
}

impl CertificateFiles {
    /// The certificate files of `service` in `dir`, with the default owner and password.
    pub(crate) fn new(service: &str, dir: PathBuf) -> Result<Self, InvalidFileName> {
        if service.contains('/') || service.starts_with('.') {
            return Err(InvalidFileName(service.to_owned()));
        }
        let owner = String::new();
        let reload = String::new();
        Ok(Self { service: service.to_owned(), dir, owner, password: PASSWORD.into(), reload })
    }

    /// The API path of the service's leaf certificate. It contains a `?`, so that parameters can be
    /// appended.
    pub(crate) fn path(&self) -> String {
        format!("/v1/agent/connect/ca/leaf/{}?", escape(&self.service))
    }
}

/// The positions at which configuration files define services, checks and settings. They serve
/// error messages, and the detection of duplicate IDs and overridden values.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Defined {
    /// The position of each service, and its index in [`Settings::services`].
    pub(super) services: BTreeMap<String, (Place, usize)>,
    /// The position of each check, the index of the service that contains it, and its index in that
    /// service. Without a service, the last index is into [`Settings::checks`].
    pub(super) checks: BTreeMap<String, (Place, (Option<usize>, usize))>,
    /// The position at which a file sets each key. A key that a flag overrides has no entry.
    pub(super) settings: BTreeMap<&'static str, Place>,
    /// For each setting with a single value, the assignment in a file that is in effect.
    pub(super) values: BTreeMap<&'static str, Assignment>,
    /// Warnings about assignments that another one overrides.
    pub(super) warnings: Vec<String>,
}

/// One assignment of a single-valued setting in a configuration file.
#[derive(Clone, PartialEq)]
pub(super) struct Assignment {
    /// The key as the file names it, which can be an older alias of the setting.
    pub(super) name: &'static str,
    pub(super) place: Place,
    /// The value as text. An empty value counts as not set.
    pub(super) value: String,
}

// `Debug` leaves out the value, which can be a secret.
store::shows!(Assignment { name, place });

impl Settings {
    /// Reads the invitation, the secret with which this host enrolls in a cluster. It comes from
    /// `enrollment.invitation` or `enrollment.invitation_file`, or else from the environment.
    pub(crate) fn invitation(&self) -> Result<Option<Invitation>, ConfigError> {
        let variable = |name| process::variable(name).filter(|value| !value.trim().is_empty());
        let given = match (&self.invitation, &self.invitation_file) {
            (None, None) => (
                variable(process::INVITATION_VARIABLE),
                variable("QUORATE_INVITATION_FILE").map(Into::into),
            ),
            (text, path) => (text.clone().map(|text| text.0), path.clone()),
        };
        let text = match given {
            // An empty `QUORATE_INVITATION` is an error, because it may come from a failed command
            // substitution in a script.
            (None, None) if process::variable(process::INVITATION_VARIABLE).is_some() => {
                return Err(ConfigError::Issuing("QUORATE_INVITATION is empty; set or remove it"));
            }
            (None, None) => return Ok(None),
            (Some(text), None) => text,
            (None, Some(path)) if path.to_string_lossy().parse::<Invitation>().is_ok() => {
                return Err(ConfigError::Issuing("an invitation is given as the name of its file"));
            }
            (None, Some(path)) => {
                layout::read_text(&path).map_err(|cause| ConfigError::Read { path, cause })?
            }
            _ => return Err(ConfigError::Issuing("set an invitation or its file, not both")),
        };
        text.parse().map(Some).map_err(ConfigError::Invitation)
    }

    /// The settings of the WAN gossip pool, which are created at their first use.
    pub(super) fn wan(&mut self) -> &mut PoolConfig {
        let any = SocketAddr::new(LOOPBACK, 0);
        self.agent.wan.get_or_insert_with(|| PoolConfig::new(any, Tuning::wan()))
    }

    /// Notes that a file has this section. Some sections turn a feature on, even if they are empty.
    pub(super) fn mention(&mut self, section: &str) {
        let enabled = match section {
            "docker" => &mut self.agent.registration.docker.enabled,
            "nomad" => &mut self.agent.registration.nomad.enabled,
            "snapshots" => &mut self.agent.server.snapshots.enabled,
            _ => return,
        };
        enabled.get_or_insert(true);
    }

    /// Records whether `value` turns on a security setting of Consul that quorate lacks. `shown` is
    /// its name for messages.
    pub(super) fn protect(&mut self, key: &'static str, value: &Tree, shown: String) {
        let is_default = key == "partition" && matches!(value, Tree::Text(t) if t == "default");
        let place = self.protections.entry(key).or_default();
        if value.is_off() || is_default {
            *place = None;
        } else {
            place.get_or_insert(shown);
        }
    }

    /// Records an ignored setting for the warning, unless its value asks for what quorate does
    /// anyway.
    pub(super) fn ignore(&mut self, idle: &Ignored, name: String, value: &Tree) {
        if (idle.is_same)(value) {
            return;
        }
        match self.idle.iter_mut().find(|(would, _)| *would == idle.would) {
            Some((_, names)) if names.contains(&name) => {}
            Some((_, names)) => names.push(name),
            None => self.idle.push((idle.would, vec![name])),
        }
    }
}

/// Refuses unknown keys inside the value of a setting without effect.
pub(super) fn check_inside(
    source: &Source<'_>,
    section: &str,
    at: usize,
    value: &Tree,
) -> Result<(), ConfigError> {
    let Some((section, keys)) = ignored::inside(section) else { return Ok(()) };
    match value {
        Tree::List(items) => {
            items.iter().try_for_each(|item| check_inside(source, section, at, item))
        }
        Tree::Object(entries) => entries.iter().try_for_each(|entry| {
            let Some(key) = keys.iter().find(|k| k.eq_ignore_ascii_case(&entry.key)) else {
                return Err(source.unknown_key(section, entry, keys.iter().copied()));
            };
            check_inside(source, &format!("{section}.{key}"), entry.at, &entry.value)
        }),
        Tree::Null => Ok(()),
        other => Err(source.wrong(at, section, "an object", other.kind())),
    }
}
