//! `init`, `invite` and `join`. When `join` fails, the operator does what its error says.

use std::{path::Path, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::{
    Operator, PATIENCE, SHORT_PATIENCE,
    audit::EXPIRY_MARGIN,
    is_known,
    machines::{HOST_TOKEN, MANAGEMENT_TOKEN, RETRY_INTERVAL, SETTINGS},
    model::{ALLOWED_SERVICES, Defect, HostModel, Invitation, Status, Terms},
};
use crate::{
    cluster::{DB_PORT, INVITATION_FILE, MANAGEMENT, UPSTREAM_PORT, WEB_PORT},
    lock,
    process::VPN_FILE,
};

/// Each server keeps this many scheduled snapshots.
pub(super) const RETAINED: usize = 3;
/// The model follows this many of the latest invitations.
const MAX_INVITATIONS: usize = 10;
const HOUR: Duration = Duration::from_secs(3600);
const ADDRESS_OUTAGE: Duration = Duration::from_secs(5);
const TOKEN_PREFIX: &str = "qrt1_";
/// Flags that `invite` refuses, and why.
const WRONG_TERMS: [(&str, &str); 6] = [
    ("-server -uses=unlimited", "needs a number of uses"),
    ("-uses=0", "at least one use"),
    ("-ttl=999ms", "from 1s to 8760h"),
    ("-ttl=8761h", "from 1s to 8760h"),
    ("-service=a*", "letters, digits"),
    ("-revoke=000000000000", "no invitation has this ID"),
];
/// The reason that failure messages give for the revocation of a pruned host's token.
const PRUNED: &str = "force-leave -prune has removed its host";

/// The text of an error without the name of this host and the addresses of servers.
fn generalize(text: &str, name: &str) -> String {
    let words = text.split_whitespace().map(|word| match word {
        _ if word.starts_with("10.0.") => "ADDRESS",
        _ if word == name => "NODE",
        _ => word,
    });
    words.collect::<Vec<_>>().join(" ")
}

/// The token of a client's invitation, changed to ask for the role of a server.
fn as_server(token: &str) -> String {
    let mut bytes = URL_SAFE_NO_PAD.decode(&token[TOKEN_PREFIX.len()..]).expect("an invitation");
    bytes.truncate(bytes.len() - 4);
    bytes[0] = 1;
    let checksum = Sha256::digest(&bytes);
    format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode([&bytes, &checksum[..4]].concat()))
}

impl Operator {
    /// Picks a live server on which to run `line`. Returns it and the command, with the operator's
    /// own `-token` added if that server has no valid management token.
    pub(super) fn console(&mut self, line: &str) -> Option<(usize, String)> {
        let servers = Some(self.model.live_voters()).filter(|servers| !servers.is_empty())?;
        let server = self.world.random.pick(&servers);
        let management = self.model.hosts[&server].management.as_ref();
        if management.is_some_and(|secret| self.model.state.grants.contains_key(secret)) {
            return Some((server, line.into()));
        }
        // `-token` must precede the operands. Insert it before the first flag or path, because
        // every other operand already follows a flag.
        let mut words: Vec<_> = line.split(' ').map(String::from).collect();
        let at = words.iter().position(|word| word.starts_with('-') || word.contains('/'));
        words.insert(at.unwrap_or(words.len()), format!("-token={MANAGEMENT}"));
        Some((server, words.join(" ")))
    }

    /// Runs a command of the manual on a server. Returns its output.
    pub(super) fn administer(&mut self, line: &str) -> Option<String> {
        let (server, line) = self.console(line)?;
        self.insist(server, &line)
    }

    /// Removes the stopped host `name` with `force-leave -prune`.
    pub(super) fn prune(&mut self, name: &str) -> Option<()> {
        let (server, line) = self.console(&format!("force-leave -prune {name}"))?;
        self.insist_or(server, &line, &["No node found"])?;
        self.model.remove(name, PRUNED);
        self.expect_no_vote(name)
    }

