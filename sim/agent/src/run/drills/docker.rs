//! Tests the registration of containers as services (docs/guides/registration.md), with a fake
//! Docker.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use quorate_host::net::TcpListener;
use serde_json::{Value, json};
use tokio::{
    io::AsyncWriteExt as _,
    sync::oneshot,
    time::{sleep, timeout},
};

use super::{Checked, World, data_dir::text, tools::response};
use crate::{cluster::WEB_PORT, lock};

const ENGINE_PORT: u16 = 2375;
const SHOP: &str = "shop-a.service";
const PASSING: &str = "SERVICE_CHECK_INITIAL_STATUS=passing";
/// Time within which the agent must probe the containers' ports after Docker has stopped.
const PATIENCE: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Containers {
    /// The environment variables of each running container, by its published port, which is also
    /// its ID.
    running: BTreeMap<u16, Vec<&'static str>>,
    /// The bind address of each port that is not published on `0.0.0.0`.
    addresses: BTreeMap<u16, String>,
    events: String,
}

#[derive(Clone, Default)]
struct Engine(Rc<RefCell<Containers>>);

impl Engine {
    /// Starts the container with this port, or stops it if `variables` is empty.
    fn set(&self, port: u16, variables: &[&'static str]) {
        let mut all = self.0.borrow_mut();
        all.running.insert(port, variables.into());
        all.running.retain(|_, variables| !variables.is_empty());
        let action = if variables.is_empty() { "die" } else { "start" };
        all.events +=
            &format!("{}\n", json!({"Action": action, "Actor": {"ID": port.to_string()}}));
    }

    fn take_events(&self) -> String {
        std::mem::take(&mut self.0.borrow_mut().events)
    }

    fn inspect(&self, path: &str) -> Option<Value> {
        let all = &self.0.borrow().running;
        let id = path.split('/').nth(2)?;
        if id == "json" {
            return Some(all.keys().map(|port| json!({"Id": port.to_string()})).collect());
        }
        let address = self.0.borrow().addresses.get(&id.parse().ok()?).cloned();
        let address = address.unwrap_or("0.0.0.0".into());
        Some(json!({
            "Id": id, "Name": format!("/c{id}"), "State": {"Status": "running"},
            "Config": {"Image": "image", "Env": all.get(&id.parse().ok()?)?},
            "NetworkSettings": {"Ports": {"80/tcp": [{"HostIp": address, "HostPort": id}]}},
        }))
    }

    fn start(&self, w: &World, host: usize) -> Checked<oneshot::Sender<()>> {
        let engine = self.clone();
        self.take_events();
        w.serve(host, ENGINE_PORT, async move |path: String, mut stream| {
            if !path.starts_with("/events") {
                let found = engine.inspect(&path).map(|body| response(200, &body.to_string()));
                return drop(stream.write_all(&found.unwrap_or(response(404, ""))).await);
            }
            let mut next = String::from("HTTP/1.1 200 OK\r\n\r\n");
            while stream.write_all(next.as_bytes()).await.is_ok() {
                sleep(Duration::from_millis(50)).await;
                next = engine.take_events();
            }
        })
    }
}

fn settings(allowed: &[&str]) -> Value {
    let address = format!("tcp://127.0.0.1:{ENGINE_PORT}");
    json!({"docker": {"address": address, "allowed_services": allowed}})
}

fn has_service(w: &mut World, host: usize, name: &str, is_due: bool) -> Checked {
    let all = w.get(host, "agent/services")?.to_string();
    ensure_eq!(all.contains(&format!("{name:?}")), is_due, "{name} is among {all}");
    Ok(())
}

/// Checks how the agent probes containers while Docker is down: a port counts as closed if it
/// refuses two connections, or was open and stops answering. Also checks that a saved script check
/// is dropped once scripts are disabled.
fn probe_ports(w: &mut World, host: usize) -> Checked {
    let [open, checked, late, unreachable, blocked, refusing] = [11, 12, 13, 14, 15, 16];
    let engine = Engine::default();
    let other = w.neighbor(host);
    let shop = "SERVICE_NAME=shop-a";
    (open..=refusing).for_each(|port| engine.set(port, &[shop]));
    engine.set(checked, &[shop, "SERVICE_CHECK_TTL=1h", PASSING]);
    // A simulated host cannot run scripts, so give the script check an interval of years.
    let script = ["SERVICE_CHECK_SCRIPT=true", "SERVICE_CHECK_INTERVAL=87600h"];
    engine.set(17, &[&script[..], &["SERVICE_NAME=scripted", PASSING]].concat());
    let far = w.leases[other].to_string();
    let addresses = [(unreachable, "192.0.2.9".into()), (blocked, far.clone()), (refusing, far)];
    engine.0.borrow_mut().addresses.extend(addresses);
    let running = engine.start(w, host)?;
    let mut all = json!({"docker": {"address": format!("tcp://127.0.0.1:{ENGINE_PORT}")}});
    let without_scripts = all.clone();
    all["docker"]["enable_script_checks"] = json!(true);
    all["enable_local_script_checks"] = json!(true);
    w.reconfigure(host, all)?;
    w.within(2000, |w| w.resolves(host, SHOP, &Vec::from_iter(open..=refusing)))?;
    has_service(w, host, "scripted", true)?;
    let _far = w.serve(other, blocked, async |_, _| {})?;
    let listener = w.machines[host].stack.listen(([0; 4], open).into());
    let listener = TcpListener::Simulated(listener.map_err(|e| e.to_string())?);
    drop(running);
    let first = async move { timeout(PATIENCE, listener.accept()).await.is_ok() };
    ensure_eq!(w.wait_for(first), Some(true), "it probes a port");
    let _near = w.serve(host, open, async |_, _| {})?;
    w.pass(300)?;
    let _late = w.serve(host, late, async |_, _| {})?;
    lock(&w.network).links[other].faults.blocked_port = Some(blocked);
    w.within(4000, |w| w.resolves(host, SHOP, &[open, checked, late, unreachable, blocked]))?;
    w.within(8000, |w| w.resolves(host, SHOP, &[open, checked, late, unreachable]))?;
    let saved = text(w, host, "docker-services.json")?;
    ensure!(!saved.contains("9005"), "a container that is gone stays in {saved}");
    w.pass(500)?;
    w.reconfigure(host, without_scripts)?;
    w.resolves(host, SHOP, &[open, checked, late, unreachable])?;
    has_service(w, host, "scripted", false)
}

/// Checks that the registered services track the running containers, even if Docker events are
/// lost, or if Docker or the agent is down for a while.
pub(super) fn follow(w: &mut World, host: usize) -> Checked {
    let engine = Engine::default();
    let shop = ["SERVICE_NAME=shop-a", "SERVICE_ID=shop-a-1"];
    engine.set(9001, &shop);
    let running = engine.start(w, host)?;
    w.reconfigure(host, settings(&["shop-*", "mail"]))?;
    w.within(2000, |w| w.resolves(host, SHOP, &[9001]))?;
    w.put(host, "agent/service/register", json!({"Name": "owner", "Port": 9006}))?;
    engine.set(9006, &["SERVICE_NAME=shop-b"]);
    engine.set(9002, &shop);
    engine.set(9003, &["SERVICE_NAME=forbidden"]);
    engine.set(9004, &["SERVICE_NAME=mail"]);
    engine.set(WEB_PORT + host as u16, &shop[..1]);
    w.pass(1000)?;
    w.resolves(host, SHOP, &[9001, 9002])?;
    w.resolves(host, "forbidden.service", &[])?;
    ensure_eq!(w.get(host, "agent/services")?["shop-a-1"]["Port"], 9001, "the holder of an ID");
    if w.random.percent(50) {
        w.deregister(host, "shop-a-1")?;
        w.within(31_000, |w| w.resolves(host, SHOP, &[9001, 9002]))?;
    }
    engine.set(9001, &[]);
    w.within(300, |w| w.resolves(host, SHOP, &[9002]))?;
    engine.set(9005, &shop[..1]);
    w.pass(1000)?;
    let lines = ["not registered: forbidden", "belongs to web", "docker connected"];
    ensure_eq!(lines.map(|line| w.logged(host, line)), [1; 3], "the log lines {lines:?}");
    let _open = [9002, 9004].map(|port| w.serve(host, port, async |_, _| {}));
    drop(running);
    w.pass(1500)?;
    w.resolves(host, SHOP, &[9002, 9005])?;
    w.within(6000, |w| w.resolves(host, SHOP, &[9002]))?;
    w.pass(2000)?;
    ensure!((1..=2).contains(&w.logged(host, "cannot ask docker")), "an outage is not logged once");
    w.resolves(host, "mail.service", &[9004])?;
    w.reconfigure(host, settings(&["shop-*"]))?;
    w.resolves(host, SHOP, &[9002])?;
    w.resolves(host, "mail.service", &[])?;
    has_service(w, host, "shop-b", false)?;
    engine.set(9002, &[]);
    let running = engine.start(w, host)?;
    w.within(4000, |w| w.resolves(host, SHOP, &[9005]))?;
    drop(running);
    w.within(7000, |w| w.resolves(host, SHOP, &[]))?;
    let running = engine.start(w, host)?;
    w.within(4000, |w| w.resolves(host, SHOP, &[9005]))?;
    w.deregister(host, "owner")?;
    drop(running);
    w.pass(50)?;
    probe_ports(w, host)?;
    w.reconfigure(host, json!({}))?;
    w.set_data_file(host, "docker-services.json", None);
    w.resolves(host, SHOP, &[])
}
