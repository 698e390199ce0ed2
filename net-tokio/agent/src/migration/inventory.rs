//! Converts a snapshot of the running Consul, and lists what a migration would leave out.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_host::thread;
use serde_json::{Value, json};
use store::{
    archive::{Extras, Joined},
    consul::{self, NoteTopic, Origin, caveats::Caveat},
    state::migration::Fence,
};
use tokio::{sync::mpsc, time::Instant};

use super::{
    consul_api::{ConsulApi, Notes, RecordCache, next_part},
    error::{MigrationError, failed},
};

const MAX_NOTES: usize = 200;
/// Maximum number of parts of a snapshot that are queued in a channel.
pub(super) const MAX_QUEUED_PARTS: usize = 4;

/// Reports what a migration would leave out. Changes nothing.
pub async fn preview(consul: ConsulApi<'_>) -> Result<Value, MigrationError> {
    let (_, notes) = consul.logins(&mut RecordCache::new()).await?;
    let (parts, mut unpacked) = thread::channel(MAX_QUEUED_PARTS);
    let discarding = async { while unpacked.recv().await.is_some() {} };
    let (found, ()) = tokio::join!(read_snapshot(consul, None, parts, notes), discarding);
    Ok(found?.shown)
}

/// What [`read_snapshot`] has learned about Consul, besides the converted data.
pub(super) struct Inventory {
    pub(super) hosts: BTreeSet<String>,
    pub(super) has_tokens: bool,
    /// The kinds of data that the migration would lose, by their names for `-accept`.
    pub(super) losses: BTreeSet<&'static str>,
    pub(super) extras: Extras,
    /// The report that `migrate status` shows.
    pub(super) shown: Value,
}

/// Downloads a snapshot from Consul, converts it, and sends it to `parts`. `logins` has notes on
/// what the conversion of auth methods changes or omits, which are added to the report.
pub(super) async fn read_snapshot(
    consul: ConsulApi<'_>,
    fence: Option<Fence>,
    parts: mpsc::Sender<(Bytes, bool)>,
    logins: Notes,
) -> Result<Inventory, MigrationError> {
    let began = Instant::now();
    let (response, _connection) = consul.get("snapshot").await?;
    let (sender, received) = thread::channel(MAX_QUEUED_PARTS);
    let unpacking = thread::spawn_consumer(received, move |received| {
        let take = |part, is_last| thread::send(&parts, (part, is_last));
        let mut origin = None;
        consul::unpack_fenced(Joined::new(received), fence, take, |o| origin = Some(o))
            .map(|_| origin)
    });
    let mut body = response.into_body();
    while let Some(part) = next_part(&mut body).await {
        // A broken download is passed on, so that the unpacking fails with its error.
        let is_broken = part.is_err();
        if sender.send(part).await.is_err() || is_broken {
            break;
        }
    }
    drop(sender);
    let Some(Origin::Consul(mut report)) = unpacking.await.map_err(failed)?.map_err(failed)? else {
        return Err(failed(format!("{} is no agent of Consul", consul.bridge.url)));
    };
    let extras = consul.bridge.formats.external_nodes(&mut report);
    let mut hosts = consul.hosts().await?;
    // Add the snapshot's agents, because a restarted Consul agent may not know all members yet.
    hosts.extend(report.agents.drain(..).map(|name| name.to_lowercase()));
    // Drop the snapshot's warnings about auth methods and federation. Better ones come from
    // Consul's API: `logins`, and the list of datacenters below.
    let is_read_live =
        |topic: &NoteTopic| matches!(topic, NoteTopic::Login | NoteTopic::Federation);
    // The set sorts harmless notes last, so they are the first that `MAX_NOTES` cuts off.
    let mut notes = logins;
    notes.extend(report.notes_with_topics().filter(|(topic, _)| !is_read_live(topic)));
    if consul.read::<Vec<String>>("catalog/datacenters").await?.len() > 1 {
        notes.insert((NoteTopic::Federation, Caveat::Federation.to_string()));
    }
    let losses = BTreeSet::from_iter(notes.iter().filter_map(|(topic, _)| topic.loss()));
    let line = |(topic, note): &(NoteTopic, String)| match topic.loss() {
        Some(name) => format!("{note} [{name}]"),
        None => note.clone(),
    };
    let shown = json!({
        "Hosts": hosts, "Keys": report.keys, "Sessions": report.sessions,
        "Milliseconds": began.elapsed().as_millis(), "NoteCount": notes.len(),
        "Notes": Vec::from_iter(notes.iter().take(MAX_NOTES).map(line)), "Losses": losses,
    });
    let has_tokens = report.kinds.contains_key("token");
    Ok(Inventory { hosts, losses, has_tokens, extras, shown })
}
