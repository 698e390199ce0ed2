//! The simulated operator's procedures for tokens, policies, services, intentions and CAs.

use std::{path::Path, time::Duration};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use serde_json::{Value, json};

use super::{
    Operator,
    machines::{MANAGEMENT_TOKEN, RETRY_INTERVAL},
    model::{ALLOWED_SERVICES, HostModel},
};
use crate::cluster::MANAGEMENT;

/// Time in which an agent has finished reacting to a change in the background.
pub(super) const REACTION_TIME: Duration = Duration::from_secs(3);
const SERVICE_FILE: &str = "/etc/quorate.d/cache.hcl";
const DELETED: &str = "it was deleted";

/// Requests that a host's own ACL token must not permit. `NODE` stands for another host's name.
const FORBIDDEN: [(&str, &str); 11] = [
    ("PUT /v1/kv/data/0", "x"),
    ("GET /v1/snapshot", ""),
    ("GET /v1/acl/tokens", ""),
    ("PUT /v1/acl/bootstrap", ""),
    ("GET /v1/operator/keyring", ""),
    ("PUT /v1/quorate/invitation", ""),
    ("GET /v1/quorate/invitations", ""),
    ("PUT /v1/agent/force-leave/NODE?prune", ""),
    ("PUT /v1/session/create", r#"{"Node": "NODE"}"#),
    ("PUT /v1/catalog/deregister", r#"{"Node": "NODE"}"#),
    (
        "PUT /v1/config",
        r#"{"Kind": "service-intentions", "Name": "db",
            "Sources": [{"Name": "x", "Action": "allow"}]}"#,
    ),
];

/// Requests that a host's token may send only to its own agent.
const ONLY_AT_HOME: [(&str, &str); 8] = [
    ("GET /v1/agent/connect/ca/leaf/web", ""),
    ("PUT /v1/agent/service/register", r#"{"ID": "extra", "Name": "web"}"#),
    ("PUT /v1/agent/service/maintenance/extra?enable=true", ""),
    ("PUT /v1/agent/check/register", r#"{"Name": "extra", "ServiceID": "extra", "TTL": "1h"}"#),
    ("PUT /v1/agent/check/fail/extra", ""),
    ("PUT /v1/agent/check/deregister/extra", ""),
    ("PUT /v1/agent/service/deregister/extra", ""),
    ("PUT /v1/agent/maintenance?enable=false", ""),
];

/// The certificate and the private key of a new CA, in PEM.
fn new_ca(name: &str) -> (String, String) {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let mut ca = CertificateParams::default();
    ca.distinguished_name.push(DnType::CommonName, name);
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    (ca.self_signed(&key).expect("a certificate").pem(), key.serialize_pem())
}

/// Returns the HCL text `settings` with `pem` as the new value of the heredoc setting `key`.
fn with_pem(settings: &str, key: &str, pem: &str) -> String {
    let begin = format!("{key} = <<END_OF_PEM\n");
    let (before, rest) = settings.split_once(&begin).expect("a server has the agent CA");
    let (_, after) = rest.split_once("END_OF_PEM").expect("it ends");
    format!("{before}{begin}{pem}END_OF_PEM{after}")
}

/// Creates an agent CA, and returns a function that puts it into the text of a server's settings.
pub(in crate::run) fn new_agent_ca(name: &str) -> impl Fn(String) -> String + use<> {
    let (certificate, key) = new_ca(name);
    move |text| with_pem(&with_pem(&text, "root_cert", &certificate), "private_key", &key)
}

impl Operator {
    /// Runs a command that prints JSON with the operator's own token.
    fn query(&mut self, line: &str) -> Option<Value> {
        let (server, _) = self.console("")?;
        let interruption = self.interruption.take();
        let printed = self.insist(server, &format!("{line} -format=json"))?;
        self.interruption = interruption;
        Some(serde_json::from_str(&printed).unwrap_or_default())
    }

    fn read_token(&mut self, secret: &str) -> Option<Value> {
        self.query(&format!("acl token read -self -token={secret}"))
    }

    /// Deletes a token that the cluster knows.
    pub(super) fn delete_token(&mut self, secret: &str, history: &str) -> Option<()> {
        let accessor = self.read_token(secret)?["AccessorID"].as_str()?.to_owned();
        let (server, _) = self.console("")?;
        let line = format!("acl token delete -id={accessor} -token={MANAGEMENT}");
        self.insist_or(server, &line, &["Cannot find token"])?;
        self.model.revoke(|known, _| known == secret, history);
        Some(())
    }

    /// Deletes the token of a host (0) or its management token (1), or checks that deleting its
    /// policy is refused (2).
    pub(super) fn delete(&mut self, machine: usize, what: i64) -> Option<()> {
        let host = self.model.hosts.get(&machine).filter(|host| host.is_enrolled());
        let Some(host) = host.filter(|host| self.model.knows(host)).cloned() else {
            return Some(());
        };
        match (what, &host.management) {
            (1, Some(secret)) => self.delete_token(secret, DELETED)?,
            (2, _) => {
                let id = self.read_token(&host.token)?["Policies"][0]["ID"].as_str()?.to_owned();
                let (server, line) = self.console(&format!("acl policy delete -id={id}"))?;
                self.expect_refusal(server, &line, "force-leave -evict")?;
            }
            _ if host.is_founder => {
                self.delete_token(&host.token, "it was deleted at the founder")?
            }
            _ => self.delete_token(&host.token, DELETED)?,
        }
        self.world.wait(REACTION_TIME)
    }

    /// Changes the list of a host to `ALLOWED_SERVICES` if `is_limited`, and to all services
    /// otherwise. For a server and for some clients, the operator edits the ACL policy by hand.
    pub(super) fn limit(&mut self, machine: usize, is_limited: bool) -> Option<()> {
        let Some(host) = self.working_host(machine) else { return Some(()) };
        if host.terms.is_server || self.writes.is_multiple_of(4) {
            self.edit_policy(&host, is_limited)?;
        } else {
            self.edit_list(&host, is_limited)?;
        }
        self.model.state.grants.get_mut(&host.token)?.terms.is_limited = is_limited;
        self.world.wait(REACTION_TIME)
    }

    /// Runs `hosts -allow`, and checks that it warns exactly of the service that leaves DNS.
    fn edit_list(&mut self, host: &HostModel, is_limited: bool) -> Option<()> {
        let flags = match is_limited {
            true => format!("-remove=* -allow={}", ALLOWED_SERVICES.join(" -allow=")),
            false => "-allow=*".into(),
        };
        let loses_api =
            is_limited && host.services.contains("api") && self.model.allows(host, "api");
        // A repeated command finds the service gone already.
        let may_be_repeated = self.interruption.is_some();
        let said = self.administer(&format!("hosts -node={} {flags}", host.name))?;
        let warned = Vec::from_iter(said.lines().filter(|line| line.contains("leaves DNS")));
        let is_right = match warned[..] {
            [] => !loses_api || may_be_repeated,
            [warning] => loses_api && warning.contains("api runs on"),
            _ => false,
        };
        let why = || format!("{}: 'hosts {flags}' says: {said}", host.name);
        self.check("procedure", is_right, why).map(drop)
    }

    fn edit_policy(&mut self, host: &HostModel, is_limited: bool) -> Option<()> {
        let id = self.read_token(&host.token)?["Policies"][0]["ID"].as_str()?.to_owned();
        let policy = self.query(&format!("acl policy read -id={id} -token={MANAGEMENT}"))?;
        let others = policy["Rules"].as_str()?.lines().filter(|line| !line.starts_with("service"));
        let mut rules: String = others.flat_map(|line| [line, "\n"]).collect();
        let all = if is_limited { "read" } else { "write" };
        rules += &format!("service_prefix \"\" {{ policy = \"{all}\" }}\n");
        let own = ALLOWED_SERVICES
            .map(|name| format!("service_prefix {name:?} {{ policy = \"write\" }}\n"));
        let (server, line) =
            self.console(&format!("acl policy update -id={id} -rules=@/etc/rules"))?;
        rules += &own.concat();
        // First leave out a rule that every host needs, and check that the update is refused.
        let needed = ["node_prefix \"\"", "service_prefix \"\"", "node ", "agent "];
        let forgotten = needed[self.writes as usize % needed.len()];
        let rest = rules.split_inclusive('\n').filter(|line| !line.starts_with(forgotten));
        self.write(server, "/etc/rules", String::from_iter(rest));
        let interruption = self.interruption.take();
        self.expect_refusal(server, &line, forgotten)?;
        self.interruption = interruption;
        self.write(server, "/etc/rules", rules);
        self.insist(server, &line).map(drop)
    }

    /// The initial management token has leaked. The operator deletes it, and sets another one.
    pub(super) fn replace_initial_management(&mut self) -> Option<()> {
        let founder = self.model.machines(|host| host.is_founder && self.model.works(host)).pop();
        let Some(machine) = founder else { return Some(()) };
        let old = self.host(machine).management.clone()?;
        let mut grant = self.model.state.grants[&old].clone();
        self.delete_token(&old, DELETED)?;
        let new = format!("00000000-0000-4000-8000-{:012x}", self.world.random.bits() >> 16);
        self.edit_settings(machine, |text| text.replace(&old, &new));
        self.write(machine, MANAGEMENT_TOKEN, new.clone());
        self.restart(machine)?;
        grant.kind = "newly configured management";
        self.model.state.grants.insert(new.clone(), grant);
        let host = self.host(machine);
        host.management = Some(new);
        host.repair = Some("with a new initial_management".into());
        Some(())
    }

    /// Registers `api` on a host (0), deregisters it (1), or defines a service in a file (2).
    pub(super) fn serve(&mut self, machine: usize, how: i64) -> Option<()> {
        let Some(host) = self.working_host(machine) else { return Some(()) };
        let token = format!("-token={}", host.token);
        let line = format!("services register -name=api -port={} {token}", host.port);
        match (how, self.model.allows(&host, "api")) {
            (0, true) => {
                self.insist(machine, &line)?;
                self.host(machine).services.insert("api");
            }
            (1, true) if host.services.contains("api") => {
                // Accept "not found", because the command is repeated if the power fails during it.
                let line = format!("services deregister -id=api {token}");
                self.insist_or(machine, &line, &["404", "Unknown service"])?;
                self.host(machine).services.remove("api");
            }
            (0 | 1, false) => self.expect_refusal(machine, &line, "Permission denied")?,
            _ => self.define_service(machine, &host)?,
        }
        Some(())
    }

    /// Checks that a service in a configuration file is in DNS exactly if the host may register it.
    fn define_service(&mut self, machine: usize, host: &HostModel) -> Option<()> {
        self.write(machine, SERVICE_FILE, "service { name = \"cache\", port = 1 }\n");
        let is_allowed = self.model.allows(host, "cache");
        if is_allowed {
            self.insist(machine, "reload")?;
        } else {
            self.run(machine, "reload")?;
        }
        self.world.wait(REACTION_TIME)?;
        let client = self.client(machine);
        let found =
            self.world.wait_for(async move { client.lookup("cache.service.consul.").await })?;
        let is_listed = found.is_ok_and(|ports| !ports.is_empty());
        self.check("host-permissions", is_listed == is_allowed, || match is_allowed {
            true => format!("{}: a service from a file is not in DNS", host.name),
            false => format!("{}: a service from a file is in DNS against its policy", host.name),
        })?;
        self.disk(machine).uninstall(Path::new(SERVICE_FILE));
        self.insist(machine, "reload").map(drop)
    }

    /// Checks that the token of a host changes only its own node, and a request without one changes
    /// nothing.
    pub(super) fn overreach(&mut self, machine: usize) -> Option<()> {
        let others = self.model.machines(|host| self.model.works(host));
        let other = others.into_iter().rfind(|other| *other != machine);
        let Some((host, other)) = self.working_host(machine).zip(other) else { return Some(()) };
        let HostModel { name, port, .. } = self.host(other).clone();
        let service = json!({"ID": "extra", "Service": "web", "Port": port});
        let registration = json!({"Node": name, "SkipNodeUpdate": true, "Service": service});
        let removal = json!({"Node": name, "ServiceID": "extra"}).to_string();
        let changes = [
            ("PUT /v1/catalog/register", registration.to_string()),
            ("PUT /v1/catalog/deregister", removal),
        ];
        let fixed = FORBIDDEN.map(|(line, body)| (line, body.replace("NODE", &name)));
        for (who, token) in [("a host's token", host.token.as_str()), ("no token", "")] {
            for (line, body) in fixed.iter().chain(&changes) {
                let response =
                    self.request((machine, token), &line.replace("NODE", &name), body)?;
                let status = response.map(|response| response.status);
                let about =
                    if body.contains("extra") { " for a service of another host" } else { "" };
                let why = || format!("{who} may {line}{about}: {status:?} at n{}", machine + 1);
                self.check("host-permissions", status == Ok(403), why)?;
            }
        }
        for (line, body) in ONLY_AT_HOME {
            let response = self.request((other, host.token.as_str()), line, body)?;
            let status = response.map(|response| response.status);
            let why = || format!("the token of {} may {line} at {name}: {status:?}", host.name);
            self.check("host-permissions", status == Ok(403), why)?;
        }
        self.request((other, MANAGEMENT), "PUT /v1/agent/service/deregister/extra", "").map(drop)
    }

    pub(super) fn set_intention(&mut self, is_allowed: bool) -> Option<()> {
        let action = if is_allowed { "allow" } else { "deny" };
        self.administer(&format!("intention create -replace -{action} web db"))?;
        self.model.state.is_allowed = is_allowed;
        Some(())
    }

    pub(super) fn rotate_service_ca(&mut self) -> Option<()> {
        let (certificate, key) = new_ca(&format!("CA {}", self.world.random.bits()));
        let line = "connect ca set-config -root-cert=/etc/ca.pem -private-key=/etc/ca-key.pem";
        let (server, line) = self.console(line)?;
        self.write(server, "/etc/ca.pem", certificate);
        self.write(server, "/etc/ca-key.pem", key);
        self.insist(server, &line).map(drop)
    }

    /// Puts another agent CA into the settings of all servers that are up, and restarts one after
    /// the other.
    pub(super) fn rotate_agent_ca(&mut self) -> Option<()> {
        let servers = self.model.machines(|h| h.is_enrolled() && h.terms.is_server && h.is_up());
        if servers != self.model.live_voters() || !self.model.has_quorum() {
            return Some(());
        }
        self.model.agent_ca += 1;
        // Use the same name for every CA, as `tls ca create` does.
        let edit = new_agent_ca("Quorate Agent CA");
        for server in servers {
            self.edit_settings(server, &edit);
            self.restart(server)?;
            self.world.wait(RETRY_INTERVAL)?;
            self.insist(server, &format!("kv put -token={MANAGEMENT} ready 1"))?;
        }
        Some(())
    }
}
