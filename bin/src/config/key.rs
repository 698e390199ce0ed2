//! The types of configuration keys. Stores the values of a file in their fields.

use std::time::Duration;

use net_tokio::services::{Fields, Slot};
use store::text::{Entry, Tree};

use super::{
    error::ConfigError,
    ignored::Ignored,
    value::{Source, Value, is_plain_name, set},
};
use crate::flag::{Flag, many, one, switch};

/// An accessor for the field of `S` in which a configuration key is stored.
type Field<S, T> = fn(&mut S) -> &mut T;

/// A function that parses a nested block, such as `service`, and stores the result in `S`.
type Reader<S> = fn(&mut S, Found<'_>) -> Result<(), ConfigError>;

/// The type of a key and the field of `S` that it sets.
pub(crate) enum KeyBinding<S: 'static> {
    /// A single value. The Rust type of the field determines which values are valid.
    One(fn(&mut S) -> &mut (dyn Value + 'static)),
    /// A list of strings. Later lists are appended.
    List(Field<S, Vec<String>>),
    /// An object of strings. Later objects replace only the keys that they contain.
    Map(Field<S, Vec<(String, String)>>),
    /// An object of durations. Later objects replace only the keys that they contain.
    Durations(Field<S, Vec<(String, Duration)>>),
    /// One or more nested blocks, such as `service`. The function in this variant parses them.
    Objects(Reader<S>),
    /// A block that only groups settings, such as `ports`. Each setting inside is a key of its own,
    /// such as `ports.http`.
    Section,
    /// A key that restricts access in Consul, and that quorate lacks. The agent refuses to start if
    /// it is turned on.
    Protection,
    /// A key of Consul without effect here.
    Idle(&'static Ignored),
}

// Deriving `Clone` and `Copy` would require them of `S`, too.
impl<S> Clone for KeyBinding<S> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<S> Copy for KeyBinding<S> {}

impl<S: Default> KeyBinding<S> {
    /// Resets a single value to its default. Lists and objects are left alone, because later files
    /// and flags only add to them.
    pub(crate) fn unset(self, settings: &mut S) {
        if let Self::One(at) = self {
            at(settings).copy(at(&mut S::default()));
        }
    }

    /// The name of the type in the manual's table of settings.
    pub(crate) fn type_name(self) -> &'static str {
        match self {
            Self::One(at) => at(&mut S::default()).type_name(),
            Self::List(_) => "list",
            Self::Map(_) | Self::Durations(_) => "map",
            Self::Section | Self::Objects(_) => "block",
            Self::Protection | Self::Idle(_) => "string",
        }
    }

    /// The expected type, for error messages.
    pub(crate) fn expects(self) -> &'static str {
        match self {
            Self::One(at) => at(&mut S::default()).expects(),
            Self::List(_) => "a list of strings",
            Self::Map(_) => "an object of strings",
            Self::Durations(_) => "an object of durations",
            Self::Section | Self::Objects(_) => "an object",
            Self::Protection | Self::Idle(_) => "anything",
        }
    }
}

/// A configuration key whose value is stored in the struct `S`.
pub(crate) struct Key<S: 'static> {
    /// The full name, such as `ports.http`.
    pub(crate) path: &'static str,
    /// The type of the key, and the field that it sets.
    pub(crate) target: KeyBinding<S>,
    /// The flag of `agent` that sets this key.
    pub(super) flag: Option<Flag>,
    /// Whether a reload applies a new value. If not, the agent needs a restart.
    pub(crate) is_reloadable: bool,
}

impl<S> Clone for Key<S> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<S> Copy for Key<S> {}

impl<S> Key<S> {
    /// Gives this key the command-line flag `name`. `value` is the placeholder for its argument in
    /// the help. The flag may be repeated if the key is a list or a map.
    pub(super) const fn flag(self, name: &'static str, value: &'static str) -> Self {
        let flag = match self.target {
            KeyBinding::List(_) | KeyBinding::Map(_) => many(name, value, ""),
            _ => one(name, value, ""),
        };
        Self { flag: Some(flag), ..self }
    }

