//! Translates legacy ACL rules (Consul before 1.4), in which every name was a prefix.

use crate::text::{Entry, SyntaxError, Tree, hcl};

/// The kinds of resources that legacy rules matched by prefix.
pub(crate) const NAMED: [&str; 7] =
    ["agent", "event", "key", "node", "query", "service", "session"];

/// Translates legacy rules into the current syntax. If the text has comments, only the keywords are
/// replaced, so that each comment stays in its place.
///
/// # Errors
/// Fails if the text is neither HCL nor JSON.
pub fn translate(rules: &str) -> Result<String, SyntaxError> {
    let (tree, has_comments) = hcl::parse_commented(rules)?;
    let Tree::Object(entries) = tree else { return Ok(String::new()) };
    if has_comments && let Some(text) = renamed(rules, &entries) {
        return Ok(text);
    }
    let mut parts = Vec::new();
    for Entry { key, value, .. } in entries {
        let kind = today(&key);
        match value {
            Tree::Object(items) if NAMED.contains(&kind.trim_end_matches("_prefix")) => {
                let each = items.iter();
                parts.extend(each.map(|i| format!("{kind} {:?} {}", i.key, show(&i.value, ""))));
            }
            value => parts.push(format!("{kind} = {}", show(&value, ""))),
        }
    }
    Ok(parts.join("\n\n"))
}

/// Replaces the legacy keywords of `entries` in `rules`, and leaves the rest of the text as it is.
/// `None` if a keyword is written with escape sequences.
fn renamed(rules: &str, entries: &[Entry]) -> Option<String> {
    let mut out = rules.trim_end().to_owned();
    // Replace from the end, so that the offsets of earlier entries stay valid.
    for Entry { key, at, .. } in entries.iter().rev() {
        let start = at + usize::from(rules[*at..].starts_with('"'));
        rules[start..].strip_prefix(key)?;
        out.replace_range(start..start + key.len(), &today(key));
    }
    Some(out)
}

/// The current keyword for a legacy one, such as `key_prefix` for `key`.
fn today(kind: &str) -> String {
    let name = kind.to_ascii_lowercase();
    if NAMED.contains(&name.as_str()) { format!("{name}_prefix") } else { name }
}

fn show(value: &Tree, indent: &str) -> String {
    match value {
        Tree::Null => "null".into(),
        Tree::Bool(on) => on.to_string(),
        Tree::Int(n) => n.to_string(),
        Tree::Float(n) => n.to_string(),
        Tree::Text(text) => format!("{text:?}"),
        Tree::List(items) => {
            let items: Vec<String> = items.iter().map(|item| show(item, indent)).collect();
            format!("[{}]", items.join(", "))
        }
        Tree::Object(entries) if entries.is_empty() => "{}".into(),
        Tree::Object(entries) => {
            let inner = format!("{indent}  ");
            let line = |e: &Entry| format!("{inner}{} = {}\n", e.key, show(&e.value, &inner));
            format!("{{\n{}{indent}}}", entries.iter().map(line).collect::<String>())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Rules;

    #[test]
    fn names_become_beginnings() {
        let old = "key \"a\" { policy = \"read\" }\n\
                   service \"\" { policy = \"write\" }\n\
                   operator = \"read\" event_prefix \"e\" { policy = \"read\" } query \"\" { }";
        let new = "key_prefix \"a\" {\n  policy = \"read\"\n}\n\n\
                   service_prefix \"\" {\n  policy = \"write\"\n}\n\n\
                   operator = \"read\"\n\n\
                   event_prefix \"e\" {\n  policy = \"read\"\n}\n\nquery_prefix \"\" {}";
        assert_eq!(translate(old).unwrap(), new);
        assert_eq!(translate(new).unwrap(), new);
        let json = r#"{"key": {"a": {"policy": "read"}, "b": {"policy": "write"}}}"#;
        let new = "key_prefix \"a\" {\n  policy = \"read\"\n}\n\n\
                   key_prefix \"b\" {\n  policy = \"write\"\n}";
        assert_eq!(translate(json).unwrap(), new);
        let json = r#"{"Key": [{"a": {"policy": "read"}}, {"b": {"policy": "write"}}]}"#;
        assert_eq!(Rules::parse(&translate(json).unwrap()), Rules::parse(new));
        assert!(translate("x").is_err());
    }

    #[test]
    fn comments_stay_in_their_places() {
        let old = "# all nodes\nnode \"\" { policy = \"read\" } // for a # page\n\
                   /* key */ \"key\" \"#a\" {\n # inner\n\tpolicy = \"write\" }\n\
                   key_prefix \"b\" { policy = \"deny\" }\nOperator = \"read\"\n# end\n";
        let new = "# all nodes\nnode_prefix \"\" { policy = \"read\" } // for a # page\n\
                   /* key */ \"key_prefix\" \"#a\" {\n # inner\n\tpolicy = \"write\" }\n\
                   key_prefix \"b\" { policy = \"deny\" }\noperator = \"read\"\n# end";
        assert_eq!(translate(old).unwrap(), new);
        assert_eq!(translate(new).unwrap(), new);
        assert!(Rules::parse(new).is_ok());
    }
}
