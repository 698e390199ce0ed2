//! The dishonest client's requests to enroll and to get credentials. They mix the secrets of its
//! host with the names, node IDs and services of others. The client has no invitation.

use std::{collections::BTreeSet, io};

use quorate_agent::{
    enrollment::Installation,
    rpc::raw::{Candidate, EnrollRequest, EnrollResponse, ask_to_enroll},
};
use quorate_certificates::tls::{Certificates, TlsSettings};
use quorate_core::{NodeId, signed::SecretKey};
use serde::de::DeserializeOwned;
use serde_json::{Value, from_value, json};
use store::{
    access::revocations::host_tag,
    manage::{
        HostRequest,
        ops::{CredentialRequest, HeldGrants, Issued, proof_of},
    },
};

use super::{
    arbitrary::Arbitrary,
    finish, requests, start,
    targets::{self, FOREIGN_SERVICE, Knowledge},
};
use crate::run::{
    World,
    drills::{Checked, access::create_token},
};

/// The only service beyond its policy for which the host has a token.
const JOB: &str = "job";
/// Number of generated requests of each kind.
const ROUNDS: usize = 60;

struct Applicant {
    known: Knowledge,
    member: NodeId,
    job_token: String,
    source: Arbitrary,
    /// The grants that the host has had before.
    earlier: BTreeSet<String>,
}

impl Applicant {
    fn any<T: DeserializeOwned>(&mut self) -> T {
        self.source.value().expect("the type takes any fields")
    }

    /// Mostly the true value, so that a lie in one field gets past the checks of the others.
    fn mostly<T: DeserializeOwned>(&mut self, truth: T) -> T {
        if self.source.random.percent(75) { truth } else { self.any() }
    }

    /// What the host's agent would send after the registration of [`JOB`].
    fn honest(&self) -> CredentialRequest {
        CredentialRequest {
            node: self.known.name.clone(),
            token: self.known.token.clone(),
            member: self.member,
            key: SecretKey::from_seed([66; 32]).public(),
            ca: None,
            cluster: None,
            services: Some(self.earlier.iter().cloned().chain([JOB.into()]).collect()),
            tokens: [(JOB.into(), self.job_token.clone())].into(),
            held: HeldGrants::default(),
        }
    }

    fn credential(&mut self, receipts: &[HeldGrants]) -> CredentialRequest {
        let CredentialRequest { node, token, member, mut services, mut tokens, .. } = self.honest();
        for name in self.source.random.subset(&[FOREIGN_SERVICE, "consul", "Job-2", "*", ""], 50) {
            let secrets = [token.clone(), self.job_token.clone(), self.source.word()];
            tokens.insert(name.to_ascii_lowercase(), self.source.random.pick(&secrets));
            services.get_or_insert_default().insert(name.into());
        }
        let held = self.source.random.pick(receipts);
        CredentialRequest {
            node: self.mostly(node),
            token: self.mostly(token),
            member: self.mostly(member),
            key: SecretKey::from_seed([self.source.random.pick(&[66, 67]); 32]).public(),
            ca: self.any(),
            cluster: self.mostly(None),
            services,
            tokens,
            held: self.mostly(held),
        }
    }

    fn host(&mut self) -> HostRequest {
        let node = self.mostly(self.known.name.clone());
        HostRequest { node, token: self.mostly(self.known.token.clone()), ..self.any() }
    }

    fn candidate(&mut self) -> Candidate {
        let files = Installation {
            proof: self.mostly(proof_of(&self.known.token)),
            tag: self.mostly(Some(host_tag(&self.known.token))),
            node_id: self.mostly(Some(self.member)),
            cluster: self.mostly(None),
            addresses: vec![self.source.random.pick(&self.known.servers).1.ip()],
            peers: self.mostly(Vec::new()),
        };
        Candidate {
            federates: true,
            host: self.host(),
            installation: self.source.random.percent(50).then_some(files),
            cluster: self.mostly(None),
            agent: self.any(),
            signs: self.mostly(true),
        }
    }

    /// A request of the next kind. The `match` has no wildcard, so that a new kind does not compile
    /// until it has its place in the chain.
    fn after(&mut self, last: &EnrollRequest, receipts: &[HeldGrants]) -> Option<EnrollRequest> {
        use EnrollRequest::{Credential, DryRun, EarlierSuccessors, Enroll, Info, Successors};
        Some(match last {
            Info => Successors,
            Successors => EarlierSuccessors(self.source.random.pick(&[0, 1, usize::MAX])),
            EarlierSuccessors(_) => DryRun(Box::new(self.host())),
            DryRun(_) => Enroll(Box::new(self.candidate())),
            Enroll(_) => Credential(Box::new(self.credential(receipts))),
            // `run::sites::intruder` poses as a datacenter.
            Credential(_) | EnrollRequest::Datacenter(_) => return None,
        })
    }

    fn judge_issued(&self, issued: &Issued) -> Checked {
        let terms = &issued.credential.terms;
        ensure_eq!(terms.name.as_str(), self.known.name.as_str(), "the name");
        ensure_eq!((terms.id, terms.host), (self.member, host_tag(&self.known.token)), "the host");
        ensure!(!terms.is_server && issued.authority_seed.is_none(), "it counts as a server");
        let allowed = terms.services.iter().filter(|rule| rule.is_allowed);
        let allowed = Vec::from_iter(allowed.map(|rule| (rule.name.as_str(), rule.is_prefix)));
        ensure_eq!(allowed, [("web", false)], "the services");
        for grant in &issued.grants {
            let name = &grant.service;
            ensure!(name == JOB || self.earlier.contains(name), "it gets a grant for {name:?}");
            ensure_eq!((grant.member, grant.host), (terms.id, terms.host), "the host of a grant");
        }
        Ok(())
    }

