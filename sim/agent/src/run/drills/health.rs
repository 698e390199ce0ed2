//! When health checks run, and what their results do.

use std::{cell::Cell, rc::Rc};

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use super::{Checked, World, data_dir::rests, tools::response};

const PORT: u16 = 8080;

fn has_status(w: &mut World, host: usize, id: &str, status: &str, output: &str) -> Checked {
    let check = &w.get(host, "agent/checks")?[id];
    let has_output = check["Output"].as_str().is_some_and(|text| text.contains(output));
    ensure!(check["Status"] == status && has_output, "not {status} with {output:?}: {check}");
    Ok(())
}

/// Checks that an HTTP check runs right after its registration and then once in each interval, and
/// obeys its success and failure thresholds.
pub(super) fn probe(w: &mut World, host: usize) -> Checked {
    let target = Rc::new((Cell::new(500), Cell::new(0)));
    let shared = Rc::clone(&target);
    let (code, requests) = &*target;
    let _server = w.serve(host, PORT, async move |_, mut stream| {
        shared.1.set(shared.1.get() + 1);
        drop(stream.write_all(&response(shared.0.get(), "")).await);
    })?;
    let passes = w.random.between(1, 3);
    let warns = w.random.between(1, 2);
    let fails = warns + w.random.between(0, 2);
    let mut check = json!({
        "HTTP": format!("http://127.0.0.1:{PORT}/"), "Interval": "1s",
        "SuccessBeforePassing": passes,
        "FailuresBeforeWarning": warns, "FailuresBeforeCritical": fails,
    });
    w.put(host, "agent/service/register", json!({"Name": "probed", "Check": check}))?;
    w.pass(100)?;
    ensure!(requests.get() > 0, "a new check does not run at once");
    w.pass(1000)?;
    let await_request = |w: &mut World| {
        let before = requests.get();
        let began = w.ms();
        while requests.get() == before {
            ensure!(w.ms() < began + 1100, "a check misses its interval");
            w.pass(10)?;
        }
        w.pass(100)
    };
    await_request(w)?;
    let mut status = "critical";
    let began = w.ms();
    let before = requests.get();
    for next in [200, 500, w.random.pick(&[200, 429]), 500] {
        code.set(next);
        for streak in 1..=w.random.between(1, 4) {
            await_request(w)?;
            status = match next {
                200 if streak >= passes => "passing",
                429 if streak >= passes => "warning",
                500 if streak >= fails => "critical",
                500 if streak >= warns && status != "critical" => "warning",
                _ => status,
            };
            has_status(w, host, "service:probed", status, "")?;
        }
    }
    ensure_eq!(requests.get() - before, (w.ms() - began + 500) / 1000, "the number of requests");
    w.deregister(host, "probed")?;
    // A check that starts as passing first runs at a random point of its interval, which gives the
    // service time to listen. With an interval of years, no request may come now.
    check["Status"] = json!("passing");
    check["Interval"] = json!("87600h");
    requests.set(0);
    w.put(host, "agent/service/register", json!({"Name": "probed", "Check": check}))?;
    w.pass(1500)?;
    ensure_eq!(requests.get(), 0, "requests for a removed or a new healthy service");
    w.deregister(host, "probed")?;
    check["Interval"] = json!("1s");
    w.put(host, "agent/service/register", json!({"Name": "probed", "Check": check}))?;
    w.within(1100, |_| if requests.get() > 0 { Ok(()) } else { Err("it never runs".into()) })?;
    w.pass(500)?;
    ensure_eq!(requests.get(), 1, "requests in the first interval");
    w.deregister(host, "probed")
}

