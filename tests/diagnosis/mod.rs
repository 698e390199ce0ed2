//! What tells an operator about faults: `doctor`, the history and metrics.

mod dashboards;
pub(crate) mod doctor;
mod history;
mod monitoring;
mod scrape_proofs;
