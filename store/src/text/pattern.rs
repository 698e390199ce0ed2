//! Regular expressions from clients. They are compiled within a memory budget, and matching takes
//! linear time.

use regex::bytes::{Regex, RegexBuilder};

/// Maximum length of an expression in bytes. The parser needs memory before any budget applies.
const MAX_TEXT_BYTES: usize = 32 << 10;
/// What the smallest expression counts, in bytes.
const MIN_BYTES: usize = 2 << 10;

/// Why an expression cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PatternError {
    #[error("it has {0} bytes; the limit is {MAX_TEXT_BYTES}")]
    TooLong(usize),
    #[error(
        "too complex; the limit is {limit_mib} MiB for the whole expression, so use fewer \
         comparisons, groups and repetitions"
    )]
    TooComplex { limit_mib: usize },
    /// The last line of the parser's message.
    #[error("{0}")]
    Syntax(String),
}

/// The memory that all parts of a filter or a template may take together.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    limit: usize,
    used: usize,
}

impl Budget {
    /// For what a client sends.
    pub const NEW: Self = Self { limit: 2 << 20, used: 0 };
    /// For what the Raft log has. Earlier versions accepted more, and that has to keep working.
    pub(crate) const STORED: Self = Self { limit: 64 << 20, used: 0 };

    /// Bytes that are taken.
    pub const fn used(&self) -> usize {
        self.used
    }

    pub(super) fn take(&mut self, bytes: usize) -> Result<(), PatternError> {
        if bytes > self.limit - self.used {
            return Err(self.exceeded());
        }
        self.used += bytes;
        Ok(())
    }

    const fn exceeded(&self) -> PatternError {
        PatternError::TooComplex { limit_mib: self.limit >> 20 }
    }

    /// Compiles a regular expression. As in Go, `\d`, `\w`, `\s` and `\b` mean ASCII characters,
    /// and so does `(?i)`. In an expression that uses them, `.` stands for a byte.
    ///
    /// # Errors
    /// Why the expression is invalid or too large, on one line.
    pub(crate) fn compile(&mut self, text: &str) -> Result<Regex, PatternError> {
        if text.len() > MAX_TEXT_BYTES {
            return Err(PatternError::TooLong(text.len()));
        }
        // The tables that these classes need in Unicode would make the binary larger.
        let (regex, size) = self.build(text, true).or_else(|_| self.build(text, false))?;
        // While it matches, each state of the automaton has the positions of all groups.
        self.take(size.saturating_mul(regex.captures_len()))?;
        Ok(regex)
    }

    /// The expression, and an upper bound of its size. The library only tells whether it fits.
    fn build(&self, text: &str, is_unicode: bool) -> Result<(Regex, usize), PatternError> {
        let mut size = MIN_BYTES;
        while size <= self.limit - self.used {
            match RegexBuilder::new(text).unicode(is_unicode).size_limit(size).build() {
                Ok(regex) => return Ok((regex, size)),
                Err(regex::Error::CompiledTooBig(_)) => size *= 2,
                Err(e) => {
                    let why = e.to_string();
                    let last = why.lines().last().unwrap_or_default();
                    return Err(PatternError::Syntax(last.trim_start_matches("error: ").into()));
                }
            }
        }
        Err(self.exceeded())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cost(mut budget: Budget, text: &str) -> Result<usize, PatternError> {
        budget.compile(text).map(|_| budget.used())
    }

    #[test]
    fn ordinary_expressions_fit() {
        assert_eq!(cost(Budget::NEW, "^web-1$"), Ok(MIN_BYTES));
        let hosts: Vec<String> = (0..1000).map(|n| format!("web-{n}")).collect();
        for text in [
            &format!("^({})$", hosts.join("|")),
            r"^geo-db-(.*?)-([^\-]+?)$",
            r"^[\w.-]{1,253}$",
            "^.{1,255}$",
        ] {
            assert!(cost(Budget::NEW, text).is_ok(), "{text}");
        }
    }

    #[test]
    fn repetitions_and_groups_count() {
        for text in ["(a{400}){400}", &"(a)".repeat(150)] {
            let e = cost(Budget::NEW, text).unwrap_err().to_string();
            assert!(e.contains("the limit is 2 MiB"), "{e}");
            assert!(cost(Budget::STORED, text).is_ok(), "{text}");
        }
    }
}
