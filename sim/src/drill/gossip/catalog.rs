//! Simulated tests of the replication of the catalog to all members of a gossip pool.

use std::ops::Range;

use quorate_core::{
    Command, CommandError,
    catalog::{
        Body, CatalogCopy, CatalogDecoder, Entry, OWN_RECORDS, RESERVED_RECORDS, RecordKey,
        shared_owner,
    },
};

use super::{
    CATALOG_BYTES, are_alive, have_records,
    members::dismiss,
    pool::{Pool, STEP},
    settle,
};
use crate::drill::{Checked, choose};

/// Milliseconds within which gossip brings a change to all members.
const GOSSIP: u64 = 150;
/// Milliseconds within which anti-entropy repairs a change that gossip has missed.
const REPAIR: u64 = 3000;

/// One service record of `size` bytes per number, with new contents. Size 0 gives removals.
fn records(p: &mut Pool, name: &str, numbers: Range<usize>, size: usize) -> Vec<Entry> {
    let record = |number| {
        let text = format!("\x03web {0:x} http://host/{number} {0:x} ", p.draws.bits());
        let body = Body::new(Vec::from(&text.repeat(size / text.len() + 1)[..size])).ok();
        let body = if size > 0 { body } else { None };
        Some((RecordKey::service(&format!("{name}-{number}")).ok()?, body))
    };
    numbers.filter_map(record).collect()
}

/// Applies `changes` to the expected catalog, `p.model`. `owner` is the host that registered the
/// records, or `None` for records that any agent may write, such as external services.
fn note(p: &mut Pool, owner: Option<usize>, changes: Vec<Entry>) {
    for (key, body) in changes {
        let name = (owner.map_or(shared_owner(&key), |n| p.id(n)), key);
        match body {
            Some(body) => p.model.insert(name, body),
            None => p.model.remove(&name),
        };
    }
}

pub(super) fn publish(
    p: &mut Pool,
    n: usize,
    name: &str,
    numbers: Range<usize>,
    size: usize,
) -> Checked {
    let changes = records(p, name, numbers, size);
    note(p, Some(n), changes.clone());
    p.order(n, Command::SetRecords { changes, replace: false })
}

fn publish_shared(
    p: &mut Pool,
    n: usize,
    name: &str,
    numbers: Range<usize>,
    size: usize,
) -> Checked {
    let entries = records(p, name, numbers, size);
    note(p, None, entries.clone());
    p.share(n, entries)
}

/// Checks that a small change costs a few datagrams and no stream, and that a registration which
/// changes nothing is free.
pub(super) fn register(p: &mut Pool) -> Checked {
    let (n, _) = p.pair();
    let members = p.running().len();
    for (count, size) in [(2, 100), (1, 200), (2, 0)] {
        p.measure();
        publish(p, n, "small", 0..count, size)?;
        ensure!(p.hosts[n].index == p.model, "an agent lacks its own change");
        p.within(STEP * (members as u64 / 2 + 1), have_records)?;
        p.wait(GOSSIP);
        ensure_eq!(p.total(|c| c.streams), 0, "streams for a small change");
        // A catalog hash that was sent before the change no longer matches when it arrives, and
        // triggers an anti-entropy sync. Wait for that sync before counting the traffic.
        p.wait(1000);
        ensure_eq!(p.total(|c| c.changes), count * members, "reported changes");
        let datagrams = p.total(|c| c.datagrams);
        let streams = p.total(|c| c.streams);
        ensure!(
            datagrams <= 12 * members && streams <= members,
            "{datagrams} datagrams, {streams} streams"
        );
    }
    let digest = p.node(n)?.catalog().digest();
    publish(p, n, "small", 0..2, 0)?;
    ensure_eq!(p.node(n)?.catalog().digest(), digest, "the digest after no change");
    Ok(())
}

/// Checks that after a burst of 32 changes an agent publishes at most 50 a second, and that this
/// rate limit loses no change.
pub(super) fn burst(p: &mut Pool) -> Checked {
    let (n, _) = p.pair();
    let mut published = 0;
    for change in 0..200 {
        let digest = p.node(n)?.catalog().digest();
        publish(p, n, "busy", change % 3..change % 3 + 1, 60)?;
        ensure!(p.hosts[n].index == p.model, "an agent lacks its own change");
        let own = p.model.keys().filter(|(owner, _)| *owner == p.id(n)).count();
        ensure_eq!(p.node(n)?.catalog().records(p.id(n)).count(), own, "own records");
        p.wait(STEP);
        published += usize::from(p.node(n)?.catalog().digest() != digest);
    }
    ensure!((70..=85).contains(&published), "{published} of 200 changes in 1 s are published");
    p.within(500, have_records)
}

