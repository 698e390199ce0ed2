//! The data directory, as docs/reference/data-directory.md describes it.

use std::time::Duration;

use serde_json::{Value, json};
use x509_parser::{extensions::GeneralName, pem::Pem};

use super::{
    Checked, World,
    data_dir::{json_file, rests, text},
    journal,
    tools::data_path,
};
use crate::{cluster::MANAGEMENT, lock};

const CERTIFICATES: &str = "certificates.pem";
const RESERVED_NAME: &str = "db.service.consul";

fn damage(w: &mut World, host: usize, name: &str) {
    lock(&w.machines[host].disk).damage(&data_path(name), w.random.percent(30));
}

/// Corrupts files that the agent can recreate, and checks that it names them in its log and
/// replaces them.
pub(super) fn corrupt_copies(w: &mut World, host: usize) -> Checked {
    let mut names = vec!["access.json", "catalog", "cluster", "service-certificates"];
    if w.scenario.has("tls") {
        names.push(CERTIFICATES);
    }
    w.pass(6000)?;
    w.terminate(host)?;
    if w.random.percent(30) {
        names = vec![w.random.pick(&names)];
    }
    names.push(w.random.pick(&["state.0", "state.1"]));
    names.iter().chain(&["history"]).for_each(|name| damage(w, host, name));
    w.set_data_file(host, "catalog.unreadable", Some(b"earlier".into()));
    w.set_data_file(host, "catalog.unreadable-1", None);
    for is_damaged in [true, false] {
        w.forget_logs();
        w.bring_up(host)?;
        w.within(20_000, |w| w.get(host, "agent/connect/ca/leaf/web").map(drop))?;
        w.pass(3000)?;
        for name in &names {
            let lines = w.logged(host, &data_path(name).to_string_lossy());
            ensure!(lines <= 3 && (lines > 0) == is_damaged, "{lines} log lines name {name}");
        }
        ensure_eq!(w.logged(host, "damaged") > 0, is_damaged, "the log speaks of damage");
        w.terminate(host)?;
        names.iter().try_for_each(|name| w.data_file(host, name).map(drop))?;
    }
    let is_kept = w.data_file(host, "catalog.unreadable-1").is_ok();
    ensure_eq!(is_kept, names.contains(&"catalog"), "the catalog is set aside");
    ensure_eq!(text(w, host, "catalog.unreadable")?, "earlier", "what was set aside before");
    Ok(())
}

/// Corrupts files that the agent cannot recreate, and checks that it refuses to start and names the
/// file.
pub(super) fn corrupt_state(w: &mut World, host: usize) -> Checked {
    let id = w.get(host, "agent/self")?["Config"]["NodeID"].clone();
    w.terminate(host)?;
    let mut cases = vec![
        (&["node-id"][..], "nonsense"),
        (&["node-id"], "00000000-0000-4000-8000-000000000099"),
        (&["state.0", "state.1"], "nonsense"),
        (&["serf/local.keyring"], "[]"),
    ];
    if host < w.scenario.servers {
        cases.push((&["store.redb"], "nonsense"));
    }
    for (names, content) in cases {
        let intact: Vec<_> = names.iter().map(|n| w.data_file(host, n)).collect::<Checked<_>>()?;
        names.iter().for_each(|name| w.set_data_file(host, name, Some(content.into())));
        w.start(host);
        let output = w.exits(host, 5000)?;
        ensure!(output.contains(names[0]), "{} is not named: {output}", names[0]);
        names.iter().zip(intact).for_each(|(name, old)| w.set_data_file(host, name, Some(old)));
    }
    let checksum = "serf/local.keyring.checksum";
    w.set_data_file(host, "node-id", None);
    damage(w, host, checksum);
    w.bring_up(host)?;
    ensure_eq!(w.get(host, "agent/self")?["Config"]["NodeID"], id, "the node ID");
    ensure_eq!(w.logged(host, "local.keyring is damaged"), 1, "warnings about the keyring");
    w.data_file(host, "node-id")?;
    w.terminate(host)?;
    w.set_data_file(host, checksum, None);
    w.bring_up(host)
}

