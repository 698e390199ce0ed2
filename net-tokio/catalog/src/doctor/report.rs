//! What agents report about themselves. A report is sent as JSON, so new versions can add fields.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use quorate_core::NodeId;
use serde::{Deserialize, Serialize};

use crate::view::{Member, Status, View};

/// What a port is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Port {
    /// LAN gossip.
    Gossip,
    /// RPC and Raft.
    Server,
    /// WAN gossip.
    Wan,
    /// The mesh proxy of a host.
    Proxy,
    /// A kind of port that only newer versions know.
    #[serde(other)]
    Unknown,
}

/// The result of a test of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Reach {
    /// The port works.
    Works,
    /// The TCP connection is refused.
    Refused,
    /// There is no route, or no answer to TCP's handshake.
    Unreachable,
    /// TCP connects, but the other end sends no reply in time.
    Stalled,
    /// TCP connects, but the TLS or gossip handshake on that connection fails.
    Rejected,
    /// An agent with another node ID answers.
    Stranger,
    /// TCP works, and no datagram arrives.
    NoDatagrams,
    /// Only small datagrams arrive.
    NoLargeDatagrams,
    /// A quarter of the datagrams or more is lost.
    Lossy,
    /// The test has no result, or one that only newer versions know.
    #[serde(other)]
    Unknown,
}

/// A test of another host's port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortTest {
    /// The node ID of the tested host.
    pub to: NodeId,
    /// What the port is for.
    pub port: Port,
    /// The address that was tested.
    pub addr: SocketAddr,
    /// The result.
    pub reach: Reach,
    /// The reason for [`Reach::Rejected`].
    pub error: String,
}

/// What a [`Notice`] is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NoticeKind {
    /// The agent at the address in `subject` claims a member's name. `detail` is that name.
    NameTaken,
    /// The agent at the address in `subject` claims a member's node ID. `detail` is that member's
    /// name.
    IdTaken,
    /// The agent at an IP address has another gossip key.
    OtherKey,
    /// The certificate of a service cannot be written to its files.
    CertificateUnwritten,
    /// The certificate of a service cannot be renewed.
    CertificateUnrenewed,
    /// The ACL token of a proxy does not exist.
    ProxyToken,
    /// A service does not accept connections from its proxy. The detail is the source service.
    InboundFails,
    /// No instance of a service accepts connections from this host. The detail is the source
    /// service.
    OutboundFails,
    /// The last scheduled snapshot, or its command, has failed.
    SnapshotFails,
    /// A datacenter does not answer. The detail is the error of a handshake with one of its
    /// servers, `SERVER_PORT_CLOSED`, or empty.
    SilentDatacenter,
    /// A limit keeps the agent from storing more members or catalog records. The subject is the
    /// setting for that limit.
    LimitReached,
    /// A kind that only newer versions know. Also used for problems without a variant of their own,
    /// whose type is then named in `Notice::subject`.
    #[serde(other)]
    Unknown,
}

/// A problem that a part of an agent has noticed, and reports to `doctor`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Notice {
    /// What has happened.
    pub kind: NoticeKind,
    /// What the notice is about: an address, a service or a datacenter or, for the kind `Unknown`,
    /// usually the ID of a finding.
    pub subject: String,
    /// More about the problem, usually an error message. Its meaning depends on `kind`.
    pub detail: String,
}

/// The detail of [`NoticeKind::SilentDatacenter`] if its servers gossip, but accept no connection.
#[doc(hidden)]
pub const SERVER_PORT_CLOSED: &str = "server port closed";

/// The first 256 characters of a text.
pub fn shortened(text: &str) -> String {
    text.chars().take(256).collect()
}

/// An error message of at most 512 characters. A longer one loses its middle, because a message
/// begins with what has happened, and ends with what to do.
#[doc(hidden)]
pub fn abridged(text: &str) -> String {
    const HEAD: usize = 200;
    const GAP: &str = " ... ";
    const TAIL: usize = 512 - HEAD - GAP.len();
    let length = text.chars().count();
    if length <= HEAD + GAP.len() + TAIL {
        return text.to_owned();
    }
    text.chars().take(HEAD).chain(GAP.chars()).chain(text.chars().skip(length - TAIL)).collect()
}

