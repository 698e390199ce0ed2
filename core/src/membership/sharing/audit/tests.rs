//! The catalog in a cluster with signatures. Host 0 is a server, host 1 may announce `db`, and the
//! others `web`. Host 3 is the one that lies.

use super::super::{MAX_OFFERED, MAX_UNFINISHED};
use crate::{
    catalog::{
        Body, Catalog, CatalogDecoder, Entry, Grant, HORIZON_OWNER, Horizon, MAX_ENTRIES,
        RecordKey, RecordKind, Records, SharedRecord, Top, shared_owner, sign,
    },
    membership::tests::*,
    signed::{
        Amendment, Credential, Reason, SecretKey, ServiceRule, ServiceRules, Signer, Subject,
        Terms, Verifier,
    },
    wire::{CatalogDigest, Hello, Purpose, Seal, Tops, Want},
};

const NOTHING: [&str; 0] = [];

fn prefix(name: &str) -> ServiceRules {
    ServiceRules::new([ServiceRule { name: name.into(), is_prefix: true, is_allowed: true }])
        .unwrap()
}

fn signer(i: usize) -> Signer {
    signer_for(i, prefix(if i == 1 { "db" } else { "web" }))
}

fn verifier(is_enforced: bool) -> Verifier {
    Verifier::new(authority().public(), is_enforced)
}

fn verify_all(w: &mut World, verifier: &Verifier) {
    for host in &mut w.hosts {
        host.node.set_verifier(w.now, Some(verifier.clone()));
    }
    w.drain();
}

fn start(w: &mut World, is_enforced: bool) {
    let i = w.hosts.len();
    let server = Role::Server { port: 8300, expect: 1, bootstrap: false };
    w.start(Config { role: if i == 0 { server } else { Role::Client }, ..config(i) });
    w.hosts[i].node.set_verifier(w.now, Some(verifier(is_enforced)));
    w.hosts[i].node.set_signer(w.now, Some(signer(i))).unwrap();
}

/// Four hosts, of which host 1 announces `db`, and host 2 packs the records of others.
fn cluster(is_enforced: bool) -> World {
    let mut w = World::new(0);
    (0..4).for_each(|_| start(&mut w, is_enforced));
    w.hosts[2].node.pack_records_from(0);
    for i in 1..4 {
        w.join(i, 0).unwrap();
    }
    w.run(secs(3));
    write(&mut w, 1, vec![service("db")]);
    assert_eq!(shown(&w, 2, 1), ["db"]);
    w
}

fn entry(kind: RecordKind, id: &str, body: &impl serde::Serialize) -> Entry {
    (RecordKey::new(kind, id).unwrap(), Body::new(postcard::to_allocvec(body).unwrap()).ok())
}

fn service(name: &str) -> Entry {
    entry(RecordKind::SERVICE, name, &name)
}

fn check(instance: &str) -> Entry {
    entry(RecordKind::CHECK, &format!("check:{instance}"), &("", instance))
}

fn credential(i: usize) -> Entry {
    entry(RecordKind::CREDENTIAL, "", &signer(i).credential)
}

fn grant(i: usize, service: &str) -> Grant {
    Grant::issue(&authority(), i as u64, id(i), service, 1)
}

fn write(w: &mut World, i: usize, changes: Vec<Entry>) {
    w.command(i, Command::SetRecords { changes, replace: true }).unwrap();
    w.run(secs(1));
}

fn catalog(w: &World, i: usize) -> &Catalog {
    w.hosts[i].node.catalog()
}

/// The IDs of the records of host `of` that lookups show at host `at`.
fn shown(w: &World, at: usize, of: usize) -> Vec<&str> {
    catalog(w, at).records(id(of)).map(|(key, _)| key.id()).collect()
}

/// The changes that a node reports, as `+ID` or `-ID`.
fn polled(node: &mut Node) -> Vec<String> {
    let all = core::iter::from_fn(|| node.poll_record());
    all.map(|c| format!("{}{}", if c.body.is_some() { '+' } else { '-' }, c.key.id())).collect()
}

fn unsigned(owner: NodeId, number: u64, all: Vec<Entry>) -> Records {
    let top = Top::of(number, &all);
    Records { owner, top, whole: true, more: false, entries: BoundedVec::truncated(all) }
}

