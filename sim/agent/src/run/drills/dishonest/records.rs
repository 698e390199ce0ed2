//! The dishonest client writes the catalog with tokens that programs have used on its host, while
//! an operator keeps giving the same IDs to other services.
//!
//! - `changes` generates the writes of both.
//! - `model` says which differences in the Raft log a token allows.
//! - `writer` sends the changes, and judges the log after each.

mod changes;
mod model;
mod writer;

use std::collections::BTreeSet;

use quorate_catalog::{record::ServiceRecord, view::shared::About};
use quorate_core::catalog::RecordKind;
use serde_json::{Value, json};

use super::{
    finish, start,
    targets::{self, FOREIGN_SERVICE, Knowledge},
};
use crate::{
    random::Random,
    run::{
        World,
        drills::{Checked, access::create_token},
    },
};
use changes::WriteGenerator;
use model::{FOREIGN_ID, HIDING_TAG, Log, OWN_ID, OWN_NODE, OWN_SERVICE, Token};

/// The contested IDs of each stage, in which the catalog is filled, contested and cleared. Stages
/// are short and share no ID, so that no temporary service expires in one.
const STAGES: [[&str; 2]; 6] =
    [["a", "b"], ["c", "d"], ["e", "f"], ["g", "h"], ["i", "j"], ["k", "l"]];
/// Time in milliseconds within which honest hosts must show what the log has.
const SPREAD_TIME: u64 = 10_000;

/// Checks that the client on `host` changes only what its tokens allow.
pub(super) fn contest(w: &mut World, host: usize, known: &Knowledge) -> Checked {
    let agents = [targets::node_id(w, 0)?, targets::node_id(w, host)?];
    let service = format!("service {OWN_SERVICE:?} {{ policy = \"write\" }}\n");
    let node = format!("{service}node {OWN_NODE:?} {{ policy = \"write\" }}");
    let [_, service] = create_token(w, 0, &service)?;
    let [_, node] = create_token(w, 0, &node)?;
    let tokens = [
        Token { secret: service, has_service: true, node: None },
        Token { secret: node, has_service: true, node: Some(OWN_NODE.into()) },
        Token {
            secret: known.token.clone(),
            has_service: false,
            node: Some(agents[1].to_string()),
        },
        Token { secret: String::new(), has_service: false, node: None },
    ];
    let dotted = format!("{HIDING_TAG}.{OWN_SERVICE}");
    let published = [(FOREIGN_ID, FOREIGN_SERVICE), (OWN_ID, OWN_SERVICE), (&dotted, &dotted)];
    let mut accepted = 0;
    for contested in STAGES {
        for (id, name) in published {
            let check = json!({"CheckID": id, "TTL": "1h", "Status": "passing"});
            let service =
                json!({"ID": id, "Name": name, "EnableTagOverride": true, "Check": check});
            w.put(0, "agent/service/register", service)?;
        }
        w.pass(3000)?;
        let random = Random::new(w.random.bits(), "catalog changes");
        let changes = WriteGenerator { random, agents, contested };
        let running = start(w, host, writer::contest(known.clone(), changes, tokens.clone()));
        let outcome = finish(w, running)?;
        accepted += outcome.accepted;
        for honest in 0..host {
            w.within(SPREAD_TIME, |w| shows(w, honest, &outcome.arranged))?;
        }
        let running = start(w, host, writer::clear(known.clone(), outcome.initial));
        finish(w, running)?;
        w.pass(3000)?;
    }
    ensure!(accepted > 0, "the leader refuses all that the tokens allow");
    w.deregister(0, FOREIGN_ID)?;
    w.deregister(0, &dotted)?;
    if w.get(0, "agent/services")?.get(OWN_ID).is_some() {
        w.deregister(0, OWN_ID)?;
    }
    Ok(())
}

/// Checks that an honest host shows the foreign service as the operator has `arranged` it.
fn shows(w: &mut World, honest: usize, arranged: &Log) -> Checked {
    let mut expected = vec![FOREIGN_ID.to_owned()];
    for (key, record) in arranged {
        if let Some(About::On((_, key)) | About::Temporary((_, key))) = About::new(key)
            && key.kind == RecordKind::SERVICE
            && let Some(service) = record.body.as_deref().and_then(ServiceRecord::decode)
            && service.name == FOREIGN_SERVICE
        {
            expected.push(key.id().to_owned());
        }
    }
    expected.sort();
    let health = w.get(honest, &format!("health/service/{FOREIGN_SERVICE}"))?;
    let mut found = Vec::from_iter(items(&health).filter_map(|one| one["Service"]["ID"].as_str()));
    found.sort_unstable();
    ensure_eq!(found, expected, "the instances of {FOREIGN_SERVICE} at n{}", honest + 1);
    ensure!(!health.to_string().contains(changes::MARK), "n{} shows {health}", honest + 1);
    let services = w.get(honest, "catalog/services")?;
    let tags = items(&services[OWN_SERVICE]).filter_map(Value::as_str);
    let tags = BTreeSet::from_iter(tags.map(str::to_ascii_lowercase));
    ensure!(!tags.contains(HIDING_TAG), "a tag hides a service at n{}", honest + 1);
    Ok(())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
