//! The systemd units of a migration. quorate's unit gets the settings of Consul's unit, and
//! `cleanup` points the units that depend on Consul to quorate.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs, io,
    path::{Path, PathBuf},
};

use super::{
    changes::{HIDDEN, HostEdit},
    environment::{self, Variables},
    record,
    redirect::run,
};
use crate::config::layout;

pub(super) const UNIT: &str = "quorate.service";
/// The file for [`BARE_UNIT`], which is written only if no package has installed a unit.
pub(super) const UNIT_FILE: &str = "/etc/systemd/system/quorate.service";
pub(super) const BARE_UNIT: &str = "# Written by 'quorate migrate prepare'. The settings are in \
    quorate.service.d.\n\n[Unit]\nDescription=quorate agent\n\n[Install]\n\
    WantedBy=multi-user.target\n";
pub(super) const DROP_IN: &str = layout::UNIT_DROP_IN;
/// The directories of systemd units, by precedence. Only the first has the operator's own files.
const DIRS: [&str; 4] = [
    "/etc/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// The settings of quorate's packaged unit that the drop-in resets. Script checks and watches must
/// run as they did under Consul, and the host's resolver must stay as it is.
#[rustfmt::skip]
const PACKAGED_LISTS: [&str; 9] = [
    "AmbientCapabilities", "ExecReload", "ExecStart", "ExecStartPost", "ExecStartPre",
    "ExecStopPost", "RestrictAddressFamilies", "SystemCallArchitectures", "SystemCallFilter",
];
#[rustfmt::skip]
const PACKAGED_SWITCHES: [&str; 16] = [
    "LockPersonality", "NoNewPrivileges", "PrivateDevices", "PrivateTmp", "ProtectClock",
    "ProtectControlGroups", "ProtectHome", "ProtectHostname", "ProtectKernelLogs",
    "ProtectKernelModules", "ProtectKernelTunables", "ProtectSystem", "RemoveIPC",
    "RestrictNamespaces", "RestrictRealtime", "RestrictSUIDSGID",
];
/// Prefixes of the `[Service]` keys that are not copied to quorate's unit, because they concern
/// only Consul's process and files. Other keys, such as limits and sandboxing, are copied.
#[rustfmt::skip]
const CONSULS_OWN: [&str; 26] = [
    "BusName", "Exec", "FailureAction", "FinalKill", "Group", "GuessMainPID", "Kill",
    "NotifyAccess", "PIDFile", "PermissionsStartOnly", "ReloadSignal", "RemainAfterExit", "Restart",
    "RuntimeDirectoryPreserve", "RuntimeMax", "RuntimeRandom", "SendSIG", "Sockets", "Standard",
    "StartLimit", "StateDirectory", "SuccessExitStatus", "Syslog", "Timeout", "Type", "Watchdog",
];
/// Keys of Consul's unit that are dropped without a warning, because quorate gets their values in
/// another way, or they have no effect.
#[rustfmt::skip]
const REPLACED: [&str; 9] = [
    "After", "Description", "Documentation", "ExecStart", "Group", "RequiredBy", "StateDirectory",
    "User", "WantedBy",
];
/// The keys whose values may be secrets.
const SECRET_KEYS: [&str; 3] = ["Environment", "SetCredential", "SetCredentialEncrypted"];
/// The keys in `[Unit]` that are copied from Consul's unit to quorate's.
const INHERITED: [&str; 4] = ["Before", "Requires", "RequiresMountsFor", "Wants"];
#[rustfmt::skip]
const DEPENDENCIES: [&str; 14] = [
    "After", "Before", "BindTo", "BindsTo", "PartOf", "ReloadPropagatedFrom", "RequiredBy",
    "Requires", "Requisite", "StopPropagatedFrom", "UpheldBy", "Upholds", "WantedBy", "Wants",
];

/// `BINDINGS` has the systemd keys that make a unit stop when its dependency stops. `BOUND` has the
/// reverse properties, with which `systemctl show` lists the units that would stop.
const BINDINGS: [&str; 5] = ["BindTo", "BindsTo", "PartOf", "Requires", "Requisite"];
pub(super) const BOUND: &str = "RequiredBy,RequisiteOf,BoundBy,ConsistsOf";
/// Directories whose units are not edited in place, because they belong to a package or do not
/// last.
const FOREIGN_DIRS: [&str; 4] = ["/lib", "/nix", "/run", "/usr"];

/// Runs `systemctl show` for the comma-separated `properties`. Returns their values, separated by
/// spaces.
pub(super) async fn show(unit: &str, properties: &str) -> io::Result<String> {
    let shown = run("systemctl", &["show", &format!("--property={properties}"), unit]).await?;
    let values = shown.lines().filter_map(|line| Some(line.split_once('=')?.1));
    Ok(Vec::from_iter(values.filter(|value| !value.is_empty())).join(" "))
}

/// Reads unit properties that are lists of names or paths.
pub(super) async fn list(unit: &str, properties: &str) -> io::Result<BTreeSet<String>> {
    Ok(items(&show(unit, properties).await?))
}

/// Splits a list from `systemctl show`, which quotes the items that contain a backslash.
pub(super) fn items(shown: &str) -> BTreeSet<String> {
    shown.split_whitespace().map(|name| name.trim_matches('"').replace("\\\\", "\\")).collect()
}

/// Whether `unit` starts something else than `program`, such as a script that runs it.
pub(super) async fn has_wrapper(unit: &str, program: &Path) -> io::Result<bool> {
    let shown = show(unit, "ExecStart").await?;
    let Some((started, _)) = shown.trim_start_matches("{ path=").split_once(" ;") else {
        return Ok(true);
    };
    // systemd searches some directories for a program that is named without one.
    let is_named = program.ends_with(started);
    Ok(!is_named && !fs::canonicalize(started).is_ok_and(|started| started == program))
}

/// The keys in `[Service]`, with the values that they have in a copy.
pub(super) fn service_settings(unit: &str, text: &str) -> Vec<(String, String)> {
    let all = settings(text).into_iter().filter(|(section, ..)| section == "[Service]");
    all.map(|(_, key, value)| (key.clone(), copied(unit, &key, &value))).collect()
}

/// The value that a setting of Consul's `unit` gets in another unit.
fn copied(unit: &str, key: &str, value: &str) -> String {
    let mut value = with_name(value, unit);
    if key == "EnvironmentFile" && !value.is_empty() && !value.starts_with('-') {
        // Make the file optional, because a command in Consul's unit may create it.
        value.insert(0, '-');
    }
    value
}

/// Whether quorate's unit gets a setting of Consul's as it is.
fn is_inherited(section: &str, key: &str) -> bool {
    match section {
        "[Unit]" => INHERITED.contains(&key),
        "[Service]" => key != "User" && !CONSULS_OWN.iter().any(|own| key.starts_with(own)),
        _ => false,
    }
}

/// The section, the key and the value of each setting in the files of a unit.
fn settings(text: &str) -> Vec<(String, String, String)> {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';']));
    let joined = Vec::from_iter(lines).join("\n").replace("\\\n", " ");
    let mut section = "";
    let mut all = Vec::new();
    for line in joined.lines() {
        if line.starts_with('[') {
            section = line;
        } else if let Some((key, value)) = line.split_once('=') {
            all.push((section.into(), key.trim().into(), value.trim().into()));
        }
    }
    all
}

