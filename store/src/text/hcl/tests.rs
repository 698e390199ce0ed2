//! Tests of the reader. The expected values are those of Consul 1.8.7.

use proptest::prelude::*;

use super::*;

/// The value in the notation of Rust's debug output, without types and offsets.
fn shown(tree: &Tree) -> String {
    match tree {
        Tree::Null => "null".into(),
        Tree::Bool(v) => v.to_string(),
        Tree::Int(v) => v.to_string(),
        Tree::Float(v) => format!("{v:?}"),
        Tree::Text(v) => format!("{v:?}"),
        Tree::List(v) => format!("[{}]", v.iter().map(shown).collect::<Vec<_>>().join(" ")),
        Tree::Object(v) => {
            let entry = |e: &Entry| format!("{}={}", e.key, shown(&e.value));
            format!("{{{}}}", v.iter().map(entry).collect::<Vec<_>>().join(" "))
        }
    }
}

fn read(text: &str) -> Result<String, (usize, String)> {
    parse(text).map(|tree| shown(&tree)).map_err(|e| (e.at, e.what))
}

#[test]
fn documents() {
    for (text, want) in [
        ("", "{}"),
        ("a = 1\nb = 2", "{a=1 b=2}"),
        ("a = 1 b = 2", "{a=1 b=2}"),
        ("a = 1, b = 2,", "{a=1 b=2}"),
        ("\"a\" = 1 \"b c\" { }", "{a=1 b c={}}"),
        ("a-b.c_d = true é=false", "{a-b.c_d=true é=false}"),
        ("a { b = 1, c { d = 2 } }", "{a={b=1 c={d=2}}}"),
        ("a = { b = 1 }", "{a={b=1}}"),
        ("a { b = 1 } a { c = 2 }", "{a={b=1} a={c=2}}"),
        ("a \"b\" c { d = 1 }", "{a={b={c={d=1}}}}"),
        ("a = [1, \"b\", [true], { c = 1 },]", "{a=[1 \"b\" [true] {c=1}]}"),
        ("a = [,1,,2,]", "{a=[1 2]}"),
        ("# x\n// y\n/* z\n */a = 1 # b = 2", "{a=1}"),
        ("a = [ # x\n1, // y\n2 /* z */ ]", "{a=[1 2]}"),
        ("a\r\n=\r\n1\r\n", "{a=1}"),
        (" {\"a\": {\"b\": [1,],},}", "{a={b=[1]}}"),
    ] {
        assert_eq!(read(text).as_deref(), Ok(want), "{text}");
    }
}

