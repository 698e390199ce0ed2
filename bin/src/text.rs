//! Text helpers: spelling suggestions, durations, tables and control characters.

use std::{borrow::Cow, time::Duration};

pub(crate) use net_tokio::base::text::escape;
use serde_json::Value;
use store::text::duration::parse_duration;

/// The candidate most similar to `word`, if it is similar enough to be a typing error: a wrong or
/// missing letter, or two letters in the wrong order, about once in three letters. Underscores,
/// dashes and letter case make no difference.
pub(crate) fn closest<'a>(
    word: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let letters = |word: &str| word.replace(['_', '-'], "").to_ascii_lowercase();
    let limit = ((word.len() + 1) / 3).clamp(1, 3);
    let word = letters(word);
    candidates
        .into_iter()
        .map(|c| (distance(&word, &letters(c)), c))
        .filter(|(d, _)| *d <= limit)
        .min_by_key(|(d, _)| *d)
        .map(|(_, c)| c)
}

/// The edit distance: the number of letters to change, add, remove or swap. Words longer than 64
/// bytes are not compared.
fn distance(a: &str, b: &str) -> usize {
    if a.len() > 64 || b.len() > 64 { usize::MAX } else { strsim::osa_distance(a, b) }
}

/// A text is not a duration. The message is the expected form.
#[derive(Debug, thiserror::Error)]
#[error("a number with a unit, such as 500ms, 30s, 10m, 72h or 1m30s")]
pub(crate) struct InvalidDuration;

/// Parses a duration in Go's format.
pub(crate) fn duration(text: &str) -> Result<Duration, InvalidDuration> {
    parse_duration(text).map_err(|_| InvalidDuration)
}

/// Whether a character changes how others are shown, or shows nothing: control characters, line
/// separators, the marks that reverse text, and spaces without width.
fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}')
        || matches!(c, '\u{2060}'..='\u{206f}' | '\u{feff}')
}

/// Escapes control characters and invisible characters, except for those in `keep`. Text from other
/// members could otherwise change what a terminal shows, or forge a line of output.
pub(crate) fn printable<'a>(text: &'a str, keep: &[char]) -> Cow<'a, str> {
    let is_hidden = |c: char| is_hidden(c) && !keep.contains(&c);
    if !text.contains(is_hidden) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if is_hidden(c) { out.extend(c.escape_default()) } else { out.push(c) }
    }
    Cow::Owned(out)
}

/// Puts each text on a line of its own, with control characters and invisible characters escaped.
pub(crate) fn lines(all: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    all.into_iter().map(|text| printable(text.as_ref(), &[]).into_owned() + "\n").collect()
}

/// Fills lines of up to `width` bytes. Each begins with `prefix`, and has a space before each word.
pub(crate) fn wrap<'a>(prefix: &str, words: impl Iterator<Item = &'a str>, width: usize) -> String {
    let mut out = String::new();
    let mut line = prefix.to_owned();
    for word in words {
        if line.len() + 1 + word.len() > width {
            out += &(std::mem::replace(&mut line, prefix.to_owned()) + "\n");
        }
        line.extend([" ", word]);
    }
    out + &line + "\n"
}

/// Indented JSON with a final line end. Hidden characters get JSON's own escapes, so the output is
/// safe for a terminal, and means the same when it is written back.
pub(crate) fn pretty_json(value: &Value) -> String {
    printable_json(&format!("{value:#}\n"))
}

/// Like [`pretty_json`], on one line.
pub(crate) fn json_line(value: &impl serde::Serialize) -> String {
    printable_json(&(serde_json::to_string(value).unwrap_or_default() + "\n"))
}

/// Gives the hidden characters in a JSON text the escapes of JSON.
pub(crate) fn printable_json(json: &str) -> String {
    let mut out = String::new();
    for c in json.chars() {
        // A raw newline is part of the layout, because those inside JSON strings are already
        // escaped.
        if c == '\n' || !is_hidden(c) {
            out.push(c);
        } else {
            out.extend(c.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")));
        }
    }
    out
}

/// Escapes control characters and invisible characters in all strings and keys of a JSON value.
pub(crate) fn escape_all(value: Value) -> Value {
    match value {
        Value::String(text) => printable(&text, &[]).into(),
        Value::Array(items) => items.into_iter().map(escape_all).collect(),
        Value::Object(fields) => {
            let each = fields.into_iter();
            each.map(|(name, value)| (printable(&name, &[]).into_owned(), escape_all(value)))
                .collect()
        }
        other => other,
    }
}

/// Aligns columns, with two spaces between them. The last column is not padded. Hidden characters
/// are escaped.
pub(crate) fn table(rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<Cow<'_, str>>> =
        rows.iter().map(|row| row.iter().map(|cell| printable(cell, &[])).collect()).collect();
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |c: usize| {
        rows.iter().filter_map(|r| r.get(c)).map(|s| s.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let mut out = String::new();
    for row in &rows {
        for (c, cell) in row.iter().enumerate() {
            out.push_str(cell);
            if c + 1 < row.len() {
                let pad = widths[c] - cell.chars().count() + 2;
                out.extend(std::iter::repeat_n(' ', pad));
            }
        }
        out.push('\n');
    }
    out
}

/// Adds parameters to a path.
pub(crate) fn query<'a>(
    path: &str,
    parameters: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> String {
    let all = parameters.into_iter().map(|(name, value)| format!("{name}={}", escape(value)));
    format!("{path}?{}", all.collect::<Vec<_>>().join("&"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_json_hides_nothing_and_can_be_read_back() {
        let value = serde_json::json!({ "a\u{202e}": "b\n\u{1b}\u{9b}" });
        let printed = pretty_json(&value);
        assert!(printed.is_ascii() && !printed.contains('\u{1b}'), "{printed}");
        assert_eq!(serde_json::from_str::<Value>(&printed).unwrap(), value);
    }

    #[test]
    fn only_similar_words_are_suggested() {
        let words = ["node_name", "data_dir", "datacenter"];
        assert_eq!(closest("node_nme", words), Some("node_name"));
        assert_eq!(closest("datadir", words), Some("data_dir"));
        assert_eq!(closest("DataDir", words), Some("data_dir"));
        assert_eq!(closest("banana", words), None);
        assert_eq!(closest("watch", ["data_dir", "watches"]), Some("watches"));
        assert_eq!(closest("prot", ["id", "port", "tags"]), Some("port"));
        assert_eq!(closest(&"x".repeat(1000), words), None);
    }

    #[test]
    fn the_last_column_is_not_padded() {
        let row = |a: &str, b: &str| vec![a.to_owned(), b.to_owned()];
        assert_eq!(
            table(&[row("Node", "DC"), row("agent-one", "d")]),
            "Node       DC\nagent-one  d\n"
        );
        let odd = table(&[row("a\u{1b}[2J\nb", "c\u{9b}"), row("d", "")]);
        assert_eq!(odd, "a\\u{1b}[2J\\nb  c\\u{9b}\nd              \n");
    }

    #[test]
    fn hidden_characters_are_escaped_and_letters_stay() {
        assert_eq!(printable("a\u{202e}b\u{2028}c\u{200b}", &[]), "a\\u{202e}b\\u{2028}c\\u{200b}");
        for text in ["Zürich", "می\u{200c}خواهم", "👩\u{200d}💻", "שלום", "e\u{301}"]
        {
            assert_eq!(printable(text, &[]), text);
        }
    }
}
