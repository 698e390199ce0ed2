//! The configuration directory of the host that is set up.

use std::{
    io::{self, ErrorKind::NotFound},
    net::SocketAddr,
    path::{Path, PathBuf, absolute},
};

use net_tokio::{base::persist::random_id, certificates::tls::pem, enrollment::Anchor};
use quorate_host::{
    fs,
    net::TcpListener,
    process,
    system::{Feature, lacks},
    user,
};
use store::{access::is_uuid, manage::check_name};

use super::error::{Result, SetupError};
use crate::{
    cli::{parse::Parsed, table::Action},
    config::{
        addr::Host,
        error::ConfigError,
        files::Format,
        layout::{
            self, AGENT_USER, ANCHOR, CA, CREDENTIALS, HOST_TOKEN, OVERRIDES_DIR, PUBLIC_CA,
            SERVERS, SETTINGS,
        },
        local_state::LocalState,
        plan::{Mode, Plan},
        settings::Settings,
    },
    output::say,
};

const ACL: &str = "acl";
const PRIMARY: &str = "primary_datacenter";
const TLS_FILES: &str = "ca_file or cert_file";
/// The settings that a new host must not have, but that operators add to an enrolled one.
pub(super) const ADDED_LATER: [&str; 3] = [ACL, PRIMARY, TLS_FILES];

/// Flags that become settings.
const FLAGS: [(&str, &str); 5] = [
    ("node", "node_name"),
    ("datacenter", "datacenter"),
    ("bind", "bind_addr"),
    ("advertise", "advertise_addr"),
    ("data-dir", "data_dir"),
];

/// The files that the agent's user has to read.
const SHARED: [&str; 6] = [CREDENTIALS, CA, ANCHOR, HOST_TOKEN, SERVERS, SETTINGS];

/// Which files of the configuration directory are read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Files {
    All,
    /// Only the operator's own files, which `join -reset` leaves in place.
    Operators,
}