    fn judge(&self, request: &EnrollRequest, response: &EnrollResponse) -> Checked {
        ensure!(!json!(response).to_string().contains("PRIVATE KEY"), "it gets the key of a CA");
        let (node, token) = match (request, response) {
            (
                _,
                EnrollResponse::Info(_)
                | EnrollResponse::Successors(_)
                | EnrollResponse::Failed(..),
            ) => return Ok(()),
            (EnrollRequest::Credential(asked), EnrollResponse::Issued(issued)) => {
                self.judge_issued(&issued.0)?;
                (&asked.node, &asked.token)
            }
            (EnrollRequest::Enroll(asked), EnrollResponse::Granted(admission)) => {
                ensure!(!admission.replaces, "it replaces a host");
                (&asked.host.node, &asked.host.token)
            }
            (EnrollRequest::DryRun(asked), EnrollResponse::Admissible) => {
                (&asked.node, &asked.token)
            }
            _ => return Err(format!("it gets {response:?}")),
        };
        ensure!(*node == self.known.name && *token == self.known.token, "it is admitted");
        Ok(())
    }

    async fn ask(&mut self, request: &EnrollRequest) -> io::Result<EnrollResponse> {
        let anybody = Certificates::new(TlsSettings { skip_verify: true, ..Default::default() });
        let (_, server) = self.source.random.pick(&self.known.servers);
        ask_to_enroll(server, &anybody.expect("it reads no file"), request).await
    }

    async fn obtain(&mut self, request: CredentialRequest) -> io::Result<Issued> {
        match self.ask(&EnrollRequest::Credential(Box::new(request))).await? {
            EnrollResponse::Issued(issued) => Ok(issued.0),
            other => Err(io::Error::other(format!("an honest request gets {other:?}"))),
        }
    }

    async fn run(mut self) -> io::Result<()> {
        let first = self.obtain(CredentialRequest { services: None, ..self.honest() }).await?;
        self.earlier = first.grants.into_iter().map(|grant| grant.service).collect();
        let issued = self.obtain(self.honest()).await?;
        let forged =
            forge_receipt(&issued).ok_or_else(|| io::Error::other("no grant for its job"))?;
        let receipts = [issued.held(), forged];
        let mut has_credential = false;
        let mut is_confirmed = false;
        for _ in 0..ROUNDS {
            let mut next = Some(EnrollRequest::Info);
            while let Some(request) = next {
                let response = self.ask(&request).await?;
                let explain = |why| io::Error::other(format!("{why}, after {}", json!(request)));
                self.judge(&request, &response).map_err(explain)?;
                has_credential |= matches!(response, EnrollResponse::Issued(_));
                is_confirmed |= matches!(response, EnrollResponse::Granted(_));
                next = self.after(&request, &receipts);
            }
        }
        if !has_credential || !is_confirmed {
            return Err(io::Error::other("the servers refuse all requests of one kind"));
        }
        Ok(())
    }
}

/// A receipt that seems to come from a lost Raft log, with a foreign service in place of [`JOB`],
/// and with tokens that count as deleted. Only its signature is wrong.
fn forge_receipt(issued: &Issued) -> Option<HeldGrants> {
    let mut forged = issued.clone();
    forged.grants.iter_mut().find(|grant| grant.service == JOB)?.service = FOREIGN_SERVICE.into();
    let mut receipt = json!(issued.receipt);
    receipt["grantors"] = json!({"revision": u64::MAX, "tags": vec![66; issued.grants.len()]});
    forged.receipt = from_value(receipt).ok()?;
    Some(forged.held())
}

/// The hosts, tokens and voters, without the grants of the dishonest host.
fn observe(w: &mut World, known: &Knowledge) -> Checked<[Value; 3]> {
    let mut hosts = w.get(0, "quorate/hosts")?;
    for host in hosts.as_array_mut().into_iter().flatten() {
        if host["Node"] == known.name {
            host["Grants"] = Value::Null;
        }
    }
    Ok([hosts, w.get(0, "acl/tokens")?, w.get(0, "status/peers")?])
}

/// Root on `host`, which may only register `web`, sends generated requests of each kind.
pub(super) fn apply(w: &mut World, host: usize, known: &Knowledge) -> Checked {
    let [_, job_token] = create_token(w, 0, &format!(r#"service "{JOB}" {{ policy = "write" }}"#))?;
    let mut source = requests::source(known);
    source.words.extend([job_token.clone(), known.session.to_string(), "newcomer".into()]);
    // A host may move to an unused node ID, which would only shut out its own agent.
    source.ids.clear();
    for other in (0..w.scenario.primary()).filter(|other| *other != host) {
        source.ids.push(*targets::node_id(w, other)?.as_bytes());
    }
    let member = targets::node_id(w, host)?;
    let applicant =
        Applicant { known: known.clone(), member, job_token, source, earlier: BTreeSet::new() };
    let before = observe(w, known)?;
    let running = start(w, host, applicant.run());
    finish(w, running)?;
    ensure_eq!(observe(w, known)?, before, "the cluster after the requests to enroll");
    Ok(())
}