/// Fills in the specifiers that stand for the name of a unit, as in `/etc/default/%p`.
fn with_name(value: &str, unit: &str) -> String {
    let stem = unit.trim_end_matches(".service");
    let (prefix, instance) = stem.split_once('@').unwrap_or((stem, ""));
    let names = [("%n", unit), ("%N", stem), ("%p", prefix), ("%i", instance), ("%I", instance)];
    let fill = |part: &str| names.iter().fold(part.to_owned(), |part, (a, b)| part.replace(a, b));
    Vec::from_iter(value.split("%%").map(fill)).join("%%")
}

/// Quotes a word for a command line in a unit.
fn quoted(word: &str) -> String {
    let word = word.replace('%', "%%").replace('$', "$$");
    if word.chars().all(|c| c.is_ascii_alphanumeric() || "-_=/.:,".contains(c)) {
        return word;
    }
    let word = word.replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{}\"", word.replace('\n', "\\n").replace('\r', "\\r"))
}

/// Whether a flag may have a secret: the gossip key, tokens, or credentials for auto-join.
fn is_secret(flag: &str) -> bool {
    flag.split_once('=').is_some_and(|(name, value)| {
        matches!(name, "-encrypt" | "-hcl") || name.contains("token") || value.contains("provider=")
    })
}