    pub(super) const fn switch(self, name: &'static str) -> Self {
        Self { flag: Some(switch(name, "")), ..self }
    }

    pub(super) const fn help(self, help: &'static str) -> Self {
        Self { flag: Some(Flag { help, ..self.flag.expect("the help of a flag") }), ..self }
    }

    pub(super) const fn reloadable(self) -> Self {
        Self { is_reloadable: true, ..self }
    }
}

pub(super) const fn key<S>(path: &'static str, target: KeyBinding<S>) -> Key<S> {
    Key { path, target, flag: None, is_reloadable: false }
}

/// The keys that a configuration block may have: those in the slice, and those of the [`Fields`]
/// (of a service or check, for example) that the function returns.
pub(super) type Keys<S> = (&'static [Key<S>], fn(&mut S) -> Option<&mut dyn Fields>);

/// A value from a configuration file, with its key and position for error messages.
pub(crate) struct Found<'a> {
    pub(super) source: &'a Source<'a>,
    /// The name of its key in messages, such as `service.port`.
    pub(super) name: &'a str,
    /// The offset of its key, in bytes.
    pub(super) at: usize,
    pub(super) value: Tree,
}

/// Reads an element of a list or object that must be a string. Other types are not converted.
fn text(source: &Source<'_>, at: usize, name: &str, value: Tree) -> Result<String, ConfigError> {
    let Tree::Text(text) = value else {
        return Err(source.wrong(at, name, "a string", value.kind()));
    };
    Ok(text)
}

