//! Splits a line into words with their columns, and reads numbers and units.

use super::{
    MAX_NODES, MAX_TIME,
    parse::ParseError,
    values::{Drift, Factor, Offset, Rate, Span, Time},
};

/// The words of one line, taken one by one.
pub(super) struct Words<'a> {
    line: usize,
    words: Vec<(usize, &'a str)>,
    at: usize,
    end_column: usize,
}

impl<'a> Words<'a> {
    /// Splits a line at spaces, `|` and arrows. `#` ends it, and `line` counts from 1.
    pub(super) fn new(line: usize, text: &'a str) -> Self {
        let text = text.split('#').next().unwrap_or("");
        let mut words = Vec::new();
        let mut column = 1;
        let mut rest = text;
        while let Some(c) = rest.chars().next() {
            let len = if c.is_whitespace() {
                c.len_utf8()
            } else {
                let len = word_len(rest);
                words.push((column, &rest[..len]));
                len
            };
            column += rest[..len].chars().count();
            rest = &rest[len..];
        }
        let end_column = text.trim_end().chars().count() + 1;
        Self { line, words, at: 0, end_column }
    }

    /// Is the end of the line reached?
    pub(super) fn is_done(&self) -> bool {
        self.at >= self.words.len()
    }

    /// Returns the next word without consuming it, or an empty string at the end of the line.
    pub(super) fn peek(&self) -> &'a str {
        self.words.get(self.at).map_or("", |w| w.1)
    }

    /// Skips the next word.
    pub(super) fn skip(&mut self) {
        self.at += 1;
    }

    /// Consumes the next word if it equals `word`, and returns whether it did.
    pub(super) fn take(&mut self, word: &str) -> bool {
        let hit = self.peek() == word;
        self.at += usize::from(hit);
        hit
    }

    /// Consumes the next word, which must equal `word`.
    pub(super) fn need(&mut self, word: &str) -> Result<(), ParseError> {
        if self.take(word) { Ok(()) } else { Err(self.expected(&format!("`{word}`"))) }
    }

    /// Parses the next word, or fails with the text that `what` was expected.
    pub(super) fn value<T>(
        &mut self,
        what: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<T, ParseError> {
        match parse(self.peek()) {
            Some(x) if !self.is_done() => {
                self.skip();
                Ok(x)
            }
            _ => Err(self.expected(what)),
        }
    }

    /// Reads one of the keywords in `words`, and returns the value that belongs to it.
    pub(super) fn choice<T: Copy>(&mut self, words: &[(&'static str, T)]) -> Result<T, ParseError> {
        let what: Vec<_> = words.iter().map(|w| format!("`{}`", w.0)).collect();
        self.value(&what.join(", "), |w| words.iter().find(|x| x.0 == w).map(|x| x.1))
    }

    /// Fails if there is another word.
    pub(super) fn done(&self) -> Result<(), ParseError> {
        if self.is_done() { Ok(()) } else { Err(self.expected("the end of the line")) }
    }

    /// Position of the next word, for [`Words::in_order`].
    pub(super) fn place(&self) -> usize {
        self.at
    }

    /// Call this after parsing the optional keywords `order`, which began at position `first`.
    /// Fails if one of them still follows, and says whether it is repeated or out of order.
    pub(super) fn in_order(&self, first: usize, order: &[&str]) -> Result<(), ParseError> {
        let word = self.peek();
        let Some(turn) = order.iter().position(|w| *w == word) else { return Ok(()) };
        let taken = self.words.get(first..self.at).unwrap_or_default();
        let later = order.iter().skip(turn).find(|w| taken.iter().any(|t| t.1 == **w));
        Err(match later {
            None => return Ok(()),
            Some(w) if *w == word => self.expected(&format!("`{word}` only once")),
            Some(later) => self.expected(&format!("`{word}` before `{later}`, not after it")),
        })
    }

    /// Builds an error that points at the next word and says that `what` was expected there.
    pub(super) fn expected(&self, what: &str) -> ParseError {
        let (column, found) = match self.words.get(self.at) {
            Some((column, word)) => (*column, (*word).chars().take(40).collect()),
            None => (self.end_column, String::new()),
        };
        ParseError { line: self.line, column, expected: what.to_owned(), found }
    }

    /// Parses the next word as a time.
    pub(super) fn time(&mut self) -> Result<Time, ParseError> {
        self.value(&format!("a time such as 5s or 20ms ({UNITS_TEXT}), at most 40 days"), time)
    }

    /// A time above zero.
    pub(super) fn positive_time(&mut self) -> Result<Time, ParseError> {
        let what = format!("a time above zero such as 5s or 20ms ({UNITS_TEXT}), at most 40 days");
        self.value(&what, |w| time(w).filter(|t| t.0 > 0))
    }

    /// A number within bounds.
    pub(super) fn number(&mut self, min: u64, max: u64) -> Result<u64, ParseError> {
        let what = format!("a number from {min} to {max}");
        self.value(&what, |w| digits(w).filter(|n| (min..=max).contains(n)))
    }
}

/// Length of the first word of `text`.
fn word_len(text: &str) -> usize {
    for mark in ["<->", "->", "|"] {
        if text.starts_with(mark) {
            return mark.len();
        }
    }
    let ends = |(i, c): (usize, char)| {
        let rest = &text[i..];
        c.is_whitespace() || c == '|' || rest.starts_with("->") || rest.starts_with("<->")
    };
    text.char_indices().find(|x| ends(*x)).map_or(text.len(), |x| x.0)
}

/// Parses a word of ASCII digits. Returns `None` for a sign or an overflow.
pub(super) fn digits(w: &str) -> Option<u64> {
    let all = !w.is_empty() && w.bytes().all(|b| b.is_ascii_digit());
    if all { w.parse().ok() } else { None }
}

/// Parses a decimal number and multiplies it by `unit`: `1.5` with 1000 gives 1500. Returns `None`
/// if the product is not a whole number.
fn decimal(w: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = w.split_once('.').unwrap_or((w, "0"));
    let mut n = digits(whole)?.checked_mul(unit)?;
    let mut scale = unit;
    if fraction.len() > 12 {
        return None;
    }
    for b in fraction.bytes() {
        let digit = u64::from(b.checked_sub(b'0').filter(|d| *d <= 9)?);
        if scale.is_multiple_of(10) {
            scale /= 10;
            n = n.checked_add(digit * scale)?;
        } else if digit > 0 {
            return None;
        }
    }
    if fraction.is_empty() { None } else { Some(n) }
}

/// Units of time in nanoseconds.
pub(super) const UNITS: &[(&str, u64)] = &[
    ("ns", 1),
    ("us", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
];
/// The time units, as parse errors list them.
pub(super) const UNITS_TEXT: &str = "in ns, us, ms, s, or in whole m or h";

/// Parses a time such as `1.5s`.
pub(super) fn time(w: &str) -> Option<Time> {
    let (name, unit) = UNITS.iter().find(|(n, _)| {
        w.strip_suffix(n).is_some_and(|rest| rest.ends_with(|c: char| c.is_ascii_digit()))
    })?;
    let number = w.strip_suffix(name)?;
    // Minutes and hours must be whole numbers, because their fractions may not convert exactly.
    let n = if *unit > 1_000_000_000 {
        digits(number)?.checked_mul(*unit)?
    } else {
        decimal(number, *unit)?
    };
    Some(Time(n)).filter(|t| *t <= MAX_TIME)
}

/// Parses a range such as `1ms..20ms`. A single time stands for both ends.
pub(super) fn time_range(w: &str) -> Option<(Time, Time)> {
    let (min, max) = w.split_once("..").unwrap_or((w, w));
    let min = time(min)?;
    let max = time(max)?;
    // Limit latencies to 60 s, because a slower link is in effect a partition.
    if min <= max && max <= Time::from_secs(60) { Some((min, max)) } else { None }
}

/// Parses a rate such as `0.1%`.
pub(super) fn rate(w: &str) -> Option<Rate> {
    let n = decimal(w.strip_suffix('%')?, 10_000)?;
    u32::try_from(n).ok().filter(|n| *n <= 1_000_000).map(Rate)
}

/// Strips a leading sign. Returns whether it was a minus, and the rest of the word.
fn sign(w: &str) -> (bool, &str) {
    match w.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, w.strip_prefix('+').unwrap_or(w)),
    }
}

/// Parses a clock drift such as `+200ppm`.
pub(super) fn drift(w: &str) -> Option<Drift> {
    let (minus, rest) = sign(w);
    let n = i32::try_from(digits(rest.strip_suffix("ppm")?)?).ok()?;
    let n = if minus { -n } else { n };
    Some(Drift(n)).filter(|d| d.0.abs() <= Drift::MAX)
}

/// Parses a signed time such as `-1.5s`.
pub(super) fn offset(w: &str) -> Option<Offset> {
    let (minus, rest) = sign(w);
    let n = i64::try_from(time(rest)?.0).ok()?;
    Some(Offset(if minus { -n } else { n }))
}

/// Parses a factor such as `20x`.
pub(super) fn factor(w: &str) -> Option<Factor> {
    let n = u32::try_from(digits(w.strip_suffix('x')?)?).ok()?;
    Some(Factor(n)).filter(|f| (1..=Factor::MAX).contains(&f.0))
}

/// Parses a node such as `n5`.
pub(super) fn node(w: &str) -> Option<u32> {
    let n = u32::try_from(digits(w.strip_prefix('n')?)?).ok()?;
    Some(n).filter(|n| (1..=MAX_NODES).contains(n))
}

/// Parses a node or a range of nodes: `n5` or `n5..n9`.
pub(super) fn span(w: &str) -> Option<Span> {
    let (first, last) = w.split_once("..").unwrap_or((w, w));
    let span = Span { first: node(first)?, last: node(last)? };
    Some(span).filter(|s| s.first <= s.last)
}