    /// A host that is not set up yet.
    fn new_host(&mut self, name: String, terms: Terms) -> HostModel {
        self.installations += 1;
        let (port, agent_ca) = (WEB_PORT + self.installations, self.model.agent_ca);
        HostModel { name, terms, port, agent_ca, is_connected: true, ..HostModel::default() }
    }

    /// The host name of a machine, unless another host has that node name.
    pub(super) fn free_name(&self, machine: usize) -> String {
        let name = self.world.machines[machine].name.clone();
        match self.model.hosts.values().any(|host| host.name == name) {
            true => format!("h{}", self.installations),
            false => name,
        }
    }

    /// Takes a host into the model that `init` or `join` has set up, and starts it.
    fn admit(&mut self, machine: usize, mut host: HostModel) {
        host.token = self.read(machine, HOST_TOKEN).unwrap_or_default();
        host.management = self.read(machine, MANAGEMENT_TOKEN);
        (host.status, host.is_adrift, host.is_renamed) = (Status::Enrolled, false, false);
        host.known_servers.clear();
        self.edit_settings(machine, |text| {
            text.replace("retain = 24", &format!("retain = {RETAINED}"))
        });
        self.model.hosts.remove(&machine);
        self.model.enroll(&host);
        self.model.hosts.insert(machine, host);
        self.start(machine);
    }

    /// Creates the cluster on an empty machine.
    pub(super) fn init(&mut self, machine: usize, flags: &str) -> Option<()> {
        let name = self.free_name(machine);
        let line = format!("init -node={name} {flags}");
        self.insist(machine, &line)?;
        // Run `init` again, because the manual says that repeating it is safe.
        self.insist(machine, &line)?;
        self.model.voters = [name.clone()].into();
        let host = self.new_host(name, Terms { is_server: true, ..Terms::default() });
        self.admit(machine, HostModel { is_founder: true, ..host });
        Some(())
    }

    /// Creates an invitation.
    pub(super) fn invite(&mut self, terms: Terms, uses: u64, ttl: Duration) -> Option<Invitation> {
        let uses_left = (!terms.is_ephemeral).then_some(uses);
        let mut line = format!("invite -server={} -ttl={ttl:?}", terms.is_server);
        line += &uses_left.map_or(" -uses=unlimited".into(), |uses| format!(" -uses={uses}"));
        if terms.is_limited {
            line.extend(ALLOWED_SERVICES.map(|service| format!(" -service={service}")));
        }
        let printed = self.administer(&line)?;
        let words: Vec<_> = printed.split_whitespace().map(String::from).collect();
        let token = words.iter().find(|word| word.starts_with(TOKEN_PREFIX)).cloned();
        self.check("procedure", token.is_some(), || format!("invite prints no token: {printed}"))?;
        let (id, expires) = (words.get(1)?.clone(), self.world.machines[0].now() + ttl);
        let new =
            Invitation { id, token: token?, printed, terms, uses_left, expires, is_revoked: false };
        let all = &mut self.model.invitations;
        all.drain(..all.len().saturating_sub(MAX_INVITATIONS - 1));
        all.push(new.clone());
        Some(new)
    }

    pub(super) fn revoke_invitation(&mut self, id: &str) -> Option<()> {
        self.administer(&format!("invite -revoke={id}"))?;
        let all = self.model.invitations.iter_mut();
        all.filter(|invitation| invitation.id == id).for_each(|found| found.is_revoked = true);
        Some(())
    }

    /// The newest invitation if it still fits, or else a new one. An older one may have neither the
    /// address of a live server nor today's CA.
    fn invitation_for(&mut self, terms: Terms) -> Option<Invitation> {
        let soon = self.world.machines[0].now() + 4 * PATIENCE;
        let newest = self.model.invitations.last().filter(|_| self.may_reuse_invitation);
        let open = newest.filter(|found| found.terms == terms && found.status(soon) == "open");
        if let Some(open) = open {
            return Some(open.clone());
        }
        let (uses, hours) = (self.world.random.between(1, 2), self.world.random.pick(&[1, 1, 100]));
        self.may_reuse_invitation = true;
        self.invite(terms, uses, HOUR * hours)
    }