impl Found<'_> {
    /// Returns the entries of each object in this value, which is one object or a list of objects.
    /// Each object comes with the byte offset of its first key in the file.
    pub(super) fn objects(self) -> Result<Vec<(usize, Vec<Entry>)>, ConfigError> {
        match self.value {
            Tree::Null => Ok(Vec::new()),
            Tree::Object(entries) => Ok(vec![(entries.first().map_or(self.at, |e| e.at), entries)]),
            Tree::List(items) => {
                let each = items.into_iter().map(|value| Found { value, ..self }.objects());
                Ok(each.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
            }
            other => Err(self.source.wrong(self.at, self.name, "an object", other.kind())),
        }
    }

    /// Parses each object in this value into an `S` of its own, and returns it with its byte offset
    /// in the file. `section` names the block in error messages.
    pub(super) fn each<S: Default>(
        self,
        section: &str,
        keys: Keys<S>,
    ) -> Result<Vec<(usize, S)>, ConfigError> {
        let source = self.source;
        let whole = Found { name: section, ..self };
        let each = whole.objects()?.into_iter().map(|(at, entries)| {
            let mut one = S::default();
            let found = Found { source, name: section, at, value: Tree::Object(entries) };
            found.read(keys, &mut one).map(|()| (at, one))
        });
        each.collect()
    }

    /// Parses all objects in this value into the same struct, `into`. Fails on an unknown key.
    pub(super) fn read<S: Default>(
        self,
        (table, fields): Keys<S>,
        into: &mut S,
    ) -> Result<(), ConfigError> {
        let source = self.source;
        let section = self.name;
        for Entry { key, at, value } in self.objects()?.into_iter().flat_map(|(_, all)| all) {
            if let Some(known) = table.iter().find(|known| known.path.eq_ignore_ascii_case(&key)) {
                let name = &format!("{section}.{}", known.path);
                Found { source, name, at, value }.store(known.target, into)?;
                continue;
            }
            let mut fields = fields(into);
            if let Some((name, slot)) = fields.as_mut().and_then(|fields| fields.find(&key)) {
                let name = &format!("{section}.{name}");
                Found { source, name, at, value }.fill(slot)?;
                continue;
            }
            let fields = fields.map_or_else(Vec::new, |fields| fields.fields());
            let names = fields.iter().map(|(name, _)| *name).chain(table.iter().map(|k| k.path));
            return Err(source.unknown_key(section, &Entry { key, at, value }, names));
        }
        Ok(())
    }

    /// Reads an object with arbitrary keys, such as `node_meta`, into name-value pairs.
    fn members<T: Default>(
        self,
        to: &mut Vec<(String, T)>,
        read: impl Fn(Found<'_>, &mut T) -> Result<(), ConfigError>,
    ) -> Result<(), ConfigError> {
        let source = self.source;
        let name = self.name;
        for Entry { key, at, value } in self.objects()?.into_iter().flat_map(|(_, all)| all) {
            let mut member = T::default();
            read(Found { source, name: &format!("{name}.{key}"), at, value }, &mut member)?;
            to.push((key, member));
        }
        Ok(())
    }

    /// Stores this value in `slot`, a typed reference to a field of a service or check definition.
    pub(super) fn fill(self, slot: Slot<'_>) -> Result<(), ConfigError> {
        match slot {
            Slot::Text(to) => self.store(KeyBinding::One(|to| to), to),
            Slot::Number(to) => self.store(KeyBinding::One(|to| to), to),
            Slot::Flag(to) => self.store(KeyBinding::One(|to| to), to),
            Slot::Time(to) => self.store(KeyBinding::One(|to| to), to),
            Slot::Texts(to) => self.store(KeyBinding::List(|to| to), to),
            Slot::Pairs(to) => self.store(KeyBinding::Map(|to| to), to),
            Slot::Lists(to) => self.members(to, |one, to| one.store(KeyBinding::List(|to| to), to)),
            Slot::Weights(to) => self.read((&[], |to| Some(to)), to),
            Slot::Addresses(to) => self.members(to, |one, to| one.read((&[], |to| Some(to)), to)),
        }
    }

    /// Checks the type of this value, and stores it in the field of `into` that `target` selects.
    pub(super) fn store<S: Default>(
        self,
        target: KeyBinding<S>,
        into: &mut S,
    ) -> Result<(), ConfigError> {
        let Found { source, name, at, value } = self;
        let wrong = |found| Err(source.wrong(at, name, target.expects(), found));
        let value = match (target, value) {
            // `null` means not set.
            (_, Tree::Null) => return Ok(()),
            (KeyBinding::Objects(read), value) => return read(into, Found { value, ..self }),
            (KeyBinding::List(field), Tree::List(items)) => {
                for (i, item) in items.into_iter().enumerate() {
                    field(into).push(text(source, at, &format!("{name}[{i}]"), item.single())?);
                }
                return Ok(());
            }
            (_, value) => value.single(),
        };
        match (target, value) {
            (KeyBinding::One(_), Tree::Text(text))
                if text.trim_end_matches(['\r', '\n']).is_empty() =>
            {
                target.unset(into);
            }
            (KeyBinding::One(field), value) => return field(into).set(value).or_else(wrong),
            (KeyBinding::Map(field), Tree::Object(entries)) => {
                for Entry { key, at, value } in entries {
                    let value = match value.single() {
                        Tree::Null => continue,
                        value => text(source, at, &format!("{name}.{key}"), value)?,
                    };
                    if !is_plain_name(&key) {
                        let advice = "use letters, digits, dashes and underscores";
                        let what = format!("{name} has an invalid key '{key}'; {advice}");
                        return Err(source.syntax(at, what));
                    }
                    set(field(into), key, value);
                }
            }
            (KeyBinding::Durations(field), Tree::Object(entries)) => {
                for Entry { key, at, value } in entries {
                    let mut time = None::<Duration>;
                    let found = Found { source, name: &format!("{name}.{key}"), at, value };
                    found.store(KeyBinding::One(|time| time), &mut time)?;
                    field(into).retain(|(old, _)| *old != key);
                    field(into).extend(time.map(|time| (key, time)));
                }
            }
            (_, other) => return wrong(other.kind().into()),
        }
        Ok(())
    }
}
