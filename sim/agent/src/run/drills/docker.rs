//! An agent follows a model of Docker's engine, as docs/registration.md says.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, sync::oneshot, time::sleep};

use super::{Checked, World, tools::response};
use crate::cluster::WEB_PORT;

const ENGINE_PORT: u16 = 2375;
const SHOP: &str = "shop-a.service";

#[derive(Default)]
struct Containers {
    /// The variables of each. Its published port is also its ID.
    running: BTreeMap<u16, Vec<&'static str>>,
    events: String,
}

#[derive(Clone, Default)]
struct Engine(Rc<RefCell<Containers>>);

impl Engine {
    /// Without variables, the container dies.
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
        let (all, id) = (&self.0.borrow().running, path.split('/').nth(2)?);
        if id == "json" {
            return Some(all.keys().map(|port| json!({"Id": port.to_string()})).collect());
        }
        Some(json!({
            "Id": id, "Name": format!("/c{id}"), "State": {"Status": "running"},
            "Config": {"Image": "image", "Env": all.get(&id.parse().ok()?)?},
            "NetworkSettings": {"Ports": {"80/tcp": [{"HostIp": "0.0.0.0", "HostPort": id}]}},
        }))
    }

    fn start(&self, w: &World, host: usize) -> Checked<oneshot::Sender<()>> {
        let engine = self.clone();
        self.take_events();
        w.serve((host, ENGINE_PORT), async move |path: String, mut stream| {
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

/// Containers come and go, also with lost events, and while the engine or the agent is down.
pub(super) fn follow(w: &mut World, host: usize) -> Checked {
    let (engine, shop) = (Engine::default(), ["SERVICE_NAME=shop-a", "SERVICE_ID=shop-a-1"]);
    engine.set(9001, &shop);
    let running = engine.start(w, host)?;
    w.reconfigure(host, settings(&["shop-*", "mail"]))?;
    w.within(2000, |w| w.resolves(host, SHOP, &[9001]))?;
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
    let _open = [9002, 9004].map(|port| w.serve((host, port), async |_, _| {}));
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
    engine.set(9002, &[]);
    let running = engine.start(w, host)?;
    w.within(4000, |w| w.resolves(host, SHOP, &[9005]))?;
    drop(running);
    w.within(7000, |w| w.resolves(host, SHOP, &[]))?;
    let _running = engine.start(w, host)?;
    w.within(4000, |w| w.resolves(host, SHOP, &[9005]))?;
    w.reconfigure(host, json!({}))?;
    w.set_data_file(host, "docker-services.json", None);
    w.resolves(host, SHOP, &[])
}
