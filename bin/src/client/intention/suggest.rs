//! `intention suggest`: prints a shell script that creates intentions for the connections that
//! proxies have seen.

use net_tokio::http::responses::{SuggestedIntention, Suggestion};
use serde::Deserialize as _;
use serde_json::Value;

use crate::{
    cli::parse::Parsed,
    client::{
        error::{CommandResult, Context as _, refuse},
        http::Client,
    },
    output,
    text::{self, pretty_json},
};

pub(super) async fn command(p: &Parsed, client: &Client) -> CommandResult {
    let step = "Error reading what proxies have seen";
    let found: Value =
        client.get_raw(&p.with_query("/v1/quorate/suggestions", &[])).await.context(step)?;
    match p.given("format") {
        Some("json") => return Ok(output::print(&pretty_json(&found))),
        None | Some("pretty") => {}
        Some(other) => return refuse(format!("Unknown format {other:?}; use pretty or json")),
    }
    let datacenters: Vec<String> = client.get_raw("/v1/catalog/datacenters").await.context(step)?;
    let found = Suggestion::deserialize(found).context(step)?;
    Ok(output::print(&script(&found, p.given("datacenter"), datacenters.len() > 1)))
}

/// Quotes a word for a shell, if necessary.
fn quoted(word: &str) -> String {
    match word.chars().all(|c| c.is_ascii_alphanumeric() || "-_.=".contains(c)) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

/// The command line that creates a suggested intention.
fn create(rule: &SuggestedIntention, datacenter: Option<&str>) -> String {
    let mut words = Vec::from_iter(datacenter.map(|name| format!("-datacenter={name}")));
    if rule.action == "deny" {
        // `-replace` is needed because an intention that allows everything may exist already.
        words.extend(["-deny".to_owned(), "-replace".to_owned()]);
    }
    let names = [rule.source_name.clone(), rule.destination_name.clone()];
    if names.iter().any(|name| name.starts_with('-')) {
        words.push("--".to_owned());
    }
    let words: Vec<String> = words.iter().chain(&names).map(|word| quoted(word)).collect();
    format!("quorate intention create {}", words.join(" "))
}

/// The shell script that creates the suggested intentions, with explanations as comments.
/// `has_others` says whether there are other datacenters.
fn script(found: &Suggestion, datacenter: Option<&str>, has_others: bool) -> String {
    let Suggestion { days, incomplete, .. } = found;
    if found.pairs == 0 && incomplete.is_empty() {
        return format!(
            "# No proxy has reported a connection in the last {days} days. Run 'quorate connect \
             proxy' on\n# your hosts, let programs connect to NAME.virtual.consul or to upstreams, \
             and ask again after a few seconds.\n"
        );
    }
    let mut lines = vec![
        format!("# For what quorate's proxies have seen in the last {days} days. Envoy and"),
        "# programs with certificates of their own report nothing: add rules for them.".to_owned(),
    ];
    if found.rules.is_empty() {
        lines.push("# No rule has to be added.".to_owned());
    }
    let (later, now): (Vec<_>, Vec<_>) =
        found.rules.iter().partition(|rule| rule.action == "deny" && has_others);
    for (n, rule) in (1..).zip(&now) {
        // Chain the commands with `&&`, so that the final deny is skipped if an allow has failed.
        lines.push(create(rule, datacenter) + if n < now.len() { " &&" } else { "" });
    }
    for rule in later {
        lines.extend([
            "# Other datacenters may use the same rules. Run this command for each of them".into(),
            "# with -datacenter, and forbid the rest at the end:".into(),
            format!("#   {}", create(rule, datacenter)),
        ]);
    }
    if !incomplete.is_empty() {
        lines.push(format!("# No rule forbids the rest, because {incomplete}."));
    }
    let pairs = |was_allowed: bool| -> Vec<String> {
        let all = found.left_out.iter().filter(|pair| pair.was_allowed == was_allowed);
        all.map(|pair| format!("{} => {}", pair.source_name, pair.destination_name)).collect()
    };
    for (title, all) in [
        ("Left out, because they were only seen refused", &pairs(false)),
        ("Left out, because the rules forbid them now", &pairs(true)),
        ("These rules stay, and allow more than was seen", &found.wider),
    ] {
        if !all.is_empty() {
            lines.push(format!("# {title}:"));
        }
        lines.extend(all.iter().map(|text| format!("#   {text}")));
    }
    // Escape each line: names come from other members, and a line end in a name would turn the rest
    // of a comment into a command.
    text::lines(lines)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn found() -> Suggestion {
        let rule = |from: &str, to: &str, action: &str| {
            let source_name = from.into();
            let destination_name = to.into();
            let action = action.into();
            SuggestedIntention { source_name, destination_name, action }
        };
        let found = json!({
            "Pairs": 3, "Days": 40, "Wider": ["a\nb => db (allow)"],
            "Rules": [
                rule("web", "db", "allow"), rule("-a'; b", "db", "allow"), rule("*", "*", "deny"),
            ],
            "LeftOut": [{ "SourceName": "cron", "DestinationName": "db", "WasAllowed": false }],
        });
        Suggestion::deserialize(found).unwrap()
    }

    #[test]
    fn names_never_become_commands() {
        let text = script(&found(), None, false);
        let commands: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        let want = [
            "quorate intention create web db &&",
            r"quorate intention create -- '-a'\''; b' db &&",
            "quorate intention create -deny -replace '*' '*'",
        ];
        assert_eq!(commands, want);
        assert!(text.contains("only seen refused:\n#   cron => db\n"), "{text}");
    }

    #[test]
    fn one_datacenter_does_not_forbid_what_others_need() {
        let text = script(&found(), Some("dc2"), true);
        assert!(text.contains("\nquorate intention create -datacenter=dc2 web db &&\n"), "{text}");
        assert!(
            text.lines().all(|line| line.starts_with('#') || !line.contains("-deny")),
            "{text}"
        );
    }
}