    /// The argument of `join`, in the form that the step `paste` has chosen.
    fn pass(&mut self, machine: usize, invitation: &Invitation) -> String {
        let token = &invitation.token;
        let text = match self.paste {
            0 => return token.clone(),
            1 => format!("\"{}\n  {}\"\r\n", &token[..40], &token[40..]),
            2 => invitation.printed.clone(),
            3 => format!("sudo quorate join {token}\n"),
            4 => format!("> `{token}`\n"),
            _ => format!("{token}\n\nGr\u{fc}\u{df}e\n"),
        };
        let latin1: Vec<_> = text.chars().map(|c| c as u8).collect();
        self.write(machine, INVITATION_FILE, latin1);
        format!("@{INVITATION_FILE}")
    }

    /// Runs `join` for a host until it succeeds. Returns false after a known failure.
    pub(super) fn join(&mut self, machine: usize, mut host: HostModel) -> Option<bool> {
        // For a host that the cluster knows, the operator leaves `-service` out half of the time.
        let is_plain = self.model.kept_limit(&host).is_some() && self.writes.is_multiple_of(2);
        let terms = Terms { is_limited: host.terms.is_limited && !is_plain, ..host.terms };
        // Allow two uses, because `join -rotate` takes a second one if it is repeated after its
        // last write.
        let (invitation, flag) = match self.rotates {
            true => (self.invite(terms, 2, HOUR).and(self.model.invitations.pop())?, "-rotate"),
            false => (self.invitation_for(terms)?, ""),
        };
        let began = self.world.now();
        let output = loop {
            let line =
                format!("join {flag} -node={} {}", host.name, self.pass(machine, &invitation));
            let output = self.run(machine, &line)?;
            if output.is_success {
                break output.text;
            }
            let error = generalize(&output.text, &host.name);
            let message = format!("{}: {error}", self.model.describe(&host));
            let patience = if is_known("join", &message) { SHORT_PATIENCE } else { PATIENCE };
            if self.world.now() >= began + patience {
                return self.check("join", false, || message);
            } else if !self.follow_error(machine, &mut host, &error)? {
                return Some(false);
            }
        };
        let token = self.read(machine, HOST_TOKEN).unwrap_or_default();
        let is_copy = host.is_copy() && token == host.token;
        let why = || format!("{}: join succeeds on a copy of another host", host.name);
        if !self.check("join", !is_copy, why)? {
            return Some(false);
        }
        // `join` uses up no invitation if the cluster knows the host.
        if !self.model.knows(&host) || token != host.token {
            let used = self.model.invitations.iter_mut().filter(|i| i.id == invitation.id);
            used.for_each(|used| used.uses_left = used.uses_left.map(|uses| uses - 1));
        }
        let has_moved = output.contains("change advertise_addr");
        if has_moved {
            self.set_address(machine, "advertise_addr");
        }
        if has_moved || output.contains("Restart") {
            self.stop(machine)?;
        }
        host.terms.is_limited = terms.is_limited || self.model.kept_limit(&host) == Some(true);
        self.admit(machine, host);
        self.register_services(machine).map(|()| true)
    }

