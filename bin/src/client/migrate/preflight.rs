//! The preflight check of a host. It lists the losses: features of Consul that will stop working,
//! and that the operator has to name in `-accept`.

use std::{collections::BTreeMap, fmt::Write as _, process::Stdio, time::Duration};

use net_tokio::http::OLDEST_ENVOY;
use quorate_host::process;
use serde::Deserialize;
use store::state::migration::{CATALOG, parse_losses};
use tokio::time::timeout;

use super::differences;
use crate::{
    cli::parse::Parsed,
    client::{
        error::{CommandResult, refuse},
        http::Client,
    },
};

/// Time for Envoy to print its version.
const ENVOY_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of the agent's preflight check of its host.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct HostAssessment {
    risks: Vec<String>,
    /// The features that this host would lose by the migration: each description, keyed by the name
    /// to pass to `-accept`. An agent of version 0.5.0 does not send this field.
    losses: Option<BTreeMap<String, String>>,
    preflight: Option<Preflight>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Preflight {
    versions: Vec<String>,
    is_tried: bool,
    tried: Vec<String>,
    may_have_envoy: bool,
    warnings: Vec<String>,
}

/// The features whose loss in the migration the operator has accepted with `-accept`.
pub(super) fn accepted(p: &Parsed) -> CommandResult<Vec<&'static str>> {
    parse_losses(&p.many("accept").join(",")).or_else(|e| refuse(e.to_string()))
}

fn flags<'a>(names: impl Iterator<Item = &'a String>) -> String {
    Vec::from_iter(names.map(|name| format!("-accept={name}"))).join(" ")
}

/// The version of the Envoy in `PATH`, which `connect envoy` starts.
async fn installed_envoy() -> Option<(u32, u32)> {
    let mut command = process::command("envoy", &["--version"]);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
    let child = process::spawn(&mut command).ok()?;
    let output = timeout(ENVOY_TIMEOUT, child.wait_with_output()).await.ok()?.ok()?;
    // It prints `envoy  version: COMMIT/1.27.0/Clean/RELEASE/BoringSSL`.
    let text = String::from_utf8_lossy(&output.stdout);
    let mut numbers = text.split_once("version:")?.1.split('/').nth(1)?.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

impl HostAssessment {
    async fn envoy(&self) -> Option<(u32, u32)> {
        if !self.preflight.as_ref()?.may_have_envoy {
            return None;
        }
        installed_envoy().await
    }

    /// Describes what this host's clients would lose by moving to quorate, keyed by the names for
    /// `-accept`.
    fn losses(&self, envoy: Option<(u32, u32)>) -> BTreeMap<String, String> {
        let unnamed = (!self.risks.is_empty()).then(|| ("other".into(), self.risks.join("; ")));
        let mut all = self.losses.clone().unwrap_or_else(|| BTreeMap::from_iter(unnamed));
        if let Some((major, minor)) = envoy.filter(|version| *version < OLDEST_ENVOY) {
            let needed = format!("{}.{}", OLDEST_ENVOY.0, OLDEST_ENVOY.1);
            let why = format!("Envoy {major}.{minor} gets no configuration; upgrade to {needed}");
            all.insert("envoy".into(), why + " or later");
        }
        all
    }

    /// Whether the migration would lose a feature that the operator has not named in `-accept`.
    pub(super) fn has_other_losses(&self, accepted: &[&str]) -> bool {
        self.losses(None).keys().any(|name| !accepted.contains(&name.as_str()))
    }

    /// The lines for `migrate status`.
    pub(super) async fn describe(&self) -> String {
        let mut out = String::new();
        let envoy = self.envoy().await;
        let losses = self.losses(envoy);
        for why in self.risks.iter().chain(losses.get("envoy")) {
            let _ = writeln!(out, "This host needs -force: {why}");
        }
        if !losses.is_empty() {
            let _ = writeln!(out, "Instead of -force, use: {}", flags(losses.keys()));
        }
        let Some(found) = &self.preflight else { return out };
        let versions =
            if found.versions.is_empty() { "unknown".into() } else { found.versions.join(", ") };
        let verdict = match found.is_tried {
            true => "tried".into(),
            false => {
                let verb = if found.tried.len() == 1 { "was" } else { "were" };
                format!("only {} {verb} tried; rehearse in a test cluster", found.tried.join(", "))
            }
        };
        let _ = writeln!(out, "Consul version: {versions} ({verdict})");
        out.extend(envoy.map(|(major, minor)| format!("Envoy version: {major}.{minor}\n")));
        out.extend(found.warnings.iter().map(|warning| format!("Warning: {warning}\n")));
        out
    }

    /// Fails if switching this host from Consul to quorate would lose a feature or change the
    /// catalog, unless the operator has named that in `-accept`.
    pub(super) async fn check(&self, client: &Client, accepted: &[&str]) -> CommandResult<()> {
        let mut losses = self.losses(self.envoy().await);
        losses.retain(|name, _| !accepted.contains(&name.as_str()));
        let mut lines = String::new();
        for (name, why) in &losses {
            let _ = write!(lines, "\n  {name}: {why}");
        }
        if !accepted.contains(&CATALOG)
            && let (1.., differences) = differences(client).await?
        {
            lines.insert_str(0, &differences);
            losses.insert(CATALOG.into(), differences);
        }
        if losses.is_empty() {
            return Ok(());
        }
        let flags = flags(losses.keys());
        refuse(format!(
            "clients may notice this; fix it, accept it with {flags}, or use -force:{lines}"
        ))
    }
}