fn signed_by_liar(owner: NodeId, number: u64, mut all: Vec<Entry>) -> Records {
    all.push(sign(&signer(3).key, &authority().public(), owner, Top::of(number, &all), &all));
    unsigned(owner, number, all)
}

/// Host 3 gossips records to the others. Returns why host 2 refuses them.
fn gossip(w: &mut World, records: &Records) -> Option<Reason> {
    let before = w.hosts[2].node.refusal_count();
    (0..3).for_each(|i| w.send(i, addr(3), &[Message::Records(records.clone())]));
    w.drain();
    let node = &w.hosts[2].node;
    if node.refusal_count() == before { None } else { node.refusals().last().map(|r| r.reason) }
}

/// Host 3 offers records to a host on a stream, and sends them with this seal.
fn offer(w: &mut World, to: usize, records: &Records, seal: Option<(SecretKey, Vec<u8>)>) {
    let record = w.hosts[3].node.members.me_on_wire();
    let items = BoundedVec::truncated(vec![(records.owner, records.top)]);
    let message = Message::Records(records.clone());
    let mut bytes = wire::stream_head(&config(0).label);
    wire::append_frame(&Message::Hello(Hello { purpose: Purpose::Catalog, record }), &mut bytes);
    wire::append_frame(&Message::Tops(Tops { bits: [0; 4], items, last: true }), &mut bytes);
    if let Some((key, note)) = seal {
        Seal::new(&key, &message, note).unwrap().append_frame(None, &mut bytes);
    }
    wire::append_frame(&message, &mut bytes);
    for event in
        [StreamEvent::Accepted { from: addr(3) }, StreamEvent::Data(&bytes), StreamEvent::Finished]
    {
        w.hosts[to].node.handle_stream(w.now, StreamId::accepted(9999), event);
    }
}

fn assert_quiet(w: &mut World) {
    w.run(secs(25));
    let comparisons = w.total(Counter::CatalogSyncs);
    w.run(secs(25));
    assert_eq!(w.total(Counter::CatalogSyncs), comparisons, "anti-entropy goes on");
    assert!(w.hosts.iter().all(|h| h.node.catalog().digest() == catalog(w, 0).digest()));
}

#[test]
fn honest_changes_of_any_size_spread_and_nothing_is_refused() {
    let mut w = cluster(true);
    for count in [1, 400, 401, 399, 0, 2] {
        write(&mut w, 3, (0..count).map(|n| service(&format!("web{n}"))).collect());
        assert_eq!([0, 1, 2].map(|at| shown(&w, at, 3).len()), [count; 3]);
    }
    start(&mut w, true);
    w.join(4, 2).unwrap();
    assert_quiet(&mut w);
    assert_eq!(polled(&mut w.hosts[4].node), ["+db", "+web0", "+web1"]);
    assert!(w.hosts.iter().all(|h| h.node.refusal_count() == 0));
}

#[test]
fn a_host_cannot_change_hide_or_replay_the_records_of_another() {
    let mut w = cluster(true);
    let old = catalog(&w, 3).tell(id(1), 0).remove(0);
    write(&mut w, 1, vec![service("db2")]);
    let top = catalog(&w, 1).top(id(1));
    let terms = Terms { key: signer(3).key.public(), ..signer(1).credential.terms };
    let self_made = entry(RecordKind::CREDENTIAL, "", &Credential::issue(&signer(3).key, terms));
    let renumbered = Records { top: Top { number: u64::MAX, ..old.top }, ..old.clone() };
    for (records, reason) in [
        (unsigned(id(1), u64::MAX, vec![]), Some(Reason::Unsigned)),
        (signed_by_liar(id(1), u64::MAX, vec![credential(1)]), Some(Reason::Forged)),
        (signed_by_liar(id(1), u64::MAX, vec![credential(3)]), Some(Reason::Forged)),
        (signed_by_liar(id(1), u64::MAX, vec![self_made]), Some(Reason::Forged)),
        (renumbered, Some(Reason::Forged)),
        (old, None),
    ] {
        assert_eq!(gossip(&mut w, &records), reason);
        offer(&mut w, 1, &records, None);
        w.run(secs(2));
        assert_eq!([0, 1, 2].map(|at| catalog(&w, at).top(id(1))), [top; 3]);
    }
    let refusal = w.hosts[2].node.refusals().last().unwrap();
    assert_eq!((refusal.name.clone(), refusal.from), (Some(name(1)), Some(addr(3).ip())));
}

