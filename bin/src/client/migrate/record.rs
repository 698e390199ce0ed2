//! The migration record: a file with what `migrate prepare` has found out about this host's Consul.
//! Later `migrate` commands read it, so they need no `-http-addr`.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::SocketAddr,
    path::{Path, PathBuf},
};

use net_tokio::{http::Redirect, proxy::plan::join};
use quorate_host::{fs, net::listening_sockets, process};
use serde::{Deserialize, Serialize};

use super::{changes::HostEdit, redirect::RULES_FILE};
use crate::{
    cli::parse::Parsed,
    client::{
        error::{CommandResult, Context as _, refuse},
        http::Client,
        options,
    },
    config::layout::{self, DATA_DIR},
};

pub(super) const FILE: &str = layout::MIGRATION_RECORD;
/// The configuration directory that the agent reads after Consul's files. `/etc/quorate.d` is not
/// used: Consul's user cannot read it, and its packaged files would override Consul's DNS
/// addresses.
pub(super) const SETTINGS_DIR: &str = layout::OVERRIDES_DIR;
/// `SETTINGS` stays after the migration, while `migrate cleanup` removes `MIGRATION_SETTINGS`. Both
/// names sort first in the directory, so that the operator's files override them.
pub(super) const SETTINGS: &str = "/etc/quorate-consul.d/00-agent.hcl";
pub(super) const MIGRATION_SETTINGS: &str = "/etc/quorate-consul.d/00-migration.hcl";
/// While this marker file exists, the agent leaves Consul's ports free, so that Consul can restart.
/// `cleanup` removes it.
pub(super) const KEEPS_PORTS: &str = "/var/lib/quorate/consul-keeps-ports";

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Record {
    /// The name of Consul's systemd unit. `user` is the UID under which Consul runs.
    pub(super) unit: String,
    pub(super) user: u32,
    pub(super) is_server: bool,
    /// The address of Consul's HTTP API. `host` is the name or IP to use for it in URLs.
    pub(super) addr: SocketAddr,
    pub(super) host: String,
    /// For HTTPS: defaults for variables such as `CONSUL_CACERT`.
    pub(super) tls: Option<BTreeMap<String, PathBuf>>,
    /// Consul's configuration files and directories, for [`layout::migrated_paths`].
    #[serde(default)]
    pub(super) config_paths: Vec<String>,
    /// Whether `cleanup` has ended.
    pub(super) is_complete: bool,
}

/// Whether `migrate host` may have redirected this host's clients to quorate.
pub(super) fn has_moved() -> bool {
    fs::exists(RULES_FILE)
}

/// Whether the agent has seen `migrate finish` succeed. This reads a marker file, so the agent need
/// not run.
pub(super) fn has_finished() -> bool {
    fs::exists(Path::new(DATA_DIR).join("consul-migrated"))
}

/// Whether Consul has stopped before `migrate cleanup`. Nobody listens on its ports then, so
/// clients depend on the nftables redirect.
pub(super) fn awaits_cleanup_without_consul(ports: Option<&Redirect>) -> CommandResult<bool> {
    match ports.and_then(|ports| ports.api.first()) {
        Some(addr) if fs::exists(KEEPS_PORTS) && has_moved() => Ok(listeners(*addr)?.is_empty()),
        _ => Ok(false),
    }
}

/// The agent's files in the data directory: all but `lost+found` and a marker file of the packages.
pub(super) fn agents_files() -> io::Result<Vec<PathBuf>> {
    let is_others = |path: &Path| ["lost+found", "names-removed"].iter().any(|n| path.ends_with(n));
    match fs::read_dir(DATA_DIR) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        all => Ok(all?.into_iter().filter(|path| !is_others(path)).collect()),
    }
}

/// Whether the data directory may hold data that Consul lacks. That is so if an agent has used it
/// outside a live migration, such as after restoring a snapshot of Consul.
pub(super) fn has_own_data() -> io::Result<bool> {
    // The agent leaves this marker file empty if it has replaced Consul without a live migration.
    // In a live migration, the file has content.
    let adopted = Path::new(DATA_DIR).join("consul-adopted").symlink_metadata();
    let is_alone = adopted.is_ok_and(|file| file.len() == 0) || !fs::exists(MIGRATION_SETTINGS);
    Ok(is_alone && !agents_files()?.is_empty())
}

impl Record {
    /// Reads the record. `None` if `prepare` has not run on this host.
    pub(super) fn read() -> CommandResult<Option<Self>> {
        let step = format!("cannot read {FILE}");
        match fs::read(FILE) {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            read => serde_json::from_slice(&read.context(&step)?).context(step),
        }
    }

    pub(super) fn write(&self) -> CommandResult<HostEdit> {
        Ok(HostEdit::Write(FILE.into(), serde_json::to_string_pretty(self)? + "\n"))
    }

    pub(super) fn url(&self, port: u16) -> String {
        format!(
            "{}://{}",
            if self.tls.is_some() { "https" } else { "http" },
            join(&self.host, port)
        )
    }

    /// A client for quorate's agent, or `None` if the operator has given an address.
    /// `CONSUL_HTTP_ADDR` does not count as such, because it names Consul.
    pub(super) fn agent(&self, p: &Parsed) -> Option<CommandResult<Client>> {
        let variable = process::variable("QUORATE_HTTP_ADDR").filter(|addr| !addr.is_empty());
        let addr = if self.is_complete { self.addr } else { Redirect::target(self.addr) };
        (p.given("http-addr").is_none() && variable.is_none()).then(|| self.client(p, addr))
    }

    /// A client for `addr`. Fails if a user other than root or Consul's listens there: while an
    /// agent is down, any user can take its port, and would get the token.
    pub(super) fn client(&self, p: &Parsed, addr: SocketAddr) -> CommandResult<Client> {
        if let Some(user) = listeners(addr)?.into_iter().find(|user| ![0, self.user].contains(user))
        {
            return refuse(format!("uid={user} listens on {addr}, and gets no token; stop that"));
        }
        let variable = |name: &str| match name {
            "QUORATE_HTTP_ADDR" => Some(self.url(addr.port())),
            "QUORATE_HTTP_SSL" => Some(self.tls.is_some().to_string()),
            _ => process::variable(name).filter(|value| !value.is_empty()).or_else(|| {
                Some(super::credentials::existing(self.tls.as_ref()?.get(name)?, &self.unit))
            }),
        };
        options::client(p, variable).context("cannot connect to the agent")
    }
}

/// The users who listen on a TCP address.
pub(super) fn listeners(addr: SocketAddr) -> CommandResult<Vec<u32>> {
    let overlaps = |at: SocketAddr| {
        at.port() == addr.port()
            && (at.ip() == addr.ip() || at.ip().is_unspecified() || addr.ip().is_unspecified())
    };
    Ok(listening_sockets(true)?.iter().filter(|l| overlaps(l.address)).map(|l| l.user).collect())
}

#[cfg(test)]
mod tests {
    use super::Record;

    #[test]
    fn the_record_of_version_0_6_0_is_read() {
        let kept = include_str!("../../../../store/src/formats/0.6.0-json.txt");
        let text = kept.lines().find_map(|line| line.strip_prefix("MigrationRecord ")).unwrap();
        let record: Record = serde_json::from_str(text).unwrap();
        assert_eq!(record.url(8501), "https://localhost:8501");
        assert_eq!(record.config_paths, ["/etc/consul.d"]);
        assert!(record.is_server && record.is_complete);
    }
}