/// Values of `Notice::subject` that name the type of a problem. They go with the kind
/// [`NoticeKind::Unknown`], so that version 0.5.0 ignores them. Most are also the ID under which
/// `quorate doctor` shows the problem.
#[doc(hidden)]
pub mod subject {
    use crate::doctor::id::FindingId;

    /// The last configuration reload was refused. The notice's detail is the error, without the
    /// values of settings.
    pub const RELOAD_FAILED: &str = FindingId::ReloadFailed.as_str();
    /// The agent would not start with its present configuration files. The notice's detail is the
    /// error, without the values of settings.
    pub const CONFIG_INVALID: &str = FindingId::ConfigInvalid.as_str();
    /// A reload would change the agent's settings. The notice's detail names the changed files.
    pub const CONFIG_NOT_LOADED: &str = FindingId::ConfigNotLoaded.as_str();
    /// Settings have changed that a reload does not apply. The notice's detail names them.
    pub const RESTART_REQUIRED: &str = FindingId::RestartRequired.as_str();
    /// The agent would not work after a restart with its changed files. The detail says why.
    pub const RESTART_UNSAFE: &str = FindingId::RestartUnsafe.as_str();
    /// The agent refuses the new content of its certificate files. The notice's detail says why.
    pub const CERTIFICATE_NOT_LOADED: &str = FindingId::CertificateNotLoaded.as_str();
    /// The host's proxy listens, but does not follow its configuration from the agent.
    pub const PROXY_DETACHED: &str = FindingId::ProxyDetached.as_str();
    /// The files in the agent's data directory are gone.
    pub const DATA_REMOVED: &str = "data-removed";
    /// The Unix user in a service's `connect.user` does not exist. The notice's detail has one line
    /// with the user, and one with the service.
    pub const USER_UNKNOWN: &str = FindingId::UserUnknown.as_str();
    /// The validity of the agent's certificate has not begun. The detail is its file.
    pub const CERTIFICATE_EARLY: &str = FindingId::CertificateNotValidYet.as_str();
    /// The agent knows other members, but has never received the catalog from any of them.
    pub const CATALOG_MISSING: &str = FindingId::CatalogMissing.as_str();
    /// The agent cannot tell whether other members are down or it is cut off. The notice's detail
    /// says how that affects its answers.
    pub const IN_DOUBT: &str = FindingId::InDoubt.as_str();
    /// The agent has left its cluster in an earlier run, and has no address to join. The notice's
    /// detail is the address of a former member.
    pub const LEFT_CLUSTER: &str = FindingId::LeftCluster.as_str();
    /// The scheduled snapshots are not copied off the server. The notice's detail is [`FIRST_DAY`],
    /// or empty.
    pub const SNAPSHOTS_LOCAL: &str = FindingId::SnapshotsNotCopied.as_str();
    /// The Unix user that runs the agent and the proxy cannot read a token file. The notice's
    /// detail names the file.
    pub const TOKEN_UNREADABLE: &str = FindingId::TokenUnreadable.as_str();
    /// A watch or its handler fails. The detail has a line with its path, and one with the reason.
    pub const WATCH_FAILED: &str = FindingId::WatchFailed.as_str();
    /// The agent accepts a gossip key that an evicted host has.
    pub const KEY_EXPOSED: &str = FindingId::GossipKeyExposed.as_str();
    /// The leader cannot finish an eviction or a rotation of the gossip key. The detail says why.
    pub const ROTATION_WAITING: &str = FindingId::RotationWaiting.as_str();
    /// An adoption has begun, and is not done. The detail says what it waits for.
    pub const ADOPTION_UNFINISHED: &str = FindingId::AdoptionUnfinished.as_str();
    /// A rekeying has begun, and is not done. The detail says what it waits for.
    pub const REKEYING_UNFINISHED: &str = FindingId::RekeyingUnfinished.as_str();
    /// Tokens from before a rekeying still exist. The detail names one, or says how many more.
    pub const TOKENS_EXPOSED: &str = FindingId::TokensExposed.as_str();
    /// The leader of a secondary datacenter cannot confirm its link with the primary datacenter.
    /// The notice's detail is the error, with the repair.
    pub const PRIMARY_REFUSES: &str = FindingId::PrimaryRefuses.as_str();
    /// A server has refused the token of a running agent. The notice's detail is that agent's node
    /// name, in lower case. `quorate doctor` shows the problem as `host-token`.
    pub const HOST_REFUSED: &str = "host-refused";
    /// A server has refused a credential to the copy of a live host. The notice's detail has the
    /// copy's address, a space, and the name. `quorate doctor` shows it as `duplicate-name`.
    pub const HOST_COPIED: &str = "host-copied";
    /// An enrolled server does not enforce the policies of hosts.
    pub const NOT_ENFORCED: &str = FindingId::HostsNotEnforced.as_str();
    /// An enrolled agent has just started, and may still lack its certificate. This is not shown as
    /// a problem. It keeps `quorate doctor` from reporting the agent's failed TLS handshakes.
    pub const STARTING: &str = "starting";
    /// The server encrypts its scheduled snapshots. The notice names the good case, so that it is
    /// also right about version 0.7, which sends none.
    pub const SNAPSHOTS_ENCRYPTED: &str = "snapshots-encrypted";
    /// The detail of [`SNAPSHOTS_LOCAL`] on a server that is less than a day old.
    pub const FIRST_DAY: &str = "first day";
}

