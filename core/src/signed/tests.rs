//! Tests of keys, rules, credentials and proofs, without a node.

use alloc::{string::ToString, sync::Arc};
use core::net::SocketAddr;

use super::{member::authenticate, *};
use crate::{Claim, Name, NodeId, Pairs, Record, Role, Statement, wire::Packed};

const ID: NodeId = NodeId::from_bytes([1; 16]);
const OTHER: NodeId = NodeId::from_bytes([2; 16]);

fn key(n: u8) -> SecretKey {
    SecretKey::from_seed([n; 32])
}

fn record() -> Record {
    Record::of_client(ID, Name::new("web-1").unwrap(), SocketAddr::from(([10, 0, 0, 1], 8301)))
}

fn rules(all: &[(&str, bool)]) -> ServiceRules {
    let rule = |&(name, is_allowed): &(&str, bool)| ServiceRule {
        name: name.trim_end_matches('*').into(),
        is_prefix: name.ends_with('*'),
        is_allowed,
    };
    ServiceRules::new(all.iter().map(rule)).unwrap()
}

fn signer(serial: u64) -> Signer {
    let services = rules(&[("web", true)]);
    let terms = Terms {
        id: ID,
        name: record().name,
        is_server: false,
        key: key(1).public(),
        host: 7,
        serial,
        services,
    };
    let credential = Credential::issue(&key(0), terms);
    Signer { authority: key(0).public(), key: key(1), credential, authority_secret: None }
}

#[test]
fn a_signature_holds_for_one_key_purpose_cluster_and_message() {
    let cluster = key(0).public();
    let host = key(1).public();
    let signature = Signature::from_bytes(key(1).sign(Purpose::Member, &cluster, b"a").to_bytes());
    assert!(host.verifies(Purpose::Member, &cluster, b"a", &signature));
    assert!(!cluster.verifies(Purpose::Member, &cluster, b"a", &signature));
    assert!(!host.verifies(Purpose::Leave, &cluster, b"a", &signature));
    assert!(!host.verifies(Purpose::Member, &key(2).public(), b"a", &signature));
    assert!(!host.verifies(Purpose::Member, &cluster, b"b", &signature));
}

#[test]
fn the_most_specific_rule_decides() {
    let rules =
        rules(&[("web*", true), ("web-a*", false), ("web-a", true), ("DB", false), ("db", true)]);
    for allowed in ["web", "WEB-b", "web-a"] {
        assert!(rules.allows(allowed), "{allowed}");
    }
    for denied in ["we", "weé", "web-admin", "Web-Admin", "db", ""] {
        assert!(!rules.allows(denied), "{denied}");
    }
}

#[test]
fn every_byte_of_a_credential_is_signed() {
    let is_valid =
        |bytes: &[u8]| Credential::decode(bytes).is_some_and(|c| c.is_issued_by(&key(0).public()));
    let bytes = signer(1).credential.encode();
    assert!(is_valid(&bytes));
    for at in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        assert!(!is_valid(&changed), "byte {at}");
    }
}

#[test]
fn every_byte_of_a_leave_is_signed_even_beside_a_verified_claim() {
    let authority = key(0).public();
    let statement = Statement::Left { by: ID, prune: false };
    let left = Packed::new(signer(1).sign_claim(&Claim { record: record().into(), statement }));
    assert!(authenticate(&authority, &left, None).is_ok());
    assert_eq!(authenticate(&key(2).public(), &left, Some(&left)), Err(Reason::Forged));
    for at in 0..left.body().len() {
        let mut changed = left.body().to_vec();
        changed[at] ^= 1;
        let Ok(changed) = Packed::decode(&changed) else { continue };
        assert!(authenticate(&authority, &changed, Some(&left)).is_err(), "byte {at}");
    }
}

#[test]
fn the_largest_proof_fits_beside_any_tags() {
    let long = Pairs::new([("a", "x".repeat(180)), ("b", "x".repeat(300))]).unwrap();
    let many = Pairs::new((0..Pairs::MAX).map(|n| (n.to_string(), ""))).unwrap();
    for (tags, kept) in [(long, 1), (many, Pairs::MAX - 1)] {
        let record = Arc::new(Record { tags, ..record() });
        let claim = Claim { record, statement: Statement::Left { by: ID, prune: false } };
        let sent = Packed::new(signer(u64::MAX).sign_claim(&claim));
        let received = Packed::decode(sent.body()).unwrap();
        assert!(authenticate(&key(0).public(), &received, None).is_ok());
        assert_eq!(received.record.tags.len(), kept);
    }
}

#[test]
fn an_amendment_corrects_only_earlier_credentials() {
    let mut verifier = Verifier::new(key(0).public(), true);
    let amendment = Amendment { serial: 2, member: ID, services: rules(&[("db", true)]) };
    let allowed = |verifier: &Verifier, serial| {
        ["web", "db"].map(|name| verifier.allows(&signer(serial).credential.terms, name))
    };
    verifier.amendments.insert(7, amendment.clone());
    assert_eq!(allowed(&verifier, 1), [false, true]);
    verifier.amendments.insert(7, Amendment { member: OTHER, ..amendment });
    assert_eq!(allowed(&verifier, 1), [false, false]);
    assert_eq!(allowed(&verifier, 2), [true, false]);
    verifier.revoked.insert(7);
    assert_eq!(allowed(&verifier, 2), [false, false]);
}

#[test]
fn a_signer_must_fit_its_node() {
    let role = Role::Server { port: 8300, expect: 0, bootstrap: false };
    assert_eq!(signer(1).check(&record()), Ok(()));
    assert_eq!(signer(1).check(&Record { id: OTHER, ..record() }), Err(SignerError::Node));
    assert_eq!(signer(1).check(&Record { role, ..record() }), Err(SignerError::Role));
    assert_eq!(Signer { key: key(2), ..signer(1) }.check(&record()), Err(SignerError::Key));
    let foreign = Signer { authority: key(2).public(), ..signer(1) };
    assert_eq!(foreign.check(&record()), Err(SignerError::Authority));
}