/// The name of the environment variable that carries a secret flag. The flag must stay out of
/// `ExecStart`, which `systemctl show` reveals to every user.
fn flag_variable(position: usize) -> String {
    format!("QUORATE_FLAG_{position}")
}

/// The inputs for generating the systemd service that runs quorate beside Consul.
pub(super) struct Service<'a> {
    /// The name of Consul's unit, and the text of its files.
    pub(super) consul: (&'a str, &'a str),
    /// The units that must start before quorate.
    pub(super) earlier: BTreeSet<String>,
    pub(super) user: String,
    pub(super) group: u32,
    /// Consul's working directory. `variables` has those environment variables of Consul's process
    /// that its systemd unit does not set.
    pub(super) dir: &'a Path,
    pub(super) variables: Variables,
    pub(super) command: Vec<String>,
    pub(super) has_privileged_port: bool,
}

impl Service<'_> {
    /// The changes that write the environment file and the drop-in. Only root may read a drop-in
    /// with secrets, because they may come from files of Consul's unit that others cannot read.
    pub(super) fn write(&self) -> [HostEdit; 2] {
        let mut variables = self.variables.clone();
        let secrets = self.command.iter().enumerate().filter(|(_, word)| is_secret(word));
        variables.extend(secrets.map(|(at, word)| (flag_variable(at), word.clone())));
        let path = DROP_IN.into();
        let text = self.drop_in(false);
        let shown = self.drop_in(true);
        let drop_in = match text == shown {
            true => HostEdit::Write(path, text),
            false => HostEdit::WriteSecret { path, text, shown, user: 0 },
        };
        [environment::write(&variables), drop_in]
    }

    fn drop_in(&self, hides_secrets: bool) -> String {
        let Self { consul: (unit, text), user, group, .. } = self;
        let [mut dependencies, mut inherited, mut neutral] = <[String; 3]>::default();
        dependencies.extend(self.earlier.iter().flat_map(|other| ["After=", other, "\n"]));
        for (section, key, value) in settings(text) {
            let mut value = copied(unit, &key, &value);
            if hides_secrets && SECRET_KEYS.contains(&&*key) {
                value = HIDDEN.into();
            }
            if is_inherited(&section, &key) {
                let to = if section == "[Unit]" { &mut dependencies } else { &mut inherited };
                let _ = writeln!(to, "{key}={value}");
            } else if key == "StateDirectory" {
                // Give quorate write access to Consul's state directory, but do not copy the
                // `StateDirectory` key: systemd would then change the directory's mode.
                for name in value.split_whitespace().filter_map(|dir| dir.split(':').next()) {
                    let _ = writeln!(inherited, "ReadWritePaths=-/var/lib/{name}");
                }
            }
        }
        // Both units share the runtime directory, so the stop of one must not remove it.
        if inherited.contains("RuntimeDirectory=") {
            inherited += "RuntimeDirectoryPreserve=yes\n";
        }
        // If the unit does not set Consul's working directory, a wrapper script has chosen it.
        let has_dir = ["WorkingDirectory=", "RootDirectory=", "RootImage="];
        if self.dir != Path::new("/") && !has_dir.iter().any(|key| inherited.contains(key)) {
            // Consul's user controls the directory's name, so it must not inject settings. A
            // backslash at its end would continue the line, and swallow `User=`.
            let is_unsafe = |c: char| c.is_control() || c == '\\';
            let dir = self.dir.to_string_lossy().replace('%', "%%").replace(is_unsafe, "");
            let _ = writeln!(inherited, "WorkingDirectory=-{dir}");
        }
        // `~` resets the bounding set to all capabilities; an empty value would mean none. If
        // Consul's unit has its own list, skip the reset, because systemd would merge the two.
        if !inherited.contains("CapabilityBoundingSet=") {
            neutral += "CapabilityBoundingSet=~\n";
        }
        neutral.extend(PACKAGED_LISTS.iter().flat_map(|key| [key, "=\n"]));
        neutral.extend(PACKAGED_SWITCHES.iter().flat_map(|key| [key, "=no\n"]));
        if self.has_privileged_port {
            inherited += "AmbientCapabilities=CAP_NET_BIND_SERVICE\n";
        }
        let word = |(at, word): (usize, &String)| match is_secret(word) {
            true => format!("${{{}}}", flag_variable(at)),
            false => quoted(word),
        };
        let command = Vec::from_iter(self.command.iter().enumerate().map(word)).join(" ");
        let variables = environment::FILE;
        format!(
            "# Written by 'quorate migrate prepare'. Change it with 'systemctl edit quorate'.\n\n\
             [Unit]\nWants=network-online.target\nBefore={unit}\n\
             ReloadPropagatedFrom={unit}\n# From {unit}:\n{dependencies}\n\
             [Service]\n# Not as in quorate's packages:\n{neutral}\n# From {unit}:\n{inherited}\
             User={user}\nGroup={group}\nEnvironmentFile={variables}\n\n\
             Type=notify\nExecStart={command}\nExecReload=/bin/sh -c 'kill -HUP $MAINPID'\n\
             StateDirectory=quorate\nStateDirectoryMode=0700\nKillMode=mixed\nRestart=always\n\
             RestartSec=2\nRestartPreventExitStatus=0\nSuccessExitStatus=1\n"
        )
    }

    /// Describes what is not copied from Consul's unit: each hook such as `ExecStartPre`, which no
    /// longer runs after `cleanup`, and then the other keys. Their values are omitted, as they may
    /// be secrets.
    pub(super) fn left_out(&self) -> Vec<String> {
        let mut all = Vec::<(String, String)>::new();
        for (section, key, value) in settings(self.consul.1) {
            match value.split_whitespace().next() {
                None => all.retain(|(earlier, _)| *earlier != key),
                Some(first) if !is_inherited(&section, &key) => all.push((key, first.into())),
                Some(_) => {}
            }
        }
        let mut lines = Vec::new();
        let mut keys = BTreeSet::new();
        for (key, program) in &all {
            let is_wrapper = key == "ExecStart" && !Path::new(program).ends_with("consul");
            if is_wrapper || ["ExecStartPre", "ExecStartPost"].contains(&&**key) {
                lines.push(format!("{key}={program}"));
            } else if !REPLACED.contains(&&**key) {
                keys.insert(format!("{key}="));
            }
        }
        if !keys.is_empty() {
            lines.push(Vec::from_iter(keys).join(", "));
        }
        lines
    }
}

