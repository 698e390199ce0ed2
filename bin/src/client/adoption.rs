//! The requests of `adopt`, and what it and `hosts` show of an adoption. The module `setup` writes
//! the files.

use std::{collections::BTreeSet, net::SocketAddr};

use serde_json::Value;
use store::manage::ops::{Adoption, Phase, PoolMember};
use tokio::time::sleep;

use super::{
    enforcement,
    error::{CommandResult, Context as _, refuse},
    http::{Client, HttpError},
    members::Member,
};
use crate::{
    cli::{confirm, parse::Parsed},
    output::{print, say},
    text::printable,
};

const PATH: &str = "/v1/quorate/adoption";
/// Maximum number of names in a list. `hosts` has a row for each member.
const MAX_NAMED: usize = 20;

/// The cluster as the agent of this host sees it.
pub(crate) struct Survey {
    pub(crate) adoption: Option<Adoption>,
    pub(crate) node: String,
    pub(crate) node_id: String,
    pub(crate) datacenter: String,
    pub(crate) domain: String,
    pub(crate) is_server: bool,
    pub(crate) has_acls: bool,
    pub(super) is_federated: bool,
    /// Whether the token has hidden members.
    pub(crate) is_filtered: bool,
    has_key: bool,
    members: Vec<Member>,
}

fn is_server(member: &Member) -> bool {
    member.tag("role") == "consul"
}

fn list(names: &BTreeSet<String>) -> String {
    let named = Vec::from_iter(names.iter().take(MAX_NAMED).map(String::as_str));
    let text = printable(&named.join(", "), &[]).to_string();
    match names.len() - named.len() {
        0 => text,
        more => format!("{text} and {more} more"),
    }
}

fn pool_members(members: &[Member]) -> Vec<PoolMember> {
    let convert = |m: &Member| PoolMember {
        name: m.name.to_ascii_lowercase(),
        id: m.tag("id").to_owned(),
        is_present_server: is_server(m) && m.status() != "left",
    };
    members.iter().map(convert).collect()
}

pub(crate) async fn read(client: &Client) -> Result<Option<Adoption>, HttpError> {
    client.get(PATH).await
}

pub(crate) async fn begin(client: &Client, fingerprint: &str) -> Result<(), HttpError> {
    client.put(&format!("{PATH}/begin/{fingerprint}"), "").await.map(drop)
}

pub(crate) async fn abort(client: &Client) -> Result<(), HttpError> {
    client.put(&format!("{PATH}/abort"), "").await.map(drop)
}

impl Survey {
    pub(crate) async fn take(client: &Client) -> Result<Self, HttpError> {
        let own: Value = client.get("/v1/agent/self").await?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let members = client.get("/v1/agent/members").await?;
        let is_filtered = client.is_filtered();
        let datacenters: Vec<String> = client.get("/v1/catalog/datacenters").await?;
        let has_acls = match client.get::<Value>("/v1/acl/replication").await {
            Err(HttpError::Status { code: 401, .. }) => false,
            answer => answer.map(|_| true)?,
        };
        Ok(Self {
            adoption: read(client).await?,
            node: text(&own["Config"]["NodeName"]),
            node_id: text(&own["Config"]["NodeID"]),
            datacenter: text(&own["Config"]["Datacenter"]),
            domain: text(&own["DebugConfig"]["DNSDomain"]).trim_end_matches('.').to_owned(),
            is_server: own["Config"]["Server"] == true,
            has_acls,
            is_federated: datacenters.len() > 1,
            is_filtered,
            has_key: own["Stats"]["serf_lan"]["encrypted"] == "true",
            members,
        })
    }

    /// The server ports of the live servers, that of this host first.
    pub(crate) fn servers(&self) -> Vec<String> {
        let mut live =
            Vec::from_iter(self.members.iter().filter(|m| is_server(m) && m.status() == "alive"));
        live.sort_by_key(|m| m.name != self.node);
        let port =
            |m: &&Member| Some(SocketAddr::new(m.addr.parse().ok()?, m.tag("port").parse().ok()?));
        live.iter().filter_map(port).map(|addr| addr.to_string()).collect()
    }

