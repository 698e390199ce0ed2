//! Pairs of services between which proxies have seen connections.
//!
//! Every agent replicates these records, so they must change rarely. A pair has one timestamp for
//! allowed and one for refused connections, and only the first connection of a day (in UTC) updates
//! each. A pair is thus written at most twice a day, however many hosts see it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::json;

/// Maximum number of source and destination pairs that a datacenter records. Further pairs are
/// ignored until old ones expire.
pub const MAX_PAIRS: usize = 10_000;
#[doc(hidden)]
pub const MOST: usize = MAX_PAIRS;
/// Maximum number of pairs that one client adds under enforcement.
pub(crate) const MAX_PAIRS_PER_HOST: usize = 1_000;
/// Number of days for which a pair is kept after its last connection. It exceeds a month, so that
/// the connections of monthly jobs stay listed.
pub const DAYS: u64 = 40;
/// The length of a day in seconds.
const DAY: u64 = 86_400;
/// Maximum length of a service name in a pair, in bytes.
const NAME_BYTES: usize = 256;

/// A connection between two services, as an agent reports it to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Sighting {
    /// The service that connects, in lower case.
    pub source: String,
    /// The service that it connects to, in lower case.
    pub destination: String,
    /// Whether the intentions have refused or ended the connection.
    pub is_refused: bool,
}

/// When a pair was last seen, in seconds since 1970. 0: never. Newer versions may add fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Times {
    /// When a connection was seen that the intentions allowed.
    pub allowed: u64,
    /// When a connection was seen that the intentions refused.
    pub refused: u64,
}

impl Times {
    /// Returns a copy in which each timestamp that is more than [`DAYS`] days before `now` is 0
    /// (never seen).
    #[must_use]
    pub fn at(self, now: u64) -> Self {
        let kept = |then: u64| if now.saturating_sub(then) > DAYS * DAY { 0 } else { then };
        Self { allowed: kept(self.allowed), refused: kept(self.refused) }
    }

    /// Returns a copy that records an allowed or refused connection at `now`. The timestamp stays
    /// if it is already from that day, which saves a Raft write.
    #[must_use]
    pub(crate) const fn with(mut self, is_refused: bool, now: u64) -> Self {
        let then = if is_refused { &mut self.refused } else { &mut self.allowed };
        if *then / DAY < now / DAY {
            *then = now;
        }
        self
    }

    /// Whether neither an allowed nor a refused connection is recorded.
    pub(crate) const fn is_empty(self) -> bool {
        self.allowed == 0 && self.refused == 0
    }
}

/// What is stored about a pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PairRecord {
    #[serde(flatten)]
    pub(crate) times: Times,
    /// The tag of the confined host that has added the pair, and whose share the pair uses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) host: Option<u64>,
}

/// A source and a destination service, and when connections between them were seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pair<'a> {
    /// The service that connects, in lower case.
    pub source: &'a str,
    /// The service that it connects to, in lower case.
    pub destination: &'a str,
    /// When allowed and refused connections were last seen.
    pub times: Times,
}

/// Whether a text is valid as a service name in a pair. Wildcards are not, so an intention that is
/// made from a pair affects only that service.
pub fn is_name(text: &str) -> bool {
    (1..=NAME_BYTES).contains(&text.len()) && !text.contains(|c: char| c == '*' || c.is_control())
}

/// The ID under which the record of this pair is stored.
pub(crate) fn id(source: &str, destination: &str) -> String {
    json!([source, destination]).to_string()
}

/// All pairs of services between which connections were seen, by source and destination.
#[derive(Clone, Debug, Default)]
pub struct Pairs(BTreeMap<(String, String), PairRecord>);

impl Pairs {
    /// Adds or replaces the pair with this record ID, or removes it if `record` is `None`.
    pub(crate) fn set(&mut self, id: &str, record: Option<PairRecord>) {
        let Ok(names) = serde_json::from_str(id) else { return };
        match record {
            Some(record) => self.0.insert(names, record),
            None => self.0.remove(&names),
        };
    }

    /// A copy of all pairs, including expired ones, with the IDs under which they are stored.
    pub(crate) fn stored(&self) -> impl Iterator<Item = (String, PairRecord)> + use<> {
        let all = self.0.clone().into_iter();
        all.map(|((source, destination), record)| (id(&source, &destination), record))
    }

