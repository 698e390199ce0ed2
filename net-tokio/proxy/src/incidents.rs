//! Collects why connections and listeners fail. The proxy reports that to its agent, so that
//! `quorate doctor` and `quorate why` can name the cause on any host.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    sync::Mutex,
};

use quorate_host::sync::Lock as _;
use serde::{Deserialize, Serialize};

/// A virtual IP that no service gets. The host proxy accepts and closes connections to it, so the
/// agent can test whether connections to virtual IPs reach the proxy.
pub const PROBE_ADDRESS: Ipv4Addr = Ipv4Addr::new(store::addresses::NETWORK, 0, 0, 1);
/// Maximum number of incidents in one report. Further ones are dropped.
pub const MAX_INCIDENTS: usize = 64;
/// Maximum number of programs whose last service the proxy remembers.
const MAX_PROGRAMS: usize = 1024;

/// What has failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum IncidentKind {
    /// A connection to the service `other` has reached no instance.
    Outbound,
    /// A connection from the service `other` has reached no local instance.
    Inbound,
    /// A program that was reported as unidentified has connected as the service `own`.
    Identified,
    /// A program that matches no single service could not connect to the service `other`.
    Unidentified,
    /// The proxy cannot listen on the address `other`.
    Listener,
    /// The proxy gets no connections to virtual IPs.
    VirtualIps,
    /// The service `other` has ended a new connection without sending a byte.
    HungUp,
    /// The service `other` has got data on a new connection, and has sent nothing since.
    Unanswered,
    /// A kind that only newer versions know.
    #[default]
    #[serde(other)]
    Unknown,
}

/// A failure that a proxy reports to its agent. Newer versions may add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Incident {
    /// What has failed.
    pub kind: IncidentKind,
    /// The mesh identity at this proxy's end, which the proxy's token must be allowed to use.
    pub own: String,
    /// The other service, or an address, depending on `kind`.
    pub other: String,
    /// The error, or the user and unit of an unidentified program.
    pub detail: String,
    /// Whether `other` is a service of another datacenter.
    pub is_remote: bool,
    /// The services that an unidentified program matches, if there are several.
    pub candidates: Vec<String>,
    /// The service as which an unidentified program has connected before.
    pub former: Option<String>,
    /// When the agent has got the incident, in ms since 1970.
    #[serde(skip)]
    pub at_ms: u64,
}

impl Incident {
    /// An incident with the fields that all kinds have.
    pub fn new(kind: IncidentKind, own: &str, other: &str, detail: &str) -> Self {
        Self {
            kind,
            own: own.into(),
            other: other.into(),
            detail: detail.into(),
            ..Self::default()
        }
    }
}

/// The incidents since the last report.
#[derive(Debug, Default)]
pub(super) struct Incidents {
    unreported: Mutex<BTreeSet<Incident>>,
    /// The programs that were reported as unidentified, and have not matched a service since.
    unidentified: Mutex<BTreeSet<String>>,
    /// The service as which each program, given by its user and unit, has last connected.
    services: Mutex<BTreeMap<String, String>>,
}

impl Incidents {
    pub(super) fn add(&self, incident: Incident) {
        if incident.kind == IncidentKind::Unidentified {
            let mut programs = self.unidentified.locked();
            if programs.len() >= MAX_PROGRAMS {
                programs.pop_first();
            }
            programs.insert(incident.detail.clone());
        }
        let mut all = self.unreported.locked();
        if all.len() < MAX_INCIDENTS {
            all.insert(incident);
        }
    }

    pub(super) fn take(&self) -> Vec<Incident> {
        Vec::from_iter(std::mem::take(&mut *self.unreported.locked()))
    }

    /// Remembers a program's service, to notice when a changed registration takes it away.
    pub(super) fn identified(&self, program: &str, service: &str) {
        let was_reported = self.unidentified.locked().remove(program);
        if was_reported {
            self.unreported.locked().retain(|old| old.detail != program);
            self.add(Incident::new(IncidentKind::Identified, service, service, program));
        }
        let mut all = self.services.locked();
        if all.get(program).is_some_and(|known| known == service) {
            return;
        }
        if all.len() >= MAX_PROGRAMS {
            all.pop_first();
        }
        all.insert(program.to_owned(), service.to_owned());
    }

    pub(super) fn former_service(&self, program: &str) -> Option<String> {
        self.services.locked().get(program).cloned()
    }
}