fn register(w: &mut World, host: usize, port: u16) -> Checked {
    let check = json!({
        "TTL": "1h", "Status": "passing", "Notes": "note",
        "FailuresBeforeWarning": 1, "FailuresBeforeCritical": 2,
    });
    let id = format!("kept-{port}");
    let meta = json!({"text": "x".repeat(400)});
    let service = json!({
        "ID": id, "Name": "kept", "Port": port, "Tags": ["a", "b"], "Meta": meta, "Check": check,
    });
    w.put(host, "agent/service/register", service).map(drop)
}

/// The definition of a service's check in `services.json`.
fn saved_check<'a>(file: &'a mut Value, service: &str) -> Checked<&'a mut Value> {
    let mut all = file["checks"].as_array_mut().into_iter().flatten();
    Ok(all.find(|check| check["service_id"] == service).ok_or("a check is not saved")?)
}

fn services_and_checks(w: &mut World, host: usize) -> Checked<[Value; 2]> {
    Ok([w.get(host, "agent/services")?, w.get(host, "agent/checks?filter=ServiceName==kept")?])
}

/// Checks that a registration costs about one disk sync, and that services, check statuses and
/// overridden tags survive a restart.
pub(super) fn save_services(w: &mut World, host: usize) -> Checked {
    let tagged = json!({"name": "tagged", "port": 5, "tags": ["old"], "enable_tag_override": true});
    w.reconfigure(host, json!({"services": [tagged]}))?;
    w.pass(3000)?;
    let count = w.random.pick(&[15, 40]);
    let syncs = w.syncs(host);
    let began = w.ms();
    (1..=count).try_for_each(|port| register(w, host, port))?;
    let syncs = w.syncs(host) - syncs;
    let time = w.ms() - began;
    let is_cheap = syncs <= u64::from(count) + 12 + time / 300 && time < 200 * u64::from(count);
    ensure!(is_cheap, "{count} registrations take {syncs} syncs and {time} ms");
    let service = json!({"ID": "tagged", "Service": "tagged", "Tags": ["new"]});
    let body = json!({"Node": w.machines[host].name, "SkipNodeUpdate": true, "Service": service});
    w.put(host, "catalog/register", body)?;
    w.put(host, "agent/check/warn/service:kept-2?note=slow", Value::Null)?;
    w.within(2000, |w| w.resolves(host, "new.tagged.service", &[5]))?;
    w.deregister(host, "kept-1")?;
    let before = services_and_checks(w, host)?;
    let how = w.random.between(0, 2);
    match how {
        0 => w.terminate(host)?,
        1 => w.pass(6000)?,
        _ => {}
    }
    w.power_off(host);
    if how < 2 {
        w.set_data_file(host, "services.journal", None);
    }
    w.bring_up(host)?;
    ensure!(services_and_checks(w, host)? == before, "a restart ({how}) changes its services");
    ensure_eq!(w.logged(host, "lost: cannot read"), 0, "errors about the journal");
    w.terminate(host)?;
    let mut file = w.data_file(host, "services.json")?;
    let at = file.windows(4).position(|part| part == b"xxxx").ok_or("no metadata")?;
    file[at] = b'y';
    w.set_data_file(host, "services.json", Some(file));
    w.set_settings(host, &json!({}));
    w.bring_up(host)?;
    w.data_file(host, "services.json.unreadable")?;
    w.resolves(host, "kept.service", &[])?;
    w.serves(host)?;
    journal::follow(w)
}

