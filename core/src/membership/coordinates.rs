//! Network coordinates: each measured round trip moves this node's coordinate a little, as a spring
//! between the two members would (Vivaldi: Dabek, Cox, Kaashoek and Morris 2004).
//!
//! As in Serf, the median of the last three measurements of a member counts, an adjustment covers
//! what the space cannot express, and a pull to the origin keeps the whole from drifting away.
//! The constants are Serf's. Coordinates out of range are dropped and counted.

use alloc::collections::BTreeMap;
use core::time::Duration;

use super::{context::Context, random::Random};
use crate::{
    coordinate::{
        Coordinate, DIMENSIONS, MAX_ERROR_PPM, MAX_NS, MIN_HEIGHT_NS, Place, length, part_of,
    },
    identity::NodeId,
    stats::{Counter, Measurement},
};

/// Limits how far one measured round trip moves the coordinate and its error estimate (Vivaldi's
/// `c_c` and `c_e`), in parts per million of the measured deviation.
const GAIN_PPM: i64 = 250_000;
/// 1 in parts per million.
const ONE: i64 = 1_000_000;
/// The coordinate is updated with the median of this many latest round trips to a member, to filter
/// out spikes.
const LATENCY_FILTER_SIZE: usize = 3;
/// The coordinate's `adjustment_ns` is averaged over the estimation errors of this many latest
/// round trips.
const ADJUSTMENT_WINDOW: usize = 20;
/// Lower bound for the error that another member reports for its coordinate, in parts per million.
const MIN_ERROR_PPM: i64 = 100_000;
/// Shorter round trips count as this long, in nanoseconds.
const SHORTEST_NS: i64 = 1000;
/// Scales the pull that keeps coordinates from drifting away from the origin. At a distance of this
/// many seconds, the pull is one second. It is proportional to the square of the distance.
const GRAVITY_S: i64 = 150;

/// A member's last coordinate, and the latest round trips to it.
#[derive(Debug)]
struct Peer {
    place: Place,
    /// The last round trips in nanoseconds.
    round_trips: [i64; LATENCY_FILTER_SIZE],
    measured: usize,
}

/// The coordinates of this node and of the members that answered it.
#[derive(Debug, Default)]
pub(crate) struct Coordinates {
    own: Coordinate,
    peers: BTreeMap<NodeId, Peer>,
    next: usize,
    /// The latest differences between measured and estimated round trips, in nanoseconds.
    errors: [i64; ADJUSTMENT_WINDOW],
}

impl Coordinates {
    /// The coordinate of this node. The origin until it has measured something.
    pub(crate) const fn own(&self) -> Coordinate {
        self.own
    }

    /// The last known coordinate of a member.
    pub(crate) fn get(&self, id: NodeId) -> Option<Coordinate> {
        self.peers.get(&id)?.place.coordinate()
    }

