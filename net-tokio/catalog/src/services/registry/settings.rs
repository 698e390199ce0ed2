//! Where definitions come from, and the settings for all of them.

/// Where a definition comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A configuration file. It is read again at each start and reload.
    File,
    /// The HTTP API. The definition is saved in the data directory.
    Api,
    /// The open HTTP request with this number. The definition is removed when the request ends.
    Connection(u64),
    /// Discovery from the program with this name, such as Docker.
    Found(&'static str),
}

/// Which scripts may run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scripts {
    /// No script may run.
    #[default]
    Never,
    /// Scripts in configuration files may run (`enable_local_script_checks`). So may those of
    /// containers, if `docker.enable_script_checks` is set as well.
    Files,
    /// All scripts may run (`enable_script_checks`).
    Always,
}

/// Settings for all services and checks of this agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckSettings {
    /// Which scripts may run.
    pub scripts: Scripts,
    /// Whether to forget what checks print (`discard_check_output`).
    pub discard_output: bool,
    /// Size of the output that is kept, in bytes (`check_output_max_size`).
    pub output_max_size: usize,
    /// The first and the last port for proxies that are registered together with a service.
    pub sidecar_ports: (u16, u16),
}

impl Default for CheckSettings {
    fn default() -> Self {
        Self {
            scripts: Scripts::Never,
            discard_output: false,
            output_max_size: 4096,
            sidecar_ports: (21_000, 21_255),
        }
    }
}
