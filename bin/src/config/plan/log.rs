//! The settings of the log.

use std::{path::PathBuf, time::Duration};

use tracing::Level;

use super::values::{Result, invalid};
use crate::config::settings::Settings;

/// Age at which a log file is replaced, as in Consul.
const ROTATE_AFTER: Duration = Duration::from_secs(24 * 60 * 60);

/// Level, format and destinations of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogPlan {
    pub(crate) level: Level,
    pub(crate) json: bool,
    pub(crate) file: Option<PathBuf>,
    pub(crate) rotation: Rotation,
    /// Also write to syslog, with this facility.
    pub(crate) syslog: Option<Facility>,
}

/// When a new log file is started, and how many old ones are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rotation {
    /// The size in bytes at which the log file is rotated. `None` means no limit.
    pub(crate) bytes: Option<u64>,
    /// The age at which the log file is rotated.
    pub(crate) after: Duration,
    /// Number of old files to keep. `None` means all.
    pub(crate) keep: Option<usize>,
}

/// A facility of syslog, by its number in RFC 3164.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Facility(pub(crate) u8);

impl Facility {
    /// The names of the facilities 0 to 11. The numbers 16 to 23 are `local0` to `local7`.
    const NAMES: [&str; 12] = [
        "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron",
        "authpriv", "ftp",
    ];

    fn named(name: &str) -> Option<Self> {
        let name = name.to_ascii_lowercase();
        let local =
            || name.strip_prefix("local")?.parse().ok().filter(|n| *n < 8).map(|n: u8| 16 + n);
        let index = Self::NAMES.iter().position(|known| *known == name);
        index.and_then(|i| u8::try_from(i).ok()).or_else(local).map(Self)
    }
}

impl LogPlan {
    /// Checks the settings of the log.
    pub(crate) fn new(s: &Settings) -> Result<Self> {
        let level = s.log_level.as_deref().unwrap_or("info");
        let level = match level.to_ascii_lowercase().as_str() {
            "trace" => Level::TRACE,
            "debug" => Level::DEBUG,
            "info" => Level::INFO,
            "warn" | "warning" => Level::WARN,
            "err" | "error" => Level::ERROR,
            _ => return invalid("log_level", level, "trace, debug, info, warn or err"),
        };
        let facility = s.syslog_facility.as_deref().unwrap_or("local0");
        let unknown = || invalid("syslog_facility", facility, "local0 to local7, daemon or user");
        let known = || Facility::named(facility).map_or_else(unknown, Ok);
        let syslog = if s.enable_syslog { Some(known()?) } else { None };
        let rotation = Rotation {
            bytes: u64::try_from(s.log_rotate_bytes).ok().filter(|n| *n > 0),
            after: s.log_rotate_duration.filter(|t| !t.is_zero()).unwrap_or(ROTATE_AFTER),
            keep: match s.log_rotate_max_files {
                0 => None,
                n => Some(usize::try_from(n.max(0)).unwrap_or(usize::MAX)),
            },
        };
        Ok(Self { level, json: s.log_json, file: s.log_file.clone(), rotation, syslog })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn facilities_have_their_standard_numbers() {
        for (name, number) in [
            ("KERN", Some(0)),
            ("daemon", Some(3)),
            ("AUTHPRIV", Some(10)),
            ("LOCAL0", Some(16)),
            ("local7", Some(23)),
            ("local8", None),
            ("local", None),
            ("nope", None),
        ] {
            assert_eq!(Facility::named(name), number.map(Facility), "{name}");
        }
    }

    #[test]
    fn rotation_as_in_consul() {
        let settings = |bytes, files| Settings {
            log_rotate_bytes: bytes,
            log_rotate_max_files: files,
            ..Settings::default()
        };
        let rotation = |s| LogPlan::new(&s).unwrap().rotation;
        let default = Rotation { bytes: None, after: ROTATE_AFTER, keep: None };
        assert_eq!(rotation(Settings::default()), default);
        assert_eq!(rotation(settings(0, 0)), default);
        assert_eq!(rotation(settings(-1, -1)), Rotation { keep: Some(0), ..default });
        assert_eq!(rotation(settings(9, 2)), Rotation { bytes: Some(9), keep: Some(2), ..default });
    }
}
