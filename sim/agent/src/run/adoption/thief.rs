//! The program of somebody who has copied the disk of a server. It runs on the machine outside the
//! cluster, and asks the servers for secrets. It changes nothing that the honest hosts use.
//!
//! The thief has all tokens, an unused invitation and the gossip key, and signs itself a server's
//! and a client's certificate. All the time, it asks the servers for internal records, snapshots,
//! tokens, gossip keys, certificates and credentials, and has the enrollments of the honest hosts
//! confirmed. While it can, it creates management tokens for itself. It also decrypts all gossip
//! under the stolen key. It does not gossip, pose as a server to other agents, or damage data.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    io,
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use quorate_agent::rpc::{
    keys::{Keys, ServerTls},
    message::Request,
    raw::{Candidate, EnrollRequest, EnrollResponse, RawConnection},
};
use quorate_certificates::{
    issuer::Application,
    tls::{Certificates, TlsSettings, new_key},
};
use quorate_core::{
    Label, NodeId,
    signed::SecretKey,
    wire::{Key, Keyring},
};
use quorate_host::net::TcpStream;
use rcgen::PublicKeyData as _;
use serde_json::json;
use store::{
    access::Caller,
    manage::{
        HostRequest, Manage,
        ops::{CredentialRequest, FetchGossipKeys, HeldGrants, Operation, SignLeaf, proof_of},
    },
    server::{self, Call},
    state::Query,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::loot::Loot;
use crate::random::Random;

/// The certificate of the stolen CA, and the keys and certificates that the thief has made with it.
pub(super) const CA_FILE: &str = "/loot/ca.pem";
/// The certificate of an unrelated CA. A server shows the new CA to those who do not name the old.
pub(super) const OTHER_CA_FILE: &str = "/loot/other-ca.pem";
pub(super) const SERVER_FILE: &str = "/loot/server.pem";
pub(super) const CLIENT_FILE: &str = "/loot/client.pem";
/// Number of requests that are sent at once. More would be refused as overload, and prove nothing.
const BATCH: usize = 48;
const TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of management tokens that the thief creates for itself while it can.
const MAX_CREATED: usize = 3;

/// A host as the stolen disk describes it.
pub(super) struct Victim {
    pub(super) name: String,
    pub(super) id: NodeId,
    pub(super) token: String,
    /// The secret of a server's management token.
    pub(super) management: Option<String>,
}

pub(super) struct Thief {
    /// The servers, and then the clients.
    pub(super) victims: Vec<Victim>,
    /// The server port of each server.
    pub(super) servers: Vec<SocketAddr>,
    /// The private key and the certificate of the agent CA, in PEM.
    pub(super) ca: String,
    pub(super) gossip_key: Key,
    /// The secret of an invitation for servers that nobody has used.
    pub(super) invitation: String,
    pub(super) loot: RefCell<Loot>,
    /// The number of tokens that it knew at the theft.
    pub(super) stolen_tokens: usize,
    pub(super) has_left: Cell<bool>,
}

/// What the thief does on one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trick {
    /// Sends RPCs with a server's certificate, and with each token.
    AsServer,
    /// Does the same with a client's certificate.
    AsClient,
    /// Asks for a certificate with only a host token and the gossip key.
    Apply,
    /// Has its enrollment confirmed, which gives a host the gossip keys and a server the CA.
    Confirm,
    Credential,
    /// Asks whether the invitation would admit a new server.
    Invitation,
}

const TRICKS: [Trick; 6] = {
    use Trick::{Apply, AsClient, AsServer, Confirm, Credential, Invitation};
    [AsServer, AsClient, Apply, Confirm, Credential, Invitation]
};

#[derive(Clone, Copy)]
struct Attempt {
    trick: Trick,
    server: usize,
    victim: usize,
    /// Whether the thief asks for the new CA in its TLS handshake, as a host does after its `join`.
    claims_new_ca: bool,
    random: [u8; 32],
}

fn public_key() -> Vec<u8> {
    new_key().expect("a key").subject_public_key_info()
}

fn applications(name: &str) -> [Request; 2] {
    [false, true].map(|is_server| {
        Request::Sign(Application { key: public_key(), names: vec![name.into()], is_server })
    })
}

