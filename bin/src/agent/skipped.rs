//! Searches the files that the agent skips for services, so that `why` can name such a file.

use net_tokio::catalog::doctor::{
    observation::{Observation, PROBED},
    report::Notice,
};
use quorate_host::fs;

use crate::config::{files::Format, plan::Plan, settings::Settings};

/// Maximum number of skipped files that are searched for services, and of services reported.
const MAX_SKIPPED: usize = 32;

/// The services that are defined only in files which the agent skips because of their names.
pub(super) fn services(plan: &Plan) -> Option<Notice> {
    let dirs = plan.paths.iter().filter(|given| !given.has_any_name);
    let files = dirs
        .flat_map(|given| fs::read_dir(&given.path).unwrap_or_else(|_| vec![given.path.clone()]));
    let skipped = files.filter(|file| Format::of_file(file).is_none() && fs::is_file(file));
    let mut found = Vec::new();
    for file in skipped.take(MAX_SKIPPED) {
        let Some(file) = file.to_str() else { continue };
        let read = |format| Settings::from_paths(&[file], Some(format)).ok();
        let Some(settings) = read(Format::Hcl).or_else(|| read(Format::Json)) else { continue };
        found.extend(settings.services.into_iter().map(|one| (one.record.name, file.to_owned())));
    }
    let loaded = &plan.agent.services.services;
    found.retain(|(name, _)| loaded.iter().all(|one| one.record.name != *name));
    found.truncate(MAX_SKIPPED);
    (!found.is_empty()).then(|| Observation::SkippedServices(found).notice(PROBED))
}
