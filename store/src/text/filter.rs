//! The `?filter=` parameter, and selectors of binding rules: boolean expressions as in Consul, for
//! example `Meta.env == prod and "v2" in Tags`.
//!
//! A [`Filter`] is parsed against the [`Field`]s of a result, so a wrong selector is an error even
//! if the list is empty. It is then applied to the JSON of each element.
//!
//! ```text
//! or     = and { "or" and }          and = not { "and" not }
//! not    = "not" not | "(" or ")" | match
//! match  = selector ("==" | "!=" | ["not"] ("contains" | "matches")) value
//!        | selector "is" ["not"] "empty" | value ["not"] "in" selector
//! ```
//!
//! Values need quotes only if they contain spaces, quotes, brackets or operators. Consul also
//! requires them for `web-1`.

use regex::bytes::Regex;
use serde::Serialize;
use serde_json::Value;

use super::{Scanner, pattern::Budget};

/// Maximum depth of parentheses and `not`.
const DEPTH_MAX: usize = 64;
/// The bytes that each comparison is charged to the filter's memory [`Budget`]. A regular
/// expression is charged separately.
const COMPARISON_BYTES: usize = 256;

/// A field of a result: its name in JSON, and its type.
#[derive(Clone, Copy, Debug)]
pub struct Field(pub &'static str, pub Kind);

/// The type of a field. It decides which operators can be used.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// A text.
    Text,
    /// A whole number.
    Number,
    /// `true` or `false`.
    Bool,
    /// A list of texts.
    Texts,
    /// An object with any keys. The values are texts.
    Map,
    /// An object with any keys. The values are lists of texts.
    Lists,
    /// An object with any keys. The values have these fields.
    MapOf(&'static [Field]),
    /// An object with these fields.
    Object(&'static [Field]),
    /// A list of objects with these fields. A comparison matches if it matches any object in the
    /// list.
    List(&'static [Field]),
}

/// Why a filter cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("column {column}: {reason}")]
pub struct FilterError {
    /// Where the error is, counted in characters from 1.
    column: usize,
    reason: String,
}

/// A parsed filter.
#[derive(Debug)]
pub enum Filter {
    /// One of these matches.
    Or(Vec<Self>),
    /// All of these match.
    And(Vec<Self>),
    /// Matches if the inner filter does not.
    Not(Box<Self>),
    /// Compares the value at a path.
    Match {
        /// The field names that lead to the value, outermost first.
        path: Vec<String>,
        /// The value to assume if the JSON omits the field because it is empty. `None` for a key of
        /// a map, which can really be absent.
        missing: Option<Value>,
        /// The condition that the value at `path` must meet.
        test: Test,
        /// Whether the result of the test is inverted.
        negated: bool,
    },
}

/// The condition that a comparison checks on a value.
#[derive(Debug)]
pub enum Test {
    /// The field's value equals the given value.
    Equal(Value),
    /// The value contains this string: a text as a substring, a list as an element, an object as a
    /// key.
    Contains(String),
    /// A text that matches this expression.
    Matches(Regex),
    /// The value is null, or an empty text, list or object.
    Empty,
}

impl Filter {
    /// Parses a filter for elements with these fields.
    ///
    /// # Errors
    /// Fails on invalid syntax, an unknown field, or an operator that does not fit the field's
    /// type.
    pub fn parse(text: &str, fields: &'static [Field]) -> Result<Self, FilterError> {
        Self::parse_within(text, fields, Budget::NEW).map(|(filter, _)| filter)
    }

    /// Like [`Filter::parse`], within a memory budget. Also returns the memory that the filter
    /// takes, in bytes.
    ///
    /// # Errors
    /// Fails if the filter is invalid or exceeds the budget.
    pub fn parse_within(
        text: &str,
        fields: &'static [Field],
        budget: Budget,
    ) -> Result<(Self, usize), FilterError> {
        let mut parser = Parser { scan: Scanner::new(text), depth: 0, fields, budget };
        let filter = parser.any()?;
        parser.scan.skip_space();
        match parser.scan.peek() {
            None => Ok((filter, parser.budget.used())),
            Some(_) => Err(parser.expected("'and', 'or' or the end")),
        }
    }

    /// Whether an element matches.
    pub fn matches(&self, element: &Value) -> bool {
        self.try_match(element, &|_| true) == Some(true)
    }

    /// Like [`Filter::matches`], but gives up with `None` as soon as `may_compare` returns false.
    /// `may_compare` is called before each comparison, with the number of bytes that a regular
    /// expression is about to search, or 0.
    pub fn try_match(&self, element: &Value, may_compare: &dyn Fn(usize) -> bool) -> Option<bool> {
        let result = |filter: &Self| filter.try_match(element, may_compare);
        match self {
            Self::Or(all) => any_is(true, all.iter().map(result)),
            Self::And(all) => any_is(false, all.iter().map(result)).map(|fails| !fails),
            Self::Not(f) => result(f).map(|matches| !matches),
            Self::Match { path, missing, test, negated } => {
                test.at(path, element, missing.as_ref(), *negated, may_compare)
            }
        }
    }

    /// Serializes an element to JSON, and returns whether it matches.
    pub fn accepts(&self, element: &impl Serialize) -> bool {
        serde_json::to_value(element).is_ok_and(|element| self.matches(&element))
    }

    /// Removes the elements of a list, or the values of an object, that do not match.
    pub fn retain(&self, all: &mut Value) {
        retain(all, &|element| self.matches(element));
    }
}

/// Removes the elements of a list, or the values of an object, for which `keeps` returns false.
pub fn retain(all: &mut Value, keeps: &dyn Fn(&Value) -> bool) {
    match all {
        Value::Array(list) => list.retain(keeps),
        Value::Object(map) => map.retain(|_, element| keeps(element)),
        _ => {}
    }
}

/// Whether one of the results is `wanted`. `None` if an earlier result is `None`, which means that
/// the caller has aborted the evaluation of the filter.
fn any_is(wanted: bool, results: impl Iterator<Item = Option<bool>>) -> Option<bool> {
    for result in results {
        if result? == wanted {
            return Some(true);
        }
    }
    Some(false)
}

impl Test {
    fn at(
        &self,
        path: &[String],
        value: &Value,
        missing: Option<&Value>,
        negated: bool,
        may_compare: &dyn Fn(usize) -> bool,
    ) -> Option<bool> {
        let at = |path: &[String], v: &Value| self.at(path, v, missing, negated, may_compare);
        let searched = match (self, value) {
            (Self::Matches(_), Value::String(text)) => text.len(),
            _ => 0,
        };
        match (path, value) {
            ([], _) => may_compare(searched).then(|| self.holds(value) != negated),
            (_, Value::Array(list)) => any_is(true, list.iter().map(|v| at(path, v))),
            ([key, rest @ ..], _) => match (value.get(key), missing) {
                (Some(v), _) => at(rest, v),
                (None, Some(missing)) => at(&[], missing),
                // The map lacks the key. Of the tests, only `is empty` holds for an absent value.
                (None, None) => may_compare(0).then_some(matches!(self, Self::Empty) != negated),
            },
        }
    }

    fn holds(&self, value: &Value) -> bool {
        match (self, value) {
            (Self::Equal(v), _) => v == value,
            (Self::Contains(part), Value::String(s)) => s.contains(part),
            (Self::Contains(item), Value::Array(list)) => list.iter().any(|v| v == item),
            (Self::Contains(key), Value::Object(map)) => map.contains_key(key),
            (Self::Matches(regex), Value::String(s)) => regex.is_match(s.as_bytes()),
            (Self::Empty, Value::Null) => true,
            (Self::Empty, Value::String(s)) => s.is_empty(),
            (Self::Empty, Value::Array(list)) => list.is_empty(),
            (Self::Empty, Value::Object(map)) => map.is_empty(),
            _ => false,
        }
    }
}

/// Parses a Boolean value as Go's `strconv.ParseBool` does.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Compiles a regular expression as filters do.
///
/// # Errors
/// Fails with a one-line message if the expression is invalid or too large.
pub fn regular_expression(text: &str) -> Result<Regex, String> {
    let mut budget = Budget::NEW;
    budget.compile(text).map_err(|e| e.to_string())
}

/// Decodes a Go escape sequence from the text after its backslash. Returns the character and the
/// number of bytes read.
fn escape(text: &str) -> Option<(char, usize)> {
    let kind = text.chars().next()?;
    let digits = match kind {
        'n' => return Some(('\n', 1)),
        'r' => return Some(('\r', 1)),
        't' => return Some(('\t', 1)),
        '\\' | '"' | '\'' => return Some((kind, 1)),
        'x' => 2,
        'u' => 4,
        'U' => 8,
        _ => return None,
    };
    let code = text.get(1..=digits).filter(|d| d.bytes().all(|b| b.is_ascii_hexdigit()))?;
    Some((char::from_u32(u32::from_str_radix(code, 16).ok()?)?, digits + 1))
}

struct Parser<'a> {
    scan: Scanner<'a>,
    depth: usize,
    fields: &'static [Field],
    budget: Budget,
}

/// The zero value of the field at `path`, for JSON that omits empty fields. `None` for a key of a
/// map, which can really be absent.
fn empty(fields: &[Field], path: &[String], kind: Kind) -> Option<Value> {
    let (first, rest) = path.split_first()?;
    match fields.iter().find(|f| f.0 == first)?.1 {
        Kind::Object(inner) | Kind::List(inner) => return empty(inner, rest, kind),
        _ if !rest.is_empty() => return None,
        _ => {}
    }
    Some(match kind {
        Kind::Text => "".into(),
        Kind::Number => 0.into(),
        Kind::Bool => false.into(),
        _ => Value::Null,
    })
}

/// A selector or a value. Which of them it means depends on the operator.
struct Operand {
    at: usize,
    text: String,
    /// The parts of a selector. `None` if it can only be a value.
    path: Option<Vec<String>>,
}

impl Parser<'_> {
    fn any(&mut self) -> Result<Filter, FilterError> {
        let mut all = vec![self.all()?];
        while self.takes_word("or") {
            all.push(self.all()?);
        }
        Ok(if all.len() == 1 { all.remove(0) } else { Filter::Or(all) })
    }

    fn all(&mut self) -> Result<Filter, FilterError> {
        let mut all = vec![self.one()?];
        while self.takes_word("and") {
            all.push(self.one()?);
        }
        Ok(if all.len() == 1 { all.remove(0) } else { Filter::And(all) })
    }

    fn one(&mut self) -> Result<Filter, FilterError> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(self.error(format!("more than {DEPTH_MAX} levels of 'not' and '('")));
        }
        let filter = if self.takes_word("not") {
            Filter::Not(Box::new(self.one()?))
        } else if self.takes("(") {
            let inner = self.any()?;
            if !self.takes(")") {
                return Err(self.expected("')'"));
            }
            inner
        } else {
            self.comparison()?
        };
        self.depth -= 1;
        Ok(filter)
    }

    fn comparison(&mut self) -> Result<Filter, FilterError> {
        let left = self.operand()?;
        self.budget.take(COMPARISON_BYTES).map_err(|e| self.error_at(left.at, e.to_string()))?;
        for (symbol, negated) in [("==", false), ("!=", true)] {
            if self.takes(symbol) {
                let value = self.operand()?;
                return self.equal(left, value, negated);
            }
        }
        if self.takes_word("is") {
            let negated = self.takes_word("not");
            if !self.takes_word("empty") {
                return Err(self.expected("'empty'"));
            }
            return self.matching(left, Test::Empty, negated);
        }
        let negated = self.takes_word("not");
        if self.takes_word("in") {
            let selector = self.operand()?;
            return self.matching(selector, Test::Contains(left.text), negated);
        }
        if self.takes_word("contains") {
            let value = self.operand()?;
            return self.matching(left, Test::Contains(value.text), negated);
        }
        if self.takes_word("matches") {
            let value = self.operand()?;
            let wrong = |e| format!("invalid regular expression: {e}");
            let regex = self.budget.compile(&value.text);
            let regex = regex.map_err(|e| self.error_at(value.at, wrong(e)))?;
            return self.matching(left, Test::Matches(regex), negated);
        }
        Err(self.expected("'==', '!=', 'is', 'in', 'contains' or 'matches'"))
    }

    /// Builds an `==` or `!=` comparison. `value` is converted to the type of the field that `left`
    /// selects.
    fn equal(&self, left: Operand, value: Operand, negated: bool) -> Result<Filter, FilterError> {
        let v = match self.kind(&left)? {
            Kind::Number => value.text.parse::<i64>().ok().map(Value::from),
            Kind::Bool => parse_bool(&value.text).map(Value::from),
            _ => Some(Value::from(value.text.as_str())),
        };
        let Some(v) = v else {
            let reason = format!("{} cannot be '{}'", left.text, value.text);
            return Err(self.error_at(value.at, reason));
        };
        self.matching(left, Test::Equal(v), negated)
    }

    fn matching(&self, left: Operand, test: Test, negated: bool) -> Result<Filter, FilterError> {
        let kind = self.kind(&left)?;
        let fits = |kind| match test {
            Test::Equal(_) => matches!(kind, Kind::Text | Kind::Number | Kind::Bool),
            Test::Contains(_) => {
                !matches!(kind, Kind::Number | Kind::Bool | Kind::Object(_) | Kind::List(_))
            }
            Test::Matches(_) => matches!(kind, Kind::Text),
            Test::Empty => !matches!(kind, Kind::Number | Kind::Bool | Kind::Object(_)),
        };
        if !fits(kind) {
            let reason = format!("this operator does not work for {}", left.text);
            return Err(self.error_at(left.at, reason));
        }
        let path = left.path.unwrap_or_default();
        Ok(Filter::Match { missing: empty(self.fields, &path, kind), path, test, negated })
    }

    /// The type of the field that an operand names.
    fn kind(&self, operand: &Operand) -> Result<Kind, FilterError> {
        let wrong = |reason| self.error_at(operand.at, reason);
        let text = &operand.text;
        let path = operand.path.as_ref().ok_or_else(|| wrong(format!("'{text}' is no field")))?;
        path.iter().try_fold(Kind::Object(self.fields), |kind, part| match kind {
            Kind::Map => Ok(Kind::Text),
            Kind::Lists => Ok(Kind::Texts),
            Kind::MapOf(fields) => Ok(Kind::Object(fields)),
            Kind::Object(fields) | Kind::List(fields) => {
                let names = || fields.iter().map(|f| f.0).collect::<Vec<_>>().join(", ");
                let missing = || wrong(format!("no field '{part}'; use one of {}", names()));
                fields.iter().find(|f| f.0 == part).map(|f| f.1).ok_or_else(missing)
            }
            Kind::Text | Kind::Number | Kind::Bool | Kind::Texts => {
                Err(wrong(format!("{text} has no field '{part}'")))
            }
        })
    }

    fn operand(&mut self) -> Result<Operand, FilterError> {
        self.scan.skip_space();
        let at = self.scan.at;
        if let Some(text) = self.quoted()? {
            return Ok(Operand { at, text, path: None });
        }
        let is_part = |c: char| !c.is_whitespace() && !"\"'`()[]{}=!<>&|,.".contains(c);
        let mut path = Vec::new();
        let mut wanted = "a field or a value; a value with spaces needs quotes";
        loop {
            match self.scan.take(is_part) {
                "" => return Err(self.expected(wanted)),
                part => path.push(part.to_owned()),
            }
            while self.scan.eat("[") {
                path.push(self.quoted()?.ok_or_else(|| self.expected("a key in quotes"))?);
                if !self.takes("]") {
                    return Err(self.expected("']'"));
                }
            }
            if !self.scan.eat(".") {
                let text = self.scan.text[at..self.scan.at].to_owned();
                let is_name = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
                return Ok(Operand { at, text, path: is_name.then_some(path) });
            }
            wanted = "a field";
        }
    }

    /// Reads a quoted string, if one comes next. Backquotes have no escapes. Other quotes have
    /// those of Go, such as `\"` or `\u0022`, and keep unknown escapes for regular expressions.
    fn quoted(&mut self) -> Result<Option<String>, FilterError> {
        let start = self.scan.at;
        let Some(quote) = self.scan.peek().filter(|c| ['"', '\'', '`'].contains(c)) else {
            return Ok(None);
        };
        self.scan.next();
        let mut text = String::new();
        while let Some(c) = self.scan.next() {
            if c == quote {
                return Ok(Some(text));
            }
            let is_escape = c == '\\' && quote != '`';
            let escaped = if is_escape { escape(self.scan.rest()) } else { None };
            let (c, len) = escaped.unwrap_or((c, 0));
            text.push(c);
            self.scan.at += len;
        }
        Err(self.error_at(start, "the closing quote is missing".to_owned()))
    }

    fn takes(&mut self, symbol: &str) -> bool {
        self.scan.skip_space();
        self.scan.eat(symbol)
    }

    /// Consumes the keyword `word` if it comes next and ends at a space or a parenthesis.
    fn takes_word(&mut self, word: &str) -> bool {
        self.scan.skip_space();
        let is_word = self.scan.rest().strip_prefix(word).is_some_and(|after| {
            after.starts_with([' ', '\t', '\r', '\n', '(', ')']) || after.is_empty()
        });
        is_word && self.scan.eat(word)
    }

    fn expected(&mut self, what: &str) -> FilterError {
        self.scan.skip_space();
        self.error(format!("expected {what}"))
    }

    fn error(&self, reason: String) -> FilterError {
        self.error_at(self.scan.at, reason)
    }

    fn error_at(&self, at: usize, reason: String) -> FilterError {
        FilterError { column: self.scan.text[..at].chars().count() + 1, reason }
    }
}

#[cfg(test)]
mod tests;