/// A systemd drop-in that keeps Consul from starting again, and from running `ExecStop` commands
/// such as `consul leave`. Unlike `systemctl mask`, it works wherever the unit file is, and units
/// that still require Consul can start.
pub(super) fn retire(unit: &str) -> HostEdit {
    let text = format!(
        "# Written by 'quorate migrate cleanup': quorate has replaced Consul.\n\n[Unit]\n\
         ConditionPathExists=!{}\n\n[Service]\nExecStop=\nExecStopPost=\n\
         RuntimeDirectoryPreserve=yes\n",
        record::FILE
    );
    HostEdit::Write(Path::new(DIRS[0]).join(format!("{unit}.d/zz-quorate.conf")), text)
}

/// The text of a unit, with quorate in the place of each dependency on one of these names.
fn repointed(text: &str, names: &[&str]) -> String {
    let ends_word = |c: char| c.is_whitespace() || "=\\\"'".contains(c);
    let mut out = String::new();
    let mut is_continued = false;
    let mut is_dependency = false;
    for line in text.split_inclusive('\n') {
        let is_comment = line.trim_start().starts_with(['#', ';']);
        if !is_comment && !std::mem::replace(&mut is_continued, line.trim_end().ends_with('\\')) {
            is_dependency =
                line.split_once('=').is_some_and(|s| DEPENDENCIES.contains(&s.0.trim()));
        }
        for piece in line.split_inclusive(ends_word) {
            let word = piece.trim_end_matches(ends_word);
            let is_consul = is_dependency && !is_comment && names.contains(&word);
            out.extend([if is_consul { UNIT } else { word }, &piece[word.len()..]]);
        }
    }
    out
}

