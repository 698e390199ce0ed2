//! Shows the difference between two versions of a key or record.

use store::journal::Version;

use crate::text;

/// Maximum number of changed lines that are shown for one object.
const MAX_LINES: usize = 200;
/// A longer line is cut after this many characters.
const MAX_LINE_CHARS: usize = 500;
/// How many lines ahead the comparison looks for a line that both versions have.
const LOOKAHEAD_LINES: usize = 32;

/// The lines of a version. `None` if its value is not available.
fn lines(version: Option<&Version>) -> Option<Vec<String>> {
    let Some(version) = version else { return Some(Vec::new()) };
    let mut lines = match String::from_utf8(version.bytes()?) {
        Ok(text) if text.is_empty() => vec!["(empty)".to_owned()],
        Ok(text) => text.split_terminator('\n').map(str::to_owned).collect(),
        Err(_) => vec![format!("(binary, in Base64) {}", version.value.as_ref()?)],
    };
    if version.flags != 0 {
        lines.push(format!("(flags {})", version.flags));
    }
    Some(lines)
}

/// How many lines of each version precede the nearest line that both have.
fn until_common(old: &[String], new: &[String]) -> Option<(usize, usize)> {
    let mut pairs = (0..LOOKAHEAD_LINES).flat_map(|sum| (0..=sum).map(move |a| (a, sum - a)));
    pairs.find(|(a, b)| old.get(*a).is_some_and(|line| new.get(*b) == Some(line)))
}

/// The removed lines with `-`, and the added ones with `+`, indented and safe to print.
pub(super) fn between(old: Option<&Version>, new: Option<&Version>) -> String {
    let Some((old, new)) = lines(old).zip(lines(new)) else {
        return "    (the values are not available)\n".to_owned();
    };
    let mut old = &old[..];
    let mut new = &new[..];
    let mut changed = Vec::new();
    while !old.is_empty() || !new.is_empty() {
        let (removed, added) = until_common(old, new).unwrap_or((old.len(), new.len()));
        changed.extend(old[..removed].iter().map(|line| ('-', line)));
        changed.extend(new[..added].iter().map(|line| ('+', line)));
        old = old.get(removed + 1..).unwrap_or_default();
        new = new.get(added + 1..).unwrap_or_default();
    }
    let shown = changed.iter().take(MAX_LINES).map(|(sign, line)| {
        let more = if line.chars().count() > MAX_LINE_CHARS { "..." } else { "" };
        format!("    {sign} {line:.MAX_LINE_CHARS$}{more}")
    });
    let rest = changed.len().saturating_sub(MAX_LINES);
    text::lines(shown.chain((rest > 0).then(|| format!("    and {rest} more lines"))))
}

/// The lines for the TTLs of two versions of a key, unless they end at the same time.
pub(super) fn of_deadlines(old: Option<&Version>, new: Option<&Version>) -> String {
    let [old, new] = [old, new].map(|version| version?.expiration_time.as_deref());
    if old == new {
        return String::new();
    }
    let signed = [('-', old), ('+', new)].into_iter();
    text::lines(signed.filter_map(|(sign, end)| Some(format!("    {sign} (expires {})", end?))))
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::STANDARD};

    use super::*;

    fn shown(old: &[u8], new: &[u8]) -> String {
        let [old, new] = [old, new]
            .map(|bytes| Version { value: Some(STANDARD.encode(bytes)), ..Version::default() });
        between(Some(&old), Some(&new))
    }

    #[test]
    fn only_changed_lines_are_shown_and_they_stay_text() {
        assert_eq!(shown(b"a\nb\nc\nd", b"a\nc\nx\r\nd"), "    - b\n    + x\\r\n");
        assert_eq!(shown(b"", b"\xff"), "    - (empty)\n    + (binary, in Base64) /w==\n");
        assert!(shown(b"a", &b"b\n".repeat(MAX_LINES)).ends_with("and 1 more lines\n"));
    }
}