    /// The last known coordinates of all members, sorted by ID.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, Coordinate)> {
        self.peers.iter().filter_map(|(id, p)| Some((*id, p.place.coordinate()?)))
    }

    pub(crate) fn remove(&mut self, id: NodeId) {
        self.peers.remove(&id);
    }

    /// Stores the coordinate from a member's ack, and moves this node's own coordinate if the ack
    /// came with a usable `round_trip`.
    pub(crate) fn on_ack(
        &mut self,
        cx: &mut Context,
        id: NodeId,
        place: Place,
        round_trip: Option<Duration>,
    ) {
        if !cx.config.tuning.coordinates {
            return;
        }
        let ns = round_trip.map(|d| i64::try_from(d.as_nanos()).unwrap_or(i64::MAX));
        let is_plausible = ns.is_none_or(|ns| ns <= MAX_NS);
        if !is_plausible {
            cx.count(Counter::DropCoordinate);
            return;
        }
        let Some(other) = place.coordinate() else {
            cx.count(Counter::DropCoordinate);
            return;
        };
        self.peer(id, place).place = place;
        if let Some(ns) = ns {
            cx.count(Counter::RoundTrips);
            let before = self.own;
            self.measure(&mut cx.rng, id, &other, ns);
            let step = Duration::from_nanos(before.distance_ns(&self.own).unsigned_abs());
            cx.stats.measure(Measurement::CoordinateStep(step));
        }
    }

    fn peer(&mut self, id: NodeId, place: Place) -> &mut Peer {
        self.peers.entry(id).or_insert(Peer {
            place,
            round_trips: [0; LATENCY_FILTER_SIZE],
            measured: 0,
        })
    }

    /// Moves this node's coordinate after a round trip to a member at `other`.
    fn measure(&mut self, rng: &mut Random, id: NodeId, other: &Coordinate, ns: i64) {
        let p = self.peer(id, Place::from(other));
        p.round_trips[p.measured % LATENCY_FILTER_SIZE] = ns.max(SHORTEST_NS);
        p.measured = p.measured.saturating_add(1);
        let mut known = p.round_trips;
        let known = &mut known[..LATENCY_FILTER_SIZE.min(p.measured)];
        known.sort_unstable();
        let median = known[known.len() / 2];
        self.pull(rng, other, median);
        self.adjust(other, median);
        self.gravity(rng);
    }

    fn pull(&mut self, rng: &mut Random, other: &Coordinate, round_trip: i64) {
        let error = round_trip - self.own.distance_ns(other);
        let relative = part_of(error.abs(), ONE, round_trip);
        let mine = i64::from(self.own.error_ppm);
        let theirs = i64::from(other.error_ppm).max(MIN_ERROR_PPM);
        let gain = GAIN_PPM * (mine * ONE / (mine + theirs)) / ONE;
        let new = (gain * relative.min(ONE) + mine * (ONE - gain)) / ONE;
        self.own.error_ppm = u32::try_from(new).unwrap_or(MAX_ERROR_PPM).min(MAX_ERROR_PPM);
        self.push(rng, other, part_of(gain, error, ONE));
    }

    /// Moves away from `other` by `force` nanoseconds; towards it if that is negative.
    fn push(&mut self, rng: &mut Random, other: &Coordinate, force: i64) {
        let mut way = self.own.minus(other);
        let apart = length(&way);
        let mut norm = apart;
        if apart <= SHORTEST_NS {
            way = core::array::from_fn(|_| (rng.below(1 << 24) as i64) - (1 << 23));
            norm = length(&way).max(1);
        }
        let part = |of: i64| part_of(force, of, norm);
        for (x, d) in self.own.vec_ns.iter_mut().zip(way) {
            *x = (*x + part(d)).clamp(-MAX_NS, MAX_NS);
        }
        if apart > SHORTEST_NS {
            let rise = part(self.own.height_ns + other.height_ns).clamp(-force.abs(), force.abs());
            self.own.height_ns = (self.own.height_ns + rise).clamp(MIN_HEIGHT_NS, MAX_NS);
        }
    }

    fn adjust(&mut self, other: &Coordinate, round_trip: i64) {
        let error = round_trip - self.own.raw_distance_ns(other);
        self.errors[self.next] = error;
        self.next = (self.next + 1) % ADJUSTMENT_WINDOW;
        let mean = self.errors.iter().sum::<i64>() / (2 * ADJUSTMENT_WINDOW as i64);
        self.own.adjustment_ns = mean.clamp(-MAX_NS, MAX_NS);
    }

    fn gravity(&mut self, rng: &mut Random) {
        let origin = Coordinate::ORIGIN;
        let far = self.own.distance_ns(&origin);
        let force = part_of(far, far, GRAVITY_S * GRAVITY_S * 1_000_000_000);
        if force > 0 {
            self.push(rng, &origin, -force);
        }
    }
}

