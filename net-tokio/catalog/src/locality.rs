//! The region and zone of a node or service. quorate shows them to clients, but does not route by
//! them.

use serde::{Deserialize, Serialize};

use crate::record::{NodeRecord, ServiceRecord};

/// An agent publishes its region and zone as node metadata with these keys, so that older agents
/// pass them on. Consul reserves the prefix.
pub const META_KEYS: [&str; 2] = ["consul-locality-region", "consul-locality-zone"];

/// The name of the locality in [`ServiceRecord::extra`].
const FIELD: &str = "Locality";

/// Where a node or service runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Locality {
    /// The region, such as `eu-west-1`.
    pub region: String,
    /// The availability zone, such as `eu-west-1a`.
    pub zone: String,
}

impl Locality {
    /// Returns `None` if neither part is set.
    pub fn new(region: Option<&str>, zone: Option<&str>) -> Option<Self> {
        let locality = Self {
            region: region.unwrap_or_default().to_owned(),
            zone: zone.unwrap_or_default().to_owned(),
        };
        (locality != Self::default()).then_some(locality)
    }

    /// The node metadata with which an agent publishes this locality.
    pub fn into_meta(self) -> [(String, String); 2] {
        let [region_key, zone_key] = META_KEYS.map(String::from);
        [(region_key, self.region), (zone_key, self.zone)]
    }
}

/// The localities in the registration of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Localities {
    /// The locality of the service.
    pub service: Option<Locality>,
    /// The locality of its sidecar, if that has its own.
    pub sidecar: Option<Locality>,
}

impl ServiceRecord {
    /// The locality with which the service was registered. It is not inherited from the node.
    pub fn locality(&self) -> Option<Locality> {
        serde_json::from_value(self.extra(FIELD)?).ok()
    }

    /// Replaces or removes the locality.
    pub fn set_locality(&mut self, locality: Option<&Locality>) {
        self.extra.retain(|(name, _)| name != FIELD);
        if let Some(locality) = locality {
            self.extra.push((FIELD.to_owned(), serde_json::json!(locality).to_string()));
        }
    }
}

impl NodeRecord {
    /// The region and zone of this external node, decoded from the record's trailing bytes
    /// (`more`).
    pub fn locality(&self) -> Option<Locality> {
        postcard::from_bytes(&self.more).ok()
    }

    /// Sets the region and zone. Use it only on a new record, because it overwrites all trailing
    /// bytes (`more`), including any fields of later versions.
    pub fn set_locality(&mut self, locality: Option<&Locality>) {
        let encoded = locality.and_then(|locality| postcard::to_allocvec(locality).ok());
        self.more = encoded.unwrap_or_default();
    }
}
