//! Parsers for what people and programs write: HCL, JSON, filters and durations.
//!
//! - [`hcl`] and [`json`] read configuration files and policies. Both return a [`Tree`], and share
//!   the scanner.
//! - `reader` reads JSON request bodies, and [`fields`] is its public part.
//! - [`filter`] is the language of `?filter=`, and [`pattern`] compiles regular expressions.
//! - [`duration`] reads and writes times such as `1m30s`.
//!
//! Nothing here has files, sockets or clocks, or uses the rest of this package.

pub mod duration;
pub mod fields;
pub mod filter;
pub mod hcl;
pub mod json;
pub mod pattern;
#[doc(hidden)]
pub mod reader;

use serde_json::{Map, Value};

/// Maximum nesting depth of values. It limits the recursion of the parsers.
const MAX_DEPTH: usize = 100;
/// The longest word that an error message quotes. It is shorter than the first group of a UUID, so
/// that an unquoted token does not leak.
const MAX_SHOWN_BYTES: usize = 7;

/// A value in a configuration file.
#[derive(Clone, Debug, PartialEq)]
pub enum Tree {
    /// `null`, in JSON only.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// An integer.
    Int(i64),
    /// Any other number.
    Float(f64),
    /// A string.
    Text(String),
    /// `[...]`
    List(Vec<Tree>),
    /// `{...}`, with the keys in the order of the file. A key can occur more than once.
    Object(Vec<Entry>),
}

/// A key with its value.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// The offset of the key in the text, in bytes.
    pub at: usize,
    /// The value.
    pub value: Tree,
}

impl Tree {
    /// The type of the value, for error messages.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "a boolean",
            Self::Int(_) => "a whole number",
            Self::Float(_) => "a number with a fraction",
            Self::Text(_) => "a string",
            Self::List(_) => "a list",
            Self::Object(_) => "an object",
        }
    }

    /// The value itself, or the only item of a list. Consul accepts `["x"]` instead of `"x"`.
    pub fn single(mut self) -> Self {
        while let Self::List(items) = &mut self
            && items.len() == 1
            && let Some(item) = items.pop()
        {
            self = item;
        }
        self
    }

    /// Converts the value to JSON. A key that is in `lists`, in lower case, always gets an array,
    /// which collects its repeated blocks. Of any other repeated key, the last value wins.
    pub fn json(self, lists: &[&str]) -> Value {
        let entries = match self {
            Self::Null => return Value::Null,
            Self::Bool(flag) => return flag.into(),
            Self::Int(number) => return number.into(),
            Self::Float(number) => return number.into(),
            Self::Text(text) => return text.into(),
            Self::List(items) => return items.into_iter().map(|item| item.json(lists)).collect(),
            Self::Object(entries) => entries,
        };
        let mut object = Map::new();
        for Entry { key, value, .. } in entries {
            let name = key.to_ascii_lowercase();
            // A `config` block has free-form keys, so `lists` does not apply inside it.
            let new = value.json(if name == "config" { &[] } else { lists });
            if !lists.contains(&&*name) || new.is_null() {
                object.insert(key, new);
                continue;
            }
            let more = match new {
                Value::Array(items) => items,
                item => vec![item],
            };
            match object.get_mut(&key) {
                Some(Value::Array(items)) => items.extend(more),
                _ => drop(object.insert(key, more.into())),
            }
        }
        object.into()
    }

    /// Whether the value is `true` or `"true"`.
    pub fn is_on(&self) -> bool {
        matches!(self, Self::Bool(true)) || matches!(self, Self::Text(text) if text == "true")
    }

    /// Whether the value turns a feature off, or leaves it off: `false`, 0, -1, or nothing.
    pub fn is_off(&self) -> bool {
        self.has_only(&["", "false", "0", "-1"])
    }

    /// Whether the value asks only for default behavior: it is off, or a word such as `default` or
    /// `disabled`.
    pub fn is_default(&self) -> bool {
        self.has_only(&["", "false", "0", "-1", "default", "disabled", "sequential"])
    }

    /// Whether the value and all values in it are `false`, not positive, or one of these texts.
    fn has_only(&self, texts: &[&str]) -> bool {
        match self {
            Self::Null => true,
            Self::Bool(on) => !on,
            Self::Int(n) => *n <= 0,
            Self::Float(n) => *n <= 0.0,
            Self::Text(text) => texts.contains(&text.as_str()),
            Self::List(items) => items.iter().all(|item| item.has_only(texts)),
            Self::Object(entries) => entries.iter().all(|e| e.value.has_only(texts)),
        }
    }
}

/// A text that is not in the expected format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyntaxError {
    /// The offset of the error in the text, in bytes.
    pub at: usize,
    /// What is wrong, and what to do.
    pub what: String,
}

impl SyntaxError {
    /// The line of `text` in which the error is, counted from 1.
    pub fn line(&self, text: &str) -> usize {
        let before = &text[..self.at.min(text.len())];
        1 + before.matches(['\n', '\r']).count() - before.matches("\r\n").count()
    }
}

/// A cursor in a text, which the parsers share.
pub(crate) struct Scanner<'a> {
    pub(crate) text: &'a str,
    /// The offset of the next character. Invariant: it is a character boundary.
    pub(crate) at: usize,
}

impl<'a> Scanner<'a> {
    pub(crate) const fn new(text: &'a str) -> Self {
        Self { text, at: 0 }
    }

    /// The text from the next character on.
    pub(crate) fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    pub(crate) fn peek(&self) -> Option<char> {
        self.rest().chars().next()
    }

    pub(crate) fn next(&mut self) -> Option<char> {
        let c = self.peek()?;
        self.at += c.len_utf8();
        Some(c)
    }

    /// Skips the text if it comes next.
    pub(crate) fn eat(&mut self, text: &str) -> bool {
        let is_next = self.rest().starts_with(text);
        if is_next {
            self.at += text.len();
        }
        is_next
    }

    /// Takes characters while `wanted` accepts them.
    pub(crate) fn take(&mut self, wanted: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest();
        let len = rest.find(|c| !wanted(c)).unwrap_or(rest.len());
        self.at += len;
        &rest[..len]
    }

    pub(crate) fn skip_space(&mut self) {
        self.take(|c| matches!(c, ' ' | '\t' | '\r' | '\n'));
    }

    /// Returns the syntax error that `wanted` was expected at the current position.
    pub(crate) fn expected<T>(&self, wanted: &str) -> Result<T, SyntaxError> {
        let found = self.peek().map_or("the end of the file".into(), |c| format!("{c:?}"));
        error(self.at, format!("expected {wanted}, found {found}"))
    }
}

pub(crate) fn error<T>(at: usize, what: impl Into<String>) -> Result<T, SyntaxError> {
    Err(SyntaxError { at, what: what.into() })
}

/// The word as an error message may quote it. A long word becomes `...`, because it may be a secret
/// that lacks its quotes.
fn shown(word: &str) -> &str {
    if word.len() <= MAX_SHOWN_BYTES { word } else { "..." }
}

/// Fails if the value at the offset `at` is nested too deeply.
pub(crate) fn check_depth(at: usize, depth: usize) -> Result<(), SyntaxError> {
    if depth <= MAX_DEPTH {
        return Ok(());
    }
    error(at, format!("values are nested too deeply; the limit is {MAX_DEPTH} levels"))
}
