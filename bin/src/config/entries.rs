//! Reads `config_entries.bootstrap`: the config entries with which a cluster starts.

use store::{manage::check_entry, mesh::ENTRY_LISTS, text::Tree};

use super::{error::ConfigError, ignored::CONNECT, key::Found, settings::Settings};

/// The kind of config entry that restricts access. An invalid entry of this kind keeps the agent
/// from starting. Invalid entries of other kinds only cause a warning, because they may have been
/// written for a proxy with other features.
const PROTECTS: &str = "service-intentions";

/// Validates the config entries in `config_entries.bootstrap`, and adds them to the settings.
///
/// # Errors
/// Fails if an entry has no kind, or has intentions that cannot be enforced as they are written.
pub(super) fn add_entries(settings: &mut Settings, found: Found<'_>) -> Result<(), ConfigError> {
    let source = found.source;
    for (at, entries) in found.objects()? {
        let entry = Tree::Object(entries).json(ENTRY_LISTS);
        let of_kind = |(name, value): (&String, &serde_json::Value)| {
            if name.eq_ignore_ascii_case("kind") { value.as_str().map(str::to_owned) } else { None }
        };
        let kind = entry.as_object().and_then(|all| all.iter().find_map(of_kind));
        let kind = kind.unwrap_or_default();
        let body = entry.to_string().into_bytes();
        match check_entry(&body) {
            Ok(()) => settings.agent.server.entries.push(body),
            Err(what) if kind == PROTECTS || kind.is_empty() => return Err(source.syntax(at, what)),
            Err(what) if kind.ends_with("-defaults") => {
                let place = source.place(at);
                settings.warnings.push(format!("{place}: this config entry has no effect: {what}"));
            }
            Err(_) => {
                let name = format!("config_entries.bootstrap of the kind {kind}");
                settings.ignore(&CONNECT, name, &Tree::Bool(true));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::config::{files::Format, settings::Settings};

    #[test]
    fn entries_are_used_ignored_or_refused() {
        let read = |entry: &str| {
            let mut s = Settings::default();
            let text = format!("config_entries {{ bootstrap {entry} }}");
            let added = s.add_text("a.hcl".as_ref(), Format::Hcl, &text);
            added.map(|()| (s.agent.server.entries.len(), s.idle.len())).map_err(|e| e.to_string())
        };
        let rule = r#"{ kind = "service-intentions" name = "db" sources { name = "web" ACTION } }"#;
        assert_eq!(read(&rule.replace("ACTION", r#"action = "allow""#)), Ok((1, 0)));
        assert_eq!(
            read(r#"{ Kind = "proxy-defaults" Name = "global" Config { a = 1 } }"#),
            Ok((1, 0))
        );
        assert_eq!(read(r#"{ kind = "ingress-gateway" name = "a" }"#), Ok((0, 1)));
        let e = read(&rule.replace("ACTION", r#"permissions { action = "allow" }"#)).unwrap_err();
        assert!(e.contains("line 1") && e.contains("permissions"), "{e}");
    }
}
