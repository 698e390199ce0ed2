//! Where `init`, `join` and `migrate prepare` keep the files of a host.

pub(crate) mod addresses;
pub(crate) mod listening;

use std::{
    io,
    path::{Path, PathBuf},
};

use net_tokio::{
    base::{
        input::{MAX_INPUT_BYTES, read_limited},
        persist::{PersistError, replace_file},
        text::decode,
    },
    enrollment::saved_name,
};
use quorate_host::{
    fs::{self, File},
    process,
};
use serde_json::Value;

/// The configuration and data directories that quorate's OS packages use.
pub(crate) const CONFIG_DIR: &str = quorate_host::fs::CONFIG_DIR;
pub(crate) const DATA_DIR: &str = quorate_host::fs::DATA_DIR;
/// The packages run the agent and the proxy as this user.
pub(crate) const AGENT_USER: &str = "quorate";
/// The environment variable that overrides [`CONFIG_DIR`].
pub(crate) const DIR_VARIABLE: &str = "QUORATE_CONFIG_DIR";

/// On a host that has migrated from Consul, the agent reads this directory after Consul's files.
pub(crate) const OVERRIDES_DIR: &str = "/etc/quorate-consul.d";
/// The file with what `migrate prepare` has found on the host.
pub(crate) const MIGRATION_RECORD: &str = "/etc/quorate-migration.json";
/// The settings of quorate's unit on such a host. They are in a drop-in, which an upgrade of
/// quorate does not replace.
pub(crate) const UNIT_DROP_IN: &str = "/etc/systemd/system/quorate.service.d/consul.conf";
/// The environment file of that unit. systemd reads it as root, and does not show its content to
/// other users, as it would for variables in the unit itself.
pub(crate) const UNIT_ENVIRONMENT: &str = "/etc/systemd/system/quorate.service.d/consul.env";

/// The settings of an enrolled host. This file is written last, so it marks a complete enrollment.
pub(crate) const SETTINGS: &str = "cluster.hcl";
/// The addresses of the servers.
pub(crate) const SERVERS: &str = "cluster-servers.hcl";
/// The subdirectory for tokens, the CA certificate and marker files.
pub(crate) const CREDENTIALS: &str = "cluster";
pub(crate) const CA: &str = "cluster/ca.pem";
/// Whose gossip the agent believes until it reaches a leader. The agent looks for it beside [`CA`].
pub(crate) const ANCHOR: &str = "cluster/gossip-authority";
pub(crate) const HOST_TOKEN: &str = "cluster/host-token";
pub(crate) const MANAGEMENT_TOKEN: &str = "cluster/management-token";
/// The fingerprint of the machine on which the host has enrolled.
pub(crate) const MACHINE: &str = "cluster/machine";
/// Temporary files for a host's new tokens, until `quorate join` has replaced the old tokens with
/// them.
pub(crate) const NEW_HOST_TOKEN: &str = "cluster/host-token.new";
pub(crate) const NEW_MANAGEMENT_TOKEN: &str = "cluster/management-token.new";
/// The agent CA with its private key, from its creation by `adopt` or `join` until the settings
/// have it.
pub(crate) const NEW_CA: &str = "cluster/ca.new";
/// A marker that exists until the agent and the proxy have restarted with new secrets.
pub(crate) const RESTART_PENDING: &str = "cluster/restart-pending";
/// A marker file for a cluster that still awaits its snapshot. It exists until `init -restore`
/// begins to send the snapshot, or `snapshot restore` has succeeded. An empty file, as version
/// 0.5.0 leaves behind, means that no restore is pending.
pub(crate) const RESTORE_PENDING: &str = "cluster/restore-pending";
/// A marker file in the data directory, which says that `quorate init` has created a cluster on
/// this host.
pub(crate) const FOUNDER: &str = "founder";
/// A marker in the data directory: the cluster has removed this host. Its content identifies the
/// host token, so it does not apply after a new enrollment.
pub(super) const REMOVED: &str = "removed";
/// In the data directory: the IP addresses that an enrolled agent has advertised, oldest first.
const ADDRESS: &str = "address";

/// A world-readable copy of the CA certificate [`CA`]. It lies beside [`CONFIG_DIR`], because other
/// users cannot enter that directory.
pub(crate) const PUBLIC_CA: &str = "quorate-ca.pem";

/// Whether the units of the packages run the agent with this configuration directory.
pub(crate) fn is_of_package(dir: &Path) -> bool {
    [CONFIG_DIR, OVERRIDES_DIR].map(Path::new).contains(&dir)
}

/// The path of [`PUBLIC_CA`].
pub(crate) fn public_ca() -> PathBuf {
    Path::new(CONFIG_DIR).with_file_name(PUBLIC_CA)
}

/// The directory for the tokens and settings of an agent that enrolls at startup, without
/// `quorate join`. It lies in the data directory, because the agent is not allowed to write to
/// [`CONFIG_DIR`].
pub(crate) fn in_data_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("enrollment")
}

