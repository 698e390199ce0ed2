//! The feature `rekeying`: a thief has copied the disk of a server, and the operator runs `rekey`
//! in place of `adopt`. The thief must learn no new secret, and must be shut out in the end.
//!
//! ```text
//! servers 3 clients 2 seed 7 rekeying
//! at 1s adopt n2 12      # `quorate rekey` is killed at its 12th write, and repeated
//! at 2s enroll n1 0
//! at 3s raid             # the thief tries all its secrets at each server
//! at 4s enroll n3 0
//! at 5s lock-out         # `rekey -finish`, without n4 and n5
//! at 6s rewind           # `snapshot restore` of the latest snapshot, whatever the phase
//! at 7s raid             # waits for the end of the rekeying; then nothing may work for the thief
//! ```
//!
//! # Invariants
//!
//! The invariants of an adoption apply, too, except for `adoption-secret` and `adoption-closed`: no
//! request of the clients is denied, and `adoption-keeps` also compares each host's list of
//! services. The clients use an ordinary token. The ACL workload does not run, because its model
//! does not know that a rekeying deletes tokens, and `quiet-log` is off, because the servers warn
//! of the thief. While no server runs, a client whose disk says nothing of the rekeying counts as
//! cut off, as docs/reference/adoption.md says.
//!
//! - `rekeying-thief`: Before the rekeying, each kind of request works for the thief, and it has
//!   the keys of all CAs. It can read gossip. Otherwise the other invariants would prove nothing.
//! - `rekeying-secret`: The disk, the answers and the readable traffic have no final token or
//!   gossip key of a host, and no key of a CA that is still trusted. The thief has no certificate
//!   of such a CA, and no credential of the new gossip authority.
//! - `rekeying-closed`: After the rekeying, no server answers the thief or accepts its invitation,
//!   and no agent trusts a stolen CA.
//! - `rekeying-tokens`: Of the thief's tokens, exactly the ordinary ones work at each agent, and
//!   `rekey -list` names them.
//! - `rekeying-restore`: A restore brings back the snapshot's keys, and warns. `rekeying-secret`,
//!   `rekeying-closed` and `rekeying-tokens` are checked again after it.

