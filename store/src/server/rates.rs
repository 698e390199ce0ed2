//! Consul's `limits.request_limits`: how many reads and writes a server takes per second.

use std::{collections::BTreeMap, time::Duration};

use super::{Call, Request, backlog::Origin};
use crate::{
    manage::{
        Manage,
        ops::{
            CompareAcls, CompareLinkedAcls, CompareMesh, CompareUsedAcls, CopyRevocations,
            FollowAcls, FollowMesh, Subject,
        },
    },
    state::Query,
};

/// A burst may use the rate of this time at once, as in Consul.
const BURST_TIME: Duration = Duration::from_secs(10);
/// Time after which the counts of each caller's requests are halved.
const HALF_LIFE: Duration = Duration::from_secs(5);
/// Maximum number of callers whose requests are counted.
const MAX_CALLERS: usize = 4096;

/// What a server does with a request above its [`RequestLimits`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LimitMode {
    /// The rates have no effect.
    #[default]
    Disabled,
    /// The request is counted as excess, and carried out.
    Permissive,
    /// The request is counted as excess, and refused.
    Enforcing,
}

/// The rate limits of one server.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct RequestLimits {
    /// Whether the rates are enforced.
    pub mode: LimitMode,
    /// Reads per second. `None` or negative: no limit.
    pub read_rate: Option<f64>,
    /// Writes per second. `None` or negative: no limit.
    pub write_rate: Option<f64>,
}

#[derive(Debug, Default)]
pub(super) struct Rates {
    pub(super) limits: RequestLimits,
    reads: Bucket,
    writes: Bucket,
}

impl Rates {
    pub(super) fn set(&mut self, limits: RequestLimits) {
        if self.limits != limits {
            *self = Self { limits, ..Self::default() };
        }
    }

    /// Counts a request, and returns whether it exceeds a limit.
    pub(super) fn exceeds(&mut self, now: Duration, call: &Call, origin: Origin) -> bool {
        if is_exempt(call) {
            return false;
        }
        let (bucket, rate) = match call.weight() {
            Some(_) => (&mut self.writes, self.limits.write_rate),
            None => (&mut self.reads, self.limits.read_rate),
        };
        rate.is_some_and(|rate| rate >= 0.0 && !bucket.take(now, rate, origin))
    }
}

/// Whether refusing a request would do more harm than its load: a lock would be lost, a deleted
/// token would stay valid, a restore would be aborted, or an operator could not repair Raft.
fn is_exempt(call: &Call) -> bool {
    if call.request.stays_here() {
        return true;
    }
    match &call.request {
        request if request.is_step_of_restore() => true,
        // The response to a renewal contains the session, which the agent reads separately.
        Request::Query { query, .. } => {
            matches!(query, Query::Access(_) | Query::Servers | Query::Session(_))
        }
        Request::Manage(request) => request.is_about(Subject::Servers) || is_replication(request),
        Request::Write(_) => false,
        _ => true,
    }
}

/// Whether a request copies ACLs, intentions, CAs or revocations from one datacenter to another.
fn is_replication(request: &Manage) -> bool {
    let routes = [
        CompareAcls::ROUTE,
        CompareUsedAcls::ROUTE,
        CompareLinkedAcls::ROUTE,
        CompareMesh::ROUTE,
        FollowAcls::ROUTE,
        FollowMesh::ROUTE,
        CopyRevocations::ROUTE,
    ];
    routes.iter().any(|route| route.is_for(request))
}

/// A leaky bucket that one caller cannot keep to itself.
///
/// The caller that asks most often would get all the room that becomes free. So a caller that asks
/// for less than half of an equal share may overfill the bucket, by up to one more burst. The
/// others then wait until that has drained, which keeps the average rate.
#[derive(Debug, Default)]
struct Bucket {
    level: f64,
    drained_at: Duration,
    /// The recent requests of each caller, including refused ones.
    recent: BTreeMap<Origin, u32>,
    halved_at: Duration,
}

impl Bucket {
    fn take(&mut self, now: Duration, rate: f64, origin: Origin) -> bool {
        let elapsed = now.saturating_sub(self.drained_at);
        self.level = (self.level - rate * elapsed.as_secs_f64()).max(0.0);
        self.drained_at = now;
        let burst = (rate * BURST_TIME.as_secs_f64()).ceil();
        let count = self.count(now, origin);
        let share = burst / self.recent.len() as f64;
        let is_modest = f64::from(count) <= share / 2.0;
        let capacity = if is_modest { 2.0 * burst } else { burst };
        let has_room = self.level + 1.0 <= capacity;
        if has_room {
            self.level += 1.0;
        }
        has_room
    }

    /// Counts a request, and returns the number of its caller's recent requests.
    fn count(&mut self, now: Duration, origin: Origin) -> u32 {
        if now >= self.halved_at + HALF_LIFE {
            self.halved_at = now;
            self.recent.values_mut().for_each(|count| *count /= 2);
            self.recent.retain(|_, count| *count > 0);
        }
        if self.recent.len() >= MAX_CALLERS && !self.recent.contains_key(&origin) {
            return u32::MAX;
        }
        let count = self.recent.entry(origin).or_default();
        *count = count.saturating_add(1);
        *count
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        manage::ops::{EnsureCa, Operation as _},
        state::{SessionId, tests::set},
    };

    fn enforcing(rate: f64) -> Rates {
        let rate = Some(rate);
        let limits =
            RequestLimits { mode: LimitMode::Enforcing, read_rate: rate, write_rate: rate };
        Rates { limits, ..Rates::default() }
    }

    #[test]
    fn the_rate_holds_and_a_flood_leaves_room_for_a_modest_caller() {
        let mut rates = enforcing(10.0);
        let write = Request::Write(set("a", "")).into();
        let mut taken = 0;
        for step in 0..6000 {
            let now = Duration::from_millis(10 * step);
            taken += u32::from(!rates.exceeds(now, &write, Origin::new(0, "flood")));
            if step % 50 == 0 {
                assert!(!rates.exceeds(now, &write, Origin::new(0, "modest")), "{now:?}");
                taken += 1;
            }
        }
        assert!((698..=701).contains(&taken), "a burst and 60 s are {taken} writes");
    }

    #[test]
    fn a_rate_of_zero_spares_only_what_the_cluster_needs() {
        let time = Duration::ZERO;
        let read = |query| Request::Query { query, is_stale: false, after: None, time, ack: None };
        for (request, exceeds) in [
            (Request::Write(set("a", "")), true),
            (read(Query::Key("a".into())), true),
            (read(Query::Access(0)), false),
            (read(Query::Servers), false),
            (Request::Renew(SessionId::from_random([1; 16])), false),
            (Request::LogEnd, false),
            (Request::Manage(EnsureCa {}.encode([0; 32]).into()), true),
            (Request::Manage(FollowMesh { news: None }.encode([0; 32]).into()), false),
        ] {
            let call = Call::from(request);
            assert_eq!(enforcing(0.0).exceeds(time, &call, call.origin()), exceeds, "{call:?}");
        }
    }
}
