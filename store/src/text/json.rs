//! Parses hand-written JSON into the same tree as HCL. `serde_json`, which reads all other JSON,
//! cannot do that: it keeps no positions for later errors, and refuses the trailing comma that HCL
//! allows.

use serde_json::Value;

use super::{Entry, Scanner, SyntaxError, Tree, check_depth, error, shown};

/// Whether a comma may follow the last item of a list or an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastComma {
    /// A trailing comma is an error, as in standard JSON.
    Refused,
    /// A trailing comma is accepted, as in HCL.
    Allowed,
}

/// Parses a document.
///
/// # Errors
/// Fails if the syntax is invalid, or values are nested too deeply.
pub fn parse(text: &str, last_comma: LastComma) -> Result<Tree, SyntaxError> {
    let mut reader = Reader { scan: Scanner::new(text), last_comma };
    let tree = reader.value(0)?;
    reader.scan.skip_space();
    match reader.scan.peek() {
        None => Ok(tree),
        Some(_) => reader.scan.expected("the end of the file"),
    }
}

struct Reader<'a> {
    scan: Scanner<'a>,
    last_comma: LastComma,
}

impl Reader<'_> {
    fn value(&mut self, depth: usize) -> Result<Tree, SyntaxError> {
        self.scan.skip_space();
        check_depth(self.scan.at, depth)?;
        match self.scan.peek() {
            Some('{') => self.items("}", |reader| reader.entry(depth)).map(Tree::Object),
            Some('[') => self.items("]", |reader| reader.value(depth + 1)).map(Tree::List),
            Some('"') => self.string("a string").map(Tree::Text),
            _ => self.word(),
        }
    }

    fn entry(&mut self, depth: usize) -> Result<Entry, SyntaxError> {
        let at = self.scan.at;
        let key = self.string("a key in double quotes")?;
        self.scan.skip_space();
        if !self.scan.eat(":") {
            return self.scan.expected("':'");
        }
        Ok(Entry { key, at, value: self.value(depth + 1)? })
    }

    /// Reads the items of a list or an object, from its opening to its closing bracket.
    fn items<T>(
        &mut self,
        close: &str,
        item: impl Fn(&mut Self) -> Result<T, SyntaxError>,
    ) -> Result<Vec<T>, SyntaxError> {
        self.scan.next();
        self.scan.skip_space();
        let mut items = Vec::new();
        while !self.scan.eat(close) {
            items.push(item(self)?);
            self.scan.skip_space();
            let has_comma = self.scan.eat(",");
            self.scan.skip_space();
            let is_end = self.scan.rest().starts_with(close);
            if is_end && has_comma && self.last_comma == LastComma::Refused {
                return error(self.scan.at, format!("remove the comma before '{close}'"));
            }
            if !is_end && !has_comma {
                return self.scan.expected(&format!("',' or '{close}'"));
            }
        }
        Ok(items)
    }

    fn string(&mut self, wanted: &str) -> Result<String, SyntaxError> {
        let start = self.scan.at;
        if !self.scan.eat("\"") {
            return self.scan.expected(wanted);
        }
        loop {
            match self.scan.next() {
                Some('"') => break,
                Some('\\') => _ = self.scan.next(),
                Some('\n') | None => {
                    return error(start, "the string has no closing quote on its line");
                }
                Some(_) => {}
            }
        }
        let quoted = &self.scan.text[start..self.scan.at];
        serde_json::from_str(quoted).or_else(|e| error(start, describe(&e)))
    }

    /// Reads a number, `true`, `false` or `null`.
    fn word(&mut self) -> Result<Tree, SyntaxError> {
        let start = self.scan.at;
        let word = self.scan.take(|c| c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.'));
        if word.is_empty() {
            return self.scan.expected("a value");
        }
        match serde_json::from_str(word) {
            Ok(Value::Null) => Ok(Tree::Null),
            Ok(Value::Bool(on)) => Ok(Tree::Bool(on)),
            Ok(Value::Number(n)) => Ok(match (n.as_i64(), n.as_f64()) {
                (Some(n), _) => Tree::Int(n),
                (None, n) => Tree::Float(n.unwrap_or(f64::INFINITY)),
            }),
            _ => {
                let word = shown(word);
                error(start, format!("'{word}' is not a value; write strings in double quotes"))
            }
        }
    }
}

/// The message of an error, without the position at its end.
fn describe(e: &serde_json::Error) -> String {
    e.to_string().split(" at line ").next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_kinds_of_values() {
        let text = r#" {"a": [1, 1.5, true, null, "x\n\u00e9"], "b": {}, "a": -1, "c": []} "#;
        let tree = parse(text, LastComma::Refused).unwrap();
        let entry = |key: &str, at, value| Entry { key: key.into(), at, value };
        let list = vec![
            Tree::Int(1),
            Tree::Float(1.5),
            Tree::Bool(true),
            Tree::Null,
            Tree::Text("x\né".into()),
        ];
        let entries = vec![
            entry("a", 2, Tree::List(list)),
            entry("b", 42, Tree::Object(vec![])),
            entry("a", 51, Tree::Int(-1)),
            entry("c", 60, Tree::List(vec![])),
        ];
        assert_eq!(tree, Tree::Object(entries));
    }

    #[test]
    fn errors_have_an_offset_and_a_reason() {
        for (text, at, what) in [
            ("", 0, "expected a value, found the end of the file"),
            ("{\"a\" 2}", 5, "expected ':', found '2'"),
            ("{} x", 3, "expected the end of the file, found 'x'"),
            ("{a: 1}", 1, "expected a key in double quotes, found 'a'"),
            ("{\"a\": 1,}", 8, "remove the comma before '}'"),
            ("[1 2]", 3, "expected ',' or ']', found '2'"),
            ("[1", 2, "expected ',' or ']', found the end of the file"),
            ("[f1e2d3c4-2222]", 1, "'...' is not a value; write strings in double quotes"),
            ("[010]", 1, "'010' is not a value; write strings in double quotes"),
            ("[\"a\n\"]", 1, "the string has no closing quote on its line"),
            ("[\"\\q\"]", 1, "invalid escape"),
            ("// x", 0, "expected a value, found '/'"),
        ] {
            let e = parse(text, LastComma::Refused).unwrap_err();
            assert_eq!((e.at, e.what.as_str()), (at, what), "{text}");
        }
        let e = parse(&"[".repeat(100_000), LastComma::Refused).unwrap_err();
        assert!(e.what.contains("nested too deeply"), "{}", e.what);
    }

    #[test]
    fn a_last_comma_is_allowed_in_hcl_only() {
        let text = r#"{"a": [1,],}"#;
        assert!(parse(text, LastComma::Allowed).is_ok());
        assert!(parse(text, LastComma::Refused).is_err());
        assert!(parse("[,]", LastComma::Allowed).is_err());
    }
}
