//! Finds the rules of this host's firewall that name a port or an address, and stop or divert
//! packets. It does not evaluate the chains, so these rules are suspects, and not causes.

use std::{process::Stdio, time::Duration};

use net_tokio::catalog::doctor::{Finding, Property, listed, report::shortened};
use quorate_host::simulated::require_os;
use tokio::{process::Command, time::timeout};

const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const VERDICTS: [&str; 7] = ["drop", "reject", "dnat", "snat", "redirect", "tproxy", "queue"];

/// The rules of nftables. They are empty without root or `nft`.
#[derive(Default)]
pub(super) struct Firewall(String);

impl Firewall {
    pub(super) async fn read() -> Self {
        if require_os().is_err() {
            return Self::default();
        }
        let mut command = Command::new("nft");
        command.args(["--handle", "--terse", "list", "ruleset"]).stdin(Stdio::null());
        match timeout(LIST_TIMEOUT, command.kill_on_drop(true).output()).await {
            Ok(Ok(output)) => Self(String::from_utf8_lossy(&output.stdout).into_owned()),
            _ => Self::default(),
        }
    }

    /// Begins a repair with the rules that have one of these words, if there are any.
    pub(super) fn quote(&self, wanted: &[String], fix: &mut String) {
        if let Some(rules) = self.suspects(wanted) {
            *fix = format!(
                "this host has the rule {rules}: if it applies, delete it (nft delete rule TABLE \
                 CHAIN handle N). Otherwise, {fix}"
            );
        }
    }

    /// The rules with one of these words, each with its table and chain.
    pub(super) fn suspects(&self, wanted: &[String]) -> Option<String> {
        let mut table = String::new();
        let mut chain = "";
        let mut found = Vec::new();
        for line in self.0.lines().map(str::trim) {
            let words = Vec::from_iter(line.split([' ', ',']));
            let has = |wanted: &str| words.iter().any(|word| word.eq_ignore_ascii_case(wanted));
            match words[..] {
                ["table", family, name, ..] => table = format!("{family} {name}"),
                ["chain", name, ..] => chain = name,
                _ if table.ends_with(" quorate") => {}
                _ if VERDICTS.into_iter().any(has) && wanted.iter().any(|word| has(word)) => {
                    found.push(format!("'{}' in {table} {chain}", shortened(line)));
                }
                _ => {}
            }
        }
        if found.is_empty() { None } else { Some(listed(found)) }
    }
}

/// Adds this host's rules to the findings about blocked ports. An agent may not read the rules.
pub(super) async fn quote_rules(findings: &mut [Finding]) {
    if findings.iter().all(|f| blocked_port(f).is_none()) {
        return;
    }
    let firewall = Box::pin(Firewall::read()).await;
    for f in findings {
        if let Some(port) = blocked_port(f) {
            firewall.quote(&[port.to_string()], &mut f.fix);
        }
    }
}

/// A finding has no field for its port, so this reads the text.
fn blocked_port(f: &Finding) -> Option<u16> {
    if !f.has(Property::FixNamesPort) {
        return None;
    }
    let (_, rest) = f.fix.split_once("port ")?;
    rest.split([' ', '\'']).find_map(|word| word.parse().ok())
}
