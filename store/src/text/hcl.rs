//! Reads texts in HCL 1, the language of Consul's configuration.
//!
//! A file is a list of settings: `key = value`, or `key { ... }` for an object. Commas between
//! settings are optional. `key "label" { ... }` means `key { "label" { ... } }`. A file that starts
//! with `{` contains JSON.

use super::{
    Entry, Scanner, SyntaxError, Tree, check_depth, error,
    json::{self, LastComma},
    shown,
};

/// Parses a document.
///
/// # Errors
/// Fails if the syntax is invalid, or values are nested too deeply.
pub fn parse(text: &str) -> Result<Tree, SyntaxError> {
    parse_commented(text).map(|(tree, _)| tree)
}

/// Parses a document. Also returns whether it has comments.
///
/// # Errors
/// Fails if the syntax is invalid, or values are nested too deeply.
pub fn parse_commented(text: &str) -> Result<(Tree, bool), SyntaxError> {
    if text.trim_start().starts_with('{') {
        return json::parse(text, LastComma::Allowed).map(|tree| (tree, false));
    }
    let mut reader = Reader { scan: Scanner::new(text), has_comments: false };
    let entries = reader.entries(None, 0)?;
    Ok((Tree::Object(entries), reader.has_comments))
}

struct Reader<'a> {
    scan: Scanner<'a>,
    has_comments: bool,
}

impl<'a> Reader<'a> {
    /// Skips spaces, line breaks and comments.
    fn skip(&mut self) -> Result<(), SyntaxError> {
        loop {
            self.scan.skip_space();
            let start = self.scan.at;
            if self.scan.eat("#") || self.scan.eat("//") {
                self.scan.take(|c| !matches!(c, '\n' | '\r'));
            } else if self.scan.eat("/*") {
                match self.scan.rest().find("*/") {
                    Some(len) => self.scan.at += len + 2,
                    None => return error(start, "the comment has no end; close it with */"),
                }
            } else {
                return Ok(());
            }
            self.has_comments = true;
        }
    }

    /// Reads the settings of a file, or of an object that was opened at the offset `open`.
    fn entries(&mut self, open: Option<usize>, depth: usize) -> Result<Vec<Entry>, SyntaxError> {
        let mut entries = Vec::new();
        loop {
            self.skip()?;
            match (self.scan.peek(), open) {
                (None, None) => return Ok(entries),
                (None, Some(open)) => return error(open, "this '{' has no matching '}'"),
                (_, Some(_)) if self.scan.eat("}") => return Ok(entries),
                _ => entries.push(self.entry(depth)?),
            }
            self.skip()?;
            self.scan.eat(",");
        }
    }

    /// Reads a key, its labels and its value.
    fn entry(&mut self, depth: usize) -> Result<Entry, SyntaxError> {
        let at = self.scan.at;
        let key = self.key()?;
        let mut labels = Vec::new();
        let value = loop {
            self.skip()?;
            match self.scan.peek() {
                _ if labels.is_empty() && self.scan.eat("=") => {
                    self.skip()?;
                    break self.value(depth + 1)?;
                }
                Some('{') => break self.value(depth + labels.len() + 1)?,
                Some('"') => {}
                Some(c) if starts_name(c) => {}
                _ if labels.is_empty() => return self.scan.expected("'=' or '{' after the key"),
                _ => return self.scan.expected("'{' after the label"),
            }
            check_depth(at, depth + labels.len())?;
            labels.push((self.scan.at, self.key()?));
        };
        let nest = |value, (at, key)| Tree::Object(vec![Entry { key, at, value }]);
        Ok(Entry { key, at, value: labels.into_iter().rev().fold(value, nest) })
    }

    fn key(&mut self) -> Result<String, SyntaxError> {
        match self.scan.peek() {
            Some('"') => self.string(),
            Some(c) if starts_name(c) => Ok(self.name().to_owned()),
            _ => self.scan.expected("a key"),
        }
    }

