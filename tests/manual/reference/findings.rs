//! Lists the IDs of all problems that `quorate doctor` can report.

use net_tokio::catalog::doctor::{FindingId, Property, Severity};
use quorate::reference::Row;

pub(super) fn tables() -> [(&'static str, Vec<Row>); 2] {
    let is_fault = |id: FindingId| id.severity() == Severity::Fault;
    let is_advice = |id: FindingId| !is_fault(id) || id.has(Property::AlsoAdvice);
    [("faults", rows(is_fault)), ("advice", rows(is_advice))]
}

fn rows(is_listed: impl Fn(FindingId) -> bool) -> Vec<Row> {
    let listed = FindingId::ALL.iter().filter(|id| is_listed(**id));
    listed.map(|id| (id.to_string(), Vec::new())).collect()
}

/// The public constructors take any string, so their findings would be missing from the manual.
#[test]
fn the_product_creates_only_the_findings_of_the_table() {
    for (path, text) in super::code() {
        let has_string_id = text.contains("Finding::fault") || text.contains("Finding::advice");
        assert!(!has_string_id, "{path}: use Finding::new with a FindingId");
    }
}
