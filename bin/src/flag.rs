//! Flags of commands.
//!
//! Invariant: a flag's `name` has no leading dashes. `-name` and `--name` mean the same.

/// Which values a flag takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Takes {
    /// A boolean flag: given alone, or with `=true` or `=false`.
    Switch,
    /// One value. If the flag is repeated, the last one counts.
    One(&'static str),
    /// One value. If the flag is repeated, all values are kept.
    Many(&'static str),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Flag {
    /// The name without leading dashes.
    pub(crate) name: &'static str,
    pub(crate) takes: Takes,
    /// The help text, one to three sentences. If it is empty, the help does not list the flag.
    pub(crate) help: &'static str,
}

impl Flag {
    /// The placeholder for the flag's value in the help, or `None` for a switch.
    pub(crate) fn value(&self) -> Option<&'static str> {
        match self.takes {
            Takes::Switch => None,
            Takes::One(value) | Takes::Many(value) => Some(value),
        }
    }
}

/// A flag without a value.
pub(crate) const fn switch(name: &'static str, help: &'static str) -> Flag {
    Flag { name, takes: Takes::Switch, help }
}

/// A flag with a value, which the help calls `value`.
pub(crate) const fn one(name: &'static str, value: &'static str, help: &'static str) -> Flag {
    Flag { name, takes: Takes::One(value), help }
}

/// A flag with a value that may be repeated.
pub(crate) const fn many(name: &'static str, value: &'static str, help: &'static str) -> Flag {
    Flag { name, takes: Takes::Many(value), help }
}
