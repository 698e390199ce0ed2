//! The files that Consul's unit gets from `LoadCredential=`, `SetCredential=` and the like.
//!
//! systemd keeps them in a directory that exists only while the unit runs. quorate's unit inherits
//! these settings, so it has the same files in a directory of its own.

use std::path::Path;

use quorate_host::fs;

use super::{environment::Variables, units::UNIT};
use crate::{
    client::error::{CommandResult, refuse},
    config::{files::Format, layout::read_text, settings::ConfigPath},
};

fn dir_of(unit: &str) -> String {
    format!("/run/credentials/{unit}")
}

/// A flag, a variable or a path of Consul's `unit`, with quorate's credentials in place of its own.
pub(super) fn redirected(text: &str, unit: &str) -> String {
    text.replace(&dir_of(unit), &dir_of(UNIT))
}

/// Those of the variables of Consul's `unit` that name its credentials, [`redirected`].
pub(super) fn variables(given: &Variables, unit: &str) -> Variables {
    let naming = given.iter().filter(|(_, value)| value.contains(&dir_of(unit)));
    naming.map(|(name, value)| (name.clone(), redirected(value, unit))).collect()
}

/// A file of Consul's `unit`, or quorate's copy if it is a credential and Consul has stopped.
pub(super) fn existing(path: &Path, unit: &str) -> String {
    let text = path.to_string_lossy();
    if fs::exists(path) { text.into_owned() } else { redirected(&text, unit) }
}

/// Fails if a configuration file names a credential of Consul's `unit`. Both agents read the same
/// files, so no path of one unit can serve them.
pub(super) fn check_files(paths: &[ConfigPath], unit: &str) -> CommandResult<()> {
    let dir = dir_of(unit);
    for given in paths {
        let mut files = fs::read_dir(&given.path).unwrap_or_else(|_| vec![given.path.clone()]);
        files.retain(|file| given.has_any_name || Format::of_file(file).is_some());
        if let Some(file) = files.iter().find(|file| names(file, &dir)) {
            return refuse(format!(
                "{} names {dir}, which exists only while Consul runs; name a lasting copy that \
                 Consul's user can read, or pass the setting to Consul with -hcl",
                file.display()
            ));
        }
    }
    Ok(())
}

fn names(file: &Path, dir: &str) -> bool {
    read_text(file).is_ok_and(|text| text.contains(dir))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::settings::Settings;

    #[test]
    fn only_the_credentials_of_consul_are_redirected() {
        for (flag, want) in [
            (
                "-config-dir=/run/credentials/c@1.service",
                "-config-dir=/run/credentials/quorate.service",
            ),
            ("/run/credentials/c@1.service/a.hcl", "/run/credentials/quorate.service/a.hcl"),
            ("/run/credentials/c@2.service/a.hcl", "/run/credentials/c@2.service/a.hcl"),
        ] {
            assert_eq!(redirected(flag, "c@1.service"), want);
        }
    }

    #[test]
    fn variables_and_certificates_follow_the_credentials() {
        let (old, new) = ("/run/credentials/c.service/ca", "/run/credentials/quorate.service/ca");
        let given = Variables::from([("CA".into(), old.into()), ("A".into(), "/etc/a".into())]);
        assert_eq!(variables(&given, "c.service"), Variables::from([("CA".into(), new.into())]));
        assert_eq!(existing(Path::new(old), "c.service"), new);
    }

    #[test]
    fn a_file_that_names_a_credential_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let check = |name: &str| {
            let text = r#"key_file = "/run/credentials/consul.service/key.pem""#;
            std::fs::write(dir.path().join(name), text).unwrap();
            let settings = Settings::from_paths(&[dir.path().to_str().unwrap()], None).unwrap();
            check_files(&settings.paths, "consul.service").map_err(|e| e.to_string())
        };
        assert_eq!(check("tls.hcl.bak"), Ok(()));
        assert!(check("tls.hcl").unwrap_err().contains("tls.hcl names /run/credentials/consul"));
    }
}
