//! Fuzzing of the requests on a diagnostic connection, which any client can open.

use std::io;

use quorate_core::{
    NodeId,
    signed::{self, SecretKey, Signature, Verifier},
    wire::{Key, Keyring},
};
use serde_json::{Value, json};
use tokio::io::{DuplexStream, duplex};

use super::{clearance::statement, wire::Session};
use crate::{
    handle::AgentHandle,
    keyring::{answer_prompt, key_id},
    rpc::{
        fuzz_tests::{PIPE_BYTES, block_on},
        link::{self, Connection, PoolCredentials, Purpose},
    },
};

/// The first byte of an input whose challenge is answered as a server would.
const AS_SERVER: u8 = 0;

fn authority() -> SecretKey {
    SecretKey::from_seed([1; 32])
}

fn gossip_key() -> Key {
    Key::new(&[1; 32]).expect("a key")
}

/// Seeds for [`session`], with an agent that has the node ID `to`.
pub fn sessions(to: NodeId) -> Vec<Vec<u8>> {
    let replayed = json!(sign(AS_SERVER, to, 7));
    let signed = format!("{}\n{replayed}", json!({"to": to, "is_server": true}));
    let mut all = Vec::from_iter((0..=5).map(|how| [&[how], signed.as_bytes()].concat()));
    for request in [
        json!({"to": to, "nonce": 7, "is_scrape": true}),
        json!({"to": to, "key": key_id(&gossip_key())}),
        json!({"to": to, "key": 7}),
    ] {
        all.push([&[AS_SERVER], request.to_string().as_bytes()].concat());
    }
    all
}

/// The right answer to a challenge, or one with another key, purpose, agent or challenge.
fn sign(how: u8, to: NodeId, challenge: u64) -> Option<Signature> {
    use signed::Purpose::{Grant, Report};
    let (key, purpose, message) = match how {
        AS_SERVER => (authority(), Report, statement(to, challenge)),
        1 => (SecretKey::from_seed([2; 32]), Report, statement(to, challenge)),
        2 => (authority(), Grant, statement(to, challenge)),
        3 => (authority(), Report, statement(NodeId::from_random([66; 16]), challenge)),
        4 => (authority(), Report, statement(to, !challenge)),
        _ => return None,
    };
    Some(key.sign(purpose, &authority().public(), &message))
}

/// Sends the first line of `data` as the request. Answers a challenge with [`sign`], or else with
/// the rest of `data`. Returns whether there was a challenge.
async fn ask(to: &AgentHandle, stream: DuplexStream, how: u8, data: &[u8]) -> io::Result<bool> {
    let connection = Connection::Tls(Box::new(stream));
    let (mut rd, mut wr) =
        link::begin(connection, &to.info.label, None, Purpose::Everything, None).await?;
    let end = data.iter().position(|byte| *byte == b'\n').unwrap_or(data.len());
    let (request, rest) = data.split_at(end);
    wr.send(request.to_vec()).await?;
    wr.flush().await?;
    let greeting: Value = serde_json::from_slice(&rd.receive().await?)?;
    let Some(challenge) = greeting["challenge"].as_u64() else { return Ok(false) };
    match sign(how, to.info.id, challenge) {
        Some(signature) => wr.send(serde_json::to_vec(&signature)?).await?,
        None => wr.send(rest.to_vec()).await?,
    }
    wr.flush().await?;
    Ok(true)
}

/// Fuzzes a connection to an enforcing agent that reaches no server. Only a server's signature may
/// clear the sender for the whole report, and the agent may confirm only a gossip key that it has.
pub fn session(handle: &AgentHandle, data: &[u8]) -> bool {
    let Some((&how, data)) = data.split_first() else { return false };
    let verifier = Verifier::new(authority().public(), true);
    handle
        .own_host()
        .signing
        .credentials
        .send_modify(|credentials| credentials.verifier = Some(verifier));
    handle.keys().set(Some(&Keyring::new(gossip_key())));
    let (near, far) = duplex(PIPE_BYTES);
    let accept = async {
        let pools = [PoolCredentials { label: &handle.info.label, keys: None }];
        let connection = Connection::Tls(Box::new(far));
        let admit = |_, _| std::future::ready(Ok(()));
        let (rd, wr, ..) = link::answer(connection, &pools, Purpose::Everything, admit).await?;
        Session::accept(handle, rd, wr, drop).await
    };
    block_on(async {
        let (accepted, asked) = tokio::join!(biased; accept, ask(handle, near, how, data));
        let Ok((session, _)) = accepted else { return false };
        let was_challenged = asked.expect("a greeting");
        assert_eq!(session.is_cleared, was_challenged && how == AS_SERVER);
        if let Some(id) = session.key {
            assert_eq!(answer_prompt(handle, id).await, id == key_id(&gossip_key()));
        }
        true
    })
}

#[test]
fn damaged_requests_get_no_whole_report_and_no_key() {
    use quorate_catalog::testing::{info, view};
    let new = || AgentHandle::new(info(), view(20), Default::default()).0;
    crate::rpc::fuzz_tests::try_damaged(&sessions(info().id), |data| session(&new(), data));
}
