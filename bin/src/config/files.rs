//! Merges the settings of files and flags. [`super::plan`] checks them.
//!
//! Files are read in the given order (those of a directory in alphabetical order), then flags. A
//! later value replaces an earlier one, and an empty string removes it. Lists are joined. The same
//! rules apply to a key that a file contains more than once. [`precedence`] has the exceptions.

use std::{borrow::Cow, collections::BTreeSet, io::ErrorKind, path::Path};

use net_tokio::base::input::read_limited;
use quorate_host::fs;
use store::text::{
    Entry, Tree, hcl,
    json::{self, LastComma},
};

use super::{
    error::ConfigError,
    key::{Found, Key, KeyBinding},
    keys, precedence,
    settings::{ConfigPath, FileStamps, Settings, check_inside},
    value::{Source, is_plain_name, set},
};

/// Largest accepted configuration file.
const MAX_FILE_BYTES: u64 = 4 << 20;
/// Maximum size of all configuration files together.
const MAX_TOTAL_BYTES: usize = 64 << 20;

/// The format of a configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// `*.json`
    Json,
    /// `*.hcl`
    Hcl,
}

impl Format {
    /// The format that `-config-format` chooses for all files.
    pub(crate) fn of_flag(name: Option<&str>) -> Result<Option<Self>, ConfigError> {
        let name = name.filter(|name| !name.is_empty());
        name.map(|name| Self::named(name).ok_or(ConfigError::Format)).transpose()
    }

    /// The format that the name of a file stands for.
    pub(crate) fn of_file(path: &Path) -> Option<Self> {
        Self::named(path.extension()?.to_str()?)
    }

    /// The format with this name, which is also the extension of the files.
    fn named(name: &str) -> Option<Self> {
        match name.to_ascii_lowercase().as_str() {
            "json" => Some(Self::Json),
            "hcl" => Some(Self::Hcl),
            _ => None,
        }
    }
}

impl ConfigPath {
    /// Records a configuration path with the current metadata of its files. Call it before reading
    /// them, so that no change is missed.
    pub(crate) fn new(path: &Path, has_any_name: bool) -> Self {
        let given = Self { path: path.to_owned(), has_any_name, stamps: Vec::new() };
        Self { stamps: given.look(), ..given }
    }

    /// The current metadata of the configuration files at this path, for detecting changes.
    pub(crate) fn look(&self) -> FileStamps {
        let mut files = fs::read_dir(&self.path).unwrap_or_else(|_| vec![self.path.clone()]);
        // Ignore files that are not configuration, so that a log in the same directory does not
        // look like a configuration change.
        files.retain(|f| *f == self.path || self.has_any_name || Format::of_file(f).is_some());
        files.sort();
        // Follow symlinks, because deployment tools replace several files atomically by swapping
        // one symlink.
        files.into_iter().map(|path| (path.clone(), fs::metadata(&path).ok())).collect()
    }
}

impl Settings {
    /// The settings in these files and directories, as [`Settings::add_path`] reads them.
    pub(crate) fn from_paths(paths: &[&str], format: Option<Format>) -> Result<Self, ConfigError> {
        let mut settings = Self::default();
        paths.iter().try_for_each(|path| settings.add_path(Path::new(path), format))?;
        Ok(settings)
    }

    /// Adds a file, or the files of a directory in alphabetical order. The extension of a file is
    /// its format, unless `format` is given. Files with other extensions are skipped.
    ///
    /// # Errors
    /// [`ConfigError`] with the file and the position in it. Files read before it stay merged.
    pub(crate) fn add_path(
        &mut self,
        path: &Path,
        format: Option<Format>,
    ) -> Result<(), ConfigError> {
        self.paths.push(ConfigPath::new(path, format.is_some()));
        let unreadable = |cause| ConfigError::Read { path: path.to_owned(), cause };
        if !fs::metadata(path).map_err(unreadable)?.is_dir {
            return self.add_file(path, format);
        }
        let mut files = fs::read_dir(path).map_err(unreadable)?;
        // Skip directories, and also pipes and devices, which may be endless. While Emacs edits a
        // file, there is a link such as `.#agent.hcl` beside it, which leads nowhere.
        files.retain(|path| {
            let is_mark = path.file_name().is_some_and(|n| n.as_encoded_bytes().starts_with(b".#"));
            !(is_mark || fs::metadata(path).is_ok_and(|m| !m.is_file))
        });
        files.sort();
        files.iter().try_for_each(|f| self.add_file(f, format))
    }

