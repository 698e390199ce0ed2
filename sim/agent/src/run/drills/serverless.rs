//! A month without servers: nothing that DNS depends on may expire, or need a server at a restart.

use std::time::Duration;

use serde_json::{Value, json};

use super::{Checked, World, access::create_token, enrolled::limit};
use crate::cluster::WEB_PORT;

const DAYS: u32 = 31;
const DAY: Duration = Duration::from_secs(24 * 3600);
/// Time in which a restarted agent is back in all answers, and a health check has run again.
const SPREAD_MS: u64 = 15_000;

/// Checks the answers of both `clients`. The second one may announce only `web`, and has a token
/// for `own`.
fn answers(w: &mut World, clients: [usize; 2]) -> Checked {
    let healthy = clients.into_iter().filter(|host| w.listening.contains_key(host));
    let due = Vec::from_iter(healthy.map(|host| WEB_PORT + host as u16));
    for at in clients {
        // Agents that have lost all servers may keep the servers' instances in their answers.
        let mut ports = w.resolve(at, "web.service")?;
        ports.retain(|port| *port >= WEB_PORT + clients[0] as u16);
        ensure_eq!(ports, due, "the clients' instances of web at n{}", at + 1);
        w.resolves(at, "own.service", &[3])?;
        w.resolves(at, "printing.service", &[631])?;
        let withheld = w.resolve(at, "solo.service").unwrap_or_default();
        ensure!(withheld.is_empty(), "n{} lists a service that its host may not announce", at + 1);
    }
    Ok(())
}

/// Lets the health check of `host` fail and pass again.
fn flap(w: &mut World, clients: [usize; 2], host: usize) -> Checked {
    for _ in 0..2 {
        w.toggle(host);
        w.within(SPREAD_MS, |w| answers(w, clients))?;
    }
    Ok(())
}

/// All servers are off while the clocks jump through a month. The clients restart alone and
/// together, move, and change their health.
pub(super) fn last_a_month(w: &mut World, _: usize) -> Checked {
    if !w.scenario.has("invite") || w.scenario.clients < 2 {
        return Ok(());
    }
    let limited = w.scenario.primary() - 1;
    let other = limited - 1;
    let clients = [other, limited];
    limit(w, limited, true)?;
    let [_, token] = create_token(w, 0, r#"service "own" { policy = "write" }"#)?;
    w.reconfigure(limited, json!({"services": [{"name": "own", "port": 3, "token": token}]}))?;
    let service = json!({"Service": "printing", "Port": 631});
    let external = json!({"Node": "printer", "Address": "10.0.0.99", "Service": service});
    w.put(0, "catalog/register", external)?;
    w.within(SPREAD_MS, |w| answers(w, clients))?;
    (0..w.scenario.servers).for_each(|server| w.power_off(server));
    for day in 1..=DAYS {
        spend(w, clients, day).map_err(|why| format!("on day {day}: {why}"))?;
    }
    w.put(other, "agent/service/register", json!({"Name": "late", "Port": 5}))?;
    w.within(SPREAD_MS, |w| w.resolves(limited, "late.service", &[5]))?;
    w.deregister(other, "late")?;
    (0..w.scenario.servers).for_each(|server| w.start(server));
    w.within(60_000, |w| w.put(limited, "kv/ready", Value::Null).map(drop))?;
    w.within(SPREAD_MS, |w| w.resolves(0, "own.service", &[3]))?;
    w.put(0, "catalog/deregister", json!({"Node": "printer"}))?;
    limit(w, limited, false)?;
    w.reconfigure(limited, json!({}))
}

fn spend(w: &mut World, clients: [usize; 2], day: u32) -> Checked {
    let [other, limited] = clients;
    w.jump(DAY);
    w.pass(2000)?;
    answers(w, clients)?;
    match day {
        5 => w.terminate(limited)?,
        10 => w.terminate(other)?,
        15 => {
            // Without its saved catalog, the agent must verify everything that a client tells it.
            w.power_off(other);
            w.set_data_file(other, "catalog", None);
        }
        20 => {
            w.power_off(limited);
            w.lease(limited, None);
        }
        DAYS => clients.into_iter().for_each(|host| w.power_off(host)),
        _ => return Ok(()),
    }
    clients.into_iter().try_for_each(|host| w.bring_up(host))?;
    w.within(SPREAD_MS, |w| answers(w, clients))?;
    flap(w, clients, if day == 10 { other } else { limited })
}
