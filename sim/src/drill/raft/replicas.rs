//! An agent's replica of the ACLs, with records as the leader sends them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::UNIX_EPOCH,
};

use bytes::Bytes;
use serde_json::{Value, json};
use store::{
    access::{Access, AclReplica, AclState, Kind, Switch},
    intentions::{ALL, Intention, Side},
    state::Key,
};

use super::setup::{ALLOW, DENY};
use crate::{
    drill::{Checked, choose},
    keyed::Draws,
};

const SWITCH: &str = "acl/switch/";

/// Encodes an ACL record as the leader sends it. A `null` value encodes a deletion.
fn record(key: &str, value: &Value) -> (Key, Bytes) {
    (key.into(), if value.is_null() { Bytes::new() } else { value.to_string().into() })
}

fn set(book: &mut AclState, key: &str, value: &Value) {
    book.set(key, &record(key, value).1);
}

/// An example of each kind of ACL record: its key, its value, and whether mesh proxies need it.
fn examples() -> Vec<(&'static str, Value, bool)> {
    vec![
        ("acl/token/1", json!({}), false),
        ("acl/token/2", json!({}), false),
        ("acl/token/3", json!({}), false),
        ("acl/policy/p", json!({}), false),
        ("acl/role/r", json!({}), false),
        ("acl/acme/a", json!({}), false),
        ("acl/query/q", json!({"ID": "q"}), false),
        ("acl/address/web", json!("240.1.1.1"), true),
        ("acl/config/service-defaults/web", json!({}), true),
        ("acl/intention/i", json!({"source": "a", "destination": "b"}), true),
        ("acl/authority/new", json!({"id": "new", "created": 2}), true),
        ("acl/authority/old", json!({"id": "old", "created": 1}), true),
        ("revoked/1", json!({"node": "gone", "reason": "Removed", "hash": "1".repeat(64)}), true),
        ("revoked/2", json!({"node": "kept", "reason": "Deleted", "hash": "2".repeat(64)}), true),
    ]
}

/// Checks that after random full and incremental updates, an agent's copy of the ACLs has exactly
/// the leader's records, and reports which tokens each update deletes.
pub(super) fn follow(draws: &mut Draws) -> Checked {
    let mut replica = AclReplica::default();
    let mut model = BTreeSet::new();
    let all = examples();
    for index in 1..12 {
        let is_whole = draws.percent(30);
        let before = model.clone();
        let mut records = Vec::new();
        model.retain(|_| !is_whole);
        for (key, value, _) in &all {
            if draws.percent(40) {
                model.insert(*key);
                records.push(record(key, value));
            } else if !is_whole && draws.percent(40) {
                model.remove(key);
                records.push(record(key, &Value::Null));
            }
        }
        let gone = before.difference(&model).filter(|key| key.starts_with("acl/token/"));
        let gone = Vec::from_iter(gone.copied());
        ensure_eq!(replica.deleted_tokens(is_whole, &records), gone, "the deleted tokens");
        replica.update("dc1", index, is_whole, records, UNIX_EPOCH);
        let book = &replica.book;
        let saved = BTreeSet::from_iter(book.entries().map(|(key, _)| key).filter(|k| k != SWITCH));
        ensure!(saved.iter().eq(&model), "it saves {saved:?} instead of {model:?}");
        let has = |kind: &str, id: &str| model.contains(&*format!("{kind}/{id}"));
        let roots =
            Vec::from_iter(["old", "new"].into_iter().filter(|id| has("acl/authority", id)));
        ensure_eq!(Vec::from_iter(book.roots().iter().map(|root| &*root.id)), roots, "the CAs");
        let has_entry = has("acl/config", "service-defaults/web");
        ensure_eq!(book.config("service-defaults", "web").is_some(), has_entry, "a config entry");
        let removed = Vec::from_iter(has("revoked", "1").then_some("gone"));
        ensure_eq!(Vec::from_iter(book.revoked().removed_nodes()), removed, "the removed hosts");
        let tags = ["1", "2"].into_iter().filter(|id| has("revoked", id)).count();
        ensure_eq!(book.revoked().tags().count(), tags, "the revoked hosts");
    }
    for (key, _, is_due) in all {
        let kinds = (AclState::is_about_connections(key), AclState::is_pair(key));
        ensure_eq!(kinds, (is_due, false), "the kind of {key}");
    }
    ensure!(AclState::is_pair("acl/pair/a"), "the kind of a pair");
    expire()
}

/// Checks that a token which was refused as expired stays refused when the clock goes back, until
/// its record is replaced by a different one.
fn expire() -> Checked {
    let token = json!({"expires": 1000});
    let longer = json!({"expires": 1500});
    for (is_whole, updates, works) in [
        (true, vec![&token], false),
        (false, vec![&token], false),
        (false, vec![&Value::Null, &token], true),
        (false, vec![&longer, &token], true),
    ] {
        let mut replica = AclReplica::default();
        set(&mut replica.book, "acl/token/t", &token);
        let valid = [0, 2000, 0].map(|now| replica.book.owner("t", now).is_some());
        ensure_eq!(valid, [true, false, false], "before and after its end, and before again");
        let records = updates.iter().map(|value| record("acl/token/t", value)).collect();
        replica.update("dc1", 1, is_whole, records, UNIX_EPOCH);
        ensure_eq!(replica.book.owner("t", 0).is_some(), works, "after {updates:?}");
    }
    Ok(())
}