    /// The names of the other servers that have not joined. Empty if there is none.
    pub(crate) fn other_servers(&self) -> String {
        let adoption = self.adoption.clone().unwrap_or_default();
        let mut names = adoption.missing_servers(&pool_members(&self.members));
        names.remove(&self.node.to_ascii_lowercase());
        list(&names)
    }

    /// Whether a live server other than this one has joined the first phase.
    pub(crate) fn has_joined_peer(&self) -> bool {
        let joined = self.adoption.iter().flat_map(|adoption| &adoption.joined);
        let is_alive =
            |id: &String| self.members.iter().any(|m| m.tag("id") == id && m.status() == "alive");
        joined.filter(|id| **id != self.node_id).any(is_alive)
    }

    /// The names of the members that are not running, as a line for a preview.
    pub(super) fn absentees(&self) -> String {
        let down = self.members.iter().filter(|m| m.status() != "alive");
        let down = BTreeSet::from_iter(down.map(|m| m.name.clone()));
        if down.is_empty() {
            return String::new();
        }
        format!("These hosts are not running, and must join, too: {}.\n", list(&down))
    }

    /// What an adoption will change.
    pub(crate) fn preview(&self) -> String {
        let servers = self.members.iter().filter(|m| is_server(m)).count();
        let clients = self.members.len() - servers;
        let gossip = if self.has_key { "gets a new key" } else { "gets encrypted" };
        let acls = match self.has_acls {
            true => "Tokens, policies and the default policy stay.",
            false => {
                "ACLs get turned on, and allow all requests until you run 'quorate acl default \
                 deny'.\n    Only snapshots and the list of prepared queries need a token before."
            }
        };
        let mut text = format!(
            "Adopting {} (servers: {servers}, clients: {clients}) changes this:\n  \
             - Each host needs one 'quorate join', which restarts its agent. Servers go first.\n  \
             - A new CA certifies the agents, also for HTTPS and gRPC without cert_file.\n  \
             - {acls}\n  \
             - Commands of root that name no token use the token of their host.\n  \
             - After the servers, only hosts that have joined can save snapshots.\n  \
             - When all hosts have joined, gossip {gossip}, and host policies are enforced.\n\
             Node IDs, keys, sessions, registrations and your settings stay.\n\
             Enforcement refuses hosts that have not joined, and under default deny also services \
             that a host's\ninvitation leaves out. It waits for both until you run 'quorate adopt \
             -finish'.\n",
            self.datacenter
        );
        text += &self.absentees();
        if self.is_federated {
            text += "The adoption ends only once all datacenters are adopted, and linked with \
                     'quorate invite -datacenter'.\nEach secondary one needs primary_datacenter \
                     for that. Before you add that setting,\ncopy its intentions and config \
                     entries to the primary, whose own replace them.\n";
        }
        text + "You can abort until the last server has joined.\n"
    }
}

/// The command that begins and finishes it.
const fn command(adoption: &Adoption) -> &'static str {
    if adoption.is_rekeying { "quorate rekey" } else { "quorate adopt" }
}

/// What the leader replaces in the last phase.
const fn last_secrets(adoption: &Adoption) -> &'static str {
    if adoption.is_rekeying { "the gossip key and the service CA" } else { "the gossip key" }
}