#[test]
fn values() {
    for (text, want) in [
        ("0", "0"),
        ("-12", "-12"),
        ("010", "8"),
        ("-010", "-8"),
        ("0x1F", "31"),
        ("-0x10", "-16"),
        ("9223372036854775807", "9223372036854775807"),
        ("-9223372036854775808", "-9223372036854775808"),
        ("1.5", "1.5"),
        ("-5.", "-5.0"),
        ("1e3", "1000.0"),
        ("-25E-1", "-2.5"),
        ("2.5e+1", "25.0"),
        (r#""\a\b\t\n\v\f\r\\\"""#, r#""\u{7}\u{8}\t\n\u{b}\u{c}\r\\\"""#),
        (r#""\x41\101\u0041\U00000041""#, "\"AAAA\""),
        (r#""\xc3\xa9\u00e9""#, "\"éé\""),
        (r#""{{ GetInterfaceIP \"lo\" }}""#, r#""{{ GetInterfaceIP \"lo\" }}""#),
        (r#""$ $${x} ${"a" {b} \"}c""#, r#""$ $${x} ${\"a\" {b} \\\"}c""#),
        ("\"${a\nb}\"", r#""${a\nb}""#),
        ("<<EOF\na\n  b\nEOF", r#""a\n  b\n""#),
        ("<<EOF\nEOF\n", "\"\""),
        ("<<EOF\r\na\\n${b\r\n\tEOF\r\n", r#""a\\n${b\n""#),
        ("<<E\nx E\nEE\n  E\n", r#""x E\nEE\n""#),
        ("<<-EOF\n  a\n    b\n  EOF\n", r#""a\n  b\n""#),
        ("<<-EOF\n  a\n b\n  EOF\n", r#""  a\n b\n""#),
        ("<<-EOF\n\n  EOF\n", r#""\n""#),
    ] {
        let got = read(&format!("a={text}")).unwrap_or_else(|e| panic!("{text}: {e:?}"));
        assert_eq!(got, format!("{{a={want}}}"), "{text}");
        let item = read(&format!("a=[{text}\n,1]"));
        assert_eq!(item, Ok(format!("{{a=[{want} 1]}}")), "{text}");
    }
}

#[test]
fn errors_have_an_offset_and_a_reason() {
    for (text, at, what) in [
        ("a", 1, "expected '=' or '{' after the key, found the end of the file"),
        ("a 1", 2, "expected '=' or '{' after the key, found '1'"),
        ("a: 1", 1, "expected '=' or '{' after the key, found ':'"),
        ("a \"b\" = 1", 6, "expected '{' after the label, found '='"),
        ("= 1", 0, "expected a key, found '='"),
        ("a = 1,,", 6, "expected a key, found ','"),
        ("a = 1 }", 6, "expected a key, found '}'"),
        ("a = ", 4, "expected a value, found the end of the file"),
        ("a == 1", 3, "expected a value, found '='"),
        ("a = dc1", 4, "write strings in double quotes: \"dc1\""),
        (
            "a = yes",
            4,
            "write strings in double quotes: \"yes\"; or, to turn something on or off, write true \
             or false",
        ),
        ("a = null", 4, "HCL has no null; remove the setting instead"),
        ("a = 'b'", 4, "expected a value, found '\\''"),
        ("a { b = 1", 2, "this '{' has no matching '}'"),
        ("a = [1", 4, "this '[' has no matching ']'"),
        ("a = [1 2]", 7, "expected ',' or ']', found '2'"),
        ("a = 08", 4, "'08' is not a valid number"),
        ("a = 1_0", 4, "'1_0' is not a valid number"),
        ("a = 10s", 4, "'10s' is not a valid number"),
        ("a = -", 4, "'-' is not a valid number"),
        ("a = 9223372036854775808", 4, "'...' is not a valid number"),
        ("a = 1f2e3d4c-2222", 4, "'...' is not a valid number"),
        ("a = f1e2d3c4-2222", 4, "write strings in double quotes: \"...\""),
        ("a = \"b\nc\"", 4, "the string has no closing quote on its line"),
        ("a = \"${b\"", 4, "the string has no closing quote"),
        ("a = \"é\\q\"", 7, "unknown escape sequence; write \\\\ for a backslash"),
        ("a = \"\\400\"", 5, "unknown escape sequence; write \\\\ for a backslash"),
        ("a = \"\\ud800\"", 5, "unknown escape sequence; write \\\\ for a backslash"),
        ("a = \"\\x+1\"", 5, "unknown escape sequence; write \\\\ for a backslash"),
        ("a = \"\\x80\"", 4, "the string is not valid UTF-8"),
        ("a = <<EOF\nb", 4, "the text has no end; close it with a line 'EOF'"),
        ("a = << EOF\n", 4, "write a name directly after <<, and nothing else on the line"),
        // Consul refuses trailing spaces, too.
        ("a = <<E \nE\n", 4, "write a name directly after <<, and nothing else on the line"),
        ("/* a", 0, "the comment has no end; close it with */"),
        ("\u{feff}a = 1", 0, "expected a key, found '\\u{feff}'"),
    ] {
        assert_eq!(read(text), Err((at, what.to_owned())), "{text}");
    }
}

#[test]
fn depth_is_limited() {
    for part in ["a{", "a=[", "a={b=", "a ", "\"a\"", "a=[{b "] {
        let e = parse(&part.repeat(200_000)).unwrap_err();
        assert!(!e.what.is_empty(), "{part}");
    }
    let e = parse(&format!("a={}", "[".repeat(200_000))).unwrap_err();
    assert!(e.what.contains("nested too deeply"), "{}", e.what);
    let text = format!("a={}{}", "[".repeat(90), "]".repeat(90));
    assert!(parse(&text).is_ok());
}

/// Fragments of HCL whose random combinations reach most states of the parser.
const PIECES: [&str; 40] = [
    "a", "b", "\"", "\"a\"", "\\", "\\x", "\\u00", "4", "1", "0x", "-", "e", ".", "=", "=", "= ",
    "{", "}", "{", "}", "[", "]", ",", " ", "\n", "\r\n", "#", "//", "/*", "*/", "<<", "<<-",
    "<<E\n", "E\n", "${", "é", "true", "null", ":", "\0",
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20_000))]

    #[test]
    fn any_text_gives_a_value_or_an_error_inside_the_text(
        start in prop::sample::select(vec!["", "a=", "a=\"", "{\"a\":"]),
        pieces in prop::collection::vec(prop::sample::select(PIECES.to_vec()), 0..12),
    ) {
        let text = start.to_owned() + &pieces.concat();
        if let Err(e) = parse(&text) {
            prop_assert!(text.is_char_boundary(e.at), "{:?}: {:?}", text, e);
        }
    }
}

#[test]
fn time_is_linear() {
    let start = std::time::Instant::now();
    for part in ["a=1 ", "a{b=[1]}\n", "a=\"\\n${}\"", "a=<<E\n\nE\n", "# x\n", "/**/", "a=1e1,"] {
        assert!(parse(&part.repeat((1 << 20) / part.len())).is_ok(), "{part}");
    }
    let unclosed =
        ["a=\"", "/*", "a=<<E\n", "a=\"${"].map(|s| format!("{s}{}", "\n".repeat(1 << 20)));
    assert!(unclosed.iter().all(|text| parse(text).is_err()));
    // The generous limit still catches a parser with quadratic time, which would need hours.
    assert!(start.elapsed().as_secs() < 60);
}