impl Attempt {
    fn certificates(self) -> Arc<Certificates> {
        let file = if self.trick == Trick::AsServer { SERVER_FILE } else { CLIENT_FILE };
        let settings = TlsSettings {
            cert_file: Some(file.into()),
            key_file: Some(file.into()),
            ca_file: Some(if self.claims_new_ca { OTHER_CA_FILE } else { CA_FILE }.into()),
            verify_outgoing: true,
            skip_verify: true,
            ..TlsSettings::default()
        };
        Certificates::new(settings).expect("the files are valid")
    }
}

impl Thief {
    /// The RPCs that would reveal a secret, with each token that the thief knows.
    fn requests(&self, attempt: Attempt) -> Vec<Request> {
        let Attempt { victim, random, .. } = attempt;
        let manage = |method: &str, path: &str, body: String| Manage {
            method: method.into(),
            path: path.into(),
            body: body.into_bytes(),
            random,
            ..Manage::default()
        };
        let read = |query| server::Request::Query {
            query,
            is_stale: true,
            after: None,
            time: TIMEOUT,
            ack: None,
        };
        let mut all = Vec::from(applications(&self.victims[victim].name));
        let mut add = |caller: &Caller, request| {
            all.push(Request::Store(Call { request, caller: caller.clone(), attempt: None }));
        };
        let managed = |request| server::Request::Manage(Box::new(request));
        for query in [Query::Own("".into()), Query::Access(0), Query::Snapshot] {
            add(&Caller::Anybody, read(query));
        }
        let tokens = self.loot.borrow().tokens.clone();
        for caller in tokens.iter().map(|token| Caller::new(token)).chain([Caller::Anybody]) {
            add(&caller, managed(manage("GET", "/v1/acl/tokens", String::new())));
            add(&caller, managed(manage("GET", "/v1/connect/ca/configuration", String::new())));
            add(&caller, managed(FetchGossipKeys {}.encode(random)));
        }
        // Snapshots and certificates cost much time, so each connection asks with one token.
        let caller = Caller::new(&tokens[usize::from(random[0]) % tokens.len()]);
        add(&caller, read(Query::Snapshot));
        let leaf = SignLeaf { service: "web".into(), key: public_key(), host: None };
        add(&caller, managed(leaf.encode(random)));
        if tokens.len() < self.stolen_tokens + MAX_CREATED && random[1] < 32 {
            let token = json!({"Policies": [{"Name": "global-management"}]});
            add(&Caller::Anybody, managed(manage("PUT", "/v1/acl/token", token.to_string())));
        }
        all
    }

    /// Returns whether the server has given it anything.
    async fn call(&self, attempt: Attempt) -> io::Result<bool> {
        let Attempt { trick, server, victim, .. } = attempt;
        let Victim { name, id, token, .. } = &self.victims[victim];
        let keys = Keys::new(Some(ServerTls {
            certificates: attempt.certificates(),
            domain: "consul".into(),
            issuer: None,
            is_enrolled: true,
        }));
        keys.set(Some(&Keyring::new(self.gossip_key.clone())));
        keys.set_host_token(token);
        let to = self.servers[server];
        let label = Label::new("dc1").expect("a label");
        let (mut connection, requests) = if trick == Trick::Apply {
            (
                RawConnection::open_as_applicant(to, &keys, &label, *id).await?,
                applications(name).into(),
            )
        } else {
            (RawConnection::open(to, &keys, &label, *id).await?, self.requests(attempt))
        };
        let mut is_served = false;
        for batch in requests.chunks(BATCH) {
            for response in connection.ask(batch).await? {
                is_served |= self.loot.borrow_mut().add_response(response);
            }
        }
        Ok(is_served)
    }

