//! What tells an operator about faults: `doctor`, the history and metrics.

pub(crate) mod doctor;
mod history;
mod monitoring;
mod scrape_proofs;
