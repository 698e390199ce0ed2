//! Finds the Consul agent that runs on this host.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::units;
use crate::{
    cli::{
        parse::{Parsed, parse},
        table,
    },
    client::error::{CommandResult, Context as _, refuse},
    config::files::Format,
    flag::Takes,
};

pub(super) const BY_HAND: &str = "docs/from-consul.md says how to set up a host by hand";

pub(super) struct Consul {
    pub(super) unit: String,
    pub(super) user: u32,
    pub(super) group: u32,
    /// The binary that Consul runs.
    pub(super) program: PathBuf,
    /// The working directory of the Consul process.
    pub(super) dir: PathBuf,
    /// Consul's command-line flags after `agent`, each as `-name` or `-name=value`.
    pub(super) flags: Vec<String>,
    /// The environment of the Consul process, as in `/proc/PID/environ`.
    pub(super) environ: Vec<u8>,
}

/// Parses flags of `agent`.
pub(super) fn parse_flags(flags: &[String]) -> CommandResult<Parsed> {
    let (spec, _) = table::select(&["agent".into()]).ok_or("there is no command 'agent'")?;
    parse(spec, flags).context("Consul's flags")
}

/// Makes each flag one word, and the paths of configuration files absolute.
fn normalise(words: &[&str], dir: &Path) -> CommandResult<Vec<String>> {
    let spec = parse_flags(&[])?.spec;
    let mut rest = words.iter().copied();
    let mut flags = Vec::new();
    while let Some(word) = rest.next() {
        let Some(bare) = word.strip_prefix("--").or(word.strip_prefix('-')) else {
            flags.push(word.into());
            continue;
        };
        let takes_next = spec.flag(bare).is_some_and(|flag| flag.takes != Takes::Switch);
        flags.push(
            match if takes_next { Some(bare).zip(rest.next()) } else { bare.split_once('=') } {
                Some((name @ ("config-dir" | "config-file"), path)) => {
                    format!("-{name}={}", dir.join(path).display())
                }
                Some((name, value)) => format!("-{name}={value}"),
                None => format!("-{bare}"),
            },
        );
    }
    Ok(flags)
}

/// Removes `-config-format=json` from Consul's flags, because quorate's agent also has to read HCL
/// files of its own. Fails if one of Consul's files relies on the flag, as it does not end in
/// `.json`.
fn without_format(mut flags: Vec<String>) -> CommandResult<Vec<String>> {
    let count = flags.len();
    flags.retain(|flag| !flag.eq_ignore_ascii_case("-config-format=json"));
    if flags.len() == count {
        return Ok(flags);
    }
    for flag in &flags {
        let Some(("-config-dir" | "-config-file", path)) = flag.split_once('=') else { continue };
        let files = quorate_host::fs::read_dir(path).unwrap_or_else(|_| vec![path.into()]);
        let is_other = |f: &&PathBuf| f.is_file() && Format::of_file(f) != Some(Format::Json);
        if let Some(file) = files.iter().find(is_other) {
            return refuse(format!(
                "with -config-format=json, the names of all files must end in .json; rename {}",
                file.display()
            ));
        }
    }
    Ok(flags)
}

/// Finds the systemd service of a process in the text of its `/proc/PID/cgroup`.
fn service(groups: &str) -> Option<&str> {
    let paths = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (_, path) =
        paths.filter(|(kind, _)| matches!(*kind, "" | "name=systemd")).find(|p| p.1 != "/")?;
    let unit = path.split('/').find(|part| !part.is_empty() && !part.ends_with(".slice"))?;
    (unit.ends_with(".service") && !unit.starts_with("user@")).then_some(unit)
}