impl Notice {
    /// Creates a notice that is identified by a constant from [`subject`].
    #[doc(hidden)]
    pub fn about(subject: &str, detail: &str) -> Self {
        Self::new(NoticeKind::Unknown, subject, detail)
    }

    /// Creates the notice that the watch of an API `path` fails.
    #[doc(hidden)]
    pub fn of_watch(path: &str, why: &str) -> Self {
        Self::about(subject::WATCH_FAILED, &format!("{path:.128}\n{why}"))
    }

    /// Creates a notice. A long subject or detail is shortened.
    pub fn new(kind: NoticeKind, subject: &str, detail: &str) -> Self {
        Self { kind, subject: shortened(subject), detail: abridged(detail) }
    }
}

/// How the scheduled snapshots of a server have gone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Snapshots {
    /// Seconds between two scheduled snapshots.
    pub interval: u64,
    /// Seconds since the last snapshot, or since the agent's start.
    pub age: u64,
}

/// What an agent says about itself. It has no secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The agent's tests of other hosts' ports, made for this report.
    pub tests: Vec<PortTest>,
    /// The problems that the agent has noticed.
    pub notices: Vec<Notice>,
    /// Why the agent's last attempt to join has reached nobody.
    pub join_error: Option<String>,
    /// Available and total bytes of the file system with its data directory.
    pub disk: Option<(u64, u64)>,
    /// On a follower: the number of Raft entries that the leader had some seconds ago, and that are
    /// still not applied here.
    pub lag: u64,
    /// The state of scheduled snapshots. `None` if the agent has none configured.
    pub snapshots: Option<Snapshots>,
    /// Whether `quorate init` or an invitation has set up the host.
    pub is_enrolled: bool,
    /// Whether gossip is not encrypted.
    pub lacks_gossip_key: bool,
    /// Whether the key in `encrypt` is no longer in the keyring.
    pub has_old_key: bool,
    /// Whether the agent uses or accepts RPC without TLS.
    pub lacks_tls: bool,
    /// Whether ACLs are off, or allow by default.
    pub allows_by_default: bool,
    /// Whether the HTTP API accepts writes from other hosts, with no protection except ACLs.
    pub has_open_http: bool,
    /// Whether the gRPC port is open to other hosts, with no protection except ACLs.
    pub has_open_grpc: bool,
    /// Whether script checks can be registered over HTTP.
    pub has_remote_scripts: bool,
    /// If the agent's certificate expires soon: the seconds that are left, and the warning.
    pub certificate: Option<(u64, String)>,
    /// Seconds since the leader last confirmed the agent's copy of the ACLs.
    pub acl_age: u64,
    /// The agent's DNS domain, such as `consul`, if the host's resolver does not forward it to the
    /// agent.
    pub unresolved_domain: Option<String>,
    /// Services of which the ACL token for DNS may read no instance.
    pub hidden_from_dns: Vec<String>,
}

