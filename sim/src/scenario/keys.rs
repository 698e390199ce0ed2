//! The words of scenarios about encryption keys, signatures and forged packets.

use std::fmt;

use super::{
    Action,
    lex::{self, Words},
    parse::{self, ParseError},
    print::word_of,
};

/// A key by its number, `k1` to `k8`: as many as a keyring holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyNo(pub u8);

impl KeyNo {
    /// The highest number.
    pub const MAX: u8 = 8;
}

impl fmt::Display for KeyNo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "k{}", self.0)
    }
}

/// A keyring operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyVerb {
    /// Adds the key to the keyring of all members.
    Install,
    /// Makes all members encrypt with the key.
    Use,
    /// Removes the key from the keyring of all members.
    Remove,
}

impl KeyVerb {
    /// The keyword of each verb, for both the parser and the printer.
    pub(super) const WORDS: &[(&str, Self)] =
        &[("install", Self::Install), ("use", Self::Use), ("remove", Self::Remove)];
}

impl fmt::Display for KeyVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(word_of(Self::WORDS, *self))
    }
}

/// What an operator changes about hosts in a cluster with signatures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostVerb {
    /// The hosts sign what they say, but accept everything.
    Sign,
    /// The hosts sign, and refuse what is not signed or not allowed.
    Enforce,
    /// Narrows the policy of the hosts to the services whose names begin with `web`.
    Limit,
    /// Revokes the credentials of the hosts. Their processes keep running.
    Evict,
}

impl HostVerb {
    /// The keyword of each verb, for both the parser and the printer.
    pub(super) const WORDS: &[(&str, Self)] = &[
        ("sign", Self::Sign),
        ("enforce", Self::Enforce),
        ("limit", Self::Limit),
        ("evict", Self::Evict),
    ];
}

impl fmt::Display for HostVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(word_of(Self::WORDS, *self))
    }
}

/// What a forged packet says about a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forgery {
    /// The member has failed.
    Accuse,
    /// The member has left.
    Leave,
    /// The member has left and must be removed from the list.
    Prune,
    /// The member runs at the address that the packet comes from.
    Move,
}

impl Forgery {
    /// All kinds of forgery.
    pub const ALL: [Self; 4] = [Self::Accuse, Self::Leave, Self::Prune, Self::Move];

    /// The keyword of each forgery, for both the parser and the printer.
    pub(super) const WORDS: &[(&str, Self)] = &[
        ("accuse", Self::Accuse),
        ("leave", Self::Leave),
        ("prune", Self::Prune),
        ("move", Self::Move),
    ];
}

impl fmt::Display for Forgery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(word_of(Self::WORDS, *self))
    }
}

fn key(w: &str) -> Option<KeyNo> {
    let n = u8::try_from(lex::digits(w.strip_prefix('k')?)?).ok()?;
    Some(KeyNo(n)).filter(|k| (1..=KeyNo::MAX).contains(&k.0))
}

fn one_key(w: &mut Words<'_>) -> Result<KeyNo, ParseError> {
    w.value("a key from k1 to k8", key)
}

/// Parses a list of distinct keys such as `k1 k2`. The first key encrypts.
pub(super) fn keys(w: &mut Words<'_>) -> Result<Vec<KeyNo>, ParseError> {
    let mut out = vec![one_key(w)?];
    while let Some(k) = key(w.peek()) {
        if out.contains(&k) {
            return Err(w.expected("each key once"));
        }
        out.push(k);
        w.skip();
    }
    Ok(out)
}

/// Parses the arguments of a `key` step, such as `install k2 on n1`.
pub(super) fn key_step(w: &mut Words<'_>) -> Result<Action, ParseError> {
    let verb = w.choice(KeyVerb::WORDS)?;
    let key = one_key(w)?;
    let on = if w.take("on") { Some(parse::nodes(w)?) } else { None };
    Ok(Action::Key { verb, key, on })
}

/// Parses the arguments of a `forge` step, such as `n2 accuse n3 highest` or `n2 move n3`.
pub(super) fn forge(w: &mut Words<'_>) -> Result<Action, ParseError> {
    let nodes = parse::nodes(w)?;
    let forgery = w.choice(Forgery::WORDS)?;
    let about = parse::nodes(w)?;
    let highest = forgery == Forgery::Accuse && w.take("highest");
    Ok(Action::Forge { nodes, forgery, about, highest })
}

/// Prints each key with a leading space, as in ` k1 k2`.
pub(super) fn print_keys(f: &mut fmt::Formatter<'_>, keys: &[KeyNo]) -> fmt::Result {
    keys.iter().try_for_each(|k| write!(f, " {k}"))
}
