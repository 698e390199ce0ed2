//! Makes quorate's container image accept the same input as Consul's image: commands with or
//! without a leading `consul`, files in `/consul/config`, JSON in `CONSUL_LOCAL_CONFIG`, and some
//! other environment variables. Data is in `/consul/data`, unless a setting says otherwise.

use std::{
    io,
    path::{Path, PathBuf},
    process::Command,
};

use quorate_host::{fs, process};

use crate::config::{addr::Host, error::ConfigError, files::Format, settings::Settings};

/// The environment variable with the image's base directory, which the image sets to `/consul`.
const PLACE: &str = "QUORATE_IMAGE";
const JSON: &str = "CONSUL_LOCAL_CONFIG";
/// The variables that name a network interface, for `bind_addr` and for `client_addr`.
const INTERFACES: [&str; 2] = ["CONSUL_BIND_INTERFACE", "CONSUL_CLIENT_INTERFACE"];
/// The variables that name a directory, each with its default below `/consul`.
const CONFIG: (&str, &str) = ("CONSUL_CONFIG_DIR", "config");
const DATA: (&str, &str) = ("CONSUL_DATA_DIR", "data");

/// In the container image, strips a leading program name from the arguments, so that `consul agent`
/// means the same as `agent`.
pub(crate) fn arguments(words: &[String]) -> &[String] {
    match words {
        [first, rest @ ..] if process::variable_os(PLACE).is_some() && is_own_name(first) => rest,
        _ => words,
    }
}

fn is_own_name(word: &str) -> bool {
    let name = Path::new(word).file_name().and_then(|name| name.to_str());
    matches!(name, Some("consul" | "quorate" | "docker-entrypoint.sh"))
}

/// In the image, replaces this process by another program, such as `sh -c 'consul agent'`. Returns
/// `Ok` outside the image, or if there is no such program.
pub(crate) fn start_other(words: &[String]) -> io::Result<()> {
    let [program, arguments @ ..] = words else { return Ok(()) };
    if process::variable_os(PLACE).is_none() {
        return Ok(());
    }
    match process::replace_with(Command::new(program).args(arguments)) {
        error if error.kind() == io::ErrorKind::NotFound => Ok(()),
        error => Err(error),
    }
}

/// The settings from the environment variables of the container image.
#[derive(Debug, Default)]
pub(super) struct Image {
    config: Option<PathBuf>,
    /// The directory for data, if there is no setting for it.
    pub(super) data: Option<PathBuf>,
    json: String,
    interfaces: [Option<String>; 2],
}

impl Image {
    /// Reads the image's environment variables through the lookup function `variable`. Outside the
    /// container image, the result has no settings.
    pub(super) fn new(variable: impl Fn(&str) -> Option<String>) -> Self {
        let given = |name: &str| variable(name).filter(|value| !value.is_empty());
        let Some(place) = given(PLACE).map(PathBuf::from) else { return Self::default() };
        let directory = |(name, usual)| given(name).map_or(place.join(usual), PathBuf::from);
        // Use a subdirectory, because the volume may also hold Consul's own data.
        let data = directory(DATA).join("quorate");
        // Version 0.3.0 ignored `CONSUL_DATA_DIR`, so its data may be in the default directory.
        let old = place.join(DATA.1).join("quorate");
        let is_old = !fs::exists(&data) && fs::exists(old.join("node-id"));
        Self {
            config: Some(directory(CONFIG)),
            data: Some(if is_old { old } else { data }),
            json: given(JSON).unwrap_or_default(),
            interfaces: INTERFACES.map(given),
        }
    }

    /// Reads the image's configuration directory and `CONSUL_LOCAL_CONFIG`. Other files override
    /// both.
    pub(super) fn add_files(&self, settings: &mut Settings) -> Result<(), ConfigError> {
        if let Some(directory) = self.config.as_ref().filter(|path| fs::is_dir(path)) {
            settings.add_path(directory, None)?;
        }
        settings.add_text(Path::new(JSON), Format::Json, &self.json)
    }

    /// Sets `bind_addr` and `client_addr` from the network interfaces that the environment names.
    /// These values override configuration files, and flags override both.
    pub(super) fn add_interfaces(
        &self,
        settings: &mut Settings,
        host: &Host,
    ) -> Result<(), ConfigError> {
        let addrs = [&mut settings.bind_addr, &mut settings.client_addr];
        for ((key, interface), addr) in INTERFACES.into_iter().zip(&self.interfaces).zip(addrs) {
            if let Some(interface) = interface {
                let ip = host.first_on(interface);
                *addr = Some(ip.map_err(|cause| ConfigError::Addr { key, cause })?.to_string());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOPBACK: &str = if cfg!(target_os = "macos") { "lo0" } else { "lo" };

    #[test]
    fn files_and_variables_of_consuls_image_count() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("config")).unwrap();
        std::fs::write(dir.path().join("config/a.json"), r#"{"datacenter": "dc2"}"#).unwrap();
        let settings = |place: &str| {
            let image = Image::new(|name| match name {
                PLACE => Some(place.to_owned()),
                JSON => Some(r#"{"server": true}"#.to_owned()),
                "CONSUL_BIND_INTERFACE" => Some(LOOPBACK.to_owned()),
                _ => None,
            });
            let mut settings =
                Settings { bind_addr: Some("10.0.0.7".to_owned()), ..Settings::default() };
            image.add_files(&mut settings).unwrap();
            image.add_interfaces(&mut settings, &Host::current()).unwrap();
            settings.data_dir = image.data;
            settings
        };
        let outside = settings("");
        assert!(!outside.server && outside.data_dir.is_none());
        assert_eq!(outside.bind_addr.as_deref(), Some("10.0.0.7"));
        let inside = settings(dir.path().to_str().unwrap());
        assert_eq!((inside.server, inside.datacenter.as_deref()), (true, Some("dc2")));
        assert_eq!(inside.bind_addr.as_deref(), Some("127.0.0.1"));
        assert_eq!(inside.data_dir, Some(dir.path().join("data/quorate")));
    }

    #[test]
    fn data_of_version_0_3_0_stays_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let other = dir.path().join("other");
        let data = || {
            let image = Image::new(|name| match name {
                PLACE => dir.path().to_str().map(String::from),
                "CONSUL_DATA_DIR" => other.to_str().map(String::from),
                _ => None,
            });
            image.data.unwrap()
        };
        assert_eq!(data(), other.join("quorate"));
        // Data that version 0.3.0 has left in the default directory stays in use.
        let old = dir.path().join("data/quorate");
        std::fs::create_dir_all(&old).unwrap();
        std::fs::write(old.join("node-id"), "").unwrap();
        assert_eq!(data(), old);
        std::fs::create_dir_all(other.join("quorate")).unwrap();
        assert_eq!(data(), other.join("quorate"));
    }
}