    /// Does what an error of `join` says, or waits. Returns false if the operator cannot.
    fn follow_error(&mut self, machine: usize, host: &mut HostModel, error: &str) -> Option<bool> {
        let name = host.name.clone();
        if error.contains("mistyped") && self.paste > 0 {
            let how =
                if self.paste == 1 { "in quotes and two lines" } else { "with text around it" };
            self.check("join", false, || format!("an invitation {how} is refused: {error}"))?;
            self.paste = 0;
        } else if error.contains("To begin anew") && !host.is_enrolled() {
            self.wipe(machine);
            let name =
                if self.model.holder(&name).is_some() { self.free_name(machine) } else { name };
            *host = self.new_host(name, host.terms);
        } else if error.contains("change bind_addr") {
            self.set_address(machine, "bind_addr");
            self.stop(machine)?;
        } else if error.contains("force-leave -evict") {
            self.stop(machine)?;
            self.prune(&name)?;
        } else if error.contains("stop the agents with that name") {
            let is_taken = self.model.has_namesake(host);
            self.check("join", is_taken, || format!("{name} has no namesake, but: {error}"))?;
            if !self.model.can_spare(machine) {
                return Some(false);
            }
            self.stop(machine)?;
            // Wait, because gossip counts a gracefully stopped agent as alive for a moment.
            self.world.wait(2 * RETRY_INTERVAL)?;
        } else {
            self.world.wait(RETRY_INTERVAL)?;
        }
        Some(true)
    }

    /// Registers `web`, and in the mesh also `db` if no other host has it.
    pub(super) fn register_services(&mut self, machine: usize) -> Option<()> {
        if !self.host(machine).services.is_empty() {
            return Some(());
        }
        let has_db = |host: &HostModel| host.is_enrolled() && host.services.contains("db");
        let is_db = self.has_mesh && self.model.machines(has_db).is_empty();
        let mut all = vec![json!({"name": "web", "port": self.host(machine).port})];
        if is_db {
            all.push(json!({"name": "db", "port": DB_PORT, "connect": {"sidecar_service": {}}}));
        } else if self.has_mesh {
            let upstream = json!({"destination_name": "db", "local_bind_port": UPSTREAM_PORT});
            all[0]["connect"] = json!({"sidecar_service": {"proxy": {"upstreams": [upstream]}}});
        }
        self.write(machine, "/etc/services.json", json!({"services": all}).to_string());
        let registration = (machine, "services register /etc/services.json");
        let end = self.world.now() + PATIENCE;
        // Give up silently if the registration keeps failing, because the next audit reports the
        // cause.
        while !self.run(registration.0, registration.1)?.is_success
            && self.world.now() < end
            && self.exit_message(machine).is_none()
        {
            self.world.wait(RETRY_INTERVAL / 4)?;
        }
        self.host(machine).services.extend(["web"].into_iter().chain(is_db.then_some("db")));
        self.start(machine);
        Some(())
    }

    /// Wipes a machine unless it has an enrolled host. Returns whether the machine is free.
    pub(super) fn vacate(&mut self, machine: usize) -> bool {
        let is_free = self.model.hosts.get(&machine).is_none_or(|host| !host.is_enrolled());
        if is_free && self.model.hosts.contains_key(&machine) {
            self.wipe(machine);
        }
        is_free
    }

    /// Sets a new host up, unless the machine has one.
    pub(super) fn add(&mut self, machine: usize, name: Option<String>, terms: Terms) -> Option<()> {
        if self.vacate(machine) {
            let host = self.new_host(name.unwrap_or_else(|| self.free_name(machine)), terms);
            if !self.join(machine, host)? {
                self.wipe(machine);
            }
        }
        Some(())
    }

    /// The manual's repair: `join` with a new invitation. Returns false after a known failure.
    pub(super) fn repeat_join(&mut self, machine: usize) -> Option<bool> {
        let mut host = self.host(machine).clone();
        let condition = match (host.status, self.model.defect(&host)) {
            (Status::LockedOut, _) => Some("a host that was locked out".into()),
            (Status::Lost, _) => Some("a server from before the loss of all servers".into()),
            (_, Some(defect @ (Defect::Adrift | Defect::ForeignToken))) => Some(defect.to_string()),
            _ => None,
        };
        host.repair = condition.map(|condition| format!("after join on {condition}"));
        self.join(machine, host)
    }

