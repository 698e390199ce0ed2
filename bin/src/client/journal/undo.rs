//! `history -undo`: takes back a write by its number.

use store::journal::{KV, Status, UndoReport, UndoStep};

use super::{diff, entries::PATH};
use crate::{
    cli::{confirm, parse::Parsed},
    client::{
        error::{CommandResult, Context as _, refuse},
        http::Client,
        request::Parameters,
    },
    output,
    text::{self, escape},
};

/// The undo of one write.
pub(in crate::client) struct Undo<'a> {
    pub(in crate::client) p: &'a Parsed,
    pub(in crate::client) client: &'a Client,
    pub(in crate::client) id: &'a str,
    /// The parameters that select some of the write's keys.
    pub(in crate::client) keys: Parameters<'a>,
}

impl Undo<'_> {
    pub(in crate::client) async fn send(
        &self,
        switch: &str,
        is_on: bool,
    ) -> CommandResult<UndoReport> {
        let parameters = [self.keys, &[(switch, is_on.then_some("true"))]].concat();
        let path = self.p.with_query(&format!("{PATH}/undo/{}", escape(self.id)), &parameters);
        let body = self.client.put(&path, "").await.context("Error undoing the change")?;
        Ok(serde_json::from_slice(&body)?)
    }

    pub(in crate::client) async fn preview(&self) -> CommandResult<UndoReport> {
        self.send("dry-run", true).await
    }
}

/// What the undo would do, with the difference between each object and its old version.
pub(in crate::client) fn describe(report: &UndoReport) -> String {
    let mut out = String::new();
    for step in &report.steps {
        let what = match (step.status, &step.current, &step.restored) {
            (Status::Conflict, ..) => "was changed again later",
            (Status::Done, ..) => "is already as it was",
            (Status::Kept, None, _) => "is skipped, because it was deleted again later",
            (Status::Kept, ..) => "keeps its current value",
            (Status::Locked, ..) => "is skipped, because it is a lock",
            (Status::Expired, ..) => "is skipped, because its TTL is over",
            (Status::Unknown, ..) => "is skipped, because the journal lacks its old value",
            (Status::Ready, None, _) => "comes back",
            (Status::Ready, _, None) => "is deleted",
            (Status::Ready, ..) => "gets its old value",
        };
        let kind = if step.kind == KV { "key" } else { step.kind.as_str() };
        out += &text::lines([format!("{kind} {} {what}", step.name)]);
        if step.status.writes() {
            out += &diff::between(step.current.as_ref(), step.restored.as_ref());
            out += &diff::of_deadlines(step.current.as_ref(), step.restored.as_ref());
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
    let UndoReport { undone, total, mut warnings, .. } =
        undo.send("force", p.is_on("force")).await?;
    warnings.retain(|warning| !preview.warnings.contains(warning));
    confirm::warn(&warnings);
    Ok(output::print(&format!("Undone: {undone} of {total} objects of change {id}\n")))
}