    fn enrollment(&self, Attempt { trick, victim, random, .. }: Attempt) -> EnrollRequest {
        let victim = &self.victims[victim];
        // Sometimes it poses as a server's host without claiming to be a server.
        let claims_role = random[2] < 192;
        let host = HostRequest {
            node: victim.name.clone(),
            token: victim.token.clone(),
            management: if claims_role { victim.management.clone() } else { None },
            invitation: None,
            is_returning: true,
        };
        match trick {
            Trick::Credential => EnrollRequest::Credential(Box::new(CredentialRequest {
                node: host.node,
                token: host.token,
                member: victim.id,
                key: SecretKey::from_seed([66; 32]).public(),
                ca: host.management.map(|_| proof_of(&self.ca)),
                cluster: None,
                services: None,
                tokens: Default::default(),
                held: HeldGrants::default(),
            })),
            Trick::Invitation => EnrollRequest::DryRun(Box::new(HostRequest {
                node: "thief".into(),
                token: "66666666-0000-4000-8000-000000000001".into(),
                management: Some("66666666-0000-4000-8000-000000000002".into()),
                invitation: Some(self.invitation.clone()),
                is_returning: false,
            })),
            _ => EnrollRequest::Enroll(Box::new(Candidate {
                host,
                installation: None,
                cluster: None,
                agent: None,
                signs: true,
                federates: true,
            })),
        }
    }

    /// Returns whether the server has accepted the request.
    async fn enroll(&self, attempt: Attempt) -> io::Result<bool> {
        let stream = TcpStream::connect(self.servers[attempt.server]).await?;
        let mut stream = attempt.certificates().connect_enrolled(stream, "server", true).await?;
        let request = json!(self.enrollment(attempt)).to_string();
        let length = (request.len() as u16).to_be_bytes();
        stream.write_all(&[b"E", &length[..], request.as_bytes()].concat()).await?;
        stream.flush().await?;
        stream.read_u8().await?;
        let mut response = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut response).await?;
        let response = serde_json::from_slice(&response)?;
        self.loot.borrow_mut().add_admission(&response);
        Ok(!matches!(response, EnrollResponse::Failed(..)))
    }

    async fn succeeds(&self, attempt: Attempt) -> bool {
        let result = match attempt.trick {
            Trick::AsServer | Trick::AsClient | Trick::Apply => {
                timeout(TIMEOUT, self.call(attempt)).await
            }
            _ => timeout(TIMEOUT, self.enroll(attempt)).await,
        };
        matches!(result, Ok(Ok(true)))
    }

    /// Keeps making single attempts, so that some meet the moments in which a phase changes.
    pub(super) async fn lurk(self: Rc<Self>, mut random: Random) -> io::Result<()> {
        while !self.has_left.get() {
            let attempt = Attempt {
                trick: random.pick(&TRICKS),
                server: random.bits() as usize % self.servers.len(),
                victim: random.bits() as usize % self.victims.len(),
                claims_new_ca: random.percent(50),
                random: std::array::from_fn(|_| random.bits() as u8),
            };
            self.succeeds(attempt).await;
            sleep(Duration::from_millis(random.between(10, 500))).await;
        }
        Ok(())
    }

    /// Tries each trick at each server. Returns those that have worked.
    pub(super) async fn raid(self: Rc<Self>, mut random: Random) -> io::Result<BTreeSet<Trick>> {
        let mut all = JoinSet::new();
        for server in 0..self.servers.len() {
            // One server and one client are enough for the tricks that try each token anyway.
            let some = [random.bits() as usize % self.servers.len(), self.victims.len() - 1];
            for (trick, claims_new_ca) in TRICKS.into_iter().flat_map(|t| [(t, false), (t, true)]) {
                let victims = match trick {
                    Trick::AsServer | Trick::AsClient => some.into(),
                    Trick::Invitation => vec![0],
                    _ => Vec::from_iter(0..self.victims.len()),
                };
                let random = std::array::from_fn(|_| random.bits() as u8);
                let thief = Rc::clone(&self);
                all.spawn_local(async move {
                    let mut has_worked = false;
                    for victim in victims {
                        let attempt = Attempt { trick, server, victim, claims_new_ca, random };
                        has_worked |= thief.succeeds(attempt).await;
                    }
                    has_worked.then_some(trick)
                });
            }
        }
        Ok(all.join_all().await.into_iter().flatten().collect())
    }

    /// Whether `tricks` has all that the thief knows.
    pub(super) fn are_all(tricks: &BTreeSet<Trick>) -> bool {
        tricks.len() == TRICKS.len()
    }
}