pub(super) struct Site {
    files: Files,
    /// The directory with [`SETTINGS`], and the one with which the agent is started.
    pub(super) dir: PathBuf,
    pub(super) config_dir: PathBuf,
    /// Whether the agent has enrolled by itself, and so keeps these files in its data directory.
    /// Its flags may then have further settings.
    pub(super) is_in_data_dir: bool,
    /// The settings from the host's files, and those in `plain`.
    pub(super) settings: Settings,
    /// Settings for the new file.
    pub(super) plain: Vec<(&'static str, String)>,
    /// The settings that the flags of `join` change on an enrolled host.
    pub(super) changes: Vec<(&'static str, String)>,
    /// Why the host will not work with its new secrets. They are put in place all the same.
    pub(super) objection: Option<String>,
    /// The files and directories that this process has created.
    created: Vec<PathBuf>,
    /// The lock that keeps a concurrent `init` or `join` out.
    lock: Option<fs::File>,
    /// The group of the agent's user, if this process writes files for that user.
    group: Option<u32>,
    /// The name of that user.
    user: String,
}

pub(super) fn file_error(path: &Path) -> impl Fn(io::Error) -> SetupError {
    move |e| SetupError::File(path.to_owned(), e)
}

/// The value of a setting that `init` or `join` writes.
fn value_of(s: &Settings, key: &str) -> Option<String> {
    match key {
        "node_name" => s.node_name.clone(),
        "datacenter" => s.datacenter.clone(),
        "domain" => s.domain.as_ref().map(|domain| domain.trim_matches('.').to_owned()),
        "bind_addr" => s.bind_addr.clone(),
        "advertise_addr" => s.advertise_addr.clone(),
        _ => s.data_dir.as_ref().map(|dir| dir.to_string_lossy().into_owned()),
    }
}

impl Site {
    pub(super) fn new(dir: &Path, settings: Settings) -> Result<Self> {
        let dir = absolute(dir).map_err(file_error(dir))?;
        Ok(Self {
            files: Files::All,
            config_dir: dir.clone(),
            dir,
            is_in_data_dir: false,
            objection: None,
            settings,
            plain: Vec::new(),
            changes: Vec::new(),
            created: Vec::new(),
            lock: None,
            group: None,
            user: AGENT_USER.into(),
        })
    }

    /// Reads the directory that the flags name, and adds the settings from the other flags.
    pub(super) fn open(p: &Parsed) -> Result<Self> {
        Self::open_files(p, Files::All)
    }

    /// Like [`Self::open`], as if `join -reset` had moved the host's settings away.
    pub(super) fn after_reset(p: &Parsed) -> Result<Self> {
        Self::open_files(p, Files::Operators)
    }

    fn open_files(p: &Parsed, files: Files) -> Result<Self> {
        let mut site = Self::read_files(p, files)?;
        let is_repair = p.spec.action != Action::Init && site.is_enrolled() && !site.is_in_data_dir;
        for (flag, key) in FLAGS.into_iter().filter(|(flag, _)| *flag != "data-dir") {
            let Some(value) = p.spec.flag(flag).and_then(|_| p.given(flag)) else { continue };
            let known = value_of(&site.settings, key);
            let is_same = known.is_some_and(|known| known.eq_ignore_ascii_case(value));
            if !is_repair || is_same || site.is_set_in_other_file(key)? {
                site.set(key, value)?;
                continue;
            }
            // A script that passes the host name must not revoke the original of a clone.
            if key == "node_name" && !p.is_on("rotate") {
                return Err(site.in_use(&format!(
                    "this host is enrolled under another name (to rename it to {value}, which \
                     replaces its tokens, add -rotate)"
                )));
            }
            site.settings.add_flag(flag, key, value)?;
            site.changes.push((key, value.to_owned()));
        }
        Ok(site)
    }

    /// Whether one of the operator's own files, which `join` never edits, has a setting.
    fn is_set_in_other_file(&self, key: &str) -> Result<bool> {
        Ok(value_of(&self.operators_settings()?, key).is_some())
    }

    fn operators_settings(&self) -> Result<Settings> {
        let mut others = Settings::default();
        let mut paths = fs::read_dir(&self.dir).map_err(file_error(&self.dir))?;
        paths.sort();
        for path in paths {
            if fs::is_file(&path) && !path.ends_with(SETTINGS) && !path.ends_with(SERVERS) {
                others.add_path(&path, None)?;
            }
        }
        Ok(others)
    }

    /// Reads the directory that the flags name.
    pub(super) fn read(p: &Parsed) -> Result<Self> {
        Self::read_files(p, Files::All)
    }

    fn read_files(p: &Parsed, files: Files) -> Result<Self> {
        let image = layout::image_data_dir();
        let data = p.given("data-dir").map(PathBuf::from).or(image.clone());
        let data = data.unwrap_or(layout::DATA_DIR.into());
        let data = absolute(&data).map_err(file_error(&data))?;
        let migrated = layout::migrated_paths().unwrap_or_default();
        let of_package = if migrated.is_empty() { layout::CONFIG_DIR } else { OVERRIDES_DIR };
        let usual = image.map_or(of_package.into(), |_| layout::in_data_dir(&data));
        let variable = process::variable(layout::DIR_VARIABLE).filter(|dir| !dir.is_empty());
        let named = p.given("config-dir").or(variable.as_deref());
        let mut site = Self::new(&named.map_or(usual, PathBuf::from), Settings::default())?;
        site.group = user::find(AGENT_USER).map(|user| user.group);
        site.files = files;
        if site.dir == Path::new(OVERRIDES_DIR) {
            for of_consul in migrated.iter().filter(|path| **path != site.dir && fs::exists(path)) {
                site.settings.add_path(of_consul, None)?;
            }
        }
        let mut read = site.read_config_dir();
        if named.is_none() && site.is_for_another_agent(p, &data, &read) {
            (site.dir, site.settings) = (layout::in_data_dir(&data), Settings::default());
            site.config_dir = site.dir.clone();
            read = site.read_config_dir();
        }
        read?;
        if files == Files::Operators && site.is_enrolled() {
            site.settings = site.operators_settings()?;
        }
        let used = site.settings.data_dir.clone().unwrap_or_else(|| data.clone());
        let own = layout::in_data_dir(&used);
        let is_named_elsewhere = site.dir != own && site.settings.node_name.is_some();
        if !site.is_enrolled() && fs::exists(own.join(SETTINGS)) {
            site.read_own_enrollment(used)?;
        }
        site.is_in_data_dir = site.is_enrolled() && site.dir == own;
        if site.is_in_data_dir && !is_named_elsewhere && p.given("node").is_some() {
            // The flag of the agent overrides the file, too.
            site.settings.node_name = None;
        }
        if p.given("data-dir").is_some() || site.settings.data_dir.is_none() {
            site.set("data_dir", &data.to_string_lossy())?;
        }
        if site.is_adopted() {
            site.follow_agents_user();
        }
        Ok(site)
    }

    /// Whether `-data-dir` names the directory `data` of an agent that does not use the files that
    /// were `read`. The package brings its file also to a host whose agent has only flags.
    fn is_for_another_agent(&self, p: &Parsed, data: &Path, read: &Result) -> bool {
        let resets = p.spec.flag("reset").is_some() && p.is_on("reset");
        if resets || p.given("data-dir").is_none() || !fs::exists(data.join("node-id")) {
            return false;
        }
        match read {
            Ok(()) => !self.is_enrolled() && self.settings.data_dir.iter().any(|own| own != data),
            Err(SetupError::File(path, e)) => {
                *path == self.dir && e.kind() == io::ErrorKind::PermissionDenied
            }
            Err(_) => false,
        }
    }

    /// Lets the owner of the data directory read the files. The agent of an adopted host keeps its
    /// user, which after a move is that of Consul.
    fn follow_agents_user(&mut self) {
        let owner = fs::owner(self.data_dir()).ok().filter(|(user, _)| *user != 0);
        let Some(name) = owner.and_then(|(user, _)| user::name_of(user)) else { return };
        self.group = user::find(&name).map(|user| user.group);
        self.user = name;
    }

    /// Fails if root would share the secrets with a group that other users may be in.
    pub(super) fn check_group(&self) -> Result {
        let is_root = fs::guarded(self.data_dir()).is_ok_and(|dir| dir.is_some());
        if is_root && self.group.is_some_and(|group| user::group_id(&self.user) != Some(group)) {
            return Err(SetupError::Invalid(format!(
                "the primary group of the agent's user could read the cluster's secrets, and other \
                 users may be in it; give {0} a primary group named {0}",
                self.user
            )));
        }
        Ok(())
    }

    /// Chooses where the files of a host go that keeps its agent. If a flag names the data
    /// directory, the agent's other directories are unknown, but it reads the one in there.
    pub(super) fn follow_agent(&mut self, p: &Parsed) {
        let names_dir = p.given("config-dir").is_some()
            || process::variable(layout::DIR_VARIABLE).is_some_and(|dir| !dir.is_empty());
        let is_flag = self.plain.iter().any(|(key, _)| *key == "data_dir");
        if !names_dir && (is_flag || p.given("data-dir").is_some()) {
            self.dir = layout::in_data_dir(self.data_dir());
        }
        self.follow_agents_user();
    }

    /// Whether the host has enrolled with the settings and the data that it had.
    pub(super) const fn is_adopted(&self) -> bool {
        self.settings.adopted.ca_file.is_some()
    }

    fn read_config_dir(&mut self) -> Result {
        let dir = &self.config_dir;
        match self.settings.add_path(dir, None) {
            Err(ConfigError::Read { path, cause }) if path == *dir && cause.kind() == NotFound => {
                Ok(())
            }
            Err(ConfigError::Read { path, cause }) => Err(SetupError::File(path, cause)),
            read => Ok(read?),
        }
    }

    /// Reads the files of an agent that has enrolled by itself. Its user owns them, so they do not
    /// choose the data directory, in which root writes.
    fn read_own_enrollment(&mut self, data: PathBuf) -> Result {
        (self.dir, self.settings) = (layout::in_data_dir(&data), Settings::default());
        for path in [SERVERS, SETTINGS].map(|name| self.dir.join(name)) {
            if fs::exists(&path) {
                let text = layout::read_own(&path).map_err(file_error(&path))?;
                self.settings.add_text(&path, Format::Hcl, &text)?;
            }
        }
        self.settings.data_dir = Some(data);
        let enrolled = self.settings.node_name.clone();
        self.read_config_dir()?;
        // The host was renamed, or a flag of its agent overrides that file. Only `-node` can tell.
        self.settings.node_name.take_if(|name| enrolled.is_some_and(|own| own != *name));
        Ok(())
    }

    /// How far an earlier run has come.
    pub(super) fn state(&self) -> LocalState {
        let token = self.settings.agent.enrollment.host_token.as_deref();
        LocalState::read(&self.dir, self.data_dir(), token)
    }

    pub(super) fn is_enrolled(&self) -> bool {
        self.settings.agent.enrollment.is_on()
    }

    pub(super) fn data_dir(&self) -> &Path {
        self.settings.data_dir.as_deref().unwrap_or(Path::new(layout::DATA_DIR))
    }

    /// Adds a setting for the new file. Another value in an existing file would override it.
    pub(super) fn set(&mut self, key: &'static str, value: &str) -> Result {
        let why = match value_of(&self.settings, key) {
            Some(known) if known.eq_ignore_ascii_case(value) => return Ok(()),
            Some(known) => {
                format!("a flag or a file in {} sets {known:?}", self.config_dir.display())
            }
            None if self.is_enrolled() && !self.is_in_data_dir => {
                format!("this host is set up already; edit {}", self.dir.join(SETTINGS).display())
            }
            None => {
                let flag = FLAGS.iter().find(|(_, known)| *known == key).map_or(key, |f| f.0);
                self.settings.add_flag(flag, key, value)?;
                self.plain.push((key, value.to_owned()));
                return Ok(());
            }
        };
        Err(SetupError::Invalid(format!("{key} cannot be {value:?}: {why}")))
    }

    /// The files that tie this host to its cluster.
    pub(super) fn own_files(&self) -> String {
        let own = format!("{}* and ", self.dir.join(CREDENTIALS).display());
        format!("{}{}", if self.is_enrolled() { &own } else { "" }, self.data_dir().display())
    }

    /// The error for a host that has a cluster.
    pub(super) fn in_use(&self, what: &str) -> SetupError {
        SetupError::InUse { what: what.into(), remove: self.own_files() }
    }

    /// Why a server refuses the invitation for a client, or the other way round.
    pub(super) fn other_role(&self) -> SetupError {
        let flag = if self.settings.server { " -server" } else { "" };
        self.in_use(&format!(
            "this host has another role than the invitation, and needs one from 'quorate \
             invite{flag}'"
        ))
    }

    /// Refuses a host that has the settings or the data of a cluster.
    pub(super) fn check_unused(&self, is_server: bool) -> Result {
        self.check_settings(is_server, &[])?;
        self.check_data_dir()
    }

    /// Refuses a host that has the settings of a cluster, other than the `tolerated` ones.
    pub(super) fn check_settings(&self, is_server: bool, tolerated: &[&str]) -> Result {
        if let Some(why) = lacks(Feature::Server).filter(|_| is_server) {
            return Err(SetupError::Invalid(why.into()));
        }
        let s = &self.settings;
        let has_tls =
            [&s.tls, &s.tls_servers].map(|t| t.cert_file.is_some() || t.ca_file.is_some());
        let has_file = self.files == Files::All && fs::exists(self.dir.join(SETTINGS));
        let conflicts = [
            ("server", s.server && !is_server),
            ("bootstrap_expect", s.bootstrap_expect > 0 || s.bootstrap),
            ("encrypt", s.encrypt.is_some()),
            (ACL, s.acl_enabled.is_some() || s.acl_default_policy.is_some()),
            (PRIMARY, s.primary_datacenter.is_some() || s.acl_datacenter.is_some()),
            ("auto_encrypt", s.issues_certificates || s.wants_certificate),
            (TLS_FILES, has_tls.contains(&true)),
            ("connect.ca_config.private_key", s.ca.key.is_some()),
            ("a file named cluster.hcl", has_file),
        ];
        if let Some((key, _)) =
            conflicts.iter().find(|(key, is_set)| *is_set && !tolerated.contains(key))
        {
            return Err(SetupError::Invalid(format!(
                "this host's configuration already has {key}; nothing was changed. Remove it, or \
                 set the cluster up by hand"
            )));
        }
        Ok(())
    }

    /// Refuses a data directory in which an agent has run.
    pub(super) fn check_data_dir(&self) -> Result {
        let dirs = self.settings.data_dir.iter();
        let mut state = dirs.flat_map(|dir| ["node-id", "store.redb"].map(|f| dir.join(f)));
        state.try_for_each(|path| match fs::metadata(&path) {
            Ok(_) => Err(self.in_use("an agent has run on this host before")),
            Err(e) if e.kind() == NotFound => Ok(()),
            Err(e) => Err(SetupError::File(path, e)),
        })
    }

    /// Checks that an agent can start with the settings so far.
    pub(super) fn plan(&self) -> Result<Plan> {
        let mut settings = self.settings.clone();
        // An interrupted `join` may have written the servers' addresses, which are invalid without
        // a host token.
        settings.agent.enrollment.servers.clear();
        let plan = Plan::new(Mode::Normal, settings, &Host::current())?;
        let named = check_name("node", plan.agent.name.as_str());
        named
            .map_err(|why| SetupError::Invalid(format!("{why}; choose another one with -node")))?;
        let bind = SocketAddr::new(plan.agent.pool.bind.ip(), 0);
        let why = match TcpListener::bind(bind) {
            Err(e) if self.is_enrolled() => format!(
                "cannot listen on {}: {e}; change bind_addr in {}, and restart the agent, or \
                 run 'quorate join' with -bind=ADDRESS",
                bind.ip(),
                self.dir.display()
            ),
            Err(e) => format!("cannot listen on {}: {e}; set -bind to an own address", bind.ip()),
            Ok(_) if self.data_dir() == self.dir => "-data-dir must differ from -config-dir".into(),
            Ok(_) => return Ok(plan),
        };
        Err(SetupError::Invalid(why))
    }

    /// Creates a directory, and checks that it takes a file.
    fn create_dir(&mut self, dir: &Path) -> Result {
        let new: Vec<_> = dir.ancestors().take_while(|dir| !fs::exists(dir)).collect();
        if let Some(known) = dir.ancestors().nth(new.len()) {
            fs::guarded(known).map_err(file_error(known))?;
        }
        self.created.extend(new.iter().rev().map(PathBuf::from));
        fs::create_dir_all(dir).map_err(file_error(dir))?;
        for above in new.iter().filter_map(|dir| dir.parent()) {
            fs::File::open(above).and_then(|dir| dir.sync_all()).map_err(file_error(above))?;
        }
        let probe = dir.join(format!("probe-{}", random_id()?));
        let written = fs::write(&probe, "\n").map_err(file_error(dir));
        let _ = fs::remove_file(probe);
        written
    }

    /// Creates the directories, and locks them.
    pub(super) fn prepare(&mut self) -> Result {
        let (dir, data) = (self.dir.join(CREDENTIALS), self.data_dir().to_owned());
        let created = self.create_dir(&data).and_then(|()| self.create_dir(&dir));
        created.inspect_err(|_| self.clean_up())?;
        // Not every file system can lock a directory.
        self.lock = fs::File::lock_of(&dir).ok();
        let is_busy = self.lock.as_ref().is_some_and(|dir| matches!(dir.try_lock(), Ok(false)));
        if is_busy || !self.is_enrolled() && fs::exists(self.dir.join(SETTINGS)) {
            return Err(SetupError::Invalid("another 'init' or 'join' runs on this host".into()));
        }
        Ok(())
    }

    /// Writes a file. Other users can read only the CA's certificate. The agent's user can read its
    /// files at once, so that an interruption leaves an agent that starts.
    pub(super) fn write(&self, name: &str, text: &str) -> Result {
        let (is_secret, group) = (name != CA, self.group.filter(|_| SHARED.contains(&name)));
        let (dir, name) = name.rsplit_once('/').unwrap_or(("", name));
        Ok(layout::write_shared(&self.dir.join(dir), name, text, is_secret, group)?)
    }

    /// Writes a secret file into the data directory. A running agent can read it, too, although its
    /// unit gives it the files there only when it starts.
    pub(super) fn write_for_agent(&self, name: &str, text: &str) -> Result {
        Ok(layout::write_shared(self.data_dir(), name, text, true, self.group)?)
    }

    /// Keeps whose gossip counts. Servers of version 0.6 do not say, and enforce nothing.
    pub(super) fn write_anchor(&self, anchor: Option<Anchor>) -> Result {
        let path = self.dir.join(ANCHOR);
        match anchor {
            Some(anchor) => self.write(ANCHOR, &format!("{}\n", serde_json::json!(anchor))),
            None if fs::exists(&path) => fs::remove_guarded(&path).map_err(file_error(&path)),
            None => Ok(()),
        }
    }

    /// The secret in a file. Creates it if an earlier run has not.
    pub(super) fn secret(&mut self, name: &str) -> Result<String> {
        let path = self.dir.join(name);
        let secret = match layout::read_own(&path) {
            Ok(secret) if is_uuid(&secret) => secret,
            Ok(_) => return Err(SetupError::File(path, io::Error::other("it has no UUID"))),
            Err(e) if e.kind() == NotFound => {
                self.created.push(path);
                random_id()?.to_string()
            }
            Err(e) => return Err(SetupError::File(path, e)),
        };
        // Write an existing secret again, because the earlier run may have died before its fsync.
        self.write(name, &format!("{secret}\n")).map(|()| secret)
    }

    /// Removes what this process has created.
    pub(super) fn clean_up(&mut self) {
        for path in self.created.drain(..).rev() {
            let _ = fs::remove_guarded(&path).or_else(|_| fs::remove_dir(&path));
            // Sync the directory, or a power failure would bring the file back.
            let _ = path.parent().map(|dir| fs::open_guarded(dir)?.sync_all());
        }
    }

    /// Lets the agent's user read all files but the management token, and everybody the CA.
    pub(super) fn share(&self) -> Result {
        // The package's proxy keeps its user on a host whose agent has another one.
        let has_two_users = self.user != AGENT_USER && layout::is_of_package(&self.dir);
        for name in SHARED.into_iter().filter(|name| fs::exists(self.dir.join(name))) {
            let path = self.dir.join(name);
            let shared = match name {
                CREDENTIALS | HOST_TOKEN if has_two_users => {
                    fs::share_with_both(&path, &self.user, AGENT_USER)
                }
                _ => fs::share_with(&path, &self.user),
            };
            shared.map_err(file_error(&path))?;
        }
        let Some(above) = self.dir.parent().filter(|_| layout::is_of_package(&self.dir)) else {
            return Ok(());
        };
        // An agent that was set up by hand may have its CA elsewhere.
        let text = layout::read_own(&self.dir.join(CA)).unwrap_or_default();
        let cas = pem::certificates(&text).unwrap_or_default();
        // In a container, only the directory itself may be writable.
        if !cas.is_empty()
            && let Err(e) = layout::write_own(above, PUBLIC_CA, &pem::bundle(&cas), false)
        {
            say(&format!("Warning: other users get no copy of the CA certificate: {e}\n"));
        }
        Ok(())
    }
}
