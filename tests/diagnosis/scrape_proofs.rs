//! Under enforcement, a scraped client gets nothing with which it could scrape others.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::{TcpListener, TcpStream},
    thread,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_core::wire::{Key, Salt, StreamCipher, TAG_BYTES};
use serde_json::{Value, json};

use super::monitoring::{METRICS, SOON, create, scrape};
use crate::{
    acl::tokens::ask,
    enrollment::joining::Host,
    support::{eventually, lab},
};

/// The beginning of an encrypted diagnostic connection in `dc1`.
const HEAD: [u8; 8] = *b"Qs\x01\x01\x03dc1";

/// One end of a diagnostic connection.
struct Link {
    stream: TcpStream,
    sending: StreamCipher,
    receiving: StreamCipher,
}

fn read<const N: usize>(stream: &mut TcpStream) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes).ok().map(|()| bytes)
}

impl Link {
    /// `None` if the stream is one of gossip.
    fn new(mut stream: TcpStream, key: &Key, is_opener: bool) -> Option<Self> {
        let own = Salt::default();
        stream.set_read_timeout(Some(SOON)).unwrap();
        stream.write_all(&[&HEAD[..], &key.id().0, &own].concat()).ok()?;
        if read(&mut stream)? != HEAD || read(&mut stream)? != key.id().0 {
            return None;
        }
        let theirs = read(&mut stream)?;
        if is_opener {
            let (sending, receiving) = StreamCipher::pair(key, &own, &theirs);
            return Some(Self { stream, sending, receiving });
        }
        let (receiving, sending) = StreamCipher::pair(key, &theirs, &own);
        Some(Self { stream, sending, receiving })
    }

    fn receive(&mut self) -> Option<Value> {
        let length = read(&mut self.stream)?;
        let mut body = vec![0; u32::from_le_bytes(length) as usize];
        self.stream.read_exact(&mut body).ok()?;
        assert!(self.receiving.decrypt(&length, &mut body, &read::<TAG_BYTES>(&mut self.stream)?));
        serde_json::from_slice(&body).ok()
    }

    fn ask(&mut self, message: &Value) -> Option<Value> {
        let mut body = message.to_string().into_bytes();
        let length = u32::try_from(body.len()).unwrap().to_le_bytes();
        let tag = self.sending.encrypt(&length, &mut body);
        self.stream.write_all(&[&length[..], &body, &tag].concat()).ok()?;
        self.receive()
    }
}

/// Stands in for a scraped agent, and lets the server with the ID `server` choose the challenge.
/// Returns the request, and the server's answer to the proof.
fn pass_on(stream: TcpStream, key: &Key, server: &Value) -> Option<[Value; 2]> {
    let mut asker = Link::new(stream, key, false)?;
    asker.receive().filter(|session| session["is_scrape"] == true)?;
    let request = asker.ask(&json!({ "clock_ms": 1 }))?;
    let mut third = Link::new(TcpStream::connect("127.0.0.11:8301").ok()?, key, true)?;
    third.ask(&json!({ "to": server, "is_scrape": true }))?;
    let challenge = third.ask(&request)?;
    let answer = third.ask(&asker.ask(&challenge)?)?;
    Some([request, answer])
}

#[test]
fn a_token_whose_secret_is_no_uuid_scrapes_too() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let server = s1.set_up("init");
    let client = c1.set_up(&s1.invite(""));
    let [operator, _] = create(&s1, "-policy-name=global-management");
    assert_eq!(ask(&server, &operator, "PUT", "/v1/acl/create", r#"{"ID": "chosen"}"#).0, 200);
    let token = server.get("/v1/acl/token/self?token=chosen").json();
    let path = format!("/v1/acl/token/{}", token["AccessorID"].as_str().unwrap());
    let metrics = r#"{"TemplatedPolicies": [{"TemplateName": "builtin/metrics"}]}"#;
    assert_eq!(ask(&server, &operator, "PUT", &path, metrics).0, 200);
    for (at, node) in [(&server, "c1"), (&client, "s1")] {
        eventually(node, SOON, || scrape(at, "chosen", node).0 == 200);
    }
}

#[test]
fn a_scraped_client_gets_neither_the_token_nor_a_proof_for_another_agent() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let server = s1.set_up("init");
    let mut client = c1.set_up(&s1.invite(""));
    // The token becomes one for scraping only through a later change of its role.
    let role = s1.ok("acl role create -name=monitor -service-identity=web -format=json");
    let role: Value = serde_json::from_str(&role).unwrap();
    let [token, accessor] = create(&s1, "-role-name=monitor");
    c1.ok(&format!("members -token={token}"));
    let id = role["ID"].as_str().unwrap();
    s1.ok(&format!("acl role update -id={id} -name=monitor -no-merge {METRICS}"));
    for (at, node) in [(&server, "c1"), (&client, "s1")] {
        eventually(node, SOON, || scrape(at, &token, node).0 == 200);
    }

    client.kill();
    let file = |name: &str| fs::read_to_string(s1.dir.join("data").join(name)).unwrap();
    let [key]: [String; 1] = serde_json::from_str(&file("serf/local.keyring")).unwrap();
    let key = Key::new(&STANDARD.decode(key).unwrap()).unwrap();
    let id = json!(file("node-id").trim().parse::<quorate_core::NodeId>().unwrap());
    let listener = TcpListener::bind("127.0.0.12:8301").unwrap();
    let stand_in =
        thread::spawn(move || listener.incoming().find_map(|new| pass_on(new.ok()?, &key, &id)));
    eventually("the stand-in gets a proof", SOON, || {
        scrape(&server, &token, "c1");
        stand_in.is_finished()
    });
    let [request, answer] = stand_in.join().unwrap().unwrap();
    assert!(request["accessor"] == accessor && !request.to_string().contains(&token), "{request}");
    assert!(answer["Err"].to_string().contains("does not let this token"), "{answer}");
}
