//! Regular expressions from clients. They are compiled within a memory budget, and matching takes
//! linear time.

use regex::bytes::{Regex, RegexBuilder};

/// Maximum length of a regular expression in bytes. It bounds the memory for parsing, which the
/// limit on the compiled size does not cover.
const MAX_TEXT_BYTES: usize = 32 << 10;
/// The least that a regular expression takes from the [`Budget`], in bytes.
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
    /// The budget for an expression that a client sends.
    pub const NEW: Self = Self { limit: 2 << 20, used: 0 };
    /// The budget for a stored expression. It is larger, because earlier versions accepted more,
    /// and their records have to keep working.
    pub(crate) const STORED: Self = Self { limit: 64 << 20, used: 0 };

    /// The number of bytes of the budget that are used up.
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
    /// Fails if the expression is invalid, too long, or exceeds the budget.
    pub(crate) fn compile(&mut self, text: &str) -> Result<Regex, PatternError> {
        if text.len() > MAX_TEXT_BYTES {
            return Err(PatternError::TooLong(text.len()));
        }
        // The Unicode tables for classes such as `\w` are left out to keep the binary small. An
        // expression that needs them fails in Unicode mode, and is compiled as ASCII.
        let (regex, size) = self.build(text, true).or_else(|_| self.build(text, false))?;
        // Multiply by the number of groups, because during a match each state of the automaton
        // holds the positions of all groups.
        self.take(size.saturating_mul(regex.captures_len()))?;
        Ok(regex)
    }

    /// Compiles an expression, and returns it with an upper bound of its size. The `regex` crate
    /// only tells whether a size limit is met, so the limit is doubled until it is.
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
