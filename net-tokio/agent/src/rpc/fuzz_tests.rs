//! Fuzzing of the messages of enrollment, and of the credentials and receipts in them.

use std::sync::LazyLock;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_core::{
    ClusterId, NodeId,
    signed::{SecretKey, ServiceRules},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, from_value, json};
use store::manage::{
    HostRequest,
    ops::{Approval, Binary, CredentialRequest, HeldGrants, Issued, authority_from},
};
use tokio::{
    io::{AsyncWriteExt as _, duplex},
    runtime::Builder,
};

use super::enroll::{Candidate, EnrollRequest, EnrollResponse, FIRST_BYTE, Installation, receive};

/// The capacity of the in-memory connection. Any fuzz input fits, so that writes never block.
pub(crate) const PIPE_BYTES: usize = 1 << 20;

/// The only answer that the authority has signed.
static GENUINE: LazyLock<Issued> = LazyLock::new(|| {
    let approval = json!({
        "is_server": false, "serial": 7, "services": ServiceRules::all(), "is_enforced": true,
        "granted": ["db", "job"], "grantors": {"revision": 9, "tags": [null, 5]},
    });
    let approval: Approval = from_value(approval).expect("an approval");
    approval.sign(&authority_from("CA"), &application(HeldGrants::default())).expect("a name")
});

/// Runs a future on a paused clock, which advances only while all tasks wait.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(future)
}

fn application(held: HeldGrants) -> CredentialRequest {
    CredentialRequest {
        node: "c1".into(),
        token: "host".into(),
        member: NodeId::from_random([1; 16]),
        key: SecretKey::from_seed([1; 32]).public(),
        ca: Some("proof".into()),
        cluster: Some(ClusterId::from_random([2; 16])),
        services: Some(["db".into(), "job".into()].into()),
        tokens: [("job".into(), "secret".into())].into(),
        held,
    }
}

/// Seeds for [`enrollment`]: each kind of request and response.
pub fn enrollments() -> Vec<Vec<u8>> {
    let CredentialRequest { node, token, member, cluster, .. } = application(HeldGrants::default());
    let host = HostRequest { node, token, invitation: Some("secret".into()), ..Default::default() };
    let agent = Some(member);
    let addresses = vec![[10, 0, 0, 1].into()];
    let installation = Some(Installation {
        proof: "p".into(),
        tag: Some(1),
        node_id: agent,
        cluster,
        addresses,
        peers: Vec::new(),
    });
    let candidate = Candidate {
        host: host.clone(),
        installation,
        cluster,
        agent,
        signs: true,
        federates: true,
    };
    let all = [
        json!(EnrollRequest::Info),
        json!(EnrollRequest::Enroll(Box::new(candidate))),
        json!(EnrollRequest::Successors),
        json!(EnrollRequest::EarlierSuccessors(8)),
        json!(EnrollRequest::Credential(Box::new(application(GENUINE.held())))),
        json!(EnrollRequest::DryRun(Box::new(host))),
        json!({"Info": {"cas": "CA", "datacenter": "dc1", "domain": "consul", "revokes": true}}),
        json!({"Granted": {
            "keys": ["key"], "servers": [["10.0.0.1:8301", "10.0.0.1:8300"]], "ca": "CA",
            "former": {"node": "c2", "is_copy": true},
            "anchor": {"authority": GENUINE.authority, "is_enforced": true},
        }}),
        json!(EnrollResponse::Successors(Vec::new())),
        json!(EnrollResponse::Issued(Box::new(Binary(GENUINE.clone())))),
        json!(EnrollResponse::Admissible),
        json!(EnrollResponse::Failed(403, "no".into())),
    ];
    all.iter().map(|message| message.to_string().into_bytes()).collect()
}

/// Whether a connection with these bytes has a `T`, which must then survive a round trip.
async fn carries<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> bool {
    let (mut near, mut far) = duplex(PIPE_BYTES);
    near.write_all(bytes).await.expect("memory");
    drop(near);
    let Ok(message) = receive::<T>(&mut far).await else { return false };
    let again: T = from_value(json!(message)).expect("its own encoding");
    assert_eq!(json!(again), json!(message));
    true
}

/// Reads the input as a request and as a response, with and without a valid frame around it.
pub fn enrollment(data: &[u8]) -> bool {
    let Ok(length) = u16::try_from(data.len()) else { return false };
    let framed = [&[FIRST_BYTE][..], &length.to_be_bytes(), data].concat();
    block_on(async {
        let mut is_read = false;
        for bytes in [data, &framed] {
            is_read |= carries::<EnrollRequest>(bytes).await;
            is_read |= carries::<EnrollResponse>(bytes).await;
        }
        is_read
    })
}

/// The fuzzer changes the bytes behind a Base64 string, because it would mostly break the string.
fn bytes_of(text: &Value) -> Vec<u8> {
    STANDARD.decode(text.as_str().expect("a string")).expect("Base64")
}

/// Seeds for [`credential`].
pub fn credentials() -> Vec<Vec<u8>> {
    vec![bytes_of(&json!(Binary(&*GENUINE)))]
}

/// Fuzzes an [`Issued`]. It must survive a round trip, and only its genuine parts may verify.
pub fn credential(data: &[u8]) -> bool {
    let read = |text| from_value::<Binary<Issued>>(text).ok().map(|binary| binary.0);
    let Some(issued) = read(json!(STANDARD.encode(data))) else { return false };
    assert_eq!(read(json!(Binary(&issued))).as_ref(), Some(&issued));
    let is_genuine = issued.credential == GENUINE.credential;
    assert_eq!(issued.credential.is_issued_by(&GENUINE.authority), is_genuine);
    for grant in &issued.grants {
        assert_eq!(grant.verify(&GENUINE.authority), GENUINE.grants.contains(grant));
    }
    receipt(&bytes_of(&json!(issued.held())));
    true
}

/// Seeds for [`receipt`].
pub fn receipts() -> Vec<Vec<u8>> {
    vec![bytes_of(&json!(GENUINE.held()))]
}

/// Fuzzes the receipt that a host shows for its grants. Only the genuine one may verify.
pub fn receipt(data: &[u8]) -> bool {
    let held: HeldGrants = from_value(json!(STANDARD.encode(data))).expect("a string");
    let Some(verified) = held.verified(&GENUINE.authority) else { return false };
    assert_eq!(verified, GENUINE.held());
    true
}

/// Runs `check` on its seeds, and on each of them with one byte changed or its end cut off.
#[cfg(test)]
pub(crate) fn try_damaged(seeds: &[Vec<u8>], check: impl Fn(&[u8]) -> bool) {
    for seed in seeds {
        assert!(check(seed), "{}", String::from_utf8_lossy(seed));
        for at in 0..seed.len() {
            let mut changed = seed.clone();
            changed[at] ^= 1 << (at % 8);
            check(&changed);
            check(&seed[..at]);
        }
    }
}

#[test]
fn damaged_messages_of_enrollment_gain_nothing() {
    try_damaged(&enrollments(), enrollment);
    try_damaged(&credentials(), credential);
    try_damaged(&receipts(), receipt);
}
