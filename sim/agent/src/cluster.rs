//! The configuration files and command lines of a cluster.
//!
//! Each host of the first datacenter has an instance of `web` with a TCP check. Its last host has
//! the only instance of `solo`. In the mesh, that host's `web` connects to `db` on the first host,
//! and to `cache`, which has up to two instances.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use crate::{
    network::PUBLISHED_PORT,
    random::Random,
    scenario::{Kind, Scenario},
};

pub(crate) const CONFIG_FILE: &str = "/etc/quorate.d/quorate.json";
/// An agent on a host with this file paces its connections as in a cluster of 10,000 hosts.
pub(crate) const LARGE_CLUSTER_FILE: &str = "/etc/large-cluster";
/// The file with the `init` or `join` command that a host repeats at boot until it is set up. The
/// next two files are inputs of that command.
pub(crate) const SETUP_FILE: &str = "/etc/setup";
pub(crate) const INVITATION_FILE: &str = "/etc/invitation";
pub(crate) const SNAPSHOT_FILE: &str = "/etc/backup.snap";
/// The operator's CA, and a host's certificate and private key, with the feature `own-ca`.
pub(crate) const TLS_FILES: [&str; 3] = ["/etc/tls/ca.pem", "/etc/tls/own.pem", "/etc/tls/key.pem"];
pub(crate) const DATA_DIR: &str = "/var/lib/quorate";
pub(crate) const SNAPSHOT_DIR: &str = "/var/lib/quorate/snapshots";
pub(crate) const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(3);
pub(crate) const SNAPSHOTS_RETAINED: usize = 2;
/// The token of operators, agents and proxies.
pub(crate) const MANAGEMENT: &str = "00000000-0000-4000-8000-000000000001";
/// The token that the step `revoke` deletes.
pub(crate) const REVOCABLE: &str = "00000000-0000-4000-8000-000000000002";
pub(crate) const ACCESSOR: &str = "00000000-0000-4000-8000-000000000003";
/// The token that the step `expire` creates.
pub(crate) const EXPIRING: &str = "00000000-0000-4000-8000-000000000004";
/// The port of `web` on the first host. Each further host uses the next port, so the port in a DNS
/// or HTTP answer identifies the host.
pub(crate) const WEB_PORT: u16 = 7000;
pub(crate) const CONSUL_PORT: u16 = 18500;
pub(crate) const DB_PORT: u16 = 5432;
pub(crate) const UPSTREAM_PORT: u16 = 9191;
/// The name, instance ID and check of a service that runs on each host. The ACL workload tries to
/// overwrite them with tokens that lack the permission.
pub(crate) const GUARDED_SERVICE: &str = "acl-b";
pub(crate) const GUARDED_ID: &str = "acl-guarded";
pub(crate) const GUARDED_CHECK: &str = "acl-guarded-check";
pub(crate) const CACHE_PORT: u16 = 6379;
pub(crate) const CACHE_UPSTREAM_PORT: u16 = 9192;
/// The weight of the instance of `cache` on each of the first hosts.
pub(crate) const CACHE_WEIGHTS: [u64; 2] = [1, 3];
/// The ACL token of the sidecar proxies of the service `cache`.
pub(crate) const PROXY_TOKEN: &str = "00000000-0000-4000-8000-000000000006";
/// The files in the data directory that an agent can fetch again, so the step `damage` may corrupt
/// them.
pub(crate) const COPIES: [&str; 5] =
    ["access.json", "catalog", "history", "certificates.pem", "service-certificates"];

/// Whether the simulated clients may keep changing ACLs and intentions. They may not during a
/// migration from Consul, or in scenarios that test `doctor`, which would report problems then.
/// Nor do their models know that a node in maintenance mode hides its instances.
fn has_administrators(scenario: &Scenario) -> bool {
    !scenario.has("doctor") && !scenario.has("consul") && !scenario.has_step(Kind::Maintain)
}

/// Whether the ACL workload runs, which generates tokens and checks what they may do. Its model
/// does not know that a rekeying deletes tokens.
pub(crate) fn has_acl_clients(scenario: &Scenario) -> bool {
    scenario.has("acl") && has_administrators(scenario) && !scenario.has("rekeying")
}