#[test]
fn what_a_host_may_not_announce_is_withheld_and_the_rest_is_shown() {
    let mut w = cluster(true);
    let lead = entry(RecordKind::LEAD, "lead", &());
    let unreadable = entry(RecordKind::SERVICE, "junk", &200_u8);
    write(&mut w, 0, vec![lead.clone()]);
    write(
        &mut w,
        3,
        vec![service("web"), check("web"), service("db"), check("db"), lead, unreadable],
    );
    w.hosts[2].node.poll_packed_records(|owner, _, _| {
        assert_ne!(owner, id(3));
        false
    });
    for at in [1, 2] {
        assert_eq!(shown(&w, at, 3), ["web", "check:web"]);
        assert_eq!(catalog(&w, at).find(id(3), &service("db").0), None);
        assert!(catalog(&w, at).packed(id(3)).is_none());
        let mut added = polled(&mut w.hosts[at].node);
        added.retain(|change| change.starts_with('+'));
        assert_eq!(added, ["+lead", "+db", "+web", "+check:web"]);
    }
    let mut refusals = w.hosts[2].node.refusals();
    assert!(
        refusals.any(|r| r.subject == Subject::Service("db".into()) && r.name == Some(name(3)))
    );
    drop(refusals);
    assert_quiet(&mut w);
    verify_all(&mut w, &verifier(false));
    assert_eq!(polled(&mut w.hosts[2].node), ["+db", "+junk", "+check:db", "+lead"]);
    verify_all(&mut w, &verifier(true));
    assert_eq!(polled(&mut w.hosts[2].node), ["-db", "-junk", "-check:db", "-lead"]);
}

#[test]
fn a_grant_counts_only_for_its_host_and_while_it_is_published() {
    let mut w = cluster(true);
    write(&mut w, 3, vec![service("web")]);
    write(&mut w, 3, vec![service("web"), service("Job")]);
    assert_eq!(shown(&w, 2, 3), ["web"]);
    let self_made = Grant::issue(&signer(3).key, 3, id(3), "job", 1);
    for (grant, count) in [(grant(2, "job"), 1), (grant(3, "job"), 2), (self_made.clone(), 1)] {
        w.hosts[3].node.set_grants(w.now, vec![grant]);
        write(&mut w, 3, vec![service("web"), service("Job")]);
        assert_eq!([0, 2].map(|at| shown(&w, at, 3).len()), [count; 2]);
    }
    let all = vec![service("job"), self_made.to_entry().unwrap(), credential(3)];
    assert_eq!(gossip(&mut w, &signed_by_liar(id(3), 1 << 40, all)), Some(Reason::Forged));
    let renamed = entry(RecordKind::GRANT, "db", &grant(3, "job"));
    let all = vec![service("db"), renamed, credential(3)];
    assert_eq!(gossip(&mut w, &signed_by_liar(id(3), 1 << 40, all)), Some(Reason::NotAllowed));
}

#[test]
fn amendments_and_revocations_need_no_help_from_the_host() {
    let mut w = cluster(true);
    w.hosts[3].node.set_grants(w.now, vec![grant(3, "job")]);
    write(&mut w, 3, ["job", "web1", "web2"].map(service).into());
    w.kill(3);
    polled(&mut w.hosts[2].node);
    let mut verifier = verifier(true);
    verifier.amendments.insert(3, Amendment { serial: 2, member: id(3), services: prefix("web1") });
    verify_all(&mut w, &verifier);
    assert_eq!(polled(&mut w.hosts[2].node), ["-job", "-web2"]);
    verifier.revoked.insert(3);
    let mut alone = restarted(&w, 2, verifier);
    assert_eq!(
        polled(&mut alone).iter().filter(|c| c.starts_with('+')).collect::<Vec<_>>(),
        ["+db"]
    );
}