    /// Runs `join` with a wrong invitation or node name. Checks that the error names the mistake,
    /// and that no files are left behind.
    pub(super) fn misjoin(&mut self, machine: usize, mistake: i64) -> Option<()> {
        if !self.vacate(machine) {
            return Some(());
        }
        let (client, now) = (Terms::default(), self.world.machines[0].now());
        let is_fresh = |found: &&Invitation| found.status(now) == "used";
        let used =
            self.model.invitations.last().filter(is_fresh).filter(|_| self.may_reuse_invitation);
        let (used, mut name) = (used.cloned(), self.free_name(machine));
        let ttl = if mistake == 1 { Duration::from_secs(1) } else { HOUR };
        let Invitation { id, mut token, .. } = self.invite(client, 1, ttl)?;
        let named = |is_up: bool| {
            let fits = |h: &HostModel| if is_up { self.model.works(h) } else { h.terms.is_server };
            let all = self.model.machines(|h| fits(h) && h.is_up() == is_up && self.model.knows(h));
            all.last().map(|machine| self.model.hosts[machine].name.clone())
        };
        let reason = match (mistake, used, named(mistake == 4)) {
            (0, Some(used), _) => {
                token = used.token;
                "is used up"
            }
            (1, ..) => self.world.wait(ttl + EXPIRY_MARGIN / 2).map(|()| "expired at")?,
            (2, ..) => self.revoke_invitation(&id).map(|()| "was revoked")?,
            (3, ..) => {
                token = as_server(&token);
                "only for clients"
            }
            (4 | 5, _, Some(taken)) => {
                name = taken;
                if mistake == 4 {
                    "belongs to a live member"
                } else {
                    "choose another one with -node"
                }
            }
            (6, ..) => {
                name = format!("h{}", self.installations);
                self.enroll_phantom(&name).map(|()| "a host that has just enrolled")?
            }
            _ => {
                token.pop();
                "mistyped or incomplete"
            }
        };
        self.interruption = None;
        self.expect_refusal(machine, &format!("join -node={name} {token}"), reason)?;
        let files = [SETTINGS, HOST_TOKEN, MANAGEMENT_TOKEN];
        let left = files.into_iter().find(|file| self.read(machine, file).is_some());
        self.check("refusal", left.is_none(), || format!("a refused join leaves {left:?}"))?;
        if mistake == 6 {
            self.prune(&name)?;
            // The pruned host looks as if its `join` had stopped before the last file. Repeating
            // `join` must work, although the token on its disk is revoked.
            self.enroll_phantom(&name)?;
            self.wipe(self.world.scenario.members());
            self.prune(&name)?;
        }
        let (flags, reason) = self.world.random.pick(&WRONG_TERMS);
        let (server, line) = self.console(&format!("invite {flags}"))?;
        self.expect_refusal(server, &line, reason)
    }

    /// Enrolls a host whose agent never starts.
    fn enroll_phantom(&mut self, name: &str) -> Option<()> {
        let (foreign, terms) = (self.world.scenario.members(), Terms::default());
        let token = self.invite(terms, 1, HOUR)?.token;
        self.insist(foreign, &format!("join -node={name} {token}"))?;
        self.model.invitations.last_mut()?.uses_left = Some(0);
        let host = self.new_host(name.into(), terms);
        self.model.enroll(&HostModel { token: self.read(foreign, HOST_TOKEN)?, ..host });
        self.disk(foreign).uninstall(Path::new(SETTINGS));
        Some(())
    }

    /// A machine gets a second private address, from a VPN. A client is then left with only that
    /// for a while, and may boot meanwhile.
    pub(super) fn add_vpn(&mut self, machine: usize) -> Option<()> {
        self.write(machine, VPN_FILE, "");
        if self.working_host(machine).is_none_or(|host| host.terms.is_server) {
            return Some(());
        }
        let address = lock(&self.world.network).links[machine].address.take();
        if self.world.random.percent(50) {
            self.kill(machine);
            self.start(machine);
        }
        self.world.wait(ADDRESS_OUTAGE)?;
        lock(&self.world.network).links[machine].address = address;
        Some(())
    }
}
