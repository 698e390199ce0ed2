//! Instances of the service `app` that come, change and go, in all ways of docs/guides/services.md.
//!
//! # Invariants
//!
//! - `ttl-check`: A TTL check passes for its TTL after a heartbeat, and no longer. Time bound:
//!   0.5 s.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::{FOREVER, User, lookups::listings};
use crate::{
    client::Client,
    instances::{Durability, Health, Instance, Listing, PROPAGATION, STATUS_SAVE_TIME},
    random::Random,
    scenario::Kind,
};

const FIRST_PORT: u16 = 10_000;
const PORTS_PER_HOST: u16 = 1000;
const SHORT_TTL: Duration = Duration::from_secs(2);

/// One instance, from its registration to its end. A method returns `None` if nobody knows what
/// has become of it, because a request has got no answer.
struct Deployment<'a> {
    user: &'a User,
    random: &'a mut Random,
    port: u16,
    listing: Listing,
    /// The status of the instance's TTL check. Maintenance mode overrides it in listings.
    status: Health,
    /// The port and host of a second instance, whose alias check mirrors this instance's health.
    alias: Option<(u16, usize)>,
}

impl User {
    /// When a check status that was acknowledged at `time` is on disk. The agent saves it in the
    /// background, which has no bound with a full or slow disk, or with a frozen agent.
    pub(super) fn status_saved_at(&self, time: Duration) -> Duration {
        if self.may_save_late() { Duration::MAX } else { time + STATUS_SAVE_TIME }
    }

    fn may_save_late(&self) -> bool {
        [Kind::Fill, Kind::SlowDisk, Kind::Freeze]
            .into_iter()
            .any(|kind| self.scenario.has_step(kind))
    }

    /// Deploys one instance of `app` after the other on this host. Concurrent calls need different
    /// values of `lane` (0 or 1), which give them separate ports.
    pub(super) async fn deploy(&self, lane: u16, mut random: Random) {
        let first = FIRST_PORT + self.host() as u16 * PORTS_PER_HOST;
        let mut abandoned = None;
        for port in (first + 2 * lane..first + PORTS_PER_HOST).step_by(4) {
            self.wait_for_agent(&mut random).await;
            let node = self.machine.name.clone();
            let health = Health::Passing;
            let listing = Listing { node, tag: String::new(), health };
            let user = self;
            let random = &mut random;
            Deployment { user, random, port, listing, status: health, alias: None }.run().await;
            // Deregister instances that a deployment has left behind, because they would fill the
            // small catalog of a scenario with the feature `packed`. Keep only the latest one whose
            // state is known, so that lookups still check it. An instance in an unknown state may
            // exist: on a full disk, even a failed registration takes effect.
            let is_listed = self.checks().instances.0.get(&port).map(|it| it.listing.is_some());
            let leftover = match is_listed {
                Some(true) => abandoned.replace(port),
                Some(false) => None,
                None => Some(port),
            };
            if let Some(port) = leftover {
                // Stop checking the instance, and also its alias, which has the next port.
                self.checks().instances.0.retain(|other, _| ![port, port + 1].contains(other));
                let line = format!("PUT /v1/agent/service/deregister/{port}");
                let _ = self.client.ask(&line, "").await;
            }
        }
    }
}

