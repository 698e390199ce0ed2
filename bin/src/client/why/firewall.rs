//! Finds the rules of this host's firewall that name a port or an address, and stop or divert
//! packets. It does not evaluate the chains, so these rules are suspects, and not causes.

use std::{process::Stdio, time::Duration};

use net_tokio::catalog::doctor::{listed, report::shortened};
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