/// Edits `services.json` as an older version would during a downgrade. The agent must then restore
/// the fields that the older version has dropped, but keep its real changes.
pub(super) fn downgrade(w: &mut World, host: usize) -> Checked {
    [1, 2, 3, 6, 7].into_iter().try_for_each(|port| register(w, host, port))?;
    w.put(host, "agent/check/warn/service:kept-1", Value::Null)?;
    w.pass(3000)?;
    (4..=5).try_for_each(|port| register(w, host, port))?;
    let before = services_and_checks(w, host)?;
    w.kill(host);
    let mut file = json_file(w, host, "services.json")?;
    let drop_field = |of: &mut Value, name: &str| drop(of.as_object_mut().map(|o| o.remove(name)));
    ["journal", "checksum"].into_iter().for_each(|name| drop_field(&mut file, name));
    let whole = saved_check(&mut file, "kept-1")?.clone();
    drop_field(saved_check(&mut file, "kept-1")?, "failures_before_warning");
    ensure!(*saved_check(&mut file, "kept-1")? != whole, "{whole} lacks the newer field");
    saved_check(&mut file, "kept-3")?["notes"] = json!("changed");
    let tags = [("kept-6", json!(["a", "c"])), ("kept-7", json!(["a", "b", "c"]))];
    tags.iter().for_each(|(id, tags)| file["services"][id]["tags"] = tags.clone());
    // The agent must not mistake another string field at the end of an edited file for a checksum.
    file["comment"] = json!("edited");
    drop_field(&mut file["services"], "kept-2");
    file["services"]["kept-3"]["port"] = json!(33);
    file["results"] = json!({});
    w.set_data_file(host, "services.json", Some(file.to_string().into()));
    w.bring_up(host)?;
    w.resolves(host, "kept.service", &[1, 4, 5, 6, 7, 33])?;
    let after = services_and_checks(w, host)?;
    for (part, id) in [(0, "kept-1"), (1, "service:kept-1"), (1, "service:kept-5")] {
        ensure_eq!(after[part][id], before[part][id], "{id}");
    }
    for (id, tags) in tags {
        ensure_eq!(after[0][id]["Tags"], tags, "the tags of {id}");
    }
    ensure_eq!(after[1]["service:kept-3"]["Notes"], "changed", "a changed check");
    w.pass(500)?;
    let mut file = json_file(w, host, "services.json")?;
    ensure_eq!(*saved_check(&mut file, "kept-1")?, whole, "a check that has lost a field");
    [1, 3, 4, 5, 6, 7].iter().try_for_each(|port| w.deregister(host, &format!("kept-{port}")))
}

/// Checks that an agent starts on a full disk, and retries its writes slowly until they succeed.
pub(super) fn fill_disk(w: &mut World, _: usize) -> Checked {
    let host = w.scenario.primary() - 1;
    let name = format!("full-{}", w.ms());
    w.pass(2000)?;
    w.terminate(host)?;
    lock(&w.machines[host].disk).is_full = true;
    w.bring_up(host)?;
    w.serves(host)?;
    let service = json!({"Name": name, "Port": 1}).to_string();
    let refused = w.send((host, MANAGEMENT), "PUT /v1/agent/service/register", service)?;
    ensure_eq!(refused.status, 500, "a registration that is not saved");
    let service = json!({"Service": name, "Port": 2});
    w.put(
        host,
        "catalog/register",
        json!({"Node": name, "Address": "192.0.2.1", "Service": service}),
    )?;
    w.put(host, "config", json!({"Kind": "service-defaults", "Name": name}))?;
    w.pass(12_000)?;
    let lines = w.logged(host, "[WARN]") + w.logged(host, "[ERROR]");
    ensure!((3..25).contains(&lines), "{lines} log lines about a full disk");
    ensure_eq!(w.logged(host, "[ERROR] data directory"), 1, "errors about the state files");
    ensure_eq!(w.logged(host, "access rules not saved"), 1, "warnings about the ACL replica");
    ensure_eq!(w.logged(host, "services and checks not saved"), 1, "errors about the services");
    ensure!(w.logged(host, "the history is not saved") <= 1, "it repeats a warning");
    ensure!(w.logged(host, "free some space") > 0, "the log does not say what to do");
    let refused = lock(&w.machines[host].disk).refused;
    w.pass(10_000)?;
    let attempts = lock(&w.machines[host].disk).refused - refused;
    ensure!(attempts <= 30, "{attempts} writes in 10 s meet the full disk");
    let files = w.data_files(host, "");
    ensure!(!files.iter().any(|name| name.ends_with(".tmp")), "remains take space: {files:?}");
    let before = w.resolve(host, &format!("{name}.service"))?;
    w.heal();
    w.pass(13_000)?;
    w.power_off(host);
    for file in ["access.json", "history"] {
        let has_it = String::from_utf8_lossy(&w.data_file(host, file)?).contains(&name);
        ensure!(has_it, "{file} is not written again");
    }
    w.set_isolated(host, true);
    w.bring_up(host)?;
    w.resolves(host, &format!("{name}.service"), &before)
}

