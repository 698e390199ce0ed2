//! Copies the environment variables of the running Consul that its systemd unit does not set, such
//! as those from a wrapper script, into a file for quorate's unit.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    io::{self, Write as _},
    path::Path,
};

use quorate_host::fs::create_new;

use super::{
    changes::{HIDDEN, HostEdit},
    redirect::run,
};
use crate::config::layout;

pub(super) const FILE: &str = layout::UNIT_ENVIRONMENT;
/// Environment variables that are not copied, because systemd or a shell sets them anew for each
/// process.
#[rustfmt::skip]
const OF_ONE_RUN: [&str; 23] = [
    "CREDENTIALS_DIRECTORY", "FDSTORE", "INVOCATION_ID", "JOURNAL_STREAM", "LISTEN_FDNAMES",
    "LISTEN_FDS", "LISTEN_PID", "LISTEN_PIDFDID", "MAINPID", "MEMORY_PRESSURE_WATCH",
    "MEMORY_PRESSURE_WRITE", "NOTIFY_SOCKET", "OLDPWD", "PIDFILE", "PWD", "SHLVL",
    "SYSTEMD_EXEC_PID", "TRIGGER_PATH", "TRIGGER_UNIT", "WATCHDOG_PID", "WATCHDOG_USEC",
    "XDG_SESSION_ID", "_",
];
/// The `[Service]` keys from which systemd computes the environment.
const SOURCES: [&str; 5] =
    ["Environment", "EnvironmentFile", "PassEnvironment", "UnsetEnvironment", "User"];

pub(super) type Variables = BTreeMap<String, String>;

/// Asks systemd which environment variables the `[Service]` settings of Consul's unit give now.
///
/// systemd has no query for the content of environment files, and its rules for quoting depend on
/// its version. So this runs `env` in a temporary unit with the same settings. Both temporary files
/// may have secrets, and only root can read them.
pub(super) async fn given(settings: &[(String, String)]) -> io::Result<Variables> {
    let unit = format!("quorate-environment-{}.service", std::process::id());
    let unit_file = Path::new("/run/systemd/system").join(&unit);
    let output = Path::new("/run").join(&unit).with_extension("out");
    let asked = async {
        create_new(&output, 0o600)?;
        create_new(&unit_file, 0o600)?.write_all(probe(settings, &output).as_bytes())?;
        run("systemctl", &["start", &unit]).await?;
        fs::read(&output)
    };
    let environ = asked.await;
    let _ = fs::remove_file(&unit_file);
    let _ = fs::remove_file(&output);
    Ok(parse(&environ?).0)
}

/// The text of a unit that writes its environment to `output`.
fn probe(settings: &[(String, String)], output: &Path) -> String {
    let mut text = format!(
        "[Unit]\nDefaultDependencies=no\nCollectMode=inactive-or-failed\n\
         [Service]\nType=oneshot\nExecStart=/usr/bin/env -0\nStandardError=null\n\
         StandardOutput=file:{}\n",
        output.display()
    );
    for (key, value) in settings.iter().filter(|(key, _)| SOURCES.contains(&&**key)) {
        let _ = writeln!(text, "{key}={value}");
    }
    text
}

/// The variables in a `/proc/PID/environ`, and the names of those that systemd cannot set.
pub(super) fn parse(environ: &[u8]) -> (Variables, Vec<String>) {
    let mut variables = Variables::new();
    let mut impossible = Vec::new();
    for entry in environ.split(|byte| *byte == 0) {
        let text = String::from_utf8_lossy(entry);
        let Some((name, value)) = text.split_once('=') else { continue };
        let is_name = name.starts_with(|c: char| !c.is_ascii_digit())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        if !is_name || text.as_bytes() != entry {
            impossible.push(name.escape_debug().to_string());
        } else if !OF_ONE_RUN.contains(&name) {
            variables.insert(name.into(), value.into());
        }
    }
    (variables, impossible)
}

/// The variables of the `running` Consul that quorate would not get from the unit.
///
/// Without a wrapper script, a variable can differ from the `given` one only because the operator
/// has edited it since Consul's start. A copy would hide that edit, and all later ones.
pub(super) fn added(mut running: Variables, given: &Variables, has_wrapper: bool) -> Variables {
    running.retain(|name, value| given.get(name).is_none_or(|given| has_wrapper && given != value));
    running
}

/// The change that writes the environment file. Dry runs hide all values, which may be secrets.
pub(super) fn write(variables: &Variables) -> HostEdit {
    let head = "# Written by 'quorate migrate prepare', from the running Consul.\n";
    let mut text = head.to_owned();
    let mut shown = head.to_owned();
    for (name, value) in variables {
        let escape = |value: String, c: char| value.replace(c, &format!("\\{c}"));
        let _ = writeln!(text, "{name}=\"{}\"", "\\\"$`".chars().fold(value.clone(), escape));
        let _ = writeln!(shown, "{name}={HIDDEN}");
    }
    HostEdit::WriteSecret { path: FILE.into(), text, shown, user: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_unit_does_not_give_is_written() {
        let (given, _) = parse(b"PATH=/bin\0F=old\0");
        let (running, impossible) =
            parse(b"PATH=/bin\0F=\\\"$\0GONE=1\0NOTIFY_SOCKET=/n\0a.b=1\0X=\xff\0");
        assert_eq!(impossible, ["a.b", "X"]);
        assert_eq!(Vec::from_iter(added(running.clone(), &given, false).into_keys()), ["GONE"]);
        let variables = added(running, &given, true);
        let HostEdit::WriteSecret { text, shown, user: 0, .. } = write(&variables) else {
            panic!()
        };
        assert!(text.ends_with(".\nF=\"\\\\\\\"\\$\"\nGONE=\"1\"\n"), "{text}");
        assert!(shown.ends_with(".\nF=<hidden>\nGONE=<hidden>\n"), "{shown}");
    }
}