    fn all(&self, now: u64) -> impl Iterator<Item = Pair<'_>> {
        self.0.iter().map(move |((source, destination), record)| Pair {
            source,
            destination,
            times: record.times.at(now),
        })
    }

    /// The pairs that have not expired at `now`, sorted by source and destination.
    pub fn iter(&self, now: u64) -> impl Iterator<Item = Pair<'_>> {
        self.all(now).filter(|pair| !pair.times.is_empty())
    }

    /// The pairs that have expired at `now`.
    pub(crate) fn expired(&self, now: u64) -> impl Iterator<Item = Pair<'_>> {
        self.all(now).filter(|pair| pair.times.is_empty())
    }

    /// Number of pairs that can still be added before the limit `MAX_PAIRS` is reached.
    pub fn room(&self, now: u64) -> usize {
        MAX_PAIRS.saturating_sub(self.iter(now).count())
    }

    /// The record of a pair, unless it has expired at `now`.
    pub(crate) fn get(&self, pair: &Pair<'_>, now: u64) -> Option<&PairRecord> {
        let record = self.0.get(&(pair.source.to_owned(), pair.destination.to_owned()));
        record.filter(|record| !record.times.at(now).is_empty())
    }

    /// The number of unexpired pairs that each confined host has added, by the host's tag.
    pub(crate) fn shares(&self, now: u64) -> BTreeMap<u64, usize> {
        let mut shares = BTreeMap::new();
        let current = self.0.values().filter(|record| !record.times.at(now).is_empty());
        for host in current.filter_map(|record| record.host) {
            *shares.entry(host).or_default() += 1;
        }
        shares
    }

    /// Whether pairs may be missing, because the datacenter or a host has reached its limit.
    pub fn is_at_limit(&self, now: u64) -> bool {
        self.room(now) == 0 || self.shares(now).values().any(|used| *used >= MAX_PAIRS_PER_HOST)
    }

    /// The pairs to add or update, with their new timestamps, to record the connections in `seen`
    /// at the time `now`.
    pub fn changes<'a>(&self, seen: &'a [Sighting], now: u64) -> Vec<Pair<'a>> {
        let mut changed = BTreeMap::<(&str, &str), Times>::new();
        // Count the free room lazily, because that visits all pairs and only new pairs need it.
        let mut room = None;
        for one in seen.iter().filter(|one| is_name(&one.source) && is_name(&one.destination)) {
            let names = (one.source.as_str(), one.destination.as_str());
            let stored = || {
                self.0
                    .get(&(one.source.clone(), one.destination.clone()))
                    .map(|record| &record.times)
            };
            let old = changed.get(&names).or_else(stored).copied().unwrap_or_default().at(now);
            if old.is_empty() {
                let room = room.get_or_insert_with(|| self.room(now));
                let Some(rest) = room.checked_sub(1) else { continue };
                *room = rest;
            }
            let new = old.with(one.is_refused, now);
            if new != old {
                changed.insert(names, new);
            }
        }
        let all = changed.into_iter();
        all.map(|((source, destination), times)| Pair { source, destination, times }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 20_000 * DAY + DAY / 2;

    /// Records a connection from `source` to `db`, and returns the number of pairs that it changes.
    fn see(pairs: &mut Pairs, source: &str, is_refused: bool, now: u64) -> usize {
        let seen = [Sighting { source: source.into(), destination: "db".into(), is_refused }];
        let changes = pairs.changes(&seen, now);
        changes.iter().for_each(|p| {
            pairs.set(&id(p.source, p.destination), Some(PairRecord { times: p.times, host: None }))
        });
        changes.len()
    }

    #[test]
    fn a_pair_is_written_once_a_day_for_each_outcome() {
        let mut pairs = Pairs::default();
        let minutes = (0..24 * 60).map(|n| (n % 2 == 1, NOON + 60 * n));
        let writes: usize =
            minutes.map(|(refused, now)| see(&mut pairs, "web", refused, now)).sum();
        assert_eq!(writes, 4, "two outcomes on two days");
        let midnight = NOON + DAY / 2;
        let times = Times { allowed: midnight, refused: midnight + 60 };
        let want = Pair { source: "web", destination: "db", times };
        assert_eq!(pairs.iter(NOON + DAY).collect::<Vec<_>>(), [want]);
        assert_eq!(see(&mut pairs, "web", false, NOON), 0, "a leader whose clock is behind");
    }

    #[test]
    fn new_pairs_wait_until_old_ones_expire() {
        let mut pairs = Pairs::default();
        let one =
            |n| Sighting { source: format!("s{n}"), destination: "db".into(), is_refused: false };
        let many: Vec<Sighting> = (0..MAX_PAIRS + 5).map(one).collect();
        for pair in pairs.changes(&many, NOON) {
            pairs.set(
                &id(pair.source, pair.destination),
                Some(PairRecord { times: pair.times, host: None }),
            );
        }
        assert_eq!((pairs.iter(NOON).count(), pairs.room(NOON)), (MAX_PAIRS, 0));
        assert_eq!(see(&mut pairs, "web", false, NOON + DAY), 0);
        assert_eq!(see(&mut pairs, "s1", false, NOON + DAY), 1, "known ones go on");
        let later = NOON + DAYS * DAY + 1;
        assert_eq!(see(&mut pairs, "web", false, later), 1);
        assert_eq!(pairs.iter(later).map(|p| p.source).collect::<Vec<_>>(), ["s1", "web"]);
        assert_eq!(pairs.expired(later).count(), MAX_PAIRS - 1);
    }

    #[test]
    fn a_name_stands_for_one_service() {
        let mut pairs = Pairs::default();
        for name in ["", "*", "we*", "a\nb", &"x".repeat(NAME_BYTES + 1)] {
            assert_eq!(see(&mut pairs, name, false, NOON), 0, "{name:?}");
        }
        assert_eq!(see(&mut pairs, "a/\"b", false, NOON), 1);
        assert_eq!(pairs.iter(NOON).next().unwrap().source, "a/\"b");
    }
}