/// Reads `/proc/PID`, and also returns the arguments after `agent`. `None` unless the process is a
/// Consul agent that runs in a systemd service, outside of containers.
fn read(process: &Path) -> Option<(Consul, Vec<String>)> {
    let text = |name| fs::read_to_string(process.join(name)).ok();
    let link = |name| fs::read_link(process.join(name)).ok();
    let is_named = |path: &Path, name| path.file_name()?.to_str()?.starts_with(name).then_some(());
    let line = text("cmdline")?;
    let words = Vec::from_iter(line.split_terminator('\0').map(String::from));
    is_named(Path::new(words.first()?), "consul")?;
    if words.get(1)? != "agent" {
        return None;
    }
    let status = text("status")?;
    let field = |name| {
        let values = status.lines().find_map(|line| line.strip_prefix(name));
        Vec::from_iter(values.unwrap_or_default().split_whitespace())
    };
    // Linux marks the path if an upgrade has replaced the binary since Consul's start.
    let program = PathBuf::from(link("exe")?.to_string_lossy().trim_end_matches(" (deleted)"));
    // Skip a quorate binary that was started under the name `consul`, and processes in another PID
    // or network namespace (containers).
    let is_other = is_named(&program, "quorate").is_some()
        || field("NSpid:").len() > 1
        || link("ns/net") != fs::read_link("/proc/self/ns/net").ok();
    let id = |name| field(name).get(1)?.parse().ok();
    let unit = service(&text("cgroup")?)?.to_owned();
    let dir = link("cwd")?;
    let user = id("Uid:")?;
    let group = id("Gid:")?;
    let environ = fs::read(process.join("environ")).ok()?;
    let consul = Consul { unit, user, group, program, dir, flags: Vec::new(), environ };
    (!is_other).then(|| (consul, words[2..].to_vec()))
}

/// Finds the running Consul agent. `wanted` is the name of its unit, if `-unit` is given.
pub(super) async fn find(wanted: Option<&str>) -> CommandResult<Consul> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc")?.flatten() {
        let pid = entry.file_name().to_string_lossy().into_owned();
        let Some((consul, words)) = pid.parse::<u32>().ok().and_then(|_| read(&entry.path()))
        else {
            continue;
        };
        // Accept only a systemd unit that is dedicated to Consul. `migrate cleanup` stops the unit,
        // so it must not be cron or a supervisor that has merely started Consul.
        let is_own = match wanted {
            Some(name) => consul.unit == name || consul.unit == format!("{name}.service"),
            None => {
                consul.unit.contains("consul") || units::show(&consul.unit, "MainPID").await? == pid
            }
        };
        if is_own {
            let flags = normalise(&Vec::from_iter(words.iter().map(String::as_str)), &consul.dir)?;
            found.push(Consul { flags: without_format(flags)?, ..consul });
        }
    }
    let names = Vec::from_iter(found.iter().map(|consul| &*consul.unit)).join(", ");
    match (found.pop(), found.is_empty()) {
        (Some(consul), true) => Ok(consul),
        (Some(_), false) => refuse(format!("Consul runs in {names}; choose one with -unit")),
        (None, _) => refuse(format!(
            "no 'consul agent' runs in {}, outside of containers; start it, or name its unit with \
             -unit. Otherwise, {BY_HAND}",
            wanted.unwrap_or("a systemd service of its own")
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_flag_becomes_one_word() {
        let words = ["--server", "-config-dir", "conf", "-node", "-x", "-config-file=/a", "-ui=0"];
        let flags = normalise(&words, Path::new("/srv")).unwrap();
        let dir = format!("-config-dir={}", Path::new("/srv").join("conf").display());
        assert_eq!(flags, ["-server", &dir, "-node=-x", "-config-file=/a", "-ui=0"]);
    }

    #[test]
    fn the_format_is_dropped_if_the_names_show_it() {
        let dir = tempfile::tempdir().unwrap();
        let flag = format!("-config-dir={}", dir.path().display());
        let flags = vec![flag.clone(), "-config-format=json".into()];
        fs::write(dir.path().join("a.json"), "{}").unwrap();
        assert_eq!(without_format(flags.clone()).unwrap(), [flag]);
        fs::write(dir.path().join("b.conf"), "{}").unwrap();
        assert!(without_format(flags).unwrap_err().to_string().ends_with("b.conf"));
    }

    #[test]
    fn only_a_system_service_counts() {
        for (groups, want) in [
            ("0::/system.slice/consul.service\n", Some("consul.service")),
            (
                "4:cpu:/a.service\n1:name=systemd:/a.slice/b@1.service/x\n0::/\n",
                Some("b@1.service"),
            ),
            ("0::/user.slice/user-7.slice/user@7.service/app.slice/consul.service\n", None),
            ("0::/system.slice/docker-1.scope/system.slice/consul.service\n", None),
            ("0::/\n", None),
        ] {
            assert_eq!(service(groups), want, "{groups}");
        }
    }
}
