//! Copies overridden tags (`EnableTagOverride`) from Consul's catalog. They are in no agent's data
//! directory, and a host that has not yet moved to quorate writes them only to Consul.

use std::collections::{BTreeMap, BTreeSet};

use quorate_catalog::view::{View, shared::ask_for_tags};
use serde_json::Value;
use store::access::Caller;

use super::{
    consul_api::{ConsulApi, items, text},
    error::MigrationError,
};
use crate::{
    external::{self, Draft},
    handle::AgentHandle,
};

/// The lower-case name of a node, and the ID of an instance on it.
type InstanceId = (String, String);
/// The service name and the tags of each instance.
type Instances = BTreeMap<InstanceId, (String, Vec<String>)>;

/// An instance whose tags differ between quorate and Consul.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Difference {
    id: InstanceId,
    ours: Vec<String>,
    theirs: Vec<String>,
}

#[derive(Default)]
pub(super) struct Copier {
    /// What the last comparison was based on: Consul's index of its services, and quorate's
    /// instances.
    compared: (u64, Instances),
    differences: BTreeSet<Difference>,
}

/// The service instances with `EnableTagOverride` on nodes that run an agent.
fn overridable(view: &View) -> Instances {
    let mut all = Instances::new();
    for m in view.members() {
        for instance in view.services.of_node(m.record.id).iter().flat_map(|n| n.instances.iter()) {
            let record = instance.record();
            if record.enable_tag_override {
                let id = (m.record.name.as_str().to_lowercase(), instance.id().to_owned());
                all.insert(id, (record.name, record.tags));
            }
        }
    }
    all
}

impl Copier {
    /// Copies Consul's tags where two comparisons in a row show the same difference. One is not
    /// enough: a write reaches one catalog before the other, and the copy must not undo it.
    pub(super) async fn copy(
        &mut self,
        handle: &AgentHandle,
        consul: ConsulApi<'_>,
    ) -> Result<(), MigrationError> {
        let ours = overridable(&handle.view());
        let index =
            if ours.is_empty() { 0 } else { consul.last_index(&["catalog/services"]).await? };
        if self.differences.is_empty() && (index, &ours) == (self.compared.0, &self.compared.1) {
            return Ok(());
        }
        let mut differences = BTreeSet::new();
        for name in BTreeSet::from_iter(ours.values().map(|(name, _)| name)) {
            let name = String::from_iter(name.bytes().map(|byte| format!("%{byte:02X}")));
            for found in consul.read::<Vec<Value>>(&format!("catalog/service/{name}")).await? {
                let id = (text(&found["Node"]).to_lowercase(), text(&found["ServiceID"]).into());
                let theirs = Vec::from_iter(items(&found["ServiceTags"]).map(|t| text(t).into()));
                if let Some((_, tags)) = ours.get(&id).filter(|(_, tags)| *tags != theirs) {
                    differences.insert(Difference { id, ours: tags.clone(), theirs });
                }
            }
        }
        for difference in &differences & &self.differences {
            replace(handle, &difference).await?;
        }
        *self = Self { compared: (index, ours), differences };
        Ok(())
    }
}

/// Gives an instance Consul's tags, unless its tags have changed since the comparison.
async fn replace(
    handle: &AgentHandle,
    Difference { id: (node, id), ours: from, theirs: to }: &Difference,
) -> Result<(), MigrationError> {
    let request = |view: &View| {
        let m = view.member_by_name(node)?;
        let instance = view.services.of_node(m.record.id)?.instance(id);
        let instance = instance.filter(|instance| instance.record().tags == *from)?;
        ask_for_tags(view, m, instance, to.clone()).ok().map(|(key, body)| (key, Some(body)))
    };
    let decide =
        |view: &View| (Draft { writes: Vec::from_iter(request(view)), ..Draft::default() }, ());
    Ok(external::write(handle, &Caller::Anybody, &[], decide).await.map(drop)?)
}
