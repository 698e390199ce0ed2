//! Draws a run: a column for each host, and a row for each event.

use std::{collections::BTreeSet, fmt::Write as _};

use crate::{checks::Outcome, scenario::Scenario};

const HEAD: &str = "<!doctype html><meta charset=utf-8><title>Simulated agents</title><style>\
    body{font:13px monospace}table{border-collapse:collapse;table-layout:fixed;width:100%}\
    th{position:sticky;top:0;background:#ddd}td{border:1px solid #eee;overflow-wrap:anywhere}\
    .step{background:#def}.warning{background:#fed}.failure{background:#f99}</style>";

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

/// A web page with the events of a run.
pub fn html(scenario: &Scenario, outcome: &Outcome) -> String {
    let columns: BTreeSet<&str> = outcome.events.iter().map(|event| &*event.source).collect();
    let mut page = format!("{HEAD}<pre>{scenario}</pre><table><tr><th>seconds");
    columns.iter().for_each(|column| page.extend(["<th>", column]));
    for event in &outcome.events {
        let class = match event.text.split(' ').next() {
            Some("FAIL") => "failure",
            Some("at") => "step",
            Some("[WARN]" | "[ERROR]") => "warning",
            _ => "other",
        };
        // Writing to a string cannot fail.
        let _ = write!(page, "\n<tr class={class}><td>{:.2}", event.at.as_secs_f64());
        for column in &columns {
            page += "<td>";
            if *column == event.source {
                page += &escape(&event.text);
            }
        }
    }
    page + "</table>\n"
}
