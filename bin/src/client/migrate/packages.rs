//! Keeps package managers from removing what a migrated host needs.
//!
//! quorate's packages ask [`may_remove`]. Consul's package knows nothing of the migration, so APT
//! and DNF get files that protect it. These files stay after `cleanup`, because quorate goes on
//! using the configuration files and the user of that package.

use std::{path::Path, process::ExitCode};

use quorate_host::fs;

use super::{
    changes::HostEdit,
    record::{self, Record},
    redirect::run,
    units::{self, UNIT},
};
use crate::{
    client::error::{CommandResult, refuse},
    output,
};

const APT_SETTINGS: &str = "/etc/apt/apt.conf.d/50quorate-keep-consul";
const APT_HOOK: &str = "/etc/apt/quorate-keep-consul";
const DNF_LIST: &str = "/etc/dnf/protected.d/quorate-keep-consul.conf";
/// All files that [`protect`] may write.
pub(super) const FILES: [&str; 3] = [APT_SETTINGS, APT_HOOK, DNF_LIST];

/// Runs a query for the package that owns a file. `None` if there is no such package or program.
async fn owner(program: &str, arguments: &[&str]) -> Option<String> {
    let shown = run(program, arguments).await.ok()?;
    // dpkg lists diversions before the owner.
    let (name, _) = shown.lines().last()?.split_once(':')?;
    let is_name = name.chars().all(|c| c.is_ascii_alphanumeric() || "+-._".contains(c));
    is_name.then(|| name.to_owned())
}

/// Plans the files that protect the package of Consul's binary, if it has one.
pub(super) async fn protect(program: &Path) -> Vec<HostEdit> {
    let program = program.to_string_lossy();
    let has_dir = |file: &str| Path::new(file).parent().is_some_and(fs::is_dir);
    let mut changes = Vec::new();
    if has_dir(APT_SETTINGS)
        && let Some(package) = owner("dpkg-query", &["--search", &program]).await
    {
        // Only a refusal stops APT, and not a hook that somebody has deleted.
        let settings = format!(
            "// Written by 'quorate migrate prepare'.\n\
             DPkg::Pre-Install-Pkgs {{ \"{APT_HOOK} {package} || test $? -ne 1\"; }};\n\
             DPkg::Tools::Options::{APT_HOOK}::Version \"2\";\n"
        );
        changes.push(HostEdit::WriteScript(APT_HOOK.into(), include_str!("keep-consul.sh").into()));
        changes.push(HostEdit::Write(APT_SETTINGS.into(), settings));
    }
    if has_dir(DNF_LIST)
        && let Some(package) = owner("rpm", &["-qf", "--queryformat=%{NAME}:", &program]).await
    {
        changes.push(HostEdit::Write(DNF_LIST.into(), format!("{package}\n")));
    }
    changes
}

/// `migrate may-remove`: fails if removing quorate would break this host or the migration.
pub(crate) async fn may_remove() -> ExitCode {
    match check_removal().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => output::fail(&format!("Error: quorate cannot be removed now: {e}")),
    }
}

async fn check_removal() -> CommandResult<()> {
    let record = Record::read()?;
    if record.as_ref().is_some_and(|record| record.is_complete) {
        if units::show(UNIT, "ActiveState").await.is_ok_and(|state| state == "active") {
            return refuse(
                "it has replaced Consul on this host, and Consul will not start again; if no \
                 program here needs an agent, run 'systemctl stop quorate' first",
            );
        }
        return Ok(());
    }
    let step = match (record, record::has_finished()) {
        (None, _) if !record::has_moved() => return Ok(()),
        (None, false) => "host -undo",
        (None, true) => "host -clean",
        (Some(_), false) => "abort",
        (Some(_), true) => "cleanup",
    };
    refuse(format!("this host is being migrated from Consul; run 'quorate migrate {step}' first"))
}