fn entries(dir: &Path) -> Vec<(String, PathBuf)> {
    let all = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut all =
        Vec::from_iter(all.filter_map(|e| Some((e.file_name().into_string().ok()?, e.path()))));
    all.sort();
    all
}

/// Plans the changes that make units depend on quorate instead of Consul's unit, which is known by
/// `names`. A drop-in cannot remove a dependency, so the operator's unit files are edited, and
/// packaged ones get an edited copy, as with `systemctl edit --full`.
pub(super) fn move_dependents(names: &[&str]) -> Vec<HostEdit> {
    let own = Path::new(DIRS[0]);
    let mut files = Vec::new();
    let mut links = BTreeSet::new();
    for (name, path) in DIRS.iter().flat_map(|dir| entries(Path::new(dir))) {
        if name.starts_with("quorate") {
            continue;
        }
        let Some((unit, kind)) = name.rsplit_once('.') else {
            continue;
        };
        let inner = entries(&path);
        let is_consul = names.contains(&unit);
        match kind {
            "d" if !is_consul => {
                let inner = inner.into_iter().filter(|(file, _)| file.ends_with(".conf"));
                files.extend(inner.map(|(file, path)| (own.join(&name).join(file), path)));
            }
            // Symlinks in `UNIT.wants/` and `UNIT.requires/` are dependencies, too. For each that
            // involves Consul, add the equivalent one for quorate.
            "wants" | "requires" => {
                let pairs = inner.iter().filter_map(|(other, _)| match is_consul {
                    true => Some((UNIT, &**other)),
                    false => names.contains(&&**other).then_some((unit, UNIT)),
                });
                let is_missing =
                    |(a, b): &(&str, &str)| !own.join(format!("{a}.{kind}/{b}")).exists();
                links.extend(pairs.filter(is_missing).map(|(a, b)| format!("add-{kind} {a} {b}")));
            }
            "automount" | "mount" | "path" | "service" | "socket" | "target" | "timer"
                if !names.contains(&&*name) =>
            {
                files.push((own.join(&name), path));
            }
            _ => {}
        }
    }
    let mut seen = BTreeSet::new();
    files.retain(|(path, _)| seen.insert(path.clone()));
    let edits = files.into_iter().filter_map(|(path, original)| {
        // Skip a symlink to a file with another name, because it is a unit alias or a masked unit.
        let real =
            original.canonicalize().ok().filter(|f| f.file_name() == original.file_name())?;
        // `systemctl enable` creates a link to a unit that is stored elsewhere. Edit the target
        // where possible, because a copy would hide later changes to it.
        let (path, original) = match path.is_symlink() {
            true if FOREIGN_DIRS.iter().any(|dir| real.starts_with(dir)) => (path, real),
            true => (real.clone(), real),
            false => (path, original),
        };
        let old = fs::read_to_string(&original).ok()?;
        let text = repointed(&old, names);
        (text != old).then_some(HostEdit::Repoint { original, path, text })
    });
    edits.chain(links.into_iter().map(HostEdit::Systemctl)).collect()
}

