//! `kv revert` where the journal has the old values: finds the mistake, and undoes it.

use std::{collections::BTreeSet, process::ExitCode};

use store::journal::{Action, Entry, KV, Page, Status, UndoReport, UndoStep, Version};

use crate::{
    cli::{confirm, parse::Parsed},
    client::{
        error::{CommandResult, Context as _, refuse},
        http::{Client, HttpError},
        import::{Import, write_all},
        journal::{
            entries,
            undo::{Undo, describe},
        },
        keys::Keys,
        lock,
        request::Parameters,
    },
    output,
    text::{self, printable},
};

/// The words with which [`write_all`] reports on reverted keys.
pub(super) const REVERTED: [&str; 3] = ["Reverted", "reverted", "revert"];

/// How far the journal has brought a `kv revert`.
pub(super) enum Progress {
    Finished(ExitCode),
    NeedsSnapshot(Missing),
}

/// The deleted keys of which the journal knows the names, but not the old values.
#[derive(Default)]
pub(super) struct Missing {
    pub(super) keys: BTreeSet<String>,
    /// Whether the journal has brought back the other keys, so that a snapshot must add only these.
    pub(super) is_rest: bool,
}

const NO_PROGRESS: Progress =
    Progress::NeedsSnapshot(Missing { keys: BTreeSet::new(), is_rest: false });

/// Whether `last` has brought back what `previous` had replaced.
fn is_reversal(previous: &Entry, last: &Entry) -> bool {
    let Some((old, new)) = previous.before.as_ref().zip(last.after.as_ref()) else { return false };
    let equals_new = |other: &Version| other.value == new.value && other.flags == new.flags;
    // A lock or its release changes neither the value nor the flags.
    let is_unchanged = last.before.as_ref().is_some_and(equals_new);
    new.value.is_some() && equals_new(old) && !is_unchanged
}

/// Whether the last of a key's changes has taken a mistake back, so that undoing it would repeat
/// the mistake. A second reversal has already repeated it, as when a deployment is tried again.
fn is_back(page: &Page) -> bool {
    let pairs = page.entries.windows(2).rev();
    let reversals = pairs.take_while(|pair| is_reversal(&pair[0], &pair[1])).count();
    let may_lack_first_change = page.more && reversals + 1 == page.entries.len();
    reversals % 2 == 1 || (reversals > 0 && may_lack_first_change)
}

/// Reads the journal. `None` if there is none, if it is blocked, or if it has a gap. A passing
/// failure is an error, or else the key would get a much older value from a snapshot.
async fn read_if_served(
    p: &Parsed,
    client: &Client,
    parameters: Parameters<'_>,
) -> CommandResult<Option<Page>> {
    match entries::read(p, client, parameters).await {
        Err(HttpError::Status { code: 403 | 404 | 410 | 501, .. }) => Ok(None),
        read => read.map(Some).context(entries::READ_FAILED),
    }
}

/// Whether the journal has every change of `keys` after the write `id`. Behind a gap, the mistake
/// may be a later change that the journal has dropped.
async fn is_complete_after(
    p: &Parsed,
    client: &Client,
    keys: (&str, Option<&str>),
    id: &str,
) -> CommandResult<bool> {
    let later = [keys, ("after", Some(id)), ("limit", Some("0"))];
    Ok(read_if_served(p, client, &later).await?.is_some())
}

/// Joins a key's deletion and its creation with another value, as by a deployment that clears a
/// prefix before it imports. The joined change has the ID of the deletion, which has the old value.
fn join_replacements(entries: &mut Vec<Entry>) {
    entries.dedup_by(|next, first| {
        let is_replacement = (first.action, next.action) == (Action::Deleted, Action::Created)
            && !is_reversal(first, next);
        if is_replacement {
            first.action = Action::Changed;
            first.after = next.after.take();
        }
        is_replacement
    });
}

fn expiry(version: Option<&Version>) -> Option<&str> {
    version?.expiration_time.as_deref()
}

/// The write that gives a key its old value, unless it has changed since `step` was planned.
fn check_and_set(step: &UndoStep) -> Option<Import> {
    let old = step.restored.as_ref()?;
    Some(Import {
        key: step.name.clone(),
        flags: old.flags,
        value: old.bytes()?,
        cas: Some(step.modify_index),
        ttl: step.ttl_ms.map(|ms| format!("{ms}ms")),
    })
}

/// Carries out an undo whose preview was `plan`, or with `-dry-run` does not. Prints the keys.
async fn carry_out(undo: &Undo<'_>, plan: UndoReport) -> CommandResult<(UndoReport, ExitCode)> {
    let (report, verb) = match undo.p.is_on("dry-run") {
        true => (plan, "Would revert"),
        false => (undo.send("force", false).await?, "Reverted"),
    };
    confirm::warn(&report.warnings);
    let written = report.steps.iter().filter(|step| step.status.writes());
    let mut lines = Vec::from_iter(written.map(|step| format!("{verb}: {}", step.name)));
    if report.undone > lines.len() {
        lines.push(format!("{verb} {} more keys", report.undone - lines.len()));
    }
    Ok((report, output::print(&text::lines(lines))))
}

