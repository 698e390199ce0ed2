//! The steps of an upgrade that this host's files show to be due, for `validate` and `doctor`.

use super::layout::{UNIT_DROP_IN, UNIT_ENVIRONMENT, read_text};

const CREDENTIALS: &str = "/run/credentials/";
const OWN_UNIT: &str = "quorate.service";

/// Something that an upgrade needs from the operator.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) cause: String,
    pub(crate) fix: String,
}

/// The steps that are due on this host. Files that this user may not read are skipped.
pub(crate) fn of_host() -> Vec<Step> {
    let step = |path: &str| foreign_credentials(path, &read_text(path.as_ref()).ok()?);
    [UNIT_DROP_IN, UNIT_ENVIRONMENT].into_iter().filter_map(step).collect()
}

/// `migrate prepare` of version 0.7 has copied the paths of Consul's credentials into quorate's
/// unit. The step names only their directory, because the file may have secrets.
fn foreign_credentials(path: &str, text: &str) -> Option<Step> {
    let is_of_name = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    let settings = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let paths = settings.flat_map(|line| line.split(CREDENTIALS).skip(1));
    let mut units = paths.filter_map(|rest| rest.split(|c| !is_of_name(c)).next());
    let unit = units.find(|unit| unit.ends_with(".service") && *unit != OWN_UNIT)?;
    Some(Step {
        cause: format!("{path} names {CREDENTIALS}{unit}, which exists only while that unit runs"),
        fix: format!(
            "replace it by {CREDENTIALS}{OWN_UNIT} in that file, and run 'systemctl daemon-reload'"
        ),
    })
}