    fn add_file(&mut self, path: &Path, format: Option<Format>) -> Result<(), ConfigError> {
        let Some(format) = format.or_else(|| Format::of_file(path)) else {
            self.skipped.push(path.display().to_string());
            self.warnings.push(format!(
                "file skipped: {} (its name must end in .json or .hcl, unless you set \
                 -config-format)",
                path.display()
            ));
            return Ok(());
        };
        let read = fs::File::open(path).and_then(|file| read_limited(file, MAX_FILE_BYTES));
        let bytes = read.map_err(|cause| match cause.kind() {
            ErrorKind::FileTooLarge => {
                ConfigError::TooLarge { path: path.to_owned(), most: MAX_FILE_BYTES }
            }
            _ => ConfigError::Read { path: path.to_owned(), cause },
        })?;
        self.file_bytes += bytes.len();
        if self.file_bytes > MAX_TOTAL_BYTES {
            return Err(ConfigError::TotalTooLarge { path: path.into(), limit: MAX_TOTAL_BYTES });
        }
        self.add_text(path, format, &decode(path, &bytes)?)
    }

    /// Adds the text of a file. `path` is only used in messages.
    pub(crate) fn add_text(
        &mut self,
        path: &Path,
        format: Format,
        text: &str,
    ) -> Result<(), ConfigError> {
        // Some old programs end lines with a carriage return alone.
        let lines = if text.contains('\n') { text.to_owned() } else { text.replace('\r', "\n") };
        let text = lines.as_str();
        let source = Source::new(path, text);
        let tree = match format {
            // As in Consul, an empty file has no settings.
            Format::Json if text.trim().is_empty() => Ok(Tree::Null),
            Format::Json => json::parse(text, LastComma::Refused),
            Format::Hcl => hcl::parse(text),
        };
        match tree {
            Ok(Tree::Object(entries)) => self.add_entries(&source, "", entries),
            Ok(Tree::Null) => Ok(()),
            Ok(other) => Err(source.wrong(0, "the whole file", "an object", other.kind())),
            Err(e) => Err(source.syntax(e.at, e.what)),
        }
    }

    fn add_entries(
        &mut self,
        source: &Source<'_>,
        section: &str,
        entries: Vec<Entry>,
    ) -> Result<(), ConfigError> {
        let mut seen = BTreeSet::new();
        for Entry { key: name, at, value } in entries {
            // A key has no dots, except for `disable_compat_1.9` in Consul's `telemetry`.
            if name.contains('.') && section != "telemetry" {
                let what = format!("'{name}' is not a key; write nested settings as an object");
                return Err(source.syntax(at, what));
            }
            let path = if section.is_empty() { name } else { format!("{section}.{name}") };
            let Some(key) = keys::find(&path) else {
                let near = keys::nearest(section, &path);
                return Err(ConfigError::UnknownKey { place: source.place(at), key: path, near });
            };
            if !seen.insert(key.path) && matches!(key.target, KeyBinding::One(_)) {
                let file = source.path.display();
                let warning = format!("{file}: {} is set twice; the last value counts", key.path);
                if !self.warnings.contains(&warning) {
                    self.warnings.push(warning);
                }
            }
            match (key.target, value) {
                // `null` means not set.
                (_, Tree::Null) => {}
                (KeyBinding::Protection, value) => {
                    let shown = format!("{} ({})", key.path, source.place(at));
                    self.protect(key.path, &value, shown);
                }
                (KeyBinding::Idle(idle), value) => {
                    check_inside(source, key.path, at, &value)?;
                    self.ignore(idle, key.path.to_owned(), &value);
                }
                (KeyBinding::One(_), value)
                    if !precedence::assign(
                        &mut self.defined,
                        key.path,
                        source.place(at),
                        &value,
                    ) => {}
                (_, value) => {
                    if !matches!(key.target, KeyBinding::Section | KeyBinding::Objects(_)) {
                        self.defined.settings.insert(key.path, source.place(at));
                    }
                    self.add_value(key, Found { source, name: key.path, at, value })?;
                }
            }
        }
        Ok(())
    }

