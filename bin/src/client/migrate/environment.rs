//! Copies the environment variables of the running Consul that its systemd unit does not set, such
//! as those from a wrapper script, into a file for quorate's unit.

use std::{collections::BTreeMap, fmt::Write as _, fs};

use super::changes::{Change, HIDDEN};

/// The environment file of quorate's unit. systemd reads it as root, and does not show its content
/// to other users, as it would for variables in the unit itself.
pub(super) const FILE: &str = "/etc/systemd/system/quorate.service.d/consul.env";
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

pub(super) type Variables = BTreeMap<String, String>;

fn assignment(text: &str) -> Option<(String, String)> {
    let (name, value) = text.trim().trim_matches(['"', '\'']).split_once('=')?;
    Some((name.into(), value.trim_start_matches(['"', '\'']).into()))
}

/// The environment variables that systemd gives a unit with these settings. `defaults` is the
/// output of `systemctl show-environment`. Unusual quoting may be misread, which is harmless:
/// [`added`] then copies that variable from Consul's process.
pub(super) fn given(defaults: &str, settings: &[(String, String)]) -> Variables {
    let values = |wanted: &str| {
        let all = Vec::from_iter(settings.iter().filter(|s| s.0 == wanted).map(|s| &*s.1));
        // In systemd, an empty assignment resets a list, so keep only what follows the last one.
        all.rsplit(|value| value.is_empty()).next().unwrap_or_default().to_vec()
    };
    let mut all = Variables::from_iter(defaults.lines().filter_map(assignment));
    for line in values("Environment") {
        let mut is_quoted = false;
        let words = line.split(|c: char| {
            is_quoted ^= c == '"';
            c.is_whitespace() && !is_quoted
        });
        all.extend(words.filter_map(assignment));
    }
    for path in values("EnvironmentFile") {
        let text = fs::read_to_string(path.trim_start_matches('-')).unwrap_or_default();
        all.extend(text.lines().filter_map(assignment));
    }
    all
}

/// The variables in a `/proc/PID/environ` that are not `given`, and the names of those that systemd
/// cannot set.
pub(super) fn added(environ: &[u8], given: &Variables) -> (Variables, Vec<String>) {
    let mut added = Variables::new();
    let mut impossible = Vec::new();
    for entry in environ.split(|byte| *byte == 0) {
        let text = String::from_utf8_lossy(entry);
        let Some((name, value)) = text.split_once('=') else { continue };
        let is_name = name.starts_with(|c: char| !c.is_ascii_digit())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        if !is_name || text.as_bytes() != entry {
            impossible.push(name.escape_debug().to_string());
        } else if !OF_ONE_RUN.contains(&name) && given.get(name).is_none_or(|old| old != value) {
            added.insert(name.into(), value.into());
        }
    }
    (added, impossible)
}

/// The change that writes the environment file. Dry runs hide all values, which may be secrets.
pub(super) fn write(variables: &Variables) -> Change {
    let head = "# Written by 'quorate migrate prepare', from the running Consul.\n";
    let mut text = head.to_owned();
    let mut shown = head.to_owned();
    for (name, value) in variables {
        let escape = |value: String, c: char| value.replace(c, &format!("\\{c}"));
        let _ = writeln!(text, "{name}=\"{}\"", "\\\"$`".chars().fold(value.clone(), escape));
        let _ = writeln!(shown, "{name}={HIDDEN}");
    }
    Change::WriteSecret { path: FILE.into(), text, shown, user: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_unit_does_not_give_is_written() {
        let settings = ["GONE=1", "", "\"A=b c\" D=\"e\" F=old"];
        let given = given("PATH=/bin\n", &settings.map(|v| ("Environment".into(), v.into())));
        let environ = b"PATH=/bin\0A=b c\0D=e\0F=\\\"$\0GONE=1\0NOTIFY_SOCKET=/n\0a.b=1\0X=\xff\0";
        let (variables, impossible) = added(environ, &given);
        assert_eq!(impossible, ["a.b", "X"]);
        let Change::WriteSecret { text, shown, user: 0, .. } = write(&variables) else { panic!() };
        assert!(text.ends_with(".\nF=\"\\\\\\\"\\$\"\nGONE=\"1\"\n"), "{text}");
        assert!(shown.ends_with(".\nF=<hidden>\nGONE=<hidden>\n"), "{shown}");
    }
}