use std::{
    cell::RefCell, collections::BTreeSet, net::SocketAddr, path::Path, rc::Rc, time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_agent::enrollment::Invitation;
use quorate_certificates::tls::{Authority, ISSUED, new_key};
use quorate_core::wire::Key;
use serde_json::{Value, json};

use super::{
    HOST_TOKEN, MANAGEMENT_TOKEN, RETRY_INTERVAL, SETTINGS,
    loot::{Loot, pem_blocks},
    thief::{CA_FILE, CLIENT_FILE, OTHER_CA_FILE, SERVER_FILE, Thief, Trick, Victim},
};
use crate::{
    cluster::{DATA_DIR, MANAGEMENT, PROXY_TOKEN, REVOCABLE},
    lock,
    network::{StandIns, Wiretap},
    random::Random,
    run::{
        World,
        drills::{finish, start},
    },
};

/// The ordinary token of the simulated applications.
const APPLICATION: &str = "00000000-0000-4000-8000-000000000008";
/// The most that a token may do without being deleted by a rekeying.
const ORDINARY_RULES: &str = r#"acl = "read"
operator = "read"
agent_prefix "" { policy = "write" }
event_prefix "" { policy = "write" }
key_prefix "" { policy = "write" }
node_prefix "" { policy = "write" }
query_prefix "" { policy = "write" }
service_prefix "" { policy = "write" intentions = "write" }
session_prefix "" { policy = "write" }"#;
/// Each permission for which a rekeying deletes a token.
const PRIVILEGES: [(&str, &str); 3] =
    [("acl", "write"), ("operator", "write"), ("keyring", "read")];
/// The list of the last client. It has all services of the workload, but is not the default.
const LIST: &str = "-remove=* -allow=a* -allow=cache* -allow=job -allow=solo -allow=web*";
/// A key that has the path of each snapshot, as its value in that snapshot.
const SAVED_KEY: &str = "/v1/kv/saved";
/// Time in which a host that has been cut off learns that the rekeying is over.
const CATCH_UP_TIME: Duration = Duration::from_secs(30);
/// Time in which all agents have the ACLs and CAs of a restored snapshot.
const SPREAD_TIME: Duration = Duration::from_secs(3);
const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// What the simulator knows about the theft.
#[derive(Default)]
pub(super) struct Rekeying {
    thief: Option<Rc<Thief>>,
    /// What each host was allowed to announce before.
    lists: Vec<Value>,
    /// The paths of the snapshots on the first server.
    snapshots: Vec<String>,
}

fn elements(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().into()
}

impl World {
    fn must_get(&mut self, host: usize, path: &str) -> Option<Value> {
        self.must_ask(host, format!("GET {path}"), String::new())
    }

    fn must_put(&mut self, path: &str, body: &Value) -> Option<Value> {
        self.must_ask(0, format!("PUT {path}"), body.to_string())
    }

    /// Creates the applications' token, and a token with each privilege. The first of those has its
    /// privilege through a role.
    pub(in crate::run) fn create_tokens(&mut self) -> Option<()> {
        self.must_put("/v1/acl/policy", &json!({"Name": "ordinary", "Rules": ORDINARY_RULES}))?;
        let token = json!({"SecretID": APPLICATION, "Policies": [{"Name": "ordinary"}]});
        self.must_put("/v1/acl/token", &token)?;
        for (position, (name, access)) in PRIVILEGES.into_iter().enumerate() {
            let rules = format!("{name} = {access:?}");
            self.must_put("/v1/acl/policy", &json!({"Name": name, "Rules": rules}))?;
            let links = json!([{"Name": name}]);
            let mut token = json!({"Policies": links});
            if position == 0 {
                self.must_put("/v1/acl/role", &json!({"Name": name, "Policies": links}))?;
                token = json!({"Roles": links});
            }
            self.must_put("/v1/acl/token", &token)?;
        }
        let stand_ins = StandIns { application: APPLICATION, operator: MANAGEMENT.into() };
        lock(&self.network).stand_ins = Some(stand_ins);
        Some(())
    }

    /// The services that each host may announce, without the grants of its running jobs.
    fn lists(&mut self) -> Option<Vec<Value>> {
        let hosts = self.must_get(0, "/v1/quorate/hosts")?;
        Some(elements(&hosts).map(|host| json!([host["Node"], host["Services"]])).collect())
    }

    /// The text of a file that `join` writes. An agent that enrolls by itself keeps it elsewhere.
    fn enrollment_file(&self, host: usize, path: &str) -> Option<String> {
        let own = path.replace("/etc/quorate.d", &format!("{DATA_DIR}/enrollment"));
        self.text_of(host, path).or_else(|| self.text_of(host, &own))
    }

    /// The private key and the certificate of the agent CA in the settings of a server.
    fn agent_ca_of(&self, server: usize) -> Option<Authority> {
        let settings = self.enrollment_file(server, SETTINGS)?;
        let key = pem_blocks(&settings, "PRIVATE KEY").pop_first()?;
        Authority::from_pem(&(key + &pem_blocks(&settings, "CERTIFICATE").pop_first()?))
    }

    /// The gossip keys of the LAN pool at a host, and those of the WAN pool, in Base64.
    fn gossip_keys_of(&self, host: usize) -> Vec<String> {
        let read = |pool| self.text_of(host, &format!("{DATA_DIR}/serf/{pool}.keyring"));
        let rings = ["local", "remote"].into_iter().filter_map(read);
        rings.flat_map(|ring| serde_json::from_str::<Vec<String>>(&ring)).flatten().collect()
    }

    /// Copies the disk of a server. The simulator looks up the tokens in its Raft data through the
    /// API, and adds an invitation that was lying around.
    fn steal(&mut self) -> Option<Thief> {
        let server = self.some_server();
        let terms = json!({"Server": true, "TTL": "8760h", "Addresses": ["n1"]});
        let invitation = text(&self.must_put("/v1/quorate/invitation", &terms)?["Token"]);
        let mut loot = Loot::default();
        loot.add_tokens(&self.must_get(0, "/v1/acl/tokens")?);
        for file in lock(&self.machines[server].disk).contents() {
            loot.add("the stolen disk", file);
        }
        let mut victims = Vec::new();
        for host in 0..self.scenario.primary() {
            victims.push(Victim {
                name: self.machines[host].name.clone(),
                id: text(&self.must_get(host, "/v1/agent/self")?["Config"]["NodeID"])
                    .parse()
                    .ok()?,
                token: self.enrollment_file(host, HOST_TOKEN)?,
                management: self.enrollment_file(host, MANAGEMENT_TOKEN),
            });
        }
        let ca = self.agent_ca_of(server)?;
        let mut disk = lock(&self.machines[self.scenario.members()].disk);
        disk.install(Path::new(CA_FILE), ca.certificate());
        disk.install(
            Path::new(OTHER_CA_FILE),
            Authority::create("other", YEAR).ok()?.certificate(),
        );
        for (path, name) in [(SERVER_FILE, "server.dc1.consul"), (CLIENT_FILE, "client.dc1.consul")]
        {
            let key = new_key().ok()?;
            let own = ca.sign(&key, vec![name.into()], name, YEAR).ok()?;
            disk.install(Path::new(path), key.serialize_pem() + &own);
        }
        let gossip_key = STANDARD.decode(self.gossip_keys_of(server).first()?).ok()?;
        let servers = &self.leases[..self.scenario.servers];
        Some(Thief {
            victims,
            servers: servers.iter().map(|ip| SocketAddr::new(*ip, 8300)).collect(),
            ca: ca.to_pem(),
            gossip_key: Key::new(&gossip_key).ok()?,
            invitation: invitation.parse::<Invitation>().ok()?.secret(),
            stolen_tokens: loot.tokens.len(),
            loot: RefCell::new(loot),
            has_left: false.into(),
        })
    }

    /// Lets the theft happen, and checks that it gives the thief everything. Otherwise the thief's
    /// later failures would prove nothing.
    pub(super) fn prepare_rekeying(&mut self) -> Option<()> {
        // The servers rightly warn of the thief's connections.
        lock(&self.checks).expects_quiet_logs = false;
        if self.scenario.clients > 0 {
            self.insist_on(0, &format!("hosts -node=n{} {LIST} -yes", self.scenario.primary()), 0)?;
        }
        self.adoption.rekeying.lists = self.lists()?;
        self.save_snapshot()?;
        let thief = self.steal().map(Rc::new);
        self.demand("rekeying-thief", thief.is_some(), || "the disk lacks a secret".into())?;
        let thief = thief?;
        lock(&self.network).wiretap = Some(Wiretap::with_key(thief.gossip_key.clone()));
        self.adoption.rekeying.thief = Some(Rc::clone(&thief));
        let tricks = self.raid_once()?;
        self.demand("rekeying-thief", Thief::are_all(&tricks), || format!("only {tricks:?} work"))?;
        for ca in self.trusted_cas(0)? {
            let loot = thief.loot.borrow();
            let has_all = loot.has_key_of(&ca) && loot.has_certificate_of(&ca);
            self.demand("rekeying-thief", has_all, || "it has nothing of a CA".into())?;
        }
        let has_credential = thief.loot.borrow().has_credential_of(&thief.ca);
        self.demand("rekeying-thief", has_credential, || "it has no credential".into())?;
        let random = Random::new(self.scenario.seed, "thief");
        start(self, self.scenario.members(), thief.lurk(random));
        self.tick()
    }

    /// Saves a snapshot on the first server, to be restored after the rekeying.
    fn save_snapshot(&mut self) -> Option<()> {
        let path = format!("/etc/backup-{}.snap", self.adoption.rekeying.snapshots.len());
        self.start(0);
        self.insist_on(0, &format!("kv put saved {path}"), 0)?;
        self.insist_on(0, &format!("snapshot save {path}"), 0)?;
        self.adoption.rekeying.snapshots.push(path);
        Some(())
    }

    /// Called once the servers use their new secrets. The operator takes a new management token.
    pub(super) fn note_second_phase(&mut self) -> Option<()> {
        let token = self.enrollment_file(0, MANAGEMENT_TOKEN).unwrap_or_default();
        lock(&self.network).stand_ins.as_mut()?.operator = token;
        let may_have_ended = self.adoption.joined.len() == self.scenario.primary();
        if self.adoption.rekeying.snapshots.len() == 1 && !may_have_ended {
            self.save_snapshot()?;
        }
        Some(())
    }

    /// The step `rewind`.
    pub(in crate::run) fn rewind(&mut self) -> Option<()> {
        let Some(path) = self.adoption.rekeying.snapshots.last().cloned() else { return Some(()) };
        self.repair_servers();
        if self.have_servers_joined() {
            self.await_clients_phase()?;
        }
        lock(&self.checks).begin_restore();
        self.insist_on(0, &format!("snapshot restore {path}"), 0)?;
        lock(&self.checks).is_restoring = false;
        Some(())
    }

    fn raid_once(&mut self) -> Option<BTreeSet<Trick>> {
        let thief = Rc::clone(self.adoption.rekeying.thief.as_ref()?);
        let random = Random::new(self.random.bits(), "raid");
        let running = start(self, self.scenario.members(), thief.raid(random));
        let tricks = finish(self, running).ok()?;
        lock(&self.checks).see("thief", format!("these tricks work: {tricks:?}"));
        Some(tricks)
    }

    /// The step `raid`. If the rekeying needs nothing more of the operator, the thief first waits
    /// for its end, so that hosts which are locked out have no new tokens yet.
    pub(in crate::run) fn raid(&mut self) -> Option<()> {
        if !self.scenario.has("rekeying") {
            return Some(());
        } else if self.adoption.named.is_empty() {
            return self.raid_once().map(drop);
        }
        self.await_phase(&["done"])?;
        self.repair_servers();
        self.expect_shut_out(CATCH_UP_TIME)?;
        self.await_new_gossip_key()?;
        self.expect_no_new_secret()
    }

    /// Starts the hosts that have joined, and gives them time to agree on the gossip key. A host
    /// that was off during the rotation has the stolen key until it returns.
    fn await_new_gossip_key(&mut self) -> Option<()> {
        let joined = self.adoption.joined.clone();
        joined.iter().for_each(|host| self.start(*host));
        let path = format!("{DATA_DIR}/serf/local.keyring");
        let end = self.now() + CATCH_UP_TIME;
        while self.now() < end
            && joined.iter().any(|host| self.text_of(*host, &path) != self.text_of(0, &path))
        {
            self.wait(RETRY_INTERVAL)?;
        }
        Some(())
    }

    /// Checks that no trick works, at the latest after `patience`.
    fn expect_shut_out(&mut self, patience: Duration) -> Option<()> {
        let end = self.now() + patience;
        loop {
            let has_time = self.now() < end;
            let tricks = self.raid_once()?;
            self.demand("rekeying-closed", tricks.is_empty() || has_time, || {
                format!("after the rekeying, these tricks of the thief work: {tricks:?}")
            })?;
            if tricks.is_empty() {
                return Some(());
            }
            self.wait(RETRY_INTERVAL)?;
        }
    }

    /// The agent CAs and the service CAs that a host trusts, in PEM.
    fn trusted_cas(&mut self, host: usize) -> Option<BTreeSet<String>> {
        let roots = self.must_get(host, "/v1/connect/ca/roots")?.to_string();
        Some(pem_blocks(&roots, "CERTIFICATE"))
    }

    /// The new secrets of a host that has joined, other than the keys of CAs.
    fn new_secrets_of(&self, host: usize) -> Vec<(&'static str, Vec<u8>)> {
        let mut all = Vec::new();
        for key in self.gossip_keys_of(host) {
            all.extend(STANDARD.decode(&key).map(|raw| ("the gossip key", raw)));
            all.push(("the gossip key", key.into()));
        }
        for (what, path) in [("the token", HOST_TOKEN), ("the management token", MANAGEMENT_TOKEN)]
        {
            all.extend(self.enrollment_file(host, path).map(|token| (what, token.into())));
        }
        all
    }

    /// Checks that the thief has no secret of a host that has joined, and nothing of its CAs.
    fn expect_no_new_secret(&mut self) -> Option<()> {
        let thief = Rc::clone(self.adoption.rekeying.thief.as_ref()?);
        let overheard =
            lock(&self.network).wiretap.as_ref().map(|tap| [tap.readable(), tap.opened_streams()]);
        for bytes in overheard? {
            self.demand("rekeying-thief", !bytes.is_empty(), || "it reads no gossip".into())?;
            thief.loot.borrow_mut().add("the network", bytes);
        }
        let mut seen = BTreeSet::new();
        let mut cas = self.trusted_cas(0)?;
        for host in self.adoption.joined.clone() {
            for (what, secret) in self.new_secrets_of(host) {
                if !seen.insert(secret.clone()) {
                    continue;
                }
                let source = thief.loot.borrow().source_of(&secret);
                self.demand("rekeying-secret", source.is_none(), || {
                    format!("the thief has {what} of n{} from {}", host + 1, source.unwrap_or(""))
                })?;
            }
            let issued = self.text_of(host, &format!("{DATA_DIR}/{ISSUED}")).unwrap_or_default();
            cas.extend(pem_blocks(&issued, "CERTIFICATE"));
        }
        let agent_ca = self.agent_ca_of(0).map(|ca| ca.to_pem());
        let loot = thief.loot.borrow();
        let is_secret = agent_ca.is_some_and(|ca| !loot.has_credential_of(&ca));
        self.demand("rekeying-secret", is_secret, || {
            "the thief has a credential of the gossip authority".into()
        })?;
        self.demand("rekeying-secret", !cas.iter().any(|ca| loot.has_key_of(ca)), || {
            "the thief has the key of a trusted CA".into()
        })?;
        self.demand("rekeying-secret", !cas.iter().any(|ca| loot.has_certificate_of(ca)), || {
            "the thief has a certificate of a trusted CA".into()
        })
    }

    /// Checks at each agent that exactly the ordinary tokens still work, that `rekey -list` names
    /// them, and that the thief has the key of no CA there.
    fn expect_only_listed_tokens(&mut self, when: &str) -> Option<()> {
        let thief = Rc::clone(self.adoption.rekeying.thief.as_ref()?);
        let listed = self.insist_on(0, "rekey -list", 0)?;
        let tokens = thief.loot.borrow().tokens.clone();
        for host in 0..self.scenario.primary() {
            for token in &tokens {
                // In a header, the first management token would give way to its stand-in.
                let line = format!("GET /v1/acl/token/self?token={token}");
                let response = self.send((host, ""), &line, "");
                let status = response.as_ref().map(|response| response.status);
                let own = response.as_ref().map(|response| response.json()).unwrap_or_default();
                let holds = match [APPLICATION, PROXY_TOKEN, REVOCABLE].contains(&token.as_str()) {
                    true => status == Ok(200) && listed.contains(&text(&own["AccessorID"])),
                    false => status == Ok(403),
                };
                self.demand("rekeying-tokens", holds, || {
                    let what = &own["Description"];
                    format!("{when}, n{} answers {status:?} to a stolen token: {what}", host + 1)
                })?;
            }
            let cas = self.trusted_cas(host)?;
            let is_exposed = cas.iter().any(|ca| thief.loot.borrow().has_key_of(ca));
            self.demand("rekeying-closed", !is_exposed, || {
                format!("{when}, n{} trusts a stolen CA", host + 1)
            })?;
        }
        Some(())
    }

    fn expect_rekeyed(&mut self, when: &str) -> Option<()> {
        self.expect_only_listed_tokens(when)?;
        self.expect_shut_out(Duration::ZERO)?;
        self.expect_no_new_secret()?;
        let lists = self.lists()?;
        let before = &self.adoption.rekeying.lists;
        self.demand("adoption-keeps", lists == *before, || {
            format!("{when}, the hosts may announce {lists:?} instead of {before:?}")
        })
    }

    /// Checks the rekeyed cluster, and again after the restore of each older snapshot.
    pub(super) fn audit_rekeying(&mut self) -> Option<()> {
        self.note_second_phase()?;
        self.expect_rekeyed("after the rekeying")?;
        for path in self.adoption.rekeying.snapshots.clone() {
            let output = self.insist_on(0, &format!("snapshot restore {path}"), 0)?;
            self.wait(SPREAD_TIME)?;
            self.expect_rekeyed("after a restore")?;
            let saved = text(&self.must_get(0, SAVED_KEY)?[0]["Value"]);
            let holds = saved == STANDARD.encode(&path) && output.contains("rekey");
            self.demand("rekeying-restore", holds, || {
                format!("{path} restores the value {saved}, and the command says: {output}")
            })?;
        }
        self.adoption.rekeying.thief.as_ref()?.has_left.set(true);
        Some(())
    }
}
