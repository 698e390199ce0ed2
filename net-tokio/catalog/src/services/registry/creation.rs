//! The `CreateIndex` of this agent's services, see [`crate::creation`].

use std::{collections::BTreeMap, mem, time::Duration};

use quorate_core::catalog::RecordKey;

use super::{Registry, Runtime};
use crate::{creation::next_create_index, view::View};

impl<R: Runtime> Registry<R> {
    /// The `CreateIndex` of the service with this ID, once it has one.
    pub fn create_index(&self, id: &str) -> Option<u64> {
        self.create_indexes.get(id).copied()
    }

    /// Restores the `CreateIndex` that a service had before a restart, if the service still exists.
    pub fn restore_create_index(&mut self, id: String, index: u64) {
        if self.unnumbered.remove(&id) {
            self.create_indexes.insert(id, index);
        }
    }

    /// Gives each service that has no `CreateIndex` yet one that is higher than those of its other
    /// instances in `view`. `since_epoch` is the time since 1970.
    pub fn assign_create_indexes(&mut self, view: &View, since_epoch: Duration) {
        // The view lacks the numbers from this call, so they are tracked here by service name.
        let mut assigned = BTreeMap::new();
        for id in mem::take(&mut self.unnumbered) {
            let Some(service) = self.services.get(&id) else { continue };
            let name = &service.record.name;
            let newest = assigned
                .entry(name.to_ascii_lowercase())
                .or_insert_with(|| view.services.newest_create_index(name));
            *newest = next_create_index(*newest, since_epoch, view.index);
            if let Ok(key) = RecordKey::service(&id) {
                self.touch(key);
            }
            self.create_indexes.insert(id, *newest);
        }
    }
}
