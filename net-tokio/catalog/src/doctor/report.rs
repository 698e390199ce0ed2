//! What agents report about themselves. A report is sent as JSON, and grows with fields.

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
    /// Only newer versions know it.
    #[serde(other)]
    Unknown,
}

/// The result of a test of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Reach {
    /// It works.
    Works,
    /// The TCP connection is refused.
    Refused,
    /// There is no route, or no answer to TCP's handshake.
    Unreachable,
    /// TCP connects, and then nothing comes.
    Stalled,
    /// TCP connects, and a later handshake fails.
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
    /// The agent of that host.
    pub to: NodeId,
    /// What the port is for.
    pub port: Port,
    /// Where it is.
    pub addr: SocketAddr,
    /// The result.
    pub reach: Reach,
    /// The reason for [`Reach::Rejected`].
    pub error: String,
}

/// What a [`Notice`] is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NoticeKind {
    /// The agent at an address claims a member's name, which is the detail.
    NameTaken,
    /// The same for that member's node ID.
    IdTaken,
    /// The agent at an IP address has another gossip key.
    OtherKey,
    /// The certificate of a service cannot be written to its files.
    CertificateUnwritten,
    /// The certificate of a service cannot be renewed.
    CertificateUnrenewed,
    /// The ACL token of a proxy does not exist.
    ProxyToken,
    /// A service does not accept connections from its proxy. The detail is their source.
    InboundFails,
    /// No instance of a service takes connections from this host. The detail is their source.
    OutboundFails,
    /// The last scheduled snapshot, or its command, has failed.
    SnapshotFails,
    /// A datacenter does not answer.
    SilentDatacenter,
    /// Members or records of others have no room. The subject is the setting.
    LimitReached,
    /// Only newer versions know it.
    #[serde(other)]
    Unknown,
}

/// Something that a part of an agent has run into.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Notice {
    /// What has happened.
    pub kind: NoticeKind,
    /// An address, a service or a datacenter.
    pub subject: String,
    /// Usually an error message.
    pub detail: String,
}

/// The first 256 characters of a text.
pub fn shortened(text: &str) -> String {
    text.chars().take(256).collect()
}

/// The subjects of notices of the kind [`NoticeKind::Unknown`], which version 0.5.0 skips. Each is
/// the ID of its finding.
#[doc(hidden)]
pub mod subject {
    /// The last reload was refused. The detail is the reason, without values.
    pub const RELOAD_FAILED: &str = "reload-failed";
    /// The agent would not start with its present files. The detail is as above.
    pub const CONFIG_INVALID: &str = "config-invalid";
    /// The files in its data directory are gone.
    pub const DATA_REMOVED: &str = "data-removed";
    /// `connect.user` names nobody. The detail has a line with the user, and one with the service.
    pub const USER_UNKNOWN: &str = "user-unknown";
    /// The validity of the agent's certificate has not begun. The detail is its file.
    pub const CERTIFICATE_EARLY: &str = "certificate-not-valid-yet";
    /// The agent has members, but has never received their catalog.
    pub const CATALOG_MISSING: &str = "catalog-missing";
    /// The agent cannot tell whether it is cut off. The detail says what follows from that.
    pub const IN_DOUBT: &str = "in-doubt";
    /// Nothing copies the scheduled snapshots. The detail is [`FIRST_DAY`], or empty.
    pub const SNAPSHOTS_LOCAL: &str = "snapshots-not-copied";
    /// The agent's user, who also runs the proxy, cannot read the file in the detail.
    pub const TOKEN_UNREADABLE: &str = "token-unreadable";
    /// A watch or its handler fails. The detail has a line with its path, and one with the reason.
    pub const WATCH_FAILED: &str = "watch-failed";
    /// The agent accepts a gossip key that an evicted host has.
    pub const KEY_EXPOSED: &str = "gossip-key-exposed";
    /// A server has refused the token of a running agent. The detail is its name, in lower case.
    /// The finding is `host-token`.
    pub const HOST_REFUSED: &str = "host-refused";
    /// An enrolled agent has just started, and may still lack its certificate. This is no finding.
    pub const STARTING: &str = "starting";
    /// The detail of a server that is less than a day old.
    pub const FIRST_DAY: &str = "first day";
}

