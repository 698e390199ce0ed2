//! Tests of one agent whose peers follow a script. They check the rules of
//! docs/internals/protocol.md one by one.
//!
//! In a pool of real nodes, gossip and anti-entropy hide each other's bugs. Scripted peers repair
//! nothing, so each broken rule shows.
//!
//! # Invariants
//!
//! - `claim-order`: Of two claims about a member's state, the one that ranks higher
//!   (docs/internals/protocol.md) wins. The sender of an outdated claim gets the current one, and
//!   no outdated claim brings a reaped member back.
//! - `gossip-rounds`: An update goes at once to the next two members in the ring of node IDs and to
//!   a random member, and is repeated as often as docs/internals/protocol.md specifies.
//! - `list-exchange`: An anti-entropy exchange of member lists carries exactly the differences. If
//!   exchanges change nothing, an agent starts them less often.
//! - `catalog-exchange`: An anti-entropy exchange of catalogs carries exactly the differences. If
//!   an exchange changes nothing, the next one waits.
//! - `replica`: An agent's copy of another agent's catalog records always equals a state that the
//!   owner has published, and can be used to update third agents. This also holds in the packed
//!   encoding of large catalogs.

mod bench;
mod claims;
mod exchange;
mod joins;
mod life;
mod replica;
mod sharing;
mod spread;

use crate::{
    drill::{Checked, Drill},
    keyed::{Draws, Purpose},
    store::Violation,
};
use bench::Bench;

/// The tests, each with the percentage of seeds that run it and the invariant that it checks. Tests
/// that need many members or records are slow, so they run rarely.
const DRILLS: [(u64, Drill<Bench>); 37] = [
    (50, ("claim-order", claims::weigh)),
    (50, ("claim-order", claims::remove)),
    (50, ("claim-order", claims::introduce)),
    (50, ("claim-order", claims::refute)),
    (50, ("gossip-rounds", spread::repeat)),
    (20, ("gossip-rounds", spread::flood)),
    (50, ("gossip-rounds", spread::dwindle)),
    (50, ("list-exchange", exchange::differ)),
    (30, ("list-exchange", exchange::pace)),
    (30, ("list-exchange", exchange::push_and_pull)),
    (20, ("list-exchange", exchange::long_list)),
    (50, ("join-result", joins::fail)),
    (50, ("join-result", joins::hold)),
    (50, ("join-result", joins::give_way)),
    (50, ("join-result", joins::invite)),
    (50, ("join-storm", joins::follow)),
    (20, ("join-storm", joins::refer)),
    (50, ("rejoin", life::search)),
    (50, ("rejoin", life::miss)),
    (30, ("rejoin", life::save)),
    (50, ("reap", life::lose)),
    (50, ("leave", life::leave)),
    (20, ("first-sync", sharing::load)),
    (50, ("first-sync", sharing::expect)),
    (50, ("first-sync", sharing::restore)),
    (50, ("first-sync", sharing::meet_old)),
    (50, ("catalog-exchange", sharing::compare)),
    (50, ("catalog-exchange", sharing::lack_datagrams)),
    (50, ("catalog-exchange", sharing::fetch)),
    (40, ("catalog-limit", sharing::back_off)),
    (50, ("replica", replica::follow)),
    (10, ("replica", replica::split)),
    (8, ("replica", replica::decode)),
    (50, ("replica", replica::publish)),
    (20, ("catalog-limit", replica::name)),
    (50, ("catalog-limit", replica::fill)),
    (8, ("shared-record", replica::forget)),
];

pub(super) fn run(draws: &mut Draws) -> Result<(), Violation> {
    for (percent, (rule, drill)) in DRILLS {
        if draws.percent(percent) {
            let checked = Bench::new(Draws::new(draws.bits(), Purpose::Drill, 0))
                .and_then(|mut b| drill(&mut b).and_then(|()| settle(&b)));
            checked.map_err(|what| Violation { rule, what })?;
        }
    }
    Ok(())
}

/// Checks that the agent has sent only valid messages, and that the catalog changes which it has
/// emitted (`b.index`) add up to its actual catalog.
fn settle(b: &Bench) -> Checked {
    ensure_eq!(b.invalid, None, "what it has sent");
    let catalog = b.node.catalog();
    let count: usize = catalog.owners().map(|owner| catalog.records(owner).count()).sum();
    let is_there = |((owner, key), body)| catalog.get(owner, key) == Some(body);
    let mut told = b.index.iter().map(|((owner, key), body)| ((*owner, key), body));
    ensure!(count == b.index.len() && told.all(is_there), "its index differs from its catalog");
    Ok(())
}