#[test]
fn records_of_any_kind_count_against_the_quota() {
    let mut w = cluster(true);
    let limits = Arc::new(Limits { catalog_bytes: 8000, ..Limits::default() });
    w.hosts.iter_mut().for_each(|h| h.node.cx.config.limits = Arc::clone(&limits));
    assert_eq!(w.hosts[3].node.catalog_room(), 750);
    let large = entry(RecordKind::META, "", &"x".repeat(700));
    let records = signed_by_liar(id(3), 1, vec![large.clone(), credential(3)]);
    assert_eq!(gossip(&mut w, &records), Some(Reason::Quota));
    write(&mut w, 1, vec![service("db2"), large]);
    assert_eq!(shown(&w, 2, 1), ["db"]);
    assert_eq!(w.hosts[1].node.refusals().last().unwrap().node, Some(id(1)));
    write(&mut w, 1, vec![service("db2")]);
    w.run(secs(3));
    assert_eq!(shown(&w, 2, 1), ["db2"]);
}

#[test]
fn no_set_is_stored_that_has_too_many_records_to_be_passed_on() {
    let mut w = cluster(true);
    let mut all = Vec::from_iter((0..MAX_ENTRIES).map(|n| check(&format!("{n:05}"))));
    all.push(credential(3));
    let top = Top::of(1, &all);
    let signature = sign(&signer(3).key, &authority().public(), id(3), top, &all);
    let last = Records { top, ..unsigned(id(3), 1, vec![signature]) };
    let node = &mut w.hosts[0].node;
    node.sharing.learn(&mut node.cx, &node.members, last, all, None);
    assert_eq!(node.refusals().last().unwrap().reason, Reason::Quota);
}

#[test]
fn only_servers_write_and_remove_shared_records() {
    let mut w = cluster(true);
    let printer = entry(RecordKind::NODE, "printer", &1);
    let key = printer.0.clone();
    let owner = shared_owner(&key);
    let entries = vec![printer.clone()];
    assert!(w.command(3, Command::SetShared { entries: entries.clone() }).is_err());
    w.hosts[3].node.check_shared(w.now, &entries).unwrap();
    w.hosts[0].node.command(w.now, Command::SetShared { entries }).unwrap();
    let written = catalog(&w, 0).signed(&key).unwrap();
    w.hosts[2].node.merge_signed(w.now, vec![written.clone()]);
    assert_eq!(catalog(&w, 2).find(owner, &key), printer.1);
    assert_eq!(gossip(&mut w, &unsigned(owner, 9, vec![])), Some(Reason::Unsigned));
    assert_eq!(gossip(&mut w, &signed_by_liar(owner, 9, vec![])), Some(Reason::Forged));

    w.command(0, Command::SetShared { entries: vec![(key.clone(), None)] }).unwrap();
    w.run(secs(2));
    start(&mut w, true);
    w.join(4, 3).unwrap();
    w.run(secs(1));
    for at in [2, 4] {
        w.send(at, addr(3), &[Message::Records(written.clone())]);
        assert_eq!(catalog(&w, at).find(owner, &key), None, "a replay at host {at}");
    }
    assert_quiet(&mut w);
}

/// The server writes or removes a shared record. Returns what a member could replay.
fn share(w: &mut World, entry: Entry) -> Records {
    w.command(0, Command::SetShared { entries: vec![entry.clone()] }).unwrap();
    w.run(secs(1));
    catalog(w, 0).signed(&entry.0).unwrap()
}

fn has_shared(w: &World, at: usize, (key, _): &Entry) -> bool {
    catalog(w, at).find(shared_owner(key), key).is_some()
}

#[test]
fn later_removals_do_not_make_room_for_a_replay() {
    let mut w = World::new(0);
    start(&mut w, true);
    let printer = entry(RecordKind::NODE, "printer", &1);
    let written = share(&mut w, printer.clone());
    share(&mut w, (printer.0.clone(), None));
    let removal = |n| SharedRecord { key: service(&format!("{n}")).0, number: 9, body: None };
    w.hosts[0].node.merge_shared(w.now, (0..4100).map(removal).collect());
    // One record takes one place, however often it is removed.
    let owner = shared_owner(&removal(0).key);
    for number in 10..70_000 {
        w.hosts[0].node.sharing.catalog.learn(owner, Top::of(number, &[]), true, vec![], 0);
    }
    w.run(secs(200));
    w.hosts[0].node.merge_signed(w.now, vec![written]);
    assert!(!has_shared(&w, 0, &printer));
}