/// Takes back the last change of a key.
pub(super) async fn key(p: &Parsed, client: &Client, name: &str) -> CommandResult<Progress> {
    let keys = ("key", Some(name));
    let search = [keys, ("values", Some("true")), ("limit", Some("100"))];
    let Some(mut page) = read_if_served(p, client, &search).await? else { return Ok(NO_PROGRESS) };
    let latest_id = page.entries.last().map(|entry| entry.id);
    join_replacements(&mut page.entries);
    let Some(last) = page.entries.last().filter(|last| last.undoable) else {
        return Ok(NO_PROGRESS);
    };
    let id = last.id.to_string();
    if !is_complete_after(p, client, keys, &id).await? {
        return Ok(NO_PROGRESS);
    }
    if is_back(&page) {
        return refuse(format!(
            "Error! '{}' is already back at an earlier value; to change it again, use 'quorate \
             history -undo={id}'",
            printable(name, &[])
        ));
    }
    if last.action == Action::Created {
        return Ok(NO_PROGRESS);
    }
    let undo = Undo { p, client, id: &id, keys: &[keys] };
    let mut plan = undo.preview().await?;
    let Some(step) = plan.steps.first_mut().filter(|step| step.status != Status::Unknown) else {
        return Ok(NO_PROGRESS);
    };
    // The mistake is then an earlier change, whose old value may be newer than any snapshot.
    if !step.status.writes() {
        let name = printable(name, &[]);
        return refuse(format!(
            "Error! Change {id} cannot be reverted: {}; find the mistake with 'quorate history \
             -key={name}' and -undo it, or choose a snapshot with -at",
            describe(&plan).trim_end()
        ));
    }
    // The undo of a deletion counts the creation that has followed as a conflict. A check-and-set
    // overwrites that creation, and nothing later.
    let mut replacement = None;
    let has_new_ttl = expiry(step.current.as_ref()) != expiry(last.after.as_ref());
    if latest_id != Some(last.id) && latest_id == Some(step.modify_index) && !has_new_ttl {
        step.status = Status::Ready;
        if !p.is_on("dry-run") {
            replacement = check_and_set(step);
        }
    }
    // A new TTL is a later change, although it is no entry of the key.
    if step.status == Status::Conflict {
        confirm::warn(&plan.warnings);
        let name = printable(name, &[]);
        return refuse(format!(
            "Error! '{name}' or its TTL was changed again after change {id}; to overwrite that, \
             use 'quorate history -undo={id} -key={name} -force'"
        ));
    }
    output::note(&format!("Undoing {}{}", entries::line(last), describe(&plan)));
    let code = match replacement {
        Some(write) => write_all(Keys { client, flags: p }, &[write], REVERTED).await?,
        None => carry_out(&undo, plan).await?.1,
    };
    Ok(Progress::Finished(code))
}

/// Takes back the last deletion below a prefix.
pub(super) async fn tree(p: &Parsed, client: &Client, prefix: &str) -> CommandResult<Progress> {
    let keys = ("prefix", Some(prefix));
    let search = [keys, ("kind", Some(KV)), ("limit", Some("10000"))];
    let Some(page) = read_if_served(p, client, &search).await? else { return Ok(NO_PROGRESS) };
    // Locks and keys with a TTL come and go, so their deletion is probably not the mistake.
    let is_lasting = |old: &Version| {
        old.session.is_none() && old.expiration_time.is_none() && !lock::is_lock(old.flags)
    };
    let is_mistake = |entry: &&Entry| match entry.action {
        Action::Deleted => entry.before.as_ref().is_some_and(is_lasting),
        action => action == Action::Bulk,
    };
    let last = page.entries.iter().rfind(is_mistake);
    let Some(last) = last.filter(|last| last.action != Action::Bulk) else {
        return Ok(NO_PROGRESS);
    };
    let id = last.id.to_string();
    if !is_complete_after(p, client, keys, &id).await? {
        return Ok(NO_PROGRESS);
    }
    let undo = Undo { p, client, id: &id, keys: &[keys, ("only-missing", Some("true"))] };
    let plan = undo.preview().await;
    let is_cut = page.more && page.entries[0].id == last.id;
    if !is_cut && !page.entries.iter().any(|entry| entry.id == last.id && entry.undoable) {
        // The names only serve a warning, so the snapshots are searched without them, too.
        let keys = BTreeSet::from_iter(plan.unwrap_or_default().unknown);
        return Ok(Progress::NeedsSnapshot(Missing { keys, is_rest: false }));
    }
    let plan = plan?;
    output::note(&format!("Undoing {}{}", entries::line(last), describe(&plan)));
    let (report, code) = carry_out(&undo, plan).await?;
    if !report.unknown.is_empty() {
        let keys = BTreeSet::from_iter(report.unknown);
        return Ok(Progress::NeedsSnapshot(Missing { keys, is_rest: true }));
    }
    if report.undone == 0 && !p.is_on("dry-run") {
        return refuse(format!(
            "Error! The deleted keys of change {id} are already back; for an earlier deletion, use \
             'quorate history' with -prefix and -undo"
        ));
    }
    Ok(Progress::Finished(code))
}
