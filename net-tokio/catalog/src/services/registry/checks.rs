//! Checks by their IDs, and by the services that they belong to.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
};

use super::{Check, CheckDefinition, Runtime};

/// The bytes that a check counts against the agent's memory limit: the size of its definition as
/// JSON, plus its `output_max_size`.
pub(super) fn memory(check: &CheckDefinition) -> usize {
    serde_json::to_vec(check).map_or(0, |json| json.len()) + check.output_max_size
}

/// The checks of an agent.
#[derive(Debug, Default)]
pub(super) struct Checks<R: Runtime> {
    all: BTreeMap<String, Check<R>>,
    /// An index of (service ID, check ID) pairs. Node checks have an empty service ID.
    of_service: BTreeSet<(String, String)>,
    bytes: usize,
}

impl<R: Runtime> Deref for Checks<R> {
    type Target = BTreeMap<String, Check<R>>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl<R: Runtime> Checks<R> {
    /// The [`memory`] of all checks.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a check. One with the same ID is replaced.
    pub(super) fn insert(&mut self, id: String, check: Check<R>) {
        self.remove(&id);
        self.bytes += memory(&check.definition);
        self.of_service.insert((check.definition.service_id.clone(), id.clone()));
        self.all.insert(id, check);
        debug_assert_eq!(self.of_service.len(), self.all.len());
    }

    pub(super) fn remove(&mut self, id: &str) -> Option<Check<R>> {
        let check = self.all.remove(id)?;
        self.bytes -= memory(&check.definition);
        self.of_service.remove(&(check.definition.service_id.clone(), id.to_owned()));
        Some(check)
    }

    /// Mutable access to a check. The caller must not change its definition, on which `of_service`
    /// and `bytes` depend.
    pub(super) fn get_mut(&mut self, id: &str) -> Option<&mut Check<R>> {
        self.all.get_mut(id)
    }

    /// Mutable access to all checks. The caller must not change their definitions.
    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut Check<R>> {
        self.all.values_mut()
    }

    /// The checks of a service, or those of the node if `service` is empty. Sorted by ID.
    pub(super) fn of(&self, service: &str) -> impl Iterator<Item = &Check<R>> {
        let ids = self.of_service.range((service.to_owned(), String::new())..);
        ids.take_while(move |(of, _)| of == service).filter_map(|(_, id)| self.all.get(id))
    }
}

/// Generates stamps: rising numbers that a check gets when it is created, becomes critical or
/// recovers. A session that sees a new stamp knows that it has missed a failure. Stamps follow the
/// wall clock, so they also grow across a restart.
#[derive(Debug, Default)]
pub(super) struct Stamps {
    latest: u64,
    /// Whether the number in `latest` has not been gossiped yet. Until it is, `next` returns it
    /// again, so that all checks that change in one batch share it.
    is_open: bool,
}

impl Stamps {
    pub(super) fn next(&mut self, now: u64) -> u64 {
        if !std::mem::replace(&mut self.is_open, true) {
            self.latest = now.max(self.latest.saturating_add(1));
        }
        self.latest
    }

    /// Ends the current batch of changes: the following call of `next` returns a number above all
    /// earlier ones, and above `used`.
    pub(super) fn close(&mut self, used: u64) {
        *self = Self { latest: self.latest.max(used), is_open: false };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::registry::{Source, tests::Frozen};

    type Checks = super::Checks<Frozen>;

    #[test]
    fn a_check_moves_with_its_service() {
        let mut checks = Checks::default();
        let put = |checks: &mut Checks, id: &str, service: &str| {
            let check = CheckDefinition::maintenance(id.into(), "", service, String::new());
            checks.insert(id.into(), Check::new(check, Source::Api));
        };
        let of = |checks: &Checks, service: &str| {
            checks.of(service).map(|c| c.definition.id.clone()).collect::<Vec<_>>()
        };
        for (id, service) in [("b", "web"), ("a", "web"), ("n", ""), ("c", "db")] {
            put(&mut checks, id, service);
        }
        assert_eq!(
            (of(&checks, "web"), of(&checks, "")),
            (vec!["a".into(), "b".into()], vec!["n".into()])
        );
        put(&mut checks, "a", "db");
        checks.remove("b");
        assert_eq!((of(&checks, "web"), of(&checks, "db")), (vec![], vec!["a".into(), "c".into()]));
        assert_eq!(checks.len(), 3);
    }
}