/// Whether each agent registers a host proxy, one mesh proxy for all services of its host. With it,
/// a registration that uses another service's port needs permission for that service.
pub(crate) fn has_host_proxy(scenario: &Scenario) -> bool {
    has_acl_clients(scenario) && !scenario.has("mesh")
}

/// Number of instances of `cache`.
pub(crate) fn caches(scenario: &Scenario) -> usize {
    let has_any = scenario.has("mesh") && has_administrators(scenario) && !scenario.has("drills");
    if has_any { scenario.primary().min(CACHE_WEIGHTS.len()) } else { 0 }
}

/// The settings of the ACL system that the seed chooses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AclSettings {
    pub(crate) allows_by_default: bool,
    /// The setting `acl.enable_key_list_policy`: whether listing keys needs a `list` rule.
    pub(crate) lists_need_rule: bool,
}

impl AclSettings {
    pub(crate) fn of(scenario: &Scenario) -> Self {
        let mut random = Random::new(scenario.seed, "ACL settings");
        let is_free = has_acl_clients(scenario) && !scenario.has("invite");
        let [allows_by_default, lists_need_rule] = [20, 30].map(|p| random.percent(p) && is_free);
        Self { allows_by_default, lists_need_rule }
    }
}

/// Whether a connection is allowed if no intention matches.
pub(crate) fn connects_by_default(scenario: &Scenario) -> bool {
    !scenario.has("acl") || AclSettings::of(scenario).allows_by_default
}

pub(crate) fn gossip_key(number: u8) -> String {
    STANDARD.encode([number; 32])
}

/// Whether the agent of `host` reads its invitation from `enrollment.invitation_file`, as in a
/// container, instead of being set up by `quorate join`.
pub(crate) const fn enrolls_by_itself(host: usize) -> bool {
    host % 2 == 1
}

/// Returns the content of the configuration file of `host`, with `gossip_key(key)` as its gossip
/// key.
pub(crate) fn config(scenario: &Scenario, host: usize, key: u8) -> String {
    let is_primary = host < scenario.primary();
    let is_foreign = host >= scenario.members();
    let is_server = !is_primary || host < scenario.servers;
    let servers: Vec<_> = (1..=scenario.servers).map(|n| format!("n{n}")).collect();
    let mut config = json!({
        "data_dir": DATA_DIR,
        "datacenter": if is_primary || is_foreign { "dc1" } else { "dc2" },
        "server": is_server,
        "leave_on_terminate": false,
        "retry_interval": if scenario.has("outages") { "30s" } else { "2s" },
        "encrypt": gossip_key(key),
        "services": services(scenario, host),
    });
    if is_server {
        config["bootstrap_expect"] = json!(if is_primary { scenario.servers } else { 1 });
    }
    if is_primary {
        config["retry_join"] = json!(servers);
    } else if !is_foreign {
        config["retry_join_wan"] = json!(servers);
        config["retry_interval_wan"] = json!("2s");
    }
    if scenario.is_behind_nat(host) {
        config["advertise_addr"] = json!(format!("10.0.0.{}:{}", host + 1, PUBLISHED_PORT.1));
    }
    if scenario.has("consul") {
        config["consul_addr"] = json!(format!("http://127.0.0.1:{CONSUL_PORT}"));
        config["consul_data_dir"] = json!("/opt/consul");
    }
    if scenario.has("wan") {
        config["primary_datacenter"] = json!("dc1");
    }
    if scenario.has("acl") && !is_foreign {
        let mut tokens = json!({"agent": MANAGEMENT, "default": MANAGEMENT});
        if is_server && is_primary {
            tokens["initial_management"] = json!(MANAGEMENT);
        } else if is_server && scenario.has("replication") {
            tokens["replication"] = json!(MANAGEMENT);
        }
        config["acl"] = acl(AclSettings::of(scenario), &tokens);
    }
    if scenario.has("snapshots") && host < scenario.servers {
        let interval = format!("{SNAPSHOT_INTERVAL:?}");
        config["snapshots"] = json!({"interval": interval, "retain": SNAPSHOTS_RETAINED});
    }
    if scenario.has("keyless") {
        config.as_object_mut().expect("an object").remove("encrypt");
    }
    if scenario.has("own-ca") {
        config["tls"] = own_tls();
    } else if scenario.has("tls") {
        config["auto_encrypt"] = json!({if is_server { "allow_tls" } else { "tls" }: true});
        config["verify_server_hostname"] = json!(true);
        config["verify_incoming_rpc"] = json!(is_server);
    }
    if scenario.has("invite") && is_primary {
        let own = ["data_dir", "leave_on_terminate", "services", "advertise_addr", "snapshots"];
        config.as_object_mut().expect("an object").retain(|key, _| own.contains(&key.as_str()));
        if enrolls_by_itself(host) {
            config["enrollment"] = json!({"invitation_file": INVITATION_FILE});
        }
    }
    if scenario.has("packed") {
        config["limits"] = json!({"catalog_max_size": 65_536});
    }
    config.to_string()
}