#[test]
fn a_horizon_stands_for_old_tombstones_of_any_kind_and_needs_no_server() {
    let mut w = cluster(true);
    let kept = service("kept");
    share(&mut w, kept.clone());
    let kinds = [RecordKind::SERVICE, RecordKind::REMOVAL, RecordKind::TAGS, RecordKind::TEMPORARY];
    let gone = kinds.map(|kind| entry(kind, "gone", &1));
    let written = gone.clone().map(|entry| share(&mut w, entry));
    let stale = catalog(&w, 2).copy();
    for (key, _) in &gone {
        share(&mut w, (key.clone(), None));
    }
    // So many survivors take several records and messages.
    let others = (0..20_000).map(|n| service(&format!("{n}")));
    let survivors = others.chain([kept.clone()]).map(|(key, _)| shared_owner(&key)).collect();
    w.hosts[0].node.set_horizon(w.now, Horizon::new(100, &survivors));
    let later = service("later");
    share(&mut w, later.clone());
    w.kill(0);
    // Host 4 is new, and host 5 has missed the removals.
    start(&mut w, true);
    start(&mut w, true);
    w.hosts[5].node.restore_catalog(stale);
    w.join(4, 1).unwrap();
    w.join(5, 1).unwrap();
    w.run(secs(10));
    for at in [1, 2, 4, 5] {
        for records in &written {
            w.send(at, addr(3), &[Message::Records(records.clone())]);
            offer(&mut w, at, records, None);
            assert!(!catalog(&w, at).has_owner(records.owner), "host {at} has {records:?}");
        }
        assert!(has_shared(&w, at, &kept) && has_shared(&w, at, &later), "host {at}");
    }
    assert_quiet(&mut w);
    let horizon = restarted(&w, 2, verifier(true)).catalog().horizon();
    assert!(horizon.voids(written[0].owner, 99) && !horizon.voids(written[0].owner, 100));
    assert!(survivors.iter().all(|owner| !horizon.voids(*owner, 1)));
}

#[test]
fn a_horizon_that_a_client_has_made_up_voids_nothing() {
    for all in [vec![], vec![entry(RecordKind::HORIZON, "00000000", &())]] {
        let mut w = cluster(false);
        let kept = service("kept");
        let owner = share(&mut w, kept.clone()).owner;
        gossip(&mut w, &unsigned(HORIZON_OWNER, 1 << 60, all.clone()));
        w.hosts[0].node.sign_tombstones(w.now, &[HORIZON_OWNER]);
        verify_all(&mut w, &verifier(true));
        let forged = signed_by_liar(HORIZON_OWNER, 1 << 61, all);
        assert_eq!(gossip(&mut w, &forged), Some(Reason::Forged));
        let real = Horizon::new(100, &[owner].into());
        w.hosts[0].node.set_horizon(w.now, real.clone());
        assert_quiet(&mut w);
        assert!((0..4).all(|at| has_shared(&w, at, &kept) && catalog(&w, at).horizon() == real));
    }
}

#[test]
fn enforcement_removes_earlier_forgeries_even_with_the_highest_number() {
    let mut w = cluster(false);
    let [real, fake] = ["real", "fake"].map(|name| entry(RecordKind::NODE, name, &1));
    gossip(&mut w, &unsigned(id(1), u64::MAX, vec![service("db-fake"), credential(1)]));
    gossip(&mut w, &unsigned(shared_owner(&fake.0), 1, vec![fake.clone()]));
    gossip(&mut w, &unsigned(shared_owner(&real.0), u64::MAX, vec![service("extra")]));
    w.run(secs(5));
    assert_eq!(catalog(&w, 1).top(id(1)).number, u64::MAX);
    verify_all(&mut w, &verifier(true));
    assert_eq!(catalog(&w, 0).shared(fake.0.clone()).body, None);
    let record = SharedRecord { key: real.0, number: 5, body: real.1 };
    w.hosts[0].node.merge_shared(w.now, vec![record.clone()]);
    w.run(secs(45));
    for at in 0..4 {
        assert_eq!(shown(&w, at, 1), ["db"]);
        assert_eq!(catalog(&w, at).shared(record.key.clone()), record);
        assert!(!catalog(&w, at).has_owner(shared_owner(&fake.0)), "host {at}");
    }
    write(&mut w, 1, vec![service("db2")]);
    assert_eq!(shown(&w, 2, 1), ["db2"]);
    assert_quiet(&mut w);
}