/// The phase of an unfinished adoption or rekeying, and who is missing.
pub(crate) fn progress(adoption: &Adoption, members: &[Member]) -> String {
    let command = command(adoption);
    let forgotten = adoption.forgotten_servers(&pool_members(members));
    let way_out = match forgotten.is_empty() {
        true => String::new(),
        false => format!(".\n'{command} -finish' goes on without {}", list(&forgotten)),
    };
    let (phase, missing, step) = match adoption.phase {
        Phase::Done => return String::new(),
        Phase::Servers => (
            "1 of 3: the servers join".to_owned(),
            adoption.missing_servers(&pool_members(members)),
            format!("'{command}' on a server that has joined prints their invitation{way_out}"),
        ),
        Phase::Clients => (
            "2 of 3: the clients join".to_owned(),
            adoption.missing.clone(),
            format!(
                "'quorate invite -uses=N' prints an invitation.\nIf the rest are off or gone for \
                 good, '{command} -finish' ends the wait"
            ),
        ),
        Phase::Closing => {
            let phase = format!("3 of 3: the leader replaces {}", last_secrets(adoption));
            (phase, BTreeSet::new(), String::new())
        }
    };
    let title = if adoption.is_rekeying { "Rekeying" } else { "Adoption" };
    let mut text = format!("{title}, phase {phase}.\n");
    if !missing.is_empty() {
        text += &format!("Missing: {}.\n{step}.\n", list(&missing));
    }
    if let Some(obstacle) = &adoption.obstacle {
        text += &format!("It waits: {}\n", printable(obstacle, &[]));
    }
    text
}

/// The record, if the command of `p` has begun it.
async fn read_begun(p: &Parsed, client: &Client) -> CommandResult<Adoption> {
    let wanted = Adoption { is_rekeying: p.spec.name == "rekey", ..Adoption::default() };
    match read(client).await.context("Error")? {
        Some(adoption) if adoption.is_rekeying == wanted.is_rekeying => Ok(adoption),
        _ => {
            let what = wanted.noun();
            let command = command(&wanted);
            refuse(format!("Error: no {what} has begun; run '{command}' on a server"))
        }
    }
}

/// `adopt -finish` and `rekey -finish`.
pub(super) async fn finish(p: &Parsed, client: &Client) -> CommandResult {
    let mut adoption = read_begun(p, client).await?;
    if adoption.phase == Phase::Clients {
        // A host may have joined a moment ago.
        sleep(Adoption::SETTLE_TIME).await;
        adoption = read_begun(p, client).await?;
    }
    let what = adoption.noun();
    match adoption.phase {
        Phase::Servers => return skip_servers(p, client, &adoption).await,
        Phase::Closing | Phase::Done => {
            return Ok(print(&format!("The {what} waits for no host.\n")));
        }
        Phase::Clients => {}
    }
    if !adoption.missing.is_empty() {
        let names = list(&adoption.missing);
        say(&format!("These hosts are locked out until you run 'quorate join' there: {names}.\n"));
    }
    if let Some(obstacle) = &adoption.obstacle {
        let obstacle = printable(obstacle, &[]);
        say(&format!("Whatever the {what} still waits for is cut off: {obstacle}\n"));
    }
    if !adoption.is_rekeying {
        say(&enforcement::preview(client).await?.0);
    }
    confirm::loss(p, &format!("End the {what}?"))?;
    client.put(&format!("{PATH}/finish"), "").await.context("Error")?;
    let secrets = last_secrets(&adoption);
    Ok(print(&format!("Host policies are enforced. The leader now replaces {secrets}.\n")))
}

/// `adopt -finish` in the first phase. It only gives up on servers that are no members any more.
async fn skip_servers(p: &Parsed, client: &Client, adoption: &Adoption) -> CommandResult {
    let members: Vec<Member> = client.get("/v1/agent/members").await.context("Error")?;
    let names = list(&adoption.forgotten_servers(&pool_members(&members)));
    if names.is_empty() {
        return refuse("Error: all servers must join first, or be removed; see 'quorate hosts'");
    }
    say(&format!("These servers will need an invitation from 'invite -server': {names}.\n"));
    confirm::loss(p, "Go on without them?")?;
    // In the next phase, the same request would lock out all clients.
    if read_begun(p, client).await?.phase != Phase::Servers {
        return Ok(print("All servers have joined meanwhile.\n"));
    }
    client.put(&format!("{PATH}/finish"), "").await.context("Error")?;
    Ok(print(&format!("The {} goes on without them.\n", adoption.noun())))
}
