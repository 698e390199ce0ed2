//! Collects the IDs of all problems that `quorate doctor` can report, by searching the source code
//! for calls of `Finding::fault` and `Finding::advice`.

use std::collections::BTreeSet;

use quorate::reference::Row;
use regex::Regex;

use super::Code;

pub(super) fn tables(code: &Code) -> [(&'static str, Vec<Row>); 2] {
    [("faults", ids(code, "fault")), ("advice", ids(code, "advice"))]
}

fn ids(code: &Code, severity: &str) -> Vec<Row> {
    let constant = Regex::new(r#"const (\w+): &str = "([a-z0-9-]+)";"#).unwrap();
    let defined = code.iter().filter(|(path, _)| path.contains("/doctor"));
    let defined = Vec::from_iter(defined.flat_map(|(_, text)| constant.captures_iter(text)));
    let mut ids = BTreeSet::new();
    for (path, text) in code {
        for call in text.split(&format!("Finding::{severity}")).skip(1) {
            let argument = call.split(',').next().and_then(|head| head.strip_prefix('('));
            let argument = argument.unwrap_or_default().trim();
            let literal = argument.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
            let name = argument.rsplit("::").next();
            let named = defined.iter().find(|found| Some(&found[1]) == name).map(|found| &found[2]);
            let id = literal.or(named).unwrap_or_else(|| {
                panic!("{path}: give the ID as a literal or a constant of doctor: {call:.40}")
            });
            ids.insert(id.to_owned());
        }
    }
    ids.into_iter().map(|id| (id, Vec::new())).collect()
}