/// Checks that large catalog changes travel over streams, which carry only the changed records.
pub(super) fn deploy(p: &mut Pool) -> Checked {
    let (n, _) = p.pair();
    let members = p.running().len();
    let (count, size) = choose(&mut p.draws, &[(40, 2000), (100, 1500), (300, 300)]);
    for (count, size) in [(count, size), (2, 1500), (1, 1500)] {
        p.measure();
        publish(p, n, "large", 0..count, size)?;
        p.within(GOSSIP + 20 * members as u64, have_records)?;
        p.wait(1000);
        let bytes = p.total(|c| c.stream_bytes);
        let streams = p.total(|c| c.streams);
        let limit = (count * (size + 20) + 1000) * (members - 1) + 3000 * members;
        ensure!(bytes <= limit && streams <= 2 * members, "{bytes} bytes on {streams} streams");
    }
    publish(p, n, "large", 0..count, 0)?;
    p.within(GOSSIP + 20 * members as u64, have_records)
}

/// Checks that a member catches up on the catalog changes that it has missed, and that its own
/// changes reach the others.
pub(super) fn miss(p: &mut Pool) -> Checked {
    let (owner, deaf) = p.pair();
    publish(p, owner, "large", 0..60, 2000)?;
    settle(p)?;
    p.hosts[deaf].is_deaf = true;
    let size = choose(&mut p.draws, &[0, 50]);
    publish(p, owner, "large", 0..2, size)?;
    p.wait(400);
    p.hosts[deaf].is_deaf = false;
    p.within(REPAIR, have_records)?;
    let bytes = p.total(|c| c.stream_bytes);
    ensure!(bytes < 60_000, "{bytes} bytes repair two small changes");
    if p.draws.percent(30) {
        // The member receives no datagrams for a long time, so it has to catch up over streams.
        p.hosts[deaf].is_deaf = true;
        p.wait(10_000);
        publish(p, owner, "large", 0..2, 70)?;
        p.within(15_000, |p| {
            let is_known = |(name, body)| p.hosts[deaf].index.get(name) == Some(body);
            ensure!(p.model.iter().all(is_known), "an agent without UDP has an old catalog");
            Ok(())
        })?;
        p.hosts[deaf].is_deaf = false;
        p.wait(20_000);
    }
    publish(p, owner, "large", 0..60, 0)
}

/// Checks that an agent which restarts with a saved catalog serves that copy at once, and fetches
/// only the changes that it has missed.
pub(super) fn restart(p: &mut Pool) -> Checked {
    let (n, other) = p.pair();
    publish(p, other, "large", 0..60, 2000)?;
    publish(p, n, "own", 0..3, 80)?;
    settle(p)?;
    let bytes = postcard::to_allocvec(&p.node(n)?.catalog().copy()).map_err(|e| e.to_string())?;
    let mut decode = |bytes: &[u8]| {
        let mut decoder = CatalogDecoder::default();
        bytes.chunks(p.draws.between(1, 9000) as usize).for_each(|part| decoder.push(part));
        decoder.finish()
    };
    ensure!(decode(&bytes[..bytes.len() - 1]).is_none(), "a cut copy is read");
    let copy = decode(&bytes).ok_or("the copy is not read")?;
    ensure!(copy == p.node(n)?.catalog().copy() && copy != CatalogCopy::default(), "another copy");
    if p.draws.percent(50) {
        // Restart the agent from an outdated disk, copied before its last start.
        let disk = p.hosts[n].config.durable.clone();
        p.kill(n);
        p.start(n, copy.clone())?;
        for _ in 0..3 {
            p.wait(1000);
            publish(p, n, "own", 1..3, 80)?;
        }
        settle(p)?;
        p.hosts[n].config.durable = disk;
    }
    p.kill(n);
    let gone = records(p, "own", 0..1, 0);
    note(p, Some(n), gone);
    p.start(n, copy)?;
    ensure!(p.hosts[n].index == p.model, "it starts without its copy");
    ensure!(!p.node(n)?.catalog().is_synced(), "it takes its copy for current");
    p.within(REPAIR, |p| are_alive(p).and_then(|()| have_records(p)))?;
    let bytes = p.total(|c| c.stream_bytes);
    ensure!(bytes < 100_000, "a restart costs {bytes} bytes");
    publish(p, other, "large", 0..60, 0)
}