const _: () = assert!(DIMENSIONS == 8, "Consul's clients expect 8 dimensions");

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::tests::*;
    use proptest::prelude::*;

    const MS: i64 = 1_000_000;

    /// Round trips between hosts at four sites.
    fn matrix(n: usize) -> impl Fn(usize, usize) -> i64 {
        let between = [[0, 20, 80, 150], [20, 0, 70, 130], [80, 70, 0, 210], [150, 130, 210, 0]];
        let mile = move |i: usize| MS / 5 + (i * 7 % n) as i64 * MS / 10;
        move |a, b| between[a % 4][b % 4] * MS + mile(a) + mile(b)
    }

    /// Returns the coordinates of `n` nodes after each has measured `rounds` round trips to others.
    fn run(n: usize, rounds: usize, rtt: impl Fn(usize, usize) -> i64) -> Vec<Coordinates> {
        let mut all: Vec<Coordinates> = (0..n).map(|_| Coordinates::default()).collect();
        let mut rng = Random::new([9; 32]);
        for round in 0..rounds {
            for a in 0..n {
                let b = (a + 1 + round % (n - 1)) % n;
                let place = Place::from(&all[b].own);
                let Some(other) = place.coordinate() else { continue };
                // Up to 10% of noise.
                let noise = (rng.below(1000) as i64) * rtt(a, b) / 10_000;
                all[a].measure(&mut rng, id(b), &other, rtt(a, b) + noise);
            }
        }
        all
    }

    /// For each pair of nodes, how far the estimated round trip is from the true one, in percent.
    /// The percentage refers to `floor` if the true round trip is shorter. The result is sorted.
    fn errors(
        all: &[Coordinates],
        n: usize,
        floor: i64,
        rtt: impl Fn(usize, usize) -> i64,
    ) -> Vec<i64> {
        let mut out: Vec<i64> = Vec::new();
        for a in 0..n {
            for b in 0..a {
                let got = all[a].own.distance_ns(&all[b].own);
                out.push((got - rtt(a, b)).abs() * 100 / rtt(a, b).max(floor));
            }
        }
        out.sort_unstable();
        out
    }

    #[test]
    fn distances_come_close_to_what_was_measured() {
        let n = 20;
        let rtt = matrix(n);
        let of = |rounds| errors(&run(n, rounds, &rtt), n, 20 * MS, &rtt);
        let early = of(10);
        let late = of(400);
        let mid = |v: &Vec<i64>| (v[v.len() / 2], v[v.len() * 9 / 10]);
        assert!(mid(&late).0 <= 10 && mid(&late).1 <= 20, "{:?}", mid(&late));
        assert!(mid(&early).0 > mid(&late).0, "{:?} {:?}", mid(&early), mid(&late));
        let sure = run(n, 400, &rtt);
        assert!(sure.iter().all(|v| v.own.error_ppm < 200_000), "{:?}", sure[0].own);
    }

    #[test]
    fn two_nodes_on_one_host_are_close() {
        let all = run(2, 200, |_, _| 60_000);
        let off = errors(&all, 2, 0, |_, _| 60_000)[0];
        assert!(off <= 20, "{off}%: {:?}", all[0].own);
    }

    #[test]
    fn one_late_answer_does_not_move_a_node() {
        let mut c = Coordinates::default();
        let mut rng = Random::new([3; 32]);
        (0..40).for_each(|_| c.measure(&mut rng, id(1), &Coordinate::ORIGIN, 10 * MS));
        let before = c.own();
        c.measure(&mut rng, id(1), &Coordinate::ORIGIN, 5000 * MS);
        let moved = c.own().distance_ns(&before);
        assert!(moved < 20 * MS, "by {moved} ns");
    }

    /// The ack after a repeated ping may answer the first ping, so its round trip is ambiguous.
    /// Irregular probes go to members that seem slow, so they would skew the estimate.
    #[test]
    fn only_the_first_ping_of_a_regular_probe_measures_a_round_trip() {
        let mut w = World::joined(2);
        w.stop_probes();
        let mut measured = |reason, lost| {
            let before = w.count(0, Counter::RoundTrips);
            w.act(0, Action::Probe(id(1), reason));
            if lost {
                w.hosts[0].node.cx.datagrams.clear();
            }
            w.run(ms(400));
            w.count(0, Counter::RoundTrips) - before
        };
        assert_eq!(measured(Reason::Regular, false), 1);
        assert_eq!(measured(Reason::Regular, true), 0);
        assert_eq!(measured(Reason::Doubt, false), 0);
    }

    #[test]
    fn coordinates_are_sent_only_to_members_that_understand_them() {
        let mut w =
            World::cluster([(1, 1), (1, 2), (1, 2)].into_iter().enumerate().map(|(i, v)| {
                let mut c = config(i);
                Arc::make_mut(&mut c.tuning).protocol = v;
                c
            }));
        w.run(secs(20));
        let knows = |at: usize, of: usize| w.hosts[at].node.coordinate_of(id(of)).is_some();
        assert_eq!([(1, 2), (2, 1)].map(|(at, of)| knows(at, of)), [true, true]);
        assert_eq!([(0, 1), (1, 0)].map(|(at, of)| knows(at, of)), [false, false]);
        let spoken = |of: usize| w.hosts[1].node.version_with(id(of));
        assert_eq!([0, 2, 9].map(spoken), [Some(1), Some(2), None]);
        assert_eq!(w.total(Counter::UnknownTag), 0);
    }

    #[test]
    fn coordinates_out_of_range_are_refused() {
        let good = Place::from(&Coordinate::ORIGIN);
        assert_eq!(good.coordinate(), Some(Coordinate::ORIGIN));
        let vec = |x: i32| Place { vec_us: [0, 0, 0, 0, 0, 0, 0, x], ..good };
        for bad in [
            vec(10_000_001),
            vec(-10_000_001),
            vec(i32::MIN),
            Place { height_us: 9, ..good },
            Place { height_us: u32::MAX, ..good },
            Place { adjustment_us: i32::MAX, ..good },
            Place { error: 1501, ..good },
        ] {
            assert_eq!(bad.coordinate(), None, "{bad:?}");
        }
    }

    proptest! {
        #[test]
        fn the_own_coordinate_stays_in_range(
            said in prop::collection::vec(
                (prop::array::uniform8(-10_000_000i32..=10_000_000), 10u32..=10_000_000,
                 -10_000_000i32..=10_000_000, 0u16..=1500, 0i64..=MAX_NS),
                1..60,
            ),
        ) {
            let mut v = Coordinates::default();
            let mut rng = Random::new([3; 32]);
            for (vec_us, height_us, adjustment_us, error, rtt) in said {
                let place = Place { vec_us, height_us, adjustment_us, error };
                let other = place.coordinate().unwrap();
                v.measure(&mut rng, id(1), &other, rtt);
                let own = Place::from(&v.own);
                prop_assert!(own.coordinate().is_some(), "{:?}", v.own);
                prop_assert_eq!(Place::from(&own.coordinate().unwrap()), own);
            }
        }
    }
}
