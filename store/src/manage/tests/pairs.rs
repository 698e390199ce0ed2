//! Tests of how the leader stores the connections between services that agents report.

use super::*;
use crate::{
    pairs::{DAYS, Times, id},
    versions::NAMES,
};

const PATH: &str = "/v1/quorate/pairs";
const SEEN: &str = r#"[{"source": "web", "destination": "db"},
    {"source": "web", "destination": "db", "is_refused": true}]"#;

#[test]
fn only_news_are_written_and_old_pairs_go() {
    let mut cluster = Cluster::new();
    let old = Times { allowed: NOW / 1000 - DAYS * 86_400 - 1, refused: 0 };
    let place = |source| key("pair", &id(source, "db"));
    cluster.apply(vec![put(place("web"), &old, None), put(place("gone"), &old, None)]);
    assert_eq!(cluster.send("", "PUT", PATH, "", SEEN).0, 200);
    let stored: Vec<_> =
        cluster.acls.pairs().stored().map(|(id, record)| (id, record.times)).collect();
    assert_eq!(stored, [(id("web", "db"), Times { allowed: NOW / 1000, refused: NOW / 1000 })]);
    let index = cluster.index;
    assert_eq!(cluster.send("", "PUT", PATH, "", SEEN).0, 200);
    assert_eq!(cluster.index, index, "nothing is new");
    assert_eq!(cluster.send("", "PUT", PATH, "", "{").0, 400);
}

#[test]
fn older_servers_and_snapshots_get_no_pairs() {
    let mut cluster = Cluster::new();
    let place = key("pair", &id("web", "db"));
    let ops = vec![put(place.clone(), &Times { allowed: 1, refused: 0 }, None)];
    assert_eq!(Command::Own(ops.clone()).since(), NAMES);
    cluster.apply(ops);
    assert!(cluster.state.own().get(&place).is_some());
    assert!(cluster.state.public().own().get(&place).is_none());
}
