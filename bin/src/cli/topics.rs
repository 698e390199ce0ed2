//! The summary and the examples of each command, and of each group of commands.
//!
//! `topics.txt` has one paragraph for each, sorted by name. Its first line is `name: Summary`. The
//! other lines are examples, as they are typed into a shell.

/// The sections of the top-level help, each with its heading and its commands.
pub(super) const SECTIONS: [(&str, &[&str]); 8] = [
    ("Common commands", &["agent", "members", "services", "catalog", "kv", "why", "demo"]),
    ("Cluster", &["init", "invite", "join", "leave", "force-leave", "operator", "snapshot"]),
    ("Local agent", &["reload", "validate", "maint", "migrate", "adopt"]),
    ("Service mesh", &["connect", "intention", "config", "certificate", "acme"]),
    ("Security", &["acl", "login", "logout", "tls", "keygen", "keyring", "hosts", "rekey"]),
    ("Automation", &["watch", "lock", "event"]),
    ("Troubleshooting", &["doctor", "monitor", "history", "info", "rtt"]),
    ("CLI", &["version", "completion", "man"]),
];

/// A command or a group of commands.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Topic {
    /// The name on the command line, such as `acl token`.
    pub(crate) name: &'static str,
    /// One line, without a full stop.
    pub(super) summary: &'static str,
    /// Example command lines, as they are typed into a shell.
    pub(super) examples: &'static str,
}

/// All topics. A group comes before its commands.
pub(crate) fn all() -> impl Iterator<Item = Topic> {
    include_str!("topics.txt").split("\n\n").filter_map(|paragraph| {
        let (head, examples) = paragraph.split_once('\n')?;
        let (name, summary) = head.split_once(": ")?;
        Some(Topic { name, summary, examples })
    })
}

pub(super) fn find(name: &str) -> Option<Topic> {
    all().find(|topic| topic.name == name)
}

/// The subcommands of a group, or the top-level commands for an empty name.
pub(super) fn children(group: &str) -> impl Iterator<Item = Topic> {
    all().filter(move |topic| topic.name.rsplit_once(' ').map_or("", |(above, _)| above) == group)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::cli::{
        parse::parse,
        table::{COMMANDS, Operands, select},
    };

    #[test]
    fn every_group_and_command_has_one_topic() {
        let mut names = BTreeSet::new();
        for name in COMMANDS.iter().map(|spec| spec.name) {
            names.insert(name);
            names.extend(name.match_indices(' ').map(|(at, _)| &name[..at]));
        }
        assert_eq!(all().map(|topic| topic.name).collect::<Vec<_>>(), Vec::from_iter(names));
    }

    #[test]
    fn every_top_level_command_is_in_one_section() {
        let mut listed = SECTIONS.map(|(_, names)| names).concat();
        listed.sort_unstable();
        assert_eq!(listed, children("").map(|topic| topic.name).collect::<Vec<_>>());
    }

    /// The arguments that a shell passes to `quorate` for this line.
    fn arguments(line: &str) -> Vec<String> {
        let (_, rest) = line.split_once("quorate ").expect(line);
        let mut words = vec![String::new()];
        let mut quote = None;
        for c in rest.chars() {
            match (quote, c) {
                (None, '|' | '>' | ')') => break,
                (None, ' ') => words.push(String::new()),
                (None, '\'' | '"') => quote = Some(c),
                (Some(open), _) if open == c => quote = None,
                _ => words.last_mut().unwrap().push(c),
            }
        }
        words.retain(|word| !word.is_empty());
        words
    }

    #[test]
    fn every_topic_has_examples_that_parse() {
        for topic in all() {
            let lines: Vec<_> = topic.examples.lines().filter(|l| !l.starts_with('#')).collect();
            assert!(!lines.is_empty(), "{}", topic.name);
            for line in lines {
                let words = arguments(line);
                let (spec, rest) = select(&words).expect(line);
                assert!(spec.name.starts_with(topic.name), "{line}");
                let parsed = parse(spec, rest).expect(line);
                assert!(spec.operands != Operands::None || parsed.operands().is_empty(), "{line}");
            }
        }
    }
}