/// Checks the DNS names in an agent's certificate: it must have `wanted`, must not have
/// `db.service.consul`, and has `server.dc1.consul` only on a server.
fn has_names(w: &World, host: usize, wanted: &str) -> Checked {
    let file = w.data_file(host, CERTIFICATES)?;
    let blocks = Pem::iter_from_buffer(&file).map_while(Result::ok);
    let all = Vec::from_iter(blocks.filter(|pem| pem.label == "CERTIFICATE"));
    // Expect the agent's certificate and one CA. A cluster that was set up with `quorate init` may
    // have more CAs, because an earlier test may have rotated its CA.
    ensure!(all.len() == 2 || w.scenario.has("invite"), "it has {} certificates", all.len());
    let own = all.first().ok_or("no certificate")?.parse_x509().map_err(|e| e.to_string())?;
    let names = own.subject_alternative_name().ok().flatten().ok_or("it has no names")?;
    let has = |name| names.value.general_names.contains(&GeneralName::DNSName(name));
    let asked = [wanted, RESERVED_NAME, "server.dc1.consul"];
    ensure_eq!(asked.map(has), [true, false, host < w.scenario.servers], "it has {asked:?}");
    Ok(())
}

/// Removes the checksum from the certificate file, so that it looks as if an older version had
/// written it.
fn remove_checksum(w: &World, host: usize) -> Checked {
    let file = text(w, host, CERTIFICATES)?;
    let (content, _) = file.split_once("# checksum").ok_or("it has no checksum")?;
    w.set_data_file(host, CERTIFICATES, Some(content.into()));
    Ok(())
}

/// Checks that a client without servers warns only once that it gets no certificate, and that a
/// successful renewal resets its backoff.
fn renew_without_servers(w: &mut World) -> Checked {
    let host = w.scenario.primary() - 1;
    let is_renewed = |w: &mut World| {
        ensure!(text(w, host, CERTIFICATES)?.contains("# checksum"), "it is not renewed");
        Ok(())
    };
    (0..w.scenario.servers).for_each(|server| w.kill(server));
    w.forget_logs();
    remove_checksum(w, host)?;
    w.within(60_000, |w| {
        ensure_eq!(w.logged(host, "no certificate from the cluster"), 1, "warnings");
        Ok(())
    })?;
    (0..w.scenario.servers).for_each(|server| w.start(server));
    w.within(40_000, is_renewed)?;
    remove_checksum(w, host)?;
    w.within(3000, is_renewed)?;
    ensure_eq!(w.logged(host, "(getting new ones)"), 0, "warnings about a missing checksum");
    if w.scenario.has("invite") {
        return Ok(());
    }
    // The agent must use a new certificate even if a full disk keeps it from saving it.
    w.terminate(host)?;
    w.set_data_file(host, CERTIFICATES, None);
    lock(&w.machines[host].disk).is_full = true;
    w.start(host);
    w.serves(host)?;
    w.heal();
    w.within(3000, is_renewed)
}

/// Checks that an agent renews its certificate only when it is old enough, lacks a configured name,
/// or is damaged.
pub(super) fn renew(w: &mut World, host: usize) -> Checked {
    if !w.scenario.has("tls") {
        return Ok(());
    }
    let renews = |w: &mut World, why: &str, cause: &dyn Fn(&mut World) -> Checked| {
        rests(w, host, 3000, &[(CERTIFICATES, 1)])?;
        let old = w.data_file(host, CERTIFICATES)?;
        cause(w)?;
        w.within(15_000, |w| {
            let new = w.data_file(host, CERTIFICATES)?;
            ensure!(new.get(..200) != old.get(..200), "no new certificate {why}");
            Ok(())
        })
    };
    w.pass(12_000)?;
    let old = w.data_file(host, CERTIFICATES)?;
    w.reconfigure(host, json!({}))?;
    w.pass(5000)?;
    ensure!(w.data_file(host, CERTIFICATES)? == old, "a restart replaces a good certificate");
    let name = format!("name-{}.example", w.ms());
    let names = json!({"auto_encrypt": {"dns_san": [name, RESERVED_NAME]}});
    renews(w, "for a new name", &|w| w.reconfigure(host, names.clone()))?;
    has_names(w, host, &name)?;
    renews(w, "after damage", &|w| {
        lock(&w.machines[host].disk).damage(&data_path(CERTIFICATES), false);
        lock(&w.machines[host].disk).is_full = true;
        w.pass(3000)?;
        w.heal();
        Ok(())
    })?;
    ensure_eq!(w.logged(host, "(getting new ones)"), 1, "warnings about the damage");
    ensure_eq!(w.logged(host, "certificates not saved"), 1, "warnings about the full disk");
    renews(w, "after it was cut", &|w| {
        lock(&w.machines[host].disk).damage(&data_path(CERTIFICATES), true);
        w.pass(2000)
    })?;
    ensure_eq!(w.logged(host, "(getting new ones)"), 2, "warnings about the damage");
    renews(w, "after a third of its lifetime", &|w| {
        w.jump(Duration::from_secs(30 * 3600));
        w.pass(15_000)
    })?;
    renew_without_servers(w)
}

