//! The output of an import from Consul: the encoded data for the Raft log, and the report for the
//! operator.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use super::caveats::{self, Caveat, TRIED};
use crate::{
    archive::{PART_BYTES, PartSink},
    encoding::encode,
    state::{
        SessionId,
        import::{IMPORT, Record},
        migration::{CALLER_IDENTITY, Fence},
        own::key,
    },
};

/// Maximum number of different notes in the import's report. Further ones are only counted.
const MAX_NOTES: usize = 10_000;
const AGENTS_PER_NOTE: usize = 10;
const MAX_NOTE_CHARS: usize = 400;

/// The topic of a note in the import's report. Each note names something that the migration from
/// Consul drops or changes, and the operator accepts these losses one topic at a time.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NoteTopic {
    Acl,
    /// An auth method or a binding rule.
    Login,
    Ca,
    /// Proxies no longer overwrite the header `X-Forwarded-Client-Cert`, so callers can forge it.
    CallerIdentity,
    ConfigEntry,
    /// A sidecar on a node without a Consul agent, as with Consul Dataplane.
    Dataplane,
    ExternalNode,
    Federation,
    Gateway,
    Intention,
    Key,
    Peering,
    /// A sidecar that needs a feature which quorate lacks.
    Proxy,
    /// A proxy setting that quorate ignores, such as a limit or an access log.
    ProxySetting,
    Query,
    /// A record of a namespace, a partition or a peer.
    Tenant,
    Other,
    /// A change that no client depends on, so the operator need not accept it.
    Harmless,
}

impl NoteTopic {
    /// The name by which an operator accepts the losses of this topic, from
    /// [`LOSSES`](crate::state::migration::LOSSES). `None` if there is nothing to accept.
    pub const fn loss(self) -> Option<&'static str> {
        Some(match self {
            Self::Acl => "acls",
            Self::Login => "auth-methods",
            Self::Ca => "ca",
            Self::CallerIdentity => CALLER_IDENTITY,
            Self::ConfigEntry => "config-entries",
            Self::Dataplane => "dataplane",
            Self::ExternalNode => "external-nodes",
            Self::Federation => "wan-federation",
            Self::Gateway => "gateways",
            Self::Intention => "intentions",
            Self::Key => "keys",
            Self::Peering => "peering",
            Self::Proxy => "proxy-features",
            Self::ProxySetting => "proxy-settings",
            Self::Query => "queries",
            Self::Tenant => "tenancy",
            Self::Other => "other",
            Self::Harmless => return None,
        })
    }
}

/// What a snapshot of Consul contains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Number of KV keys.
    pub keys: usize,
    /// Number of sessions.
    pub sessions: usize,
    /// The number of imported internal records of each kind, such as `token`.
    pub kinds: BTreeMap<String, usize>,
    /// External nodes as bodies of `PUT /v1/catalog/register`: a node, then each of its services,
    /// then each of its checks. The restore does not contain them, so the caller must register
    /// them.
    pub external: Vec<String>,
    /// The nodes that have an agent. They are not imported, because agents register themselves.
    pub agents: Vec<String>,
    /// The notes on what is left out or changed, each with the number of records that it applies
    /// to.
    notes: BTreeMap<(String, NoteTopic), u64>,
    /// The names of the services that have a sidecar.
    pub(super) proxied: BTreeSet<String>,
    /// The versions of Consul's servers.
    pub(super) versions: BTreeSet<String>,
}

impl Report {
    /// Adds a note about something that the import leaves out or changes.
    pub fn note(&mut self, note: &str) {
        self.note_about(NoteTopic::Other, note);
    }

    #[doc(hidden)]
    pub fn note_about(&mut self, topic: NoteTopic, note: &str) {
        let printable = note.chars().map(|c| if c.is_control() { ' ' } else { c });
        let mut key = (printable.take(MAX_NOTE_CHARS).collect(), topic);
        if self.notes.len() >= MAX_NOTES && !self.notes.contains_key(&key) {
            key.0 = format!("further records: left out or changed; only {MAX_NOTES} are named");
        }
        *self.notes.entry(key).or_default() += 1;
    }

    /// One line for each thing that the import leaves out or changes. The lines contain no secrets.
    pub fn notes(&self) -> impl Iterator<Item = String> {
        let agents = self.agents.chunks(AGENTS_PER_NOTE).map(|names| {
            format!("nodes with an agent: left out; use -consul-data-dir on {names:?}")
        });
        self.notes_with_topics().map(|(_, note)| note).chain(agents)
    }