impl Report {
    /// The details of the report's notices that have this [`subject`].
    pub(super) fn details(&self, subject: &'static str) -> impl Iterator<Item = &str> {
        let is_meant = move |n: &&Notice| n.kind == NoticeKind::Unknown && n.subject == subject;
        self.notices.iter().filter(is_meant).map(|notice| notice.detail.as_str())
    }

    pub(super) fn notes(&self, subject: &'static str) -> bool {
        self.details(subject).next().is_some()
    }
}

/// The result of asking an agent for its report.
#[derive(Clone, Debug)]
pub enum Response {
    /// The report, and the lower and upper bound in ms by which the sender's clock is ahead of the
    /// local clock.
    Report(Arc<Report>, (i64, i64)),
    /// The agent's protocol version has no reports.
    TooOld,
    /// Why there is no report.
    Missing(Reach),
}

/// The input of a diagnosis: what each agent has responded when it was asked for its report.
#[derive(Clone, Debug)]
pub struct Survey {
    /// The local agent's view when the last response arrived.
    pub view: Arc<View>,
    /// The response of each agent, including the local one.
    pub responses: BTreeMap<NodeId, Response>,
    /// The members that have refuted a suspicion during the survey, which proves that they run and
    /// can send.
    pub refuting: BTreeSet<NodeId>,
}

/// Whether a member should be running: it has not left, and was not replaced.
pub fn is_expected(view: &View, m: &Member) -> bool {
    let holder = || view.member_by_name(m.record.name.as_str());
    m.status == Status::Alive
        || m.status == Status::Failed && holder().is_none_or(|h| h.status != Status::Alive)
}

/// Whether other hosts can be in a cluster with this member. Agents of `-dev` and `demo` use
/// loopback addresses, and get no advice about production.
pub(super) fn is_networked(m: &Member) -> bool {
    !m.record.addr.ip().is_loopback()
}

impl Survey {
    pub(super) fn agents(&self) -> impl Iterator<Item = (&Member, &Response)> {
        let expected = self.view.members().filter(|m| is_expected(&self.view, m));
        expected.filter_map(|m| Some((m, self.responses.get(&m.record.id)?)))
    }

    pub(super) fn reports(&self) -> impl Iterator<Item = (&Member, &Report)> {
        self.agents().filter_map(|(m, response)| match response {
            Response::Report(report, _) => Some((m, &**report)),
            _ => None,
        })
    }

    pub(super) fn notices(&self, kind: NoticeKind) -> impl Iterator<Item = (&Member, &Notice)> {
        let all = self.reports().flat_map(|(m, r)| r.notices.iter().map(move |n| (m, n)));
        all.filter(move |(_, notice)| notice.kind == kind)
    }

    pub(super) fn is_enrolled(&self) -> bool {
        self.reports().any(|(_, report)| report.is_enrolled)
    }

    pub(super) fn reaches_leader(&self) -> bool {
        self.view.lead().is_some() && !self.has_failed_test(Port::Server)
    }

    pub(super) fn has_failed_test(&self, port: Port) -> bool {
        self.failed_tests(port).next().is_some()
    }

    pub(super) fn failed_tests(&self, port: Port) -> impl Iterator<Item = &PortTest> {
        let all = self.reports().flat_map(|(_, report)| &report.tests);
        all.filter(move |t| t.port == port && !matches!(t.reach, Reach::Works | Reach::Unknown))
    }
}
