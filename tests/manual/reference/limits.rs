//! Replaces the numbers in `docs/reference/limits.md` by the values of their constants.
//!
//! Most constants are private, so this reads them from the source files.

use regex::{Captures, Regex};

use super::Code;

/// The file that maps each number in `limits.md` to the Rust constant that defines it. The file's
/// first lines describe its format.
pub(super) const OWNERS: &str = "tests/manual/reference/limits.txt";

/// Each unit with its size in bytes or seconds, the largest first.
const UNITS: [&[(&str, u64)]; 3] = [
    &[("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("bytes", 1)],
    &[("h", 3600), ("hours", 3600), ("minutes", 60), ("s", 1)],
    &[("", 1)],
];
/// A regex for a number with its unit. It also matches code spans, status codes, fractions and
/// names, so that their digits are skipped.
const NUMBER: &str = concat!(
    r"`[^`]*`|status (?:is )?\d+|\d+/\d+|[A-Za-z]-?\d+",
    r"|(\d+(?:,\d{3})*)(?: ([KMG]iB|bytes|hours|h|minutes|s)(?-u:\b))?",
);

/// A parser that evaluates the Rust integer expression at the start of `rest`. A `Duration`
/// evaluates to its seconds.
struct Expression<'a> {
    rest: &'a str,
    code: &'a Code,
    /// The text of the source file in which the expression's constants are looked up first.
    file: &'a str,
}

impl Expression<'_> {
    fn eat(&mut self, token: &str) -> bool {
        let rest = self.rest.trim_start().strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// Evaluates an expression whose operators have at least the precedence `level`.
    fn binary(&mut self, level: usize) -> Option<u64> {
        let Some(operators) = [&["<<"][..], &["+", "-"], &["*", "/"]].get(level).copied() else {
            return self.operand();
        };
        let mut value = self.binary(level + 1)?;
        while let Some(operator) = operators.iter().find(|operator| self.eat(operator)) {
            let other = self.binary(level + 1)?;
            value = match *operator {
                "<<" => value << other,
                "+" => value + other,
                "-" => value - other,
                "*" => value * other,
                _ => value / other,
            };
        }
        Some(value)
    }

    fn operand(&mut self) -> Option<u64> {
        for (open, factor) in [
            ("(", 1),
            ("Some(", 1),
            ("Duration::from_secs(", 1),
            ("Duration::from_mins(", 60),
            ("Duration::from_hours(", 3600),
        ] {
            if self.eat(open) {
                let value = self.binary(0)?;
                if !self.eat(")") {
                    return None;
                }
                return Some(value * factor);
            }
        }
        if self.eat("`") {
            let (before, rest) = self.rest.split_once('`')?;
            self.rest = rest;
            return self.after(self.file, before);
        }
        let rest = self.rest.trim_start();
        let end = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
        let word;
        (word, self.rest) = rest.split_at(end);
        word.replace('_', "").parse().ok().or_else(|| self.constant(word))
    }

    /// Evaluates the constant `name` as defined in `self.file`, or else in the only other source
    /// file that defines it.
    fn constant(&self, name: &str) -> Option<u64> {
        let head = format!("const {name}: ");
        let all = || self.code.iter().map(|(_, text)| text.as_str());
        let is_own = self.file.contains(&head);
        let file = if is_own { self.file } else { only(all().filter(|t| t.contains(&head)))? };
        let (_, rest) = only(file.split(&head).skip(1))?.split_once('=')?;
        Expression { rest, file, ..*self }.binary(0)
    }

    /// Evaluates the expression that follows `before` in `file`. `None` unless there is exactly
    /// one.
    fn after(&self, file: &str, before: &str) -> Option<u64> {
        let places = file.split(before).skip(1);
        only(places.filter_map(|rest| Expression { rest, file, code: self.code }.binary(0)))
    }
}

fn only<T>(mut all: impl Iterator<Item = T>) -> Option<T> {
    let first = all.next()?;
    if all.next().is_some() {
        return None;
    }
    Some(first)
}

/// Evaluates a line of `limits.txt` such as `FILE: A; B`, where `A` and `B` are expressions over
/// the constants of `FILE`. A line `by hand: ...` yields `None`, which leaves the page's number
/// unchanged.
fn values(line: &str, code: &Code) -> Result<Vec<Option<u64>>, String> {
    let (path, list) = line.split_once(": ").ok_or(format!("{OWNERS}: no colon in '{line}'"))?;
    if path == "by hand" {
        return Ok(vec![None]);
    }
    let found = code.iter().find(|(known, _)| known == path);
    let (_, file) = found.ok_or(format!("{OWNERS}: there is no {path}"))?;
    let value = |text| {
        let mut expression = Expression { rest: text, code, file };
        match expression.binary(0) {
            Some(value) if expression.rest.is_empty() => Ok(Some(value)),
            _ => Err(format!("{OWNERS}: {text} has no value in {path}, or several")),
        }
    };
    list.split("; ").map(value).collect()
}

/// Formats `value` as the replacement for `old`, a number with its unit in `limits.md`. If both are
/// equal, the old text is kept. Otherwise the largest unit that divides `value` is used.
fn shown(old: &Captures<'_>, value: u64) -> String {
    let unit = old.get(2).map_or("", |unit| unit.as_str());
    let units = UNITS.iter().find(|all| all.iter().any(|(name, _)| *name == unit)).unwrap();
    let count: u64 = old[1].replace(',', "").parse().unwrap();
    if units.iter().any(|(name, size)| *name == unit && count * size == value) {
        return old[0].to_owned();
    }
    let (unit, size) = units.iter().find(|(_, size)| value.is_multiple_of(*size)).unwrap();
    let mut digits = (value / size).to_string();
    for at in (1..digits.len()).rev().skip(2).step_by(3) {
        digits.insert(at, ',');
    }
    format!("{digits} {unit}").trim_end().to_owned()
}

/// The page with its numbers updated from the code, or all errors in `owners`, which names the
/// constant for each number.
pub(super) fn render(page: &str, owners: &str, code: &Code) -> Result<String, String> {
    let number = Regex::new(NUMBER).unwrap();
    let count = |line: &str| number.captures_iter(line).filter(|c| c.get(1).is_some()).count();
    let mut lines = Vec::from_iter(page.lines().map(|line| (line, Vec::<Option<u64>>::new())));
    let mut wrong = Vec::new();
    let mut current = None::<usize>;
    for entry in owners.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(entry) = entry.strip_prefix("    ") {
            match (values(entry, code), current) {
                (Ok(values), Some(at)) => lines[at].1.extend(values),
                (Ok(_), None) => {}
                (Err(mistake), _) => wrong.push(mistake),
            }
            continue;
        }
        let is_it =
            |line: &str| line.trim_start_matches("| ").starts_with(entry) && count(line) > 0;
        current = only((0..lines.len()).filter(|at| is_it(lines[*at].0)));
        if current.is_none() {
            wrong.push(format!("{OWNERS}: '{entry}' must begin exactly one line with numbers"));
        }
    }
    let mut out = String::new();
    for (line, values) in lines {
        let numbers = count(line);
        let known = values.len();
        if numbers != known {
            wrong.push(format!("{OWNERS} has {known} constants for {numbers} numbers in: {line}"));
        }
        let mut values = values.into_iter();
        let replace = |found: &Captures<'_>| match found.get(1).and_then(|_| values.next()?) {
            Some(value) => shown(found, value),
            None => found[0].to_owned(),
        };
        out = out + &number.replace_all(line, replace) + "\n";
    }
    if wrong.is_empty() { Ok(out) } else { Err(wrong.join("\n")) }
}

#[test]
fn numbers_follow_their_constants() {
    let file = "const A: usize = 3 << 19;\nconst B: Duration = Duration::from_secs(2 * C + 60);\n\
                struct S { n: usize }\nS { n: 1_000_000 - 1 }";
    let code = vec![("a.rs".into(), file.into()), ("b.rs".into(), "const C: u64 = 30;".into())];
    let page = "| Body | 1 MiB in 5 s; 7 of `a{1}`, 8 | status 400 |\n";
    let owners = "Body\n    a.rs: A; B; `n: `\n    by hand: an example\n";
    let want = "| Body | 1,536 KiB in 2 minutes; 999,999 of `a{1}`, 8 | status 400 |\n";
    assert_eq!(render(page, owners, &code).as_deref(), Ok(want));
    let mistake = |page: &str, owners: &str| render(page, owners, &code).unwrap_err();
    assert!(mistake(&format!("{page}| New | 5 |\n"), owners).contains("0 constants for 1"));
    assert!(mistake("", owners).contains("'Body' must begin exactly one line"));
    assert!(mistake(page, &owners.replace("A;", "GONE;")).contains("GONE has no value in a.rs"));
}
