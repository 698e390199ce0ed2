//! Reconstructs past states of the catalog from the log of changes. The computation runs after the
//! lock on the log is released.

use quorate_catalog::{
    history::{
        Span,
        past::restore,
        timeline::{Row, SeesNode, rows, shorten},
    },
    view::View,
};

use super::History;

impl History {
    /// Reconstructs the view at the time `at` (seconds since 1970) from the current view `now`.
    ///
    /// # Errors
    /// Fails if `at` is before the start of the history, and returns the time of that start.
    pub fn view_at(&self, now: &View, at: u64) -> Result<View, u64> {
        let states = self.log().states_at(now, at)?;
        Ok(restore(now, states))
    }

    /// The health of all services over a time span, given the current view `now`. Also returns the
    /// actual start of the span, which is later if the history does not cover all of it, or has too
    /// many changes.
    pub fn timeline(&self, now: &View, (from, to): Span, sees: SeesNode<'_>) -> (u64, Vec<Row>) {
        let (from, mut changes) = self.log().state_changes(from);
        let from = shorten(now, &mut changes).unwrap_or(from);
        (from, rows(now, (from, to), &changes, sees))
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use quorate_core::{
        Label, Name, NodeId, Record,
        catalog::{RecordChange, RecordKey},
    };

    use super::*;
    use quorate_catalog::{
        record::{CheckRecord, CheckStatus, ServiceRecord},
        topics::Touched,
        view::{Member, Status},
    };

    #[test]
    fn each_change_of_health_is_a_step() {
        let id = NodeId::from_bytes([1; 16]);
        let record = Record::of_client(id, Name::new("a").unwrap(), ([127, 0, 0, 1], 1).into());
        let member = Member::new(Arc::new(record), Status::Alive);
        let mut view = View::new(1, id, Label::new("dc1").unwrap(), vec![member.clone()]);
        let history = History::new(NodeId::from_bytes([1; 16]));
        let web = ServiceRecord { name: "Web".into(), ..ServiceRecord::default() }.encode();
        let check = |status| {
            let service_id = "w".into();
            CheckRecord { service_id, status, ..CheckRecord::default() }.encode().ok()
        };
        let service = RecordKey::service("w").unwrap();
        let http = RecordKey::check("http").unwrap();
        drop(history.at(Duration::from_secs(90), true));
        for (at, key, body) in [
            (100, &service, web.ok()),
            (101, &http, check(CheckStatus::Passing)),
            (110, &http, check(CheckStatus::Critical)),
            (120, &http, check(CheckStatus::Warning)),
            (130, &service, None),
        ] {
            let change = RecordChange { owner: id, key: key.clone(), body };
            let mut changes = history.at(Duration::from_secs(at), true).unwrap();
            changes.records(&view.services, std::slice::from_ref(&change));
            drop(changes);
            view.services.apply(vec![change], at, |_| None, &mut Touched::default());
        }
        let shown = |from, to| {
            let (from, rows) = history.timeline(&view, (from, to), &|_| true);
            (from, rows.into_iter().map(|(name, steps)| format!("{name} {steps:?}")).collect())
        };
        let web = |steps: &str| vec![format!("web [{steps}]")];
        let all = "(93, [0, 0, 0]), (100, [1, 0, 0]), (110, [0, 0, 1]), (120, [0, 1, 0]), \
                   (130, [0, 0, 0])";
        assert_eq!(shown(0, 1000), (93, web(all)));
        assert_eq!(shown(105, 115), (105, web("(105, [1, 0, 0]), (110, [0, 0, 1])")));

        // The services of a failed node count as critical.
        let failed = Member { status: Status::Failed, ..member.clone() };
        let mut changes = history.at(Duration::from_secs(105), true).unwrap();
        changes.node(id, Some(&member), Some(&failed));
        drop(changes);
        view.set_member(id, Some(failed));
        let (_, hidden) = history.timeline(&view, (102, 108), &|_| false);
        assert!(!hidden.is_empty() && hidden.iter().all(|(_, states)| states == &[(102, [0; 3])]));
        let (_, rows) = history.timeline(&view, (102, 108), &|_| true);
        assert_eq!(rows, [("web".to_owned(), vec![(102, [1, 0, 0]), (105, [0, 0, 1])])]);
    }
}