/// The `tls` settings of a host with certificates from the operator's CA.
pub(crate) fn own_tls() -> Value {
    let [ca, own, key] = TLS_FILES;
    json!({
        "defaults": {"ca_file": ca, "cert_file": own, "key_file": key, "verify_outgoing": true},
        "internal_rpc": {"verify_incoming": true, "verify_server_hostname": true},
    })
}

fn acl(settings: AclSettings, tokens: &Value) -> Value {
    json!({
        "enabled": true,
        "default_policy": if settings.allows_by_default { "allow" } else { "deny" },
        "enable_key_list_policy": settings.lists_need_rule,
        "tokens": tokens,
    })
}

/// The name of a service that runs only on `host`. It exists in scenarios with the feature
/// `outages`.
pub(crate) fn service_of(host: usize) -> String {
    format!("only-n{}", host + 1)
}

fn services(scenario: &Scenario, host: usize) -> Vec<Value> {
    let port = WEB_PORT + host as u16;
    let check = json!({"tcp": format!("127.0.0.1:{port}"), "interval": "2s"});
    let mut all = vec![json!({"name": "web", "port": port, "check": check})];
    let is_last = host + 1 == scenario.primary();
    if is_last {
        all.push(json!({"name": "solo", "port": 1}));
    }
    if scenario.has("outages") {
        all.push(json!({"name": service_of(host), "port": 2}));
    }
    if is_last && scenario.has("mesh") {
        let upstreams = [("db", UPSTREAM_PORT), ("cache", CACHE_UPSTREAM_PORT)]
            .map(|(name, port)| json!({"destination_name": name, "local_bind_port": port}));
        all[0]["connect"] = json!({"sidecar_service": {"proxy": {"upstreams": upstreams}}});
    }
    if host == 0 && scenario.has("mesh") {
        all.push(json!({"name": "db", "port": DB_PORT, "connect": {"sidecar_service": {}}}));
    }
    if host < caches(scenario) {
        let weights = json!({"passing": CACHE_WEIGHTS[host], "warning": 1});
        let connect = json!({"sidecar_service": {}});
        all.push(
            json!({"name": "cache", "port": CACHE_PORT, "weights": weights, "connect": connect}),
        );
    }
    if has_acl_clients(scenario) {
        let check = json!({"id": GUARDED_CHECK, "ttl": "87600h", "status": "passing"});
        all.push(json!({"name": GUARDED_SERVICE, "id": GUARDED_ID, "check": check}));
        all.push(json!({"name": "x.acl-a"}));
    }
    if has_host_proxy(scenario) {
        all.push(json!({"name": "quorate-proxy", "port": 20_999}));
    }
    all
}

/// Each program of the cluster: its host, its name, and its arguments.
pub(crate) fn programs(scenario: &Scenario) -> Vec<(usize, String, String)> {
    let hosts = scenario.members() + usize::from(scenario.has("foreign"));
    let agent = |host| (host, format!("n{}", host + 1), "agent -config-dir=/etc/quorate.d".into());
    let proxy = |(host, service): (usize, &str)| {
        let name = format!("n{}-proxy-{service}", host + 1);
        (host, name, format!("connect proxy -sidecar-for={service}"))
    };
    let cache = |host| {
        let arguments = format!("connect proxy -proxy-id=cache-sidecar-proxy -token={PROXY_TOKEN}");
        (host, format!("n{}-proxy-cache", host + 1), arguments)
    };
    let mut programs: Vec<_> = (0..hosts).map(agent).collect();
    if scenario.has("mesh") {
        programs.extend([(0, "db"), (scenario.primary() - 1, "web")].map(proxy));
    }
    programs.extend((0..caches(scenario)).map(cache));
    programs
}