    /// The lines that `snapshot inspect` and a restore print: what the import leaves out or
    /// changes, and then warnings about behavior that differs from Consul.
    #[doc(hidden)]
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.notes().chain(self.caveats().into_iter().map(|caveat| format!("Warning: {caveat}")))
    }

    fn caveats(&self) -> BTreeSet<Caveat> {
        let mut found = BTreeSet::new();
        if self.keys > 0 {
            found.insert(Caveat::KeyPaths);
        }
        if self.sessions > 0 {
            found.insert(Caveat::Sessions);
        }
        for version in &self.versions {
            if !TRIED.contains(&version.as_str()) {
                found.insert(Caveat::UntriedVersion);
            }
            if !self.proxied.is_empty() {
                found.extend(caveats::of_sidecars(version, None));
            }
        }
        found
    }

    /// The topics, such as `gateways`, in which the import drops or changes something. An operator
    /// accepts such a loss by giving the topic's name.
    #[doc(hidden)]
    pub fn losses(&self) -> BTreeSet<&'static str> {
        self.notes.keys().filter_map(|(_, topic)| topic.loss()).collect()
    }

    /// The names of the services that have a sidecar.
    #[doc(hidden)]
    pub const fn proxied(&self) -> &BTreeSet<String> {
        &self.proxied
    }

    /// Each note on what the import leaves out or changes, with its topic. Unlike `notes`, this
    /// omits the lines that list the nodes with an agent.
    #[doc(hidden)]
    pub fn notes_with_topics(&self) -> impl Iterator<Item = (NoteTopic, String)> {
        self.notes.iter().map(|((note, topic), count)| match count {
            1 => (*topic, note.clone()),
            _ => (*topic, format!("{note} ({count} times)")),
        })
    }
}

pub(super) struct Output<'a> {
    pub(super) report: Report,
    sink: &'a mut PartSink<'a>,
    unsent: BytesMut,
    fence: Option<Fence>,
}

impl<'a> Output<'a> {
    pub(super) fn new(sink: &'a mut PartSink<'a>, fence: Option<Fence>) -> Self {
        let mut unsent = BytesMut::from(&[IMPORT][..]);
        unsent.extend(fence.iter().flat_map(|fence| encode(&Record::Fence(*fence))));
        Self { report: Report::default(), sink, unsent, fence }
    }

    pub(super) fn note(&mut self, topic: NoteTopic, note: impl AsRef<str>) {
        self.report.note_about(topic, note.as_ref());
    }

    /// Encodes a record, and passes each full chunk of the output to the sink. At least one byte is
    /// always held back, so that an import is incomplete without the chunk that `finish` returns.
    pub(super) fn write(&mut self, record: &Record) -> io::Result<()> {
        let is_copy = self.fence.is_some_and(|fence| !fence.is_handover);
        if is_copy && matches!(record, Record::Key(..) | Record::Session(_)) {
            return Ok(());
        }
        self.unsent.extend_from_slice(&encode(record));
        while self.unsent.len() > PART_BYTES {
            (self.sink)(self.unsent.split_to(PART_BYTES).freeze())?;
        }
        Ok(())
    }

    /// Appends an internal record, such as a token or an intention, to the import.
    pub(super) fn own(&mut self, kind: &str, id: &str, value: &impl Serialize) -> io::Result<()> {
        *self.report.kinds.entry(kind.into()).or_default() += 1;
        self.write(&Record::Own(key(kind, id), serde_json::to_vec(value)?.into()))
    }

    /// Ends the import. Returns the last chunk of encoded data, which was not passed to the sink,
    /// and the report for the operator.
    pub(super) fn finish(mut self, last_index: u64) -> io::Result<(Bytes, Report)> {
        if let Some(fence) = self.fence {
            self.write(&Record::Fence(fence))?;
        }
        self.write(&Record::End(last_index))?;
        Ok((self.unsent.freeze(), self.report))
    }
}

/// A UUID for a record that has none in Consul.
pub(super) fn derived_id(name: &str) -> String {
    SessionId::from_random(Sha256::digest(name)[..16].try_into().unwrap_or_default()).to_string()
}