    fn name(&mut self) -> &'a str {
        self.scan.take(|c| c.is_alphanumeric() || matches!(c, '_' | '-' | '.'))
    }

    fn value(&mut self, depth: usize) -> Result<Tree, SyntaxError> {
        let start = self.scan.at;
        check_depth(start, depth)?;
        match self.scan.peek() {
            Some('"') => self.string().map(Tree::Text),
            Some('<') => self.heredoc().map(Tree::Text),
            _ if self.scan.eat("{") => self.entries(Some(start), depth).map(Tree::Object),
            Some('[') => self.list(depth),
            Some('0'..='9' | '-') => self.number(),
            Some(c) if starts_name(c) => match self.name() {
                "true" => Ok(Tree::Bool(true)),
                "false" => Ok(Tree::Bool(false)),
                "null" => error(start, "HCL has no null; remove the setting instead"),
                word @ ("yes" | "no" | "on" | "off") => {
                    let hint = "or, to turn something on or off, write true or false";
                    error(start, format!("write strings in double quotes: \"{word}\"; {hint}"))
                }
                word => {
                    error(start, format!("write strings in double quotes: \"{}\"", shown(word)))
                }
            },
            _ => self.scan.expected("a value"),
        }
    }

    fn list(&mut self, depth: usize) -> Result<Tree, SyntaxError> {
        let open = self.scan.at;
        self.scan.next();
        let mut items = Vec::new();
        let mut needs_comma = false;
        loop {
            self.skip()?;
            match self.scan.peek() {
                None => return error(open, "this '[' has no matching ']'"),
                _ if self.scan.eat("]") => return Ok(Tree::List(items)),
                _ if self.scan.eat(",") => needs_comma = false,
                Some(_) if needs_comma => return self.scan.expected("',' or ']'"),
                Some(_) => {
                    items.push(self.value(depth + 1)?);
                    needs_comma = true;
                }
            }
        }
    }

    fn number(&mut self) -> Result<Tree, SyntaxError> {
        let start = self.scan.at;
        let sign = if self.scan.eat("-") { "-" } else { "" };
        let mut digits = self.scan.take(|c| c.is_alphanumeric() || c == '.' || c == '_');
        let is_hex = digits.starts_with("0x") || digits.starts_with("0X");
        if !is_hex && digits.ends_with(['e', 'E']) {
            // The sign and the digits of the exponent.
            self.scan.take(|c| c.is_ascii_digit() || matches!(c, '+' | '-'));
            digits = &self.scan.text[start + sign.len()..self.scan.at];
        }
        let integer = |digits, radix| i64::from_str_radix(&format!("{sign}{digits}"), radix).ok();
        let number = if is_hex {
            integer(&digits[2..], 16).map(Tree::Int)
        } else if digits.contains(['.', 'e', 'E']) && digits.starts_with(|c: char| c != '.') {
            digits.parse().ok().map(|n: f64| Tree::Float(if sign.is_empty() { n } else { -n }))
        } else {
            let is_octal = digits.len() > 1 && digits.starts_with('0');
            integer(digits, if is_octal { 8 } else { 10 }).map(Tree::Int)
        };
        let word = shown(&self.scan.text[start..self.scan.at]);
        number.map_or_else(|| error(start, format!("'{word}' is not a valid number")), Ok)
    }

    /// Reads a string in double quotes. The text in `${...}` is taken literally: it can contain
    /// quotes and line breaks.
    fn string(&mut self) -> Result<String, SyntaxError> {
        let start = self.scan.at;
        self.scan.next();
        let mut out = Vec::new();
        let mut braces = 0_usize;
        loop {
            let at = self.scan.at;
            match self.scan.next() {
                None => return error(start, "the string has no closing quote"),
                Some('\n') if braces == 0 => {
                    return error(start, "the string has no closing quote on its line");
                }
                Some('"') if braces == 0 => break,
                Some('\\') if braces == 0 => {
                    self.escape(at, &mut out)?;
                    continue;
                }
                Some('$') if braces == 0 && self.scan.eat("{") => braces = 1,
                Some('{') if braces > 0 => braces += 1,
                Some('}') if braces > 0 => braces -= 1,
                Some(_) => {}
            }
            out.extend_from_slice(&self.scan.text.as_bytes()[at..self.scan.at]);
        }
        String::from_utf8(out).or_else(|_| error(start, "the string is not valid UTF-8"))
    }

    /// Reads the rest of an escape sequence. Its backslash is at `start`.
    fn escape(&mut self, start: usize, out: &mut Vec<u8>) -> Result<(), SyntaxError> {
        let simple = match self.scan.next() {
            Some('a') => 7,
            Some('b') => 8,
            Some('t') => b'\t',
            Some('n') => b'\n',
            Some('v') => 11,
            Some('f') => 12,
            Some('r') => b'\r',
            Some('\\') => b'\\',
            Some('"') => b'"',
            kind => {
                let (skipped, len, radix) = match kind {
                    Some('x') => (2, 2, 16),
                    Some('u') => (2, 4, 16),
                    Some('U') => (2, 8, 16),
                    _ => (1, 3, 8),
                };
                let digits = self.scan.text.get(start + skipped..start + skipped + len);
                let digits = digits.filter(|d| d.chars().all(|c| c.is_digit(radix)));
                let code = digits.and_then(|d| u32::from_str_radix(d, radix).ok());
                let is_character = matches!(kind, Some('u' | 'U'));
                if is_character && let Some(c) = code.and_then(char::from_u32) {
                    out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                } else if let Some(byte) = code.and_then(|c| u8::try_from(c).ok())
                    && !is_character
                {
                    out.push(byte);
                } else {
                    return error(start, "unknown escape sequence; write \\\\ for a backslash");
                }
                self.scan.at = start + skipped + len;
                return Ok(());
            }
        };
        out.push(simple);
        Ok(())
    }

    /// Reads the lines between `<<NAME` and `NAME`. With `<<-NAME`, the indentation of the last
    /// line is removed from all lines, if all have it.
    fn heredoc(&mut self) -> Result<String, SyntaxError> {
        let start = self.scan.at;
        if !self.scan.eat("<<") {
            return self.scan.expected("a value");
        }
        let is_indented = self.scan.eat("-");
        let name = self.scan.take(|c| c.is_alphanumeric() || c == '_');
        self.scan.eat("\r");
        if name.is_empty() || !self.scan.eat("\n") {
            return error(start, "write a name directly after <<, and nothing else on the line");
        }
        let mut lines = Vec::new();
        let indent = loop {
            if self.scan.rest().is_empty() {
                return error(start, format!("the text has no end; close it with a line '{name}'"));
            }
            let line = self.scan.take(|c| c != '\n');
            let line = line.strip_suffix('\r').unwrap_or(line);
            if line.trim_start() == name {
                break &line[..line.len() - name.len()];
            }
            self.scan.eat("\n");
            lines.push(line);
        };
        let can_strip = is_indented && lines.iter().all(|l| l.starts_with(indent));
        let skipped = if can_strip { indent.len() } else { 0 };
        Ok(lines.into_iter().flat_map(|l| [&l[skipped..], "\n"]).collect())
    }
}

fn starts_name(c: char) -> bool {
    c.is_alphabetic() || c == '_'
}

#[cfg(test)]
mod tests;