/// The names under which template units may refer to Consul's unit, such as `consul@%i.service`.
/// Empty if such a name could also mean another instance.
pub(super) async fn patterns(unit: &str) -> io::Result<Vec<String>> {
    let Some((prefix, _)) = unit.split_once('@') else { return Ok(Vec::new()) };
    let all = format!("{prefix}@*.service");
    let listed = run("systemctl", &["list-units", "--all", "--plain", "--no-legend", &all]).await?;
    let is_alone = listed.lines().all(|line| line.split_whitespace().any(|word| word == unit));
    if !is_alone {
        return Ok(Vec::new());
    }
    let specifiers = ["%i", "%I"].into_iter();
    Ok(specifiers.map(|instance| format!("{prefix}@{instance}.service")).collect())
}

/// The units whose files would still bind them to Consul's `unit` after these changes.
pub(super) async fn staying(
    unit: &str,
    names: &[&str],
    changes: &[HostEdit],
) -> io::Result<Vec<String>> {
    let new_text = |file: &String| {
        let real = Path::new(file).canonicalize().ok();
        let changed = changes.iter().find_map(|change| match change {
            HostEdit::Repoint { original, text, .. } if original.canonicalize().ok() == real => {
                Some(text.clone())
            }
            _ => None,
        });
        changed.or_else(|| fs::read_to_string(file).ok()).unwrap_or_default()
    };
    let mut found = Vec::new();
    for other in list(unit, BOUND).await? {
        let files = list(&other, "FragmentPath,DropInPaths").await?;
        let binds = |(_, key, value): (String, String, String)| {
            let value = with_name(&value, &other).replace(['"', '\''], "");
            BINDINGS.contains(&&*key) && value.split_whitespace().any(|name| names.contains(&name))
        };
        if files.iter().flat_map(|file| settings(&new_text(file))).any(binds) {
            found.push(other);
        }
    }
    Ok(found)
}