    fn add_value(&mut self, key: Key<Settings>, found: Found<'_>) -> Result<(), ConfigError> {
        let source = found.source;
        if let KeyBinding::Section = key.target {
            self.mention(key.path);
            let mut each = found.objects()?.into_iter();
            return each.try_for_each(|(_, i)| self.add_entries(source, key.path, i));
        }
        if let KeyBinding::One(_) | KeyBinding::List(_) = key.target {
            self.check_variables(key.path, &found.value);
        }
        let value = match (key.target, found.value) {
            // Treat a single string as a list with one item, although Consul insists on a list.
            (KeyBinding::List(_), value @ Tree::Text(_)) => Tree::List(vec![value]),
            (_, value) => value,
        };
        Found { value, ..found }.store(key.target, self)?;
        if let KeyBinding::List(field) = key.target {
            field(self).retain(|item| !item.is_empty());
            // Refuse an empty list, which would count as not set and so allow every service.
            if key.path.ends_with(".allowed_services") && field(self).is_empty() {
                let expected = "a list with at least one name (omit it to allow all services)";
                return Err(source.wrong(found.at, key.path, expected, "an empty list"));
            }
        }
        Ok(())
    }

    /// Warns if a value contains what looks like an environment variable, such as `$HOST`. As in
    /// Consul, variables in configuration files are not expanded.
    fn check_variables(&mut self, key: &str, value: &Tree) {
        let value = match value {
            Tree::Text(text) => text,
            Tree::List(all) => return all.iter().for_each(|item| self.check_variables(key, item)),
            _ => return,
        };
        let name = value.split_once('$').map_or("", |(_, rest)| rest.trim_start_matches('{'));
        if name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') {
            // The warning goes to the log. A secret can also be part of a value, as in
            // `retry_join`.
            let words = ["token", "secret", "encrypt", "invitation"];
            let is_secret = words.iter().any(|word| key.contains(word) || value.contains(word));
            let value = if is_secret { "<hidden>" } else { value };
            self.warnings.push(format!(
                "{key} is taken literally: {value} (variables in files are not replaced; set the \
                 value with a flag instead)"
            ));
        }
    }

    /// Adds the value of a flag. `name` is only used in messages.
    pub(crate) fn add_flag(
        &mut self,
        name: &'static str,
        key: &'static str,
        value: &str,
    ) -> Result<(), ConfigError> {
        let Some(Key { target, path, .. }) = keys::find(key) else {
            return Err(ConfigError::Flag { name, value: value.into(), expected: "no such key" });
        };
        self.defined.settings.remove(path);
        self.defined.values.remove(precedence::setting(path));
        let expected = if matches!(target, KeyBinding::Map(_)) {
            "key:value, with letters, digits, dashes and underscores in the key"
        } else {
            target.expects()
        };
        let wrong = || ConfigError::Flag { name, value: value.into(), expected };
        match target {
            _ if value.is_empty() => target.unset(self),
            KeyBinding::One(at) => {
                let field = at(self);
                let number = value.parse().map(Tree::Int);
                field
                    .set(Tree::Text(value.to_owned()))
                    .or_else(|found| number.map_or(Err(found), |n| field.set(n)))
                    .map_err(|_| wrong())?;
            }
            KeyBinding::List(at) => at(self).push(value.to_owned()),
            KeyBinding::Map(at) => {
                // As in Consul, `key` without `:value` means an empty value.
                let (k, v) = value.split_once(':').unwrap_or((value, ""));
                if !is_plain_name(k) {
                    return Err(wrong());
                }
                set(at(self), k.to_owned(), v.to_owned());
            }
            KeyBinding::Idle(idle) => {
                self.ignore(idle, format!("-{name}"), &Tree::Text(value.to_owned()));
            }
            // No flag sets these kinds of keys.
            KeyBinding::Section
            | KeyBinding::Objects(_)
            | KeyBinding::Durations(_)
            | KeyBinding::Protection => {}
        }
        Ok(())
    }
}

/// Decodes the bytes of a file.
fn decode(path: &Path, bytes: &[u8]) -> Result<String, ConfigError> {
    net_tokio::base::text::decode(bytes).map(Cow::into_owned).map_err(|e| {
        let what = "the text is not valid UTF-8; save the file as UTF-8".to_owned();
        Source::new(path, &e.before).syntax(e.before.len(), what)
    })
}

#[cfg(test)]
mod tests;