/// Checks that an expired TTL check and its aliases say why they fail, and that the service is
/// deregistered after a minute.
pub(super) fn lapse(w: &mut World, host: usize) -> Checked {
    let other = w.neighbor(host);
    let node = w.machines[host].name.clone();
    let check = json!({"TTL": "2s", "DeregisterCriticalServiceAfter": "5s"});
    w.put(host, "agent/service/register", json!({"Name": "lapsing", "Check": check}))?;
    let checks = json!([
        {"CheckID": "of-service", "AliasNode": node, "AliasService": "lapsing"},
        {"CheckID": "of-node", "AliasNode": node},
        {"CheckID": "of-nobody", "AliasNode": "nobody", "Status": "passing"},
    ]);
    let near = json!({"Name": "near", "Check": {"AliasService": "lapsing"}});
    w.put(host, "agent/service/register", near)?;
    w.put(other, "agent/service/register", json!({"Name": "alias", "Checks": checks}))?;
    w.pass(2500)?;
    has_status(w, host, "service:lapsing", "critical", "TTL expired")?;
    w.put(host, "agent/check/pass/service:lapsing?note=fine", Value::Null)?;
    w.pass(1000)?;
    has_status(w, other, "of-service", "passing", "")?;
    has_status(w, host, "service:near", "passing", "")?;
    has_status(w, other, "of-nobody", "critical", "no node")?;
    w.pass(6000)?;
    let output = &w.get(host, "agent/checks")?["service:lapsing"]["Output"];
    ensure_eq!(*output, "TTL expired after 2s; last output: fine", "the output");
    has_status(w, other, "of-service", "critical", "last output: fine")?;
    has_status(w, other, "of-node", "passing", "")?;
    has_status(w, host, "service:near", "critical", "last output: fine")?;
    w.deregister(host, "near")?;
    let files = ["catalog", "history", "services.json", "certificates.pem", "cluster"];
    rests(w, host, 53_000, &files.map(|name| (name, 2)))?;
    has_status(w, host, "service:lapsing", "critical", "")?;
    w.within(3000, |w| has_status(w, other, "of-service", "critical", "no service"))?;
    w.kill(host);
    w.within(3000, |w| has_status(w, other, "of-node", "critical", "has failed"))?;
    w.deregister(other, "alias")?;
    w.bring_up(host)?;
    lapse_across_restart(w, host)?;
    outdate_results(w, host)
}

/// Checks that an agent restart neither expires a TTL check early nor resets its timer.
fn lapse_across_restart(w: &mut World, host: usize) -> Checked {
    let check = json!({"TTL": "20s", "Status": "passing"});
    w.put(host, "agent/service/register", json!({"Name": "silent", "Check": check}))?;
    let end = w.ms() + 20_500;
    w.pass(8000)?;
    w.terminate(host)?;
    w.bring_up(host)?;
    has_status(w, host, "service:silent", "passing", "")?;
    w.pass(end.saturating_sub(w.ms()))?;
    has_status(w, host, "service:silent", "critical", "TTL expired")?;
    w.deregister(host, "silent")
}

/// Checks that the results of checks outlast a quick restart after a crash, but no long downtime.
/// The service hangs, so no new result hides the restored one.
fn outdate_results(w: &mut World, host: usize) -> Checked {
    let hangs = Rc::new(Cell::new(false));
    let shared = Rc::clone(&hangs);
    let _server = w.serve(host, PORT, async move |_, mut stream| {
        if shared.get() {
            std::future::pending::<()>().await;
        }
        drop(stream.write_all(&response(200, "")).await);
    })?;
    let url = format!("http://127.0.0.1:{PORT}/");
    let checks = json!([
        {"CheckID": "probed", "HTTP": url, "Interval": "60s", "Timeout": "50s"},
        {"CheckID": "beating", "TTL": "12s", "Status": "passing"},
    ]);
    w.put(host, "agent/service/register", json!({"Name": "hanging", "Checks": checks}))?;
    // Run for longer than the TTL without a change, so that the saved results are old.
    for _ in 0..3 {
        w.pass(6000)?;
        w.put(host, "agent/check/pass/beating", Value::Null)?;
    }
    hangs.set(true);
    for (downtime, status) in [(2000, "passing"), (15_000, "critical")] {
        w.kill(host);
        w.pass(downtime)?;
        w.bring_up(host)?;
        has_status(w, host, "probed", status, "")?;
        has_status(w, host, "beating", status, "")?;
    }
    w.deregister(host, "hanging")
}
