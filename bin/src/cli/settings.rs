//! Adds the flags of `agent` to its settings.

use std::path::Path;

use super::parse::Parsed;
use crate::config::{error::ConfigError, files::Format, key::KeyBinding, keys, settings::Settings};

impl Parsed {
    /// Adds the flags that fill lists. Call it before reading files: as in Consul, the items from
    /// flags come first in a list.
    pub(crate) fn add_lists(&self, settings: &mut Settings) -> Result<(), ConfigError> {
        if !self.operands().is_empty() {
            return Err(ConfigError::ExtraArguments(self.operands().join(" ")));
        }
        self.add_flags(settings, true)
    }

    /// Reads the files of `-config-file` and `-config-dir`, in the order of the command line.
    pub(crate) fn add_files(&self, settings: &mut Settings) -> Result<(), ConfigError> {
        let format = Format::of_flag(self.one("config-format"))?;
        for (name, path) in self.interleaved(&["config-file", "config-dir"]) {
            if path.is_empty() {
                return Err(ConfigError::Flag { name, value: String::new(), expected: "a path" });
            }
            settings.add_path(Path::new(path), format)?;
        }
        Ok(())
    }

    /// Adds the remaining flags, and then `-hcl`. Call it last, because they override the files.
    pub(crate) fn add_overrides(&self, settings: &mut Settings) -> Result<(), ConfigError> {
        self.add_flags(settings, false)?;
        let mut texts = self.many("hcl").into_iter();
        texts.try_for_each(|text| settings.add_text(Path::new("-hcl"), Format::Hcl, text))
    }

    fn add_flags(&self, settings: &mut Settings, lists: bool) -> Result<(), ConfigError> {
        let is_wanted =
            |target: KeyBinding<Settings>| matches!(target, KeyBinding::List(_)) == lists;
        for (key, flag) in keys::flags() {
            let Some(key) = keys::find(key).filter(|key| is_wanted(key.target)) else { continue };
            let switch = self.switch(flag.name).map(|on| if on { "true" } else { "false" });
            for value in switch.into_iter().chain(self.many(flag.name)) {
                settings.add_flag(flag.name, key.path, value)?;
            }
        }
        Ok(())
    }
}