/// Checks that the intention with the most exact destination decides, then the most exact source,
/// then the default.
pub(super) fn connect(draws: &mut Draws) -> Checked {
    let mut book = AclState::new("dc1");
    let mut model = BTreeMap::new();
    for _ in 0..12 {
        let switch = choose(draws, &[DENY, ALLOW, Switch { is_on: false, ..DENY }]);
        let default = choose(draws, &[None, None, Some(true), Some(false)]);
        set(&mut book, SWITCH, &json!(switch));
        book.set_default_for_connections(default);
        let [source, destination] = [(); 2].map(|()| choose(draws, &[ALL, "a", "b"]));
        let id = choose(draws, &["1", "2", "3", "4"]);
        let allows = draws.percent(50);
        let rule =
            json!({"source": source, "destination": destination, "allows": allows, "port": 1});
        set(&mut book, &format!("acl/intention/{id}"), &rule);
        model.retain(|_, (own, _)| *own != id);
        // If another intention had this source and destination, delete it only after the new one
        // was added. A real update can have that order.
        if let Some((old, _)) = model.insert((destination, source), (id, allows)) {
            set(&mut book, &format!("acl/intention/{old}"), &Value::Null);
        }
        let all = book.intentions();
        let usual = default.unwrap_or(switch != DENY);
        for (from, to) in [("a", "a"), ("a", "b"), ("b", "c"), ("c", "a")] {
            let order = [(to, from), (to, ALL), (ALL, from), (ALL, ALL)];
            let rule = order.iter().find_map(|names| model.get(names));
            let is_due = rule.map_or(usual, |(_, allows)| *allows);
            ensure_eq!(
                book.may_connect(&from.to_uppercase(), to),
                is_due,
                "{from} > {to}, {model:?}"
            );
            let due = model.keys().filter(|names| names.0 == to).count();
            ensure_eq!(all.to(to).count(), due, "the rules to {to} in {model:?}");
        }
        let ranks = Vec::from_iter(all.iter().map(Intention::precedence));
        ensure!(ranks.len() == model.len() && ranks.iter().rev().is_sorted(), "{ranks:?}");
        let stored = all.get(id).ok_or("a rule is missing")?;
        let sides = [Side::Source, Side::Destination].map(|side| stored.is_about(side, "A"));
        ensure_eq!(sides, [source != "b", destination != "b"], "the sides of {rule}");
        let saved = json!(stored);
        ensure!(saved["port"] == 1 && saved["position"].is_null(), "{rule} is saved as {saved}");
    }
    Ok(())
}

/// Checks that two tokens have the same `rights_id`, and so share cached responses, only while they
/// have the same ACL rules. Also checks the size limit of the cache of parsed rules.
pub(super) fn cache(draws: &mut Draws) -> Checked {
    let mut book = AclState::new("dc1");
    let switch = choose(draws, &[DENY, DENY, ALLOW]);
    let id = |book: &AclState, token: &str| book.owner(token, 0).map(|who| who.rights_id());
    set(&mut book, SWITCH, &json!(switch));
    for (token, policies) in [("a", &["p", "q"][..]), ("b", &["q", "p", "q"]), ("c", &["q"])] {
        set(&mut book, &format!("acl/token/{token}"), &json!({"policies": policies}));
    }
    let [a, b, c] = ["a", "b", "c"].map(|token| id(&book, token));
    // With default allow, even tokens with equal rules share no cached answers, because
    // `acl suggest` has to see the requests of each token.
    ensure_eq!((a == b, a == c), (switch == DENY, false), "which tokens share answers");
    let padding = if switch == DENY { 1 << 18 } else { 0 };
    let rules = format!("key \"k\" {{ policy = \"write\" }}\n#{}", " ".repeat(padding));
    set(&mut book, "acl/policy/p", &json!({"rules": rules}));
    ensure!(![a, c].contains(&id(&book, "a")), "old answers count after a change of a policy");
    if switch == ALLOW {
        return Ok(());
    }
    // Overflow the cache: these tokens have 40 MiB of rules together, and the limit is 32 MiB.
    let tokens = Vec::from_iter((0..160).map(|n| n.to_string()));
    for token in &tokens {
        set(&mut book, &format!("acl/token/{token}"), &json!({"policies": ["p", token]}));
    }
    let [first, second] = [(); 2].map(|()| Vec::from_iter(tokens.iter().map(|t| id(&book, t))));
    let hits = first.iter().zip(&second).filter(|(a, b)| a == b).count();
    ensure!((40..=128).contains(&hits), "{hits} of 160 tokens stay in the cache");
    let writes = |who: store::access::Who| who.may(Kind::Key, "k", Access::Write);
    ensure!(tokens.iter().all(|t| book.owner(t, 0).is_some_and(writes)), "rights are lost");
    Ok(())
}