#[test]
fn records_that_lost_their_signature_on_the_way_never_vanish() {
    let mut w = cluster(false);
    w.hosts[2].node.set_verifier(w.now, None);
    write(&mut w, 1, vec![service("db2")]);
    let printer = entry(RecordKind::NODE, "printer", &1);
    for writer in [3, 0] {
        w.command(writer, Command::SetShared { entries: vec![printer.clone()] }).unwrap();
        w.run(secs(1));
    }
    assert_quiet(&mut w);
    assert!(catalog(&w, 2).has_unsigned() && !catalog(&w, 3).has_unsigned());
    polled(&mut w.hosts[2].node);
    verify_all(&mut w, &verifier(true));
    assert_quiet(&mut w);
    assert_eq!(polled(&mut w.hosts[2].node), NOTHING);
    assert!(!catalog(&w, 2).has_unsigned());
    assert!(w.hosts.iter().all(|h| h.node.refusal_count() == 0));
}

#[test]
fn unsigned_shared_records_stay_while_no_server_could_sign_them() {
    let mut w = cluster(false);
    let printer = entry(RecordKind::NODE, "printer", &1);
    w.command(3, Command::SetShared { entries: vec![printer.clone()] }).unwrap();
    w.run(secs(1));
    w.kill(0);
    verify_all(&mut w, &verifier(true));
    w.run(secs(120));
    assert_eq!(catalog(&w, 2).find(shared_owner(&printer.0), &printer.0), printer.1);
}

#[test]
fn a_removal_by_a_client_outlasts_the_switch_once_a_server_has_signed_it() {
    let mut w = cluster(false);
    let (key, body) = entry(RecordKind::NODE, "printer", &1);
    w.command(0, Command::SetShared { entries: vec![(key.clone(), body)] }).unwrap();
    w.run(secs(1));
    let written = catalog(&w, 3).signed(&key).unwrap();
    w.command(1, Command::SetShared { entries: vec![(key.clone(), None)] }).unwrap();
    w.run(secs(1));
    w.hosts[0].node.sign_tombstones(w.now, &[shared_owner(&key)]);
    w.run(secs(1));
    verify_all(&mut w, &verifier(true));
    gossip(&mut w, &written);
    assert_eq!(catalog(&w, 2).shared(key.clone()), SharedRecord { key, number: 2, body: None });
}

#[test]
fn a_huge_generation_does_not_use_up_the_change_numbers() {
    let mut w = World::of([Config {
        durable: Durable { generation: 1 << 40, ..Durable::new(id(0)) },
        ..config(0)
    }]);
    w.hosts[0].node.set_signer(w.now, Some(signer(0))).unwrap();
    let [first, second] = ["web1", "web2"].map(|name| {
        write(&mut w, 0, vec![service(name)]);
        catalog(&w, 0).top(id(0)).number
    });
    assert!(first < second && catalog(&w, 0).is_signed(id(0)));
}

fn restored(bytes: &[u8], i: usize, verifier: Verifier) -> Node {
    let mut decoder = CatalogDecoder::default();
    decoder.push(bytes);
    let mut node = Node::new(config(i), [9; 32], Instant::ZERO).unwrap();
    node.restore_catalog(decoder.finish().unwrap());
    node.set_verifier(Instant::ZERO, Some(verifier));
    node
}

/// A host after a restart, before it has met any member.
fn restarted(w: &World, i: usize, verifier: Verifier) -> Node {
    restored(&postcard::to_allocvec(&catalog(w, i).copy()).unwrap(), i, verifier)
}

#[test]
fn the_saved_copy_keeps_signatures_and_survives_a_downgrade() {
    let mut w = cluster(true);
    write(&mut w, 3, vec![service("web"), service("db")]);
    let node = restarted(&w, 2, verifier(true));
    assert_eq!(node.catalog().copy(), catalog(&w, 2).copy());
    assert_eq!(node.catalog().buckets(), catalog(&w, 2).buckets());

    // Version 0.6 reads and writes only the sets.
    let bytes = postcard::to_allocvec(&node.catalog().copy()).unwrap();
    let sets: Vec<(NodeId, Top, Vec<Entry>)> = postcard::from_bytes(&bytes).unwrap();
    let node = restored(&postcard::to_allocvec(&sets).unwrap(), 2, verifier(true));
    assert_eq!(node.catalog().visible_digest(), catalog(&w, 2).visible_digest());
    assert!(!node.catalog().is_signed(id(1)));

    let other = Verifier::new(SecretKey::from_seed([254; 32]).public(), true);
    assert_eq!(restarted(&w, 2, other).catalog().owners().count(), 0);
}

