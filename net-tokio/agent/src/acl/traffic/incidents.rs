//! Keeps the recent failures and denials that this host's proxies have reported, for `doctor`.

use std::{collections::BTreeMap, time::Duration};

use quorate_catalog::doctor::report::shortened;
use quorate_proxy::{
    incidents::{Incident, IncidentKind},
    plan::Count,
};
use tokio::time::Instant;

/// Maximum number of remembered incidents of one kind, and of denied pairs of services.
const MAX_OF_A_KIND: usize = 64;
/// Maximum number of services that are named for an unidentified program.
const MAX_CANDIDATES: usize = 8;
/// A proxy repeats the failure of a listener every second, for as long as it lasts.
const LISTENER_TTL: Duration = Duration::from_secs(4);
const CONNECTION_TTL: Duration = Duration::from_secs(100);
/// A denial is kept longer than a failure, because the intentions show whether it still applies.
const DENIAL_TTL: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(super) struct RecentIncidents {
    incidents: BTreeMap<(IncidentKind, String, String), (Incident, Instant)>,
    /// When a connection was last refused, by source and destination.
    denials: BTreeMap<(String, String), Instant>,
}

impl RecentIncidents {
    pub(super) fn expire(&mut self) {
        self.denials.retain(|_, at| at.elapsed() < DENIAL_TTL);
        self.incidents.retain(|(kind, ..), (_, at)| match kind {
            IncidentKind::Listener | IncidentKind::VirtualIps => at.elapsed() < LISTENER_TTL,
            IncidentKind::Unidentified => at.elapsed() < DENIAL_TTL,
            _ => at.elapsed() < CONNECTION_TTL,
        });
    }

    pub(super) fn add(&mut self, mut new: Incident) {
        new.at_ms = quorate_host::clock::now_ms();
        new.candidates.truncate(MAX_CANDIDATES);
        let names = new.candidates.iter_mut().chain(&mut new.former);
        for text in names.chain([&mut new.own, &mut new.other, &mut new.detail]) {
            *text = shortened(text);
        }
        if new.kind == IncidentKind::Identified {
            self.incidents.retain(|_, (old, _)| {
                old.kind != IncidentKind::Unidentified || old.detail != new.detail
            });
            return;
        }
        let key = (new.kind, new.own.clone(), new.other.clone());
        self.incidents.remove(&key);
        if self.incidents.keys().filter(|(kind, ..)| *kind == new.kind).count() < MAX_OF_A_KIND {
            self.incidents.insert(key, (new, Instant::now()));
        }
    }

    /// Notes the denials in a proxy's count, and forgets an unidentified program once its service
    /// connects again.
    pub(super) fn count(&mut self, count: &Count) {
        if count.refused > 0 {
            let pair = (count.source.clone(), count.destination.clone());
            if self.denials.len() < MAX_OF_A_KIND || self.denials.contains_key(&pair) {
                self.denials.insert(pair, Instant::now());
            }
        }
        if !count.is_incoming {
            self.note_answers(count);
        }
        if count.connections > 0 && !count.is_incoming {
            self.incidents.retain(|_, (old, _)| {
                let mut services = old.candidates.iter().chain(&old.former);
                old.other != count.destination || !services.any(|name| *name == count.source)
            });
        }
    }

    /// Keeps track of whether a destination answers the programs of this host.
    fn note_answers(&mut self, count: &Count) {
        let Count { source, destination, .. } = count;
        if count.received > 0 || count.failed > 0 || count.refused > 0 {
            for kind in [IncidentKind::HungUp, IncidentKind::Unanswered] {
                self.incidents.remove(&(kind, source.clone(), destination.clone()));
            }
        } else if count.connections > 0 && count.sent > 0 {
            self.add(Incident::new(IncidentKind::Unanswered, source, destination, ""));
        }
    }

    pub(super) fn incidents(&self) -> Vec<Incident> {
        self.incidents.values().map(|(incident, _)| incident.clone()).collect()
    }

    pub(super) fn denials(&self) -> Vec<(String, String)> {
        self.denials.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_one_kind_is_bounded_hides_no_other_and_expires() {
        let mut recent = RecentIncidents::default();
        for n in 0..1000 {
            let other = n.to_string();
            recent.add(Incident::new(IncidentKind::Outbound, "web", &other, &"x".repeat(9999)));
            recent.count(&Count { destination: other, refused: 1, ..Count::default() });
        }
        recent.add(Incident::new(IncidentKind::Listener, "web", ":80", "in use"));
        assert_eq!(recent.incidents().len(), MAX_OF_A_KIND + 1);
        assert!(recent.incidents().iter().all(|incident| incident.detail.len() <= 256));
        tokio::time::advance(CONNECTION_TTL).await;
        recent.expire();
        assert_eq!((recent.incidents().len(), recent.denials().len()), (0, MAX_OF_A_KIND));
    }
}
