//! `history -undo`, and `kv revert` where the journal has the old values.

use std::process::ExitCode;

use store::journal::{Action, Entry, KV, Page, Status, UndoReport, UndoStep, Version};

use super::{
    diff,
    entries::{self, PATH},
};
use crate::{
    cli::{confirm, parse::Parsed},
    client::{
        error::{CommandResult, Context as _, refuse},
        http::{Client, HttpError},
        request::Parameters,
    },
    output,
    text::{self, escape, printable},
};

/// The undo of one write.
struct Undo<'a> {
    p: &'a Parsed,
    client: &'a Client,
    id: &'a str,
    /// The parameters that select some of the write's keys.
    keys: Parameters<'a>,
}

impl Undo<'_> {
    async fn send(&self, switch: &str, is_on: bool) -> CommandResult<UndoReport> {
        let parameters = [self.keys, &[(switch, is_on.then_some("true"))]].concat();
        let path = self.p.with_query(&format!("{PATH}/undo/{}", escape(self.id)), &parameters);
        let body = self.client.put(&path, "").await.context("Error undoing the change")?;
        Ok(serde_json::from_slice(&body)?)
    }

    async fn preview(&self) -> CommandResult<UndoReport> {
        self.send("dry-run", true).await
    }
}

const fn writes(step: &UndoStep) -> bool {
    matches!(step.status, Status::Ready | Status::Conflict)
}

/// What the undo would do, with the difference between each object and its old version.
fn describe(report: &UndoReport) -> String {
    let mut out = String::new();
    for step in &report.steps {
        let what = match (step.status, &step.current, &step.restored) {
            (Status::Conflict, ..) => "was changed again later",
            (Status::Done, ..) => "is already as it was",
            (Status::Kept, ..) => "keeps its current value",
            (Status::Locked, ..) => "is skipped, because it is a lock",
            (Status::Expired, ..) => "is skipped, because its TTL is over",
            (Status::Ready, None, _) => "comes back",
            (Status::Ready, _, None) => "is deleted",
            (Status::Ready, ..) => "gets its old value",
        };
        let kind = if step.kind == KV { "key" } else { step.kind.as_str() };
        out += &text::lines([format!("{kind} {} {what}", step.name)]);
        if writes(step) {
            out += &diff::between(step.current.as_ref(), step.restored.as_ref());
        }
    }
    if report.total > report.steps.len() {
        out += &format!("and {} more\n", report.total - report.steps.len());
    }
    out
}

/// Whether two previews have found the same versions of the objects.
fn is_same(a: &UndoReport, b: &UndoReport) -> bool {
    let index = |step: &UndoStep| step.modify_index;
    a.conflicts == b.conflicts && a.steps.iter().map(index).eq(b.steps.iter().map(index))
}

/// `history -undo=ID`.
pub(in crate::client) async fn command(p: &Parsed, client: &Client, id: &str) -> CommandResult {
    let keys = [("key", p.one("key")), ("prefix", p.one("prefix"))];
    let undo = Undo { p, client, id, keys: &keys };
    let preview = undo.preview().await?;
    let code = output::print(&describe(&preview));
    confirm::warn(&preview.warnings);
    if p.is_on("dry-run") {
        return Ok(code);
    }
    if preview.conflicts > 0 && !p.is_on("force") {
        return refuse(format!(
            "Error: nothing was undone, because {} of {} objects were changed again later; add \
             -force to overwrite them, or select other keys with -key or -prefix",
            preview.conflicts, preview.total
        ));
    }
    confirm::at_terminal(p)?;
    if p.is_on("force") && !is_same(&preview, &undo.preview().await?) {
        return refuse("Error: nothing was undone, because the objects have changed meanwhile");
    }
    let UndoReport { undone, total, .. } = undo.send("force", p.is_on("force")).await?;
    Ok(output::print(&format!("Undone: {undone} of {total} objects of change {id}\n")))
}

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

/// Takes back the last change of a key, or the last deletion below a prefix. `None` if the journal
/// does not have what that needs.
pub(in crate::client) async fn revert(
    p: &Parsed,
    client: &Client,
    name: &str,
    is_tree: bool,
) -> CommandResult<Option<ExitCode>> {
    let keys = [(if is_tree { "prefix" } else { "key" }, Some(name))];
    let search = match is_tree {
        true => [keys[0], ("kind", Some(KV)), ("limit", Some("10000"))],
        false => [keys[0], ("values", Some("true")), ("limit", Some("100"))],
    };
    let Some(page) = read_if_served(p, client, &search).await? else { return Ok(None) };
    // Locks and keys with a TTL come and go, so their deletion is probably not the mistake.
    let is_lasting = |old: &Version| old.session.is_none() && old.expiration_time.is_none();
    let is_mistake = |entry: &&Entry| match entry.action {
        Action::Deleted => entry.before.as_ref().is_some_and(is_lasting),
        action => action == Action::Bulk,
    };
    let last = if is_tree { page.entries.iter().rfind(is_mistake) } else { page.entries.last() };
    let Some(last) = last.filter(|last| last.undoable) else { return Ok(None) };
    let id = last.id.to_string();
    // Behind a gap, the mistake may be a later change that the journal has dropped.
    let later = [keys[0], ("after", Some(id.as_str())), ("limit", Some("0"))];
    if read_if_served(p, client, &later).await?.is_none() {
        return Ok(None);
    }
    if !is_tree && is_back(&page) {
        return refuse(format!(
            "Error! '{}' is already back at an earlier value; to change it again, use 'quorate \
             history -undo={id}'",
            printable(name, &[])
        ));
    }
    if last.action == Action::Created {
        return Ok(None);
    }
    let keys = [keys[0], ("only-missing", is_tree.then_some("true"))];
    let undo = Undo { p, client, id: &id, keys: &keys };
    let mut report = undo.preview().await?;
    if !is_tree && !report.steps.iter().any(writes) {
        return Ok(None);
    }
    output::note(&format!("Undoing {}{}", entries::line(last), describe(&report)));
    let mut verb = "Would revert";
    if !p.is_on("dry-run") {
        report = undo.send("force", false).await?;
        verb = "Reverted";
        if report.undone == 0 {
            return refuse(format!(
                "Error! The deleted keys of change {id} are already back; for an earlier deletion, \
                 use 'quorate history' with -prefix and -undo"
            ));
        }
    }
    let written = report.steps.iter().filter(|step| writes(step));
    let mut lines = Vec::from_iter(written.map(|step| format!("{verb}: {}", step.name)));
    if report.undone > lines.len() {
        lines.push(format!("{verb} {} more keys", report.undone - lines.len()));
    }
    Ok(Some(output::print(&text::lines(lines))))
}