#[test]
fn an_owner_without_its_disk_overrides_what_it_has_signed_earlier() {
    let mut w = cluster(true);
    w.kill(1);
    w.restart(1, config(1));
    verify_all(&mut w, &verifier(true));
    w.hosts[1].node.set_signer(w.now, Some(signer(1))).unwrap();
    w.begin_join(1, 0);
    assert_quiet(&mut w);
    assert_eq!(shown(&w, 2, 1), NOTHING);
}

#[test]
fn only_a_servers_voucher_for_these_very_records_replaces_verification() {
    let mut w = cluster(true);
    let all = vec![service("db2"), credential(1)];
    let records = signed_by_liar(id(1), 1 << 40, all.clone());
    let voucher = catalog::voucher(id(1), records.top, &all, &records.entries[2]).unwrap();
    let other = catalog(&w, 0).voucher(id(1)).unwrap();
    for (key, voucher, due) in
        [(signer(3).key, voucher, "db"), (authority(), other, "db"), (authority(), voucher, "db2")]
    {
        offer(&mut w, 2, &records, Some((key, voucher.into())));
        assert_eq!(shown(&w, 2, 1), [due]);
    }
    // The server passes on what it takes for verified, and a new agent believes it.
    write(&mut w, 3, vec![service("web")]);
    offer(&mut w, 0, &records, Some((authority(), voucher.into())));
    start(&mut w, true);
    w.join(4, 3).unwrap();
    assert_eq!(shown(&w, 4, 1), ["db2"]);
}

#[test]
fn an_equal_digest_does_not_end_the_wait_for_the_catalog() {
    let mut w = World::new(0);
    start(&mut w, true);
    w.send(0, addr(3), &[Message::CatalogDigest(CatalogDigest { from: id(3), root: 0 })]);
    assert!(!catalog(&w, 0).is_synced());
}

#[test]
fn a_member_that_cancels_every_comparison_only_delays_a_missed_change() {
    let mut w = cluster(true);
    let all = vec![service("web"), credential(3)];
    w.kill(3);
    for host in &mut w.hosts[..2] {
        let node = &mut host.node;
        let records = signed_by_liar(id(3), 1, all.clone());
        node.sharing.learn(&mut node.cx, &node.members, records, Vec::new(), None);
    }
    for step in 0..300 {
        for i in 0..3 {
            let root = catalog(&w, i).digest();
            w.send(i, addr(3), &[Message::CatalogDigest(CatalogDigest { from: id(3), root })]);
        }
        w.run(ms(100));
        assert!(step > 100 || shown(&w, 2, 3).is_empty());
    }
    assert_eq!(shown(&w, 2, 3), ["web"]);
}

#[test]
fn a_client_cannot_keep_a_comparison_open_without_sending_records() {
    let mut w = cluster(true);
    let node = &mut w.hosts[2].node;
    node.sharing.compare(&mut node.cx, &node.members, id(3));
    let stream = *node.sharing.sessions.keys().next().unwrap();
    let survived = (0..30).take_while(|_| {
        node.cx.now = node.cx.now + secs(1);
        let nothing =
            Message::Tops(Tops { bits: [0; 4], items: BoundedVec::default(), last: false });
        node.sharing.on_message(&mut node.cx, &node.members, stream, nothing).is_ok()
    });
    assert_eq!(survived.count(), 10);
}

/// Host 3 opens the stream `n` to host 2, and says everything at once. Returns the number of bytes
/// in the answers.
fn say_at_once(w: &mut World, n: u64, purpose: Purpose, messages: &[Message]) -> u64 {
    let record = w.hosts[3].node.members.me_on_wire();
    let mut bytes = wire::stream_head(&config(0).label);
    wire::append_frame(&Message::Hello(Hello { purpose, record }), &mut bytes);
    messages.iter().for_each(|message| wire::append_frame(message, &mut bytes));
    let before = w.count(2, Counter::StreamBytesOut);
    for event in [StreamEvent::Accepted { from: addr(3) }, StreamEvent::Data(&bytes)] {
        w.hosts[2].node.handle_stream(w.now, StreamId::accepted(9000 + n), event);
    }
    w.count(2, Counter::StreamBytesOut) - before
}

