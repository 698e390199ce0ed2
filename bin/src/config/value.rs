//! The types that configuration values can have, and the positions in a file that errors refer to.

use std::{
    any::Any, borrow::Cow, cell::Cell, fmt, net::IpAddr, num::NonZeroUsize, path::Path,
    path::PathBuf, time::Duration,
};

use net_tokio::registration::Address;
use store::{
    server::LimitMode,
    text::{Entry, Tree, duration::parse_duration},
};

use super::error::{ConfigError, Place};
use crate::text;

/// A field that stores a single-valued setting. Its Rust type determines which values are valid.
pub(crate) trait Value: Any + fmt::Debug {
    /// The expected type, for error messages.
    fn expects(&self) -> &'static str;

    /// The name of the type in the manual's table of settings.
    fn type_name(&self) -> &'static str;

    /// Stores a value.
    ///
    /// # Errors
    /// Fails if the value has another type. The error describes what was found.
    fn set(&mut self, value: Tree) -> Result<(), Cow<'static, str>>;

    /// Takes the value of another field of the same type.
    fn copy(&mut self, other: &dyn Value);
}

/// A type that a setting can have.
pub(crate) trait Kind: Clone + fmt::Debug + 'static {
    /// How error messages describe the type.
    const EXPECTS: &'static str;
    /// The name of the type in the manual's table of settings.
    const TYPE_NAME: &'static str = "string";

    /// Converts a parsed value to this type. The error describes what was found, such as "a list".
    fn read(value: Tree) -> Result<Self, Cow<'static, str>>;
}

impl<T: Kind> Value for T {
    fn expects(&self) -> &'static str {
        T::EXPECTS
    }

    fn type_name(&self) -> &'static str {
        T::TYPE_NAME
    }

    fn set(&mut self, value: Tree) -> Result<(), Cow<'static, str>> {
        *self = T::read(value)?;
        Ok(())
    }

    fn copy(&mut self, other: &dyn Value) {
        let other: &dyn Any = other;
        if let Some(other) = other.downcast_ref::<T>() {
            self.clone_from(other);
        }
    }
}

impl<T: Kind> Kind for Option<T> {
    const EXPECTS: &'static str = T::EXPECTS;
    const TYPE_NAME: &'static str = T::TYPE_NAME;

    fn read(value: Tree) -> Result<Self, Cow<'static, str>> {
        T::read(value).map(Some)
    }
}

impl Kind for bool {
    const EXPECTS: &'static str = "true or false";
    const TYPE_NAME: &'static str = "bool";

    fn read(value: Tree) -> Result<Self, Cow<'static, str>> {
        match value {
            Tree::Bool(value) => Ok(value),
            Tree::Text(text) => text.parse().map_err(|_| "another string".into()),
            other => Err(other.kind().into()),
        }
    }
}

impl Kind for i64 {
    const EXPECTS: &'static str = "a whole number";
    const TYPE_NAME: &'static str = "number";

    fn read(value: Tree) -> Result<Self, Cow<'static, str>> {
        match value {
            Tree::Int(value) => Ok(value),
            Tree::Float(value) if value.fract() == 0.0 && value.abs() < 1e15 => Ok(value as Self),
            other => Err(other.kind().into()),
        }
    }
}

/// Implements `Kind` for unsigned integer types.
macro_rules! positive {
    ($($kind:ty),*) => {$(
        impl Kind for $kind {
            const EXPECTS: &'static str = "0 or a larger whole number";
            const TYPE_NAME: &'static str = "number";

            fn read(value: Tree) -> Result<Self, Cow<'static, str>> {
                let value = i64::read(value)?;
                Self::try_from(value).map_err(|_| value.to_string().into())
            }
        }
    )*};
}

positive!(u32, u64, usize);

impl Kind for NonZeroUsize {
    const EXPECTS: &'static str = "1 or a larger whole number";
    const TYPE_NAME: &'static str = "number";

    fn read(value: Tree) -> Result<Self, Cow<'static, str>> {
        Self::new(usize::read(value)?).ok_or_else(|| "0".into())
    }
}

impl Kind for f64 {
    const EXPECTS: &'static str = "a number";
    const TYPE_NAME: &'static str = "number";

    fn read(value: Tree) -> Result<Self, Cow<'static, str>> {
        let number = match value {
            Tree::Int(value) => value as Self,
            Tree::Float(value) => value,
            Tree::Text(text) => text.parse::<Self>().map_err(|_| "a string")?,
            other => return Err(other.kind().into()),
        };
        if number.is_finite() { Ok(number) } else { Err(number.to_string().into()) }
    }
}

impl Kind for LimitMode {
    const EXPECTS: &'static str = "disabled, permissive or enforcing";

    fn read(value: Tree) -> Result<Self, Cow<'static, str>> {
        match String::read(value)?.to_ascii_lowercase().as_str() {
            "" | "disabled" => Ok(Self::Disabled),
            "permissive" => Ok(Self::Permissive),
            "enforcing" => Ok(Self::Enforcing),
            _ => Err("another string".into()),
        }
    }
}

impl Kind for String {
    const EXPECTS: &'static str = "a string";