/// Whether an agent runs in a data directory, and so holds its lock.
pub(crate) fn has_agent(data_dir: &Path) -> io::Result<bool> {
    match fs::open_guarded(&data_dir.join("lock")) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        lock => Ok(!lock?.try_lock()?),
    }
}

/// The default data directory of the container image, if this process runs in it.
pub(crate) fn image_data_dir() -> Option<PathBuf> {
    let given = |name| process::variable(name).filter(|value| !value.is_empty());
    let usual = Path::new(&given("QUORATE_IMAGE")?).join("data");
    Some(given("CONSUL_DATA_DIR").map_or(usual, PathBuf::from).join("quorate"))
}

/// The directories in which commands look for this host's tokens.
pub(crate) fn usual_dirs() -> Vec<PathBuf> {
    let data = image_data_dir().into_iter().chain([DATA_DIR.into()]);
    [CONFIG_DIR.into(), OVERRIDES_DIR.into()]
        .into_iter()
        .chain(data.map(|dir| in_data_dir(&dir)))
        .collect()
}

/// The one of `dirs` that has this host's tokens. Without settings, tokens may be left over from an
/// interrupted `join`. They count only if an enrolled agent has run here, which may still run.
pub(crate) fn with_tokens(dirs: &[PathBuf]) -> Option<&PathBuf> {
    let enrolled = dirs.iter().find(|dir| fs::exists(dir.join(SETTINGS)));
    enrolled.or_else(|| saved_name(Path::new(DATA_DIR)).and(dirs.first()))
}

/// The directory with this host's configuration, unless its agent is started with another one.
pub(crate) fn own_dir() -> PathBuf {
    let named = process::variable(DIR_VARIABLE).filter(|dir| !dir.is_empty()).map(PathBuf::from);
    let enrolled = || usual_dirs().into_iter().find(|dir| fs::exists(dir.join(SETTINGS)));
    named.or_else(enrolled).unwrap_or_else(|| CONFIG_DIR.into())
}

/// The path of the [`RESTORE_PENDING`] marker, if a restore is pending and `token` is this host's
/// management token. Another token may be for another cluster.
pub(crate) fn pending_restore(token: &str) -> Option<PathBuf> {
    let dir = own_dir();
    let path = dir.join(RESTORE_PENDING);
    let is_pending = read_own(&path).is_ok_and(|text| !text.is_empty())
        && read_own(&dir.join(MANAGEMENT_TOKEN)).is_ok_and(|own| own == token);
    is_pending.then_some(path)
}

/// The files and directories that the agent reads in place of [`CONFIG_DIR`], in their order, if
/// `migrate prepare` has set up this host.
pub(crate) fn migrated_paths() -> Option<Vec<PathBuf>> {
    let record: Value = serde_json::from_slice(&fs::read(MIGRATION_RECORD).ok()?).ok()?;
    let of_consul = record["ConfigPaths"].as_array().into_iter().flatten();
    Some(of_consul.filter_map(Value::as_str).chain([OVERRIDES_DIR]).map(PathBuf::from).collect())
}

/// All files and directories with this host's configuration.
pub(crate) fn own_paths() -> Vec<PathBuf> {
    let is_named = process::variable(DIR_VARIABLE).is_some_and(|dir| !dir.is_empty());
    if !is_named && let Some(paths) = migrated_paths() {
        return paths;
    }
    vec![own_dir()]
}

/// The text of a small file, without white space at its ends.
pub(crate) fn read_text(path: &Path) -> io::Result<String> {
    text_of(File::open(path)?)
}

fn text_of(file: File) -> io::Result<String> {
    let text = decode(&read_limited(file, MAX_INPUT_BYTES)?).map(|text| text.trim().to_owned());
    text.map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}

/// Like [`read_text`], for the files that this module's constants name. The agent's user may own
/// their directory, so root does not follow that user's symlinks.
pub(crate) fn read_own(path: &Path) -> io::Result<String> {
    text_of(fs::open_guarded(path)?)
}

/// Replaces one of the files that this module's constants name. With `is_secret`, only its owner
/// can read it.
pub(crate) fn write_own(
    dir: &Path,
    name: &str,
    text: &str,
    is_secret: bool,
) -> Result<(), PersistError> {
    write_shared(dir, name, text, is_secret, None)
}

/// Like [`write_own`]. If root writes the file, `group` can read it as soon as it exists.
pub(crate) fn write_shared(
    dir: &Path,
    name: &str,
    text: &str,
    is_secret: bool,
    group: Option<u32>,
) -> Result<(), PersistError> {
    let failed = |source| PersistError::Io { action: "write", path: dir.join(name), source };
    let mode = if is_secret { 0o600 } else { 0o644 };
    match fs::guarded(dir).map_err(failed)? {
        Some(dir) => dir.replace_file(name, text.as_bytes(), mode, group).map_err(failed),
        None => replace_file(dir, name, text.as_bytes(), is_secret),
    }
}