impl Deployment<'_> {
    async fn run(&mut self) -> Option<()> {
        match self.random.between(0, 9) {
            0 => return self.hold().await,
            1 => self.let_lapse().await?,
            2..=4 => {
                self.register(FOREVER).await?;
                self.add_alias().await?;
            }
            _ => self.register(FOREVER).await?,
        }
        for _ in 0..self.random.between(0, 4) {
            self.pause().await?;
            match self.random.between(0, 5) {
                0 => self.register(FOREVER).await?,
                1 => self.maintain().await?,
                2 => self.override_tag().await?,
                _ => self.report().await?,
            }
        }
        self.pause().await?;
        self.deregister().await
    }

    /// Waits between two changes of the instance, often until the earlier change has reached all
    /// agents. Returns `None` if the instance's state has become unknown meanwhile.
    async fn pause(&mut self) -> Option<()> {
        let longest = self.random.pick(&[300, 6000, 9000]);
        sleep(Duration::from_millis(self.random.between(longest / 2, longest))).await;
        self.user.wait_for_agent(self.random).await;
        self.user.checks().instances.0.contains_key(&self.port).then_some(())
    }

    /// Sends a request that changes the instance.
    async fn change(&self, client: &Client, line: &str, body: &Value) -> Option<()> {
        self.user.checks().instances.0.remove(&self.port);
        if let Some((port, _)) = self.alias {
            self.user.checks().instances.0.remove(&port);
        }
        let life = self.user.agent_started_at()?;
        client.ask(line, body.to_string()).await.ok()?;
        self.user.see(format!("{line} succeeds for app:{}", self.port));
        (self.user.agent_started_at() == Some(life)).then_some(())
    }

    /// Records how agents must list the instance after the change that was just acknowledged.
    fn note(&self, listing: Option<Listing>, adjust: impl FnOnce(&mut Instance)) {
        let mut instance = Instance::new("app", listing, self.user.host(), self.user.now());
        adjust(&mut instance);
        let mut checks = self.user.checks();
        if let Some((port, host)) = self.alias {
            let health = instance.listing.as_ref().map_or(Health::Critical, |own| own.health);
            let listing = Listing { node: format!("n{}", host + 1), tag: "alias".into(), health };
            let listing = Some(listing);
            let source = Some(instance.host);
            let mut alias = Instance { listing, host, source, ..instance.clone() };
            alias.is_immediate = false;
            // Expect nothing of the alias if the change was made through another agent (`source`).
            // The change then passes the instance's agent and the alias's agent before it reaches a
            // reader, which is one more hop than `Instance` can describe.
            if instance.source.is_none() {
                checks.instances.0.insert(port, alias);
            }
        }
        checks.instances.0.insert(self.port, instance);
    }

    /// Records that a new check status is not yet on disk when it is acknowledged.
    fn save_later(&self, instance: &mut Instance) {
        instance.durability = Durability::SavedAt(self.user.status_saved_at(instance.since));
    }

    fn definition(&mut self, ttl: &str) -> Value {
        self.listing.tag = format!("v{}", self.random.bits() % 1_000_000);
        // Sometimes add so much metadata that the record does not fit into a gossip datagram.
        let meta = (0..self.random.pick(&[0, 0, 0, 5])).map(|n| (format!("m{n}"), "x".repeat(400)));
        json!({
            "Meta": Value::from_iter(meta),
            "ID": self.port.to_string(), "Name": "app", "Port": self.port,
            "Tags": [self.listing.tag], "EnableTagOverride": true,
            "Check": {"TTL": ttl, "Status": name(self.status)},
        })
    }

    async fn register(&mut self, ttl: &str) -> Option<()> {
        let definition = self.definition(ttl);
        self.change(&self.user.client, "PUT /v1/agent/service/register", &definition).await?;
        self.note(Some(self.listing.clone()), |_| {});
        Some(())
    }

    async fn add_alias(&mut self) -> Option<()> {
        let client = self.user.some_agent(self.random);
        let port = self.port + 1;
        let mut check = json!({"AliasService": self.port.to_string()});
        if client.stack.host != self.user.host() {
            check["AliasNode"] = json!(self.listing.node);
        }
        let id = port.to_string();
        let tags = ["alias"];
        let service = json!({"ID": id, "Name": "app", "Port": port, "Tags": tags, "Check": check});
        // Use only a host that keeps its disk, because it would otherwise lose the alias.
        if self.user.scenario.keeps_disk(client.stack.host)
            && client.ask("PUT /v1/agent/service/register", service.to_string()).await.is_ok()
        {
            self.alias = Some((port, client.stack.host));
        }
        Some(())
    }

    async fn report(&mut self) -> Option<()> {
        self.status = self.random.pick(&[Health::Passing, Health::Warning, Health::Critical]);
        let line = format!("PUT /v1/agent/check/update/service:{}", self.port);
        self.change(&self.user.client, &line, &json!({"Status": name(self.status)})).await?;
        self.listing.health = self.status;
        self.note(Some(self.listing.clone()), |instance| self.save_later(instance));
        // Wait until the agent has saved the check status. After the next request, the simulator
        // expects the whole instance to survive a crash. But a request that changes nothing does
        // not make the agent write to disk.
        sleep(STATUS_SAVE_TIME).await;
        (!self.user.may_save_late()).then_some(())
    }

    async fn maintain(&mut self) -> Option<()> {
        for (is_on, health) in [(true, Health::Critical), (false, self.status)] {
            let line = format!("PUT /v1/agent/service/maintenance/{}?enable={is_on}", self.port);
            self.change(&self.user.client, &line, &Value::Null).await?;
            self.listing.health = health;
            self.note(Some(self.listing.clone()), |_| {});
            self.pause().await?;
        }
        Some(())
    }

    /// Checks that a TTL check passes until its TTL is over, also after a heartbeat, and no longer.
    async fn let_lapse(&mut self) -> Option<()> {
        let life = self.user.agent_started_at();
        let began = self.user.checks().monotonic();
        self.register(&format!("{SHORT_TTL:?}")).await?;
        self.user.checks().instances.0.remove(&self.port);
        sleep(SHORT_TTL / 2).await;
        let line = format!("PUT /v1/agent/check/pass/service:{}", self.port);
        let client = &self.user.client;
        self.change(client, &line, &Value::Null).await?;
        for (health, time) in
            [(Health::Passing, SHORT_TTL * 3 / 4), (Health::Critical, SHORT_TTL / 2)]
        {
            sleep(time).await;
            let all = listings(&client.ask("GET /v1/health/service/app", "").await.ok()?);
            let got = all.get(&self.port).map(|listings| listings[0].health);
            let is_same_agent = self.user.agent_started_at() == life;
            let mut checks = self.user.checks();
            if !is_same_agent || checks.has_clone || checks.monotonic() >= began + 2 * SHORT_TTL {
                return None;
            }
            if checks.maintenance.contains_key(&self.user.host()) {
                return None;
            }
            checks.check("ttl-check", got == Some(health), || {
                format!("app:{} is {got:?} instead of {health:?}", self.port)
            });
        }
        self.deregister().await.and(None)
    }

    /// Registers the instance with `?hold`, and expects it to end when the connection closes.
    async fn hold(&mut self) -> Option<()> {
        let definition = self.definition(FOREVER);
        let life = self.user.agent_started_at()?;
        let line = "PUT /v1/agent/service/register?hold";
        let connection = self.user.client.hold(line, definition.to_string()).await?;
        if self.user.agent_started_at() != Some(life) {
            return None;
        }
        self.note(Some(self.listing.clone()), |instance| {
            instance.durability = Durability::Held;
            instance.is_immediate = false;
        });
        self.pause().await?;
        drop(connection);
        self.note(None, |instance| instance.is_immediate = false);
        Some(())
    }

    /// Picks a random agent, and returns its client if the instance's latest change has certainly
    /// reached that agent.
    fn informed_agent(&mut self) -> Option<Client> {
        let client = self.user.some_agent(self.random);
        let checks = self.user.checks();
        checks.conditions.linked_since(client.stack.host, self.user.host())?;
        let is_known = checks.instances.0.get(&self.port)?.since + PROPAGATION <= checks.now();
        is_known.then_some(client)
    }

    /// Records a change that was made through the catalog API of host `source`, and waits until the
    /// agent that owns the instance must have applied it.
    async fn note_remote(&self, listing: Option<Listing>, source: usize) -> Option<()> {
        let began = self.user.now();
        self.note(listing, |instance| {
            instance.source = Some(source);
            instance.is_immediate = false;
            instance.durability = Durability::SavedAt(instance.since + 2 * PROPAGATION);
        });
        sleep(2 * PROPAGATION).await;
        let since = self.user.checks().conditions.linked_since(source, self.user.host());
        since.filter(|since| *since <= began).map(drop)
    }

    async fn override_tag(&mut self) -> Option<()> {
        let Some(client) = self.informed_agent() else { return Some(()) };
        self.listing.tag = format!("o{}", self.random.bits() % 1_000_000);
        let id = self.port.to_string();
        let tags = [&self.listing.tag];
        let service = json!({"ID": id, "Service": "app", "Tags": tags});
        let body = json!({"Node": self.listing.node, "SkipNodeUpdate": true, "Service": service});
        self.change(&client, "PUT /v1/catalog/register", &body).await?;
        self.note_remote(Some(self.listing.clone()), client.stack.host).await
    }

    async fn deregister(&mut self) -> Option<()> {
        if let Some(client) = self.informed_agent()
            && self.random.percent(40)
        {
            let body = json!({"Node": self.listing.node, "ServiceID": self.port.to_string()});
            self.change(&client, "PUT /v1/catalog/deregister", &body).await?;
            return self.note_remote(None, client.stack.host).await;
        }
        let line = format!("PUT /v1/agent/service/deregister/{}", self.port);
        self.change(&self.user.client, &line, &Value::Null).await?;
        self.note(None, |_| {});
        Some(())
    }
}

pub(super) const fn name(health: Health) -> &'static str {
    match health {
        Health::Passing => "passing",
        Health::Warning => "warning",
        Health::Critical => "critical",
    }
}