    fn read(value: Tree) -> Result<Self, Cow<'static, str>> {
        let Tree::Text(text) = value else { return Err(value.kind().into()) };
        // Strip the line break with which the value of an HCL heredoc ends.
        Ok(text.trim_end_matches(['\r', '\n']).to_owned())
    }
}

/// A string setting, such as a token, that must not appear in messages.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Secret(pub(crate) String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(secret)")
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl Kind for Secret {
    const EXPECTS: &'static str = String::EXPECTS;

    fn read(value: Tree) -> Result<Self, Cow<'static, str>> {
        String::read(value).map(Self)
    }
}

/// A program and its arguments. Unlike other lists, a later one replaces an earlier one.
impl Kind for Vec<String> {
    const EXPECTS: &'static str = "a list of strings";
    const TYPE_NAME: &'static str = "list";

    fn read(value: Tree) -> Result<Self, Cow<'static, str>> {
        match value {
            Tree::List(items) => items.into_iter().map(<String as Kind>::read).collect(),
            Tree::Text(program) => Ok(vec![program]),
            other => Err(other.kind().into()),
        }
    }
}

impl Kind for PathBuf {
    const EXPECTS: &'static str = String::EXPECTS;

    fn read(value: Tree) -> Result<Self, Cow<'static, str>> {
        String::read(value).map(Self::from)
    }
}

impl Kind for IpAddr {
    const EXPECTS: &'static str = "an IP address in a string";

    fn read(value: Tree) -> Result<Self, Cow<'static, str>> {
        String::read(value)?.parse().map_err(|_| "another string".into())
    }
}

impl Kind for Address {
    const EXPECTS: &'static str =
        "an address such as \"unix:///run/docker.sock\" or \"http://127.0.0.1:4646\"";

    fn read(value: Tree) -> Result<Self, Cow<'static, str>> {
        Self::parse(&String::read(value)?).ok_or_else(|| "another string".into())
    }
}

impl Kind for Duration {
    const EXPECTS: &'static str = "a duration in a string, such as \"30s\"";
    const TYPE_NAME: &'static str = "duration";

    fn read(value: Tree) -> Result<Self, Cow<'static, str>> {
        let Tree::Text(text) = value else { return Err(value.kind().into()) };
        let count = text.split_once(['d', 'w']).map(|(count, _)| count.trim().parse::<f64>());
        parse_duration(&text).map_err(|_| match count {
            Some(Ok(_)) => "days or weeks; the largest unit is h, so a day is \"24h\"".into(),
            _ => "another string".into(),
        })
    }
}

/// The text of a file, and its name for messages.
pub(crate) struct Source<'a> {
    pub(super) path: &'a Path,
    text: &'a str,
    /// The offset, line and column from the last call of `place`. The next call usually asks for a
    /// later offset, and continues counting from here.
    last: Cell<(usize, usize, usize)>,
}

impl<'a> Source<'a> {
    pub(super) const fn new(path: &'a Path, text: &'a str) -> Self {
        Self { path, text, last: Cell::new((0, 1, 1)) }
    }

    /// Converts a byte offset in the file to a line and a column.
    pub(super) fn place(&self, at: usize) -> Place {
        let last = Some(self.last.get()).filter(|(offset, ..)| *offset <= at);
        let (offset, mut line, mut column) = last.unwrap_or((0, 1, 1));
        for c in self.text[offset..at].chars() {
            if c == '\n' {
                line += 1;
                column = 1;
            } else {
                column += 1;
            }
        }
        self.last.set((at, line, column));
        Place { path: self.path.to_owned(), line, column }
    }

    pub(super) fn syntax(&self, at: usize, what: String) -> ConfigError {
        ConfigError::Syntax { place: self.place(at), what }
    }

    /// An error for a value of the wrong type. `at`: its offset.
    pub(super) fn wrong(
        &self,
        at: usize,
        key: &str,
        expected: &'static str,
        found: impl Into<Cow<'static, str>>,
    ) -> ConfigError {
        let place = self.place(at);
        let key = key.to_owned();
        ConfigError::Type { place, key, expected, found: found.into() }
    }

    /// An error for a key that is not among the known ones of its section.
    pub(super) fn unknown_key(
        &self,
        section: &str,
        entry: &Entry,
        mut known: impl Iterator<Item = &'static str> + Clone,
    ) -> ConfigError {
        let place = self.place(entry.at);
        let name = &entry.key;
        let near = text::closest(name, known.clone());
        if near.is_none()
            && matches!(entry.value, Tree::Object(_))
            && let Some(key) = known.find(|key| ["name", "service"].contains(key))
        {
            let what = format!(
                "unknown key '{section}.{name}'; if it is a name, write {key} = \"{name}\" between \
                 the braces"
            );
            return ConfigError::Syntax { place, what };
        }
        ConfigError::UnknownKey { place, key: format!("{section}.{name}"), near }
    }
}

/// Whether a name has only letters, digits, dashes and underscores. Consul accepts no other keys of
/// metadata.
pub(super) fn is_plain_name(name: &str) -> bool {
    name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
}

/// Inserts a key-value pair, or replaces the value if the key exists.
pub(super) fn set(map: &mut Vec<(String, String)>, key: String, value: String) {
    match map.iter_mut().find(|(k, _)| *k == key) {
        Some((_, old)) => *old = value,
        None => map.push((key, value)),
    }
}