fn tops_of(owners: &[NodeId]) -> Message {
    let items = owners.iter().map(|owner| (*owner, Top { number: u64::MAX, hash: 1 })).collect();
    Message::Tops(Tops { bits: [0; 4], items: BoundedVec::truncated(items), last: true })
}

#[test]
fn repeated_requests_get_a_limited_answer() {
    let mut w = cluster(true);
    write(&mut w, 3, vec![entry(RecordKind::META, "", &"x".repeat(60_000))]);
    let records = Message::WantRecords(BoundedVec::truncated(vec![(id(3), 0); 64]));
    let once = say_at_once(&mut w, 0, Purpose::Catalog, core::slice::from_ref(&records));
    assert!((60_000..61_000).contains(&once), "{once}");
    let members = Message::Want(Want { ids: BoundedVec::truncated(vec![id(3); 256]) });
    for (n, purpose, request) in [(1, Purpose::Catalog, records), (2, Purpose::Sync, members)] {
        let answered = say_at_once(&mut w, n, purpose, &vec![request; 400]);
        assert_eq!(answered >> 20, 16, "{purpose:?}");
    }
}

#[test]
fn few_unfinished_sets_of_records_are_kept() {
    let mut w = cluster(true);
    let part =
        |i| Message::Records(Records { more: true, ..unsigned(id(i), 9, vec![service("a")]) });
    let kept = |w: &World| {
        let sessions = w.hosts[2].node.sharing.sessions.values();
        sessions.flat_map(|s| s.asked.values().flatten()).count()
    };
    say_at_once(&mut w, 0, Purpose::Catalog, &[tops_of(&[id(0), id(1)]), part(0), part(1)]);
    assert_eq!(kept(&w), 0);
    for n in 1..10 {
        say_at_once(&mut w, n, Purpose::Catalog, &[tops_of(&[id(1)]), part(1)]);
    }
    assert_eq!(kept(&w), MAX_UNFINISHED);
    // The host still fetches what it lacks.
    let large = |id| entry(RecordKind::META, id, &"x".repeat(60_000));
    write(&mut w, 1, vec![large("a"), large("b")]);
    assert_eq!(shown(&w, 2, 1), ["a", "b"]);
}

#[test]
fn made_up_shared_records_fill_no_list() {
    let mut w = cluster(true);
    let owner = |n| shared_owner(&service(&format!("{n}")).0);
    let owners = Vec::from_iter((0..MAX_OFFERED + 1024).map(owner));
    say_at_once(&mut w, 0, Purpose::Catalog, &Vec::from_iter(owners.chunks(1024).map(tops_of)));
    let change = Records { whole: false, ..signed_by_liar(owners[0], 9, Vec::new()) };
    let node = &mut w.hosts[2].node;
    for owner in owners {
        let change = Records { owner, top: Top { number: 9, hash: 1 }, ..change.clone() };
        node.sharing.on_gossip(&mut node.cx, &node.members, addr(3), change);
    }
    assert_eq!(node.sharing.sessions.values().map(|s| s.wanted.len()).max(), Some(MAX_OFFERED));
    assert_eq!(node.sharing.announced.len(), MAX_OFFERED);
}

#[test]
fn instances_beyond_the_quota_of_tags_are_withheld() {
    let mut w = cluster(true);
    let tagged = |id, tags| entry(RecordKind::SERVICE, id, &("web", vec![""; tags]));
    let full = vec![tagged("a", 32_768), tagged("b", 32_768), tagged("d", 0)];
    let limit = config(0).limits.catalog_bytes;
    write(&mut w, 3, full.clone());
    assert!(!catalog(&w, 1).exceeds_quota(id(3), limit));
    write(&mut w, 3, [full, vec![tagged("c", 1), check("c")]].concat());
    for at in [1, 2] {
        assert_eq!(shown(&w, at, 3), ["a", "b", "d"]);
        let causes = Vec::from_iter(catalog(&w, at).objections());
        assert_eq!(causes, [(id(3), &(Subject::Records, Reason::Quota))]);
    }
    assert_eq!([1, 2].map(|n| catalog(&w, 1).exceeds_quota(id(3), n * limit)), [true, false]);
}