impl Notice {
    /// One with a [`subject`].
    #[doc(hidden)]
    pub fn about(subject: &str, detail: &str) -> Self {
        Self::new(NoticeKind::Unknown, subject, detail)
    }

    /// Long texts are cut.
    pub fn new(kind: NoticeKind, subject: &str, detail: &str) -> Self {
        Self { kind, subject: shortened(subject), detail: shortened(detail) }
    }
}

/// How the scheduled snapshots of a server have gone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Snapshots {
    /// Seconds between two of them.
    pub interval: u64,
    /// Seconds since the last one, or since the agent's start.
    pub age: u64,
}

/// What an agent says about itself. It has no secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The ports that it has tested just now.
    pub tests: Vec<PortTest>,
    /// What it has run into.
    pub notices: Vec<Notice>,
    /// Why its last round of joins has found nobody.
    pub join_error: Option<String>,
    /// Available and total bytes of the file system with its data directory.
    pub disk: Option<(u64, u64)>,
    /// Raft entries that a follower has not applied, seconds after the leader had them.
    pub lag: u64,
    /// `None`: it has no scheduled snapshots.
    pub snapshots: Option<Snapshots>,
    /// Whether `quorate init` or an invitation has set it up.
    pub is_enrolled: bool,
    /// Whether gossip is not encrypted.
    pub lacks_gossip_key: bool,
    /// Whether the key in `encrypt` is no longer in the keyring.
    pub has_old_key: bool,
    /// Whether it uses or accepts RPC without TLS.
    pub lacks_tls: bool,
    /// Whether ACLs are off, or allow by default.
    pub allows_by_default: bool,
    /// Whether only ACLs keep other hosts from writing over HTTP.
    pub has_open_http: bool,
    /// The same for gRPC.
    pub has_open_grpc: bool,
    /// Whether script checks can be registered over HTTP.
    pub has_remote_scripts: bool,
    /// Seconds that are left for its own certificate, and the warning, if it expires soon.
    pub certificate: Option<(u64, String)>,
    /// Seconds since the leader has confirmed its copy of the ACLs.
    pub acl_age: u64,
    /// The domain of DNS, if the host's resolver does not forward it.
    pub unresolved_domain: Option<String>,
    /// Services of which the token of DNS may read no instance.
    pub hidden_from_dns: Vec<String>,
}

impl Report {
    /// The details of its notices with a [`subject`].
    pub(super) fn details(&self, subject: &'static str) -> impl Iterator<Item = &str> {
        let is_meant = move |n: &&Notice| n.kind == NoticeKind::Unknown && n.subject == subject;
        self.notices.iter().filter(is_meant).map(|notice| notice.detail.as_str())
    }

    pub(super) fn notes(&self, subject: &'static str) -> bool {
        self.details(subject).next().is_some()
    }
}

/// What has come of asking an agent.
#[derive(Clone, Debug)]
pub enum Response {
    /// Its report, and by how many ms its clock is ahead of the asker's: at least, and at most.
    Report(Arc<Report>, (i64, i64)),
    /// Its protocol version has no reports.
    TooOld,
    /// Why there is no report.
    Missing(Reach),
}

/// The responses of all agents.
#[derive(Clone, Debug)]
pub struct Survey {
    /// The view when the last one had come.
    pub view: Arc<View>,
    /// They include that of the asker.
    pub responses: BTreeMap<NodeId, Response>,
    /// The members that have refuted a suspicion meanwhile. They run, and can send.
    pub refuting: BTreeSet<NodeId>,
}

/// Whether a member should be running: it has not left, and was not replaced.
pub fn is_expected(view: &View, m: &Member) -> bool {
    let holder = || view.member_by_name(m.record.name.as_str());
    m.status == Status::Alive
        || m.status == Status::Failed && holder().is_none_or(|h| h.status != Status::Alive)
}

/// Whether other hosts can be in a cluster with this member. Those of `-dev` and `demo` are not,
/// and get no advice about production.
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