/// Checks that even a large catalog is saved when the agent stops, and soon after a write to an
/// external node.
pub(super) fn save_catalog(w: &mut World, host: usize) -> Checked {
    let name = format!("far-{}", w.ms());
    let count = w.random.pick(&[1, 12]);
    let meta = Value::from_iter((0..16).map(|n| (format!("m{n}"), "x".repeat(500))));
    w.pass(2000)?;
    for port in 1..=count {
        let service = json!({"ID": port.to_string(), "Service": name, "Port": port, "Meta": meta});
        w.put(
            host,
            "catalog/register",
            json!({"Node": name, "Address": "192.0.2.1", "Service": service}),
        )?;
    }
    if w.random.percent(50) {
        w.terminate(host)?
    } else {
        w.pass(3000)?
    }
    w.power_off(host);
    w.set_isolated(host, true);
    w.bring_up(host)?;
    w.resolves(host, &format!("{name}.service"), &Vec::from_iter(1..=count))?;
    if w.scenario.has("invite") {
        return Ok(());
    }
    // The agent must also save a newly configured node ID, and no gossip key with
    // `disable_keyring_file`.
    let host = w.scenario.primary() - 1;
    let id = format!("00000000-0000-4000-8000-{:012}", w.ms());
    w.heal();
    w.terminate(host)?;
    w.set_data_file(host, "serf", None);
    w.set_settings(host, &json!({"node_id": id, "disable_keyring_file": true}));
    w.bring_up(host)?;
    w.pass(2000)?;
    ensure!(w.data_files(host, "serf").is_empty(), "a gossip key is on disk");
    w.reconfigure(host, json!({}))?;
    ensure_eq!(w.get(host, "agent/self")?["Config"]["NodeID"], id, "the node ID");
    // A changed node ID can cause lasting gossip traffic. Restart all hosts, so that this traffic
    // does not disturb the next test.
    w.pass(5000)?;
    w.outage(0);
    Ok(())
}

/// Checks that an agent without servers keeps serving a leaf certificate that is due for renewal,
/// but never an expired one.
pub(super) fn keep_leaf(w: &mut World, _: usize) -> Checked {
    let host = w.scenario.primary() - 1;
    let name = format!("s{}", w.ms());
    let path = format!("agent/connect/ca/leaf/{name}");
    let serial = |w: &mut World| Ok::<_, String>(w.get(host, &path)?["SerialNumber"].clone());
    let first = serial(w)?;
    w.reconfigure(host, json!({}))?;
    w.jump(Duration::from_secs(20 * 3600));
    w.pass(8000)?;
    w.serves(host)?;
    ensure!(serial(w)? == first, "it is replaced before it is due");
    (0..w.scenario.servers).for_each(|server| w.kill(server));
    w.jump(Duration::from_secs(20 * 3600));
    w.pass(8000)?;
    ensure!([serial(w)?, serial(w)?] == [first.clone(), first.clone()], "it is not kept");
    let is_named = |w: &mut World, is_due: bool| {
        let problems = w.get(host, "quorate/problems")?.to_string();
        ensure_eq!(problems.contains(&name), is_due, "{name} is among {problems}");
        Ok(())
    };
    w.within(3000, |w| is_named(w, true))?;
    if !w.scenario.has("tls") && w.random.percent(50) {
        w.jump(Duration::from_secs(32 * 3600));
        w.pass(3000)?;
        ensure!(serial(w).is_err(), "an expired certificate is given out");
    }
    (0..w.scenario.servers).for_each(|server| w.start(server));
    w.within(25_000, |w| {
        ensure!(serial(w)? != first, "it is not renewed");
        Ok(())
    })?;
    w.within(3000, |w| is_named(w, false))
}