/// The enabled units that need Consul's `unit` or quorate, and are down. They may have stopped with
/// Consul, or on purpose.
pub(super) async fn stopped_dependents(unit: &str) -> io::Result<Vec<String>> {
    let properties = "--property=ActiveState,UnitFileState,Type,InactiveExitTimestampMonotonic";
    let mut all = list(unit, BOUND).await?;
    let mut found = Vec::new();
    all.extend(list(UNIT, BOUND).await?);
    for other in all {
        let shown = run("systemctl", &["show", properties, &other]).await?;
        let has = |wanted: &str| shown.lines().any(|line| line == wanted);
        let is_done = has("Type=oneshot") && !has("InactiveExitTimestampMonotonic=0");
        let is_down = has("ActiveState=failed") || (has("ActiveState=inactive") && !is_done);
        if is_down && has("UnitFileState=enabled") {
            found.push(other);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(text: &str) -> Service<'_> {
        let command = ["/bin/q", "-bind={{ A \"b\" }}", "-node=5%$x"].map(String::from).to_vec();
        let consul = ("consul@a.service", text);
        let user = "c".into();
        let dir = Path::new("/");
        let variables = Variables::new();
        let earlier = items("b.service");
        Service {
            consul,
            earlier,
            user,
            group: 7,
            dir,
            variables,
            command,
            has_privileged_port: false,
        }
    }

    #[test]
    fn quorate_gets_the_environment_and_the_limits_but_no_command_of_consul() {
        let service = service(
            "[Unit]\nWants=a.service \\\n# b\n  c.service\nConditionPathExists=/x\n[Service]\r\n\
             EnvironmentFile=/etc/%p/%i%%p\nExecStartPre=/gone\nExecStop=consul leave\n\
             KillSignal=SIGINT\nLimitNOFILE = 9\nProtectHome=yes\n[Service]\nExecStartPre=\n\
             ExecStartPre=/bin/first -token=t\n",
        );
        let text = service.drop_in(false);
        for part in [
            "\nAfter=b.service\nWants=a.service  c.service\n",
            "\nEnvironmentFile=-/etc/consul/a%%p\nLimitNOFILE=9\nProtectHome=yes\nUser=c\n",
            "\nExecStart=/bin/q \"-bind={{ A \\\"b\\\" }}\" \"-node=5%%$$x\"\n",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
        assert!(!["leave", "SIGINT", "Condition", "first"].iter().any(|word| text.contains(word)));
        let keys = "ConditionPathExists=, ExecStop=, KillSignal=";
        assert_eq!(service.left_out(), ["ExecStartPre=/bin/first", keys]);
    }

    #[test]
    fn the_directories_of_consul_stay_usable_and_a_wrapper_is_named() {
        let unit = "[Service]\nExecStart=/run-consul a\nRuntimeDirectory=c-%i\nStateDirectory=c-%i";
        let service = Service { dir: Path::new("/srv"), ..service(unit) };
        let lines = "\nRuntimeDirectory=c-a\nReadWritePaths=-/var/lib/c-a\n\
                     RuntimeDirectoryPreserve=yes\nWorkingDirectory=-/srv\n";
        assert!(service.drop_in(false).contains(lines));
        assert_eq!(service.left_out(), ["ExecStart=/run-consul"]);
    }

    #[test]
    fn the_working_directory_cannot_continue_its_line() {
        let service = Service { dir: Path::new("/srv\\"), ..service("") };
        assert!(service.drop_in(false).contains("\nWorkingDirectory=-/srv\nUser=c\n"));
    }

    #[test]
    fn secrets_are_neither_shown_nor_readable_for_others() {
        assert!(matches!(service("").write(), [_, HostEdit::Write(..)]));
        for (unit, flag) in [
            ("[Service]\nEnvironment=CONSUL_HTTP_TOKEN=s3cret", "-ui"),
            ("[Service]\nSetCredential=token:s3cret", "-ui"),
            ("", "-encrypt=s3cret"),
            ("", "-hcl=acl { tokens { agent = \"s3cret\" } }"),
            ("", "-retry-join=provider=aws secret_access_key=s3cret"),
        ] {
            let service = Service { command: vec![flag.into()], ..service(unit) };
            let [variables, drop_in] = service.write();
            let file = if unit.is_empty() { variables } else { drop_in };
            let HostEdit::WriteSecret { text, shown, user: 0, .. } = file else { panic!("{flag}") };
            assert!(text.contains("s3cret") && !shown.contains("s3cret"), "{shown}");
            assert_eq!(service.drop_in(false).contains("s3cret"), !unit.is_empty());
        }
    }

    #[test]
    fn no_setting_of_the_packaged_unit_restricts_a_migrated_agent() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/debian/quorate.service");
        let ours = service("").drop_in(false);
        for (section, key, _) in settings(&fs::read_to_string(path).unwrap()) {
            let is_harmless = ["WatchdogSec", "LogsDirectory", "RuntimeDirectory"].contains(&&*key);
            let is_set = ours.contains(&format!("\n{key}="));
            assert!(section != "[Service]" || is_harmless || is_set, "{key}");
        }
    }

    #[test]
    fn only_dependencies_are_repointed() {
        let unit = |name: &str| {
            format!(
                "Description=consul.service\n#Wants=consul.service\nRequires = {name}\r\n\
                 After=my-consul.service \\\n; x\n\t\"{name}\"\nExecStart=a \\\n\
                 After=consul.service\nWantedBy={name}"
            )
        };
        assert_eq!(repointed(&unit("consul.service"), &["consul.service"]), unit(UNIT));
    }
}