/// Checks that any agent can change and remove shared records (which belong to no agent, such as
/// external services), and that an agent which missed a removal does not bring the record back.
pub(super) fn share(p: &mut Pool) -> Checked {
    let (a, b) = p.pair();
    let count = choose(&mut p.draws, &[1, 5, 200]);
    let ids: Vec<_> =
        records(p, "external", 0..count, 0).iter().map(|r| shared_owner(&r.0)).collect();
    for n in [a, b] {
        // Count how many of these records agent `n` knows, even as tombstones. The catalog files
        // each one under a synthetic owner ID, which stays in `owners()` after a removal.
        let owners = |n| {
            p.node(n)
                .map_or(0, |node| node.catalog().owners().filter(|id| ids.contains(id)).count())
        };
        let is_new = p.others(n).into_iter().any(|other| owners(other) > owners(n));
        let remark = if is_new { ", after a write at an agent without the tombstone" } else { "" };
        publish_shared(p, n, "external", 0..count, 60)?;
        p.within(if count == 1 { GOSSIP } else { REPAIR }, have_records)
            .map_err(|why| why + remark)?;
    }
    settle(p)?;
    let copy = p.node(a)?.catalog().copy();
    p.kill(a);
    publish_shared(p, b, "external", 0..count, 0)?;
    p.wait(2000);
    p.start(a, copy)
}

/// Checks that new agents which join through each other never report their catalog as complete
/// while they lack records.
pub(super) fn join(p: &mut Pool) -> Checked {
    let (first, _) = p.pair();
    let count = choose(&mut p.draws, &[1, 150, 400]);
    let name = p.now.to_string();
    publish_shared(p, first, &name, 0..count, 40)?;
    settle(p)?;
    let mut via = first;
    let mut new = Vec::new();
    let is_honest = |p: &Pool, n: &usize| {
        let catalog = p.node(*n)?.catalog();
        let is_whole = catalog.bytes() == p.node(first)?.catalog().bytes();
        ensure!(is_whole || !catalog.is_synced(), "n{n} takes a part of the catalog for all");
        Ok(())
    };
    for _ in 0..p.draws.between(1, 5) {
        let n = p.add()?;
        let members = p.running().len();
        p.start(n, CatalogCopy::default())?;
        let result = p.join(n, via, 50)?;
        ensure!(result.as_ref().is_ok_and(|n| *n >= members), "{result:?} of {members} members");
        new.push(n);
        new.iter().try_for_each(|n| is_honest(p, n))?;
        via = n;
    }
    for _ in 0..if new.len() == 1 { GOSSIP } else { REPAIR } / STEP {
        p.wait(STEP);
        new.iter().try_for_each(|n| is_honest(p, n))?;
    }
    ensure!(p.node(via)?.catalog().is_synced(), "it has not compared its catalog");
    ensure!(!p.hosts[via].config.durable.peers.is_empty(), "a crash would lose the cluster");
    have_records(p).and_then(|()| are_alive(p))?;
    publish_shared(p, first, &name, 0..count, 0)?;
    settle(p)?;
    new.into_iter().try_for_each(|n| dismiss(p, n))
}

/// Checks that a change which exceeds a limit is refused as a whole. An agent with a full catalog
/// must stay within its limit, and seldom request the records that it lacks.
pub(super) fn overflow(p: &mut Pool) -> Checked {
    let (n, _) = p.pair();
    let entries = records(p, "external", 0..CATALOG_BYTES / 8000, 8000);
    ensure_eq!(
        p.command(n, Command::SetShared { entries }),
        Err(CommandError::CatalogFull),
        "size"
    );
    if p.draws.percent(20) {
        let changes = records(p, "many", 0..OWN_RECORDS + RESERVED_RECORDS + 1, 1);
        let result = p.command(n, Command::SetRecords { changes, replace: false });
        ensure!(matches!(result, Err(CommandError::TooManyRecords(_))), "too many: {result:?}");
    }
    let small = p.add()?;
    let count = choose(&mut p.draws, &[35, 100]);
    publish(p, n, "large", 0..count, 2000)?;
    settle(p)?;
    std::sync::Arc::make_mut(&mut p.hosts[small].config.limits).catalog_bytes = 65_536;
    p.start(small, CatalogCopy::default())?;
    p.join(small, n, 50)?.map_err(|e| e.to_string())?;
    p.wait(15_000);
    let bytes = p.node(small)?.catalog().bytes();
    let drops = p.node(small)?.catalog_drops();
    ensure!(bytes <= 65_536 && (1..=4).contains(&drops), "{bytes} bytes after {drops} drops");
    let streams = p.hosts[small].cost.streams;
    ensure!(streams <= 22, "{streams} streams in 15 s");
    publish(p, n, "large", 0..count, 0)?;
    p.within(30_000, have_records)?;
    dismiss(p, small)
}
