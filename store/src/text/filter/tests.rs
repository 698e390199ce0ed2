//! Tests of filters.

use super::*;
use proptest::prelude::*;
use serde_json::json;

const CHECK: &[Field] = &[Field("Status", Kind::Text)];
const FIELDS: &[Field] = &[
    Field("ID", Kind::Text),
    Field("Port", Kind::Number),
    Field("Override", Kind::Bool),
    Field("Tags", Kind::Texts),
    Field("Meta", Kind::Map),
    Field("Checks", Kind::List(CHECK)),
    Field("Weights", Kind::Object(&[Field("Passing", Kind::Number)])),
    Field("Kind", Kind::Text),
    Field("Proxy", Kind::Object(&[Field("Native", Kind::Bool)])),
];

/// Applies a filter to two service instances, and returns the IDs that match. The tests expect the
/// results of Consul 1.8.7. Empty fields such as `Kind` are omitted from the JSON, but filters must
/// still see them.
fn found(filter: &str) -> Result<String, String> {
    let mut all = json!([
        {"ID": "w1", "Port": 80, "Override": false, "Tags": ["a", "b"],
         "Meta": {"env": "prod", "k-1": "x y", "quote": "a\"b\\", "city": "Zürich"},
         "Checks": [{"Status": "passing"}],
         "Weights": {"Passing": 1}},
        {"ID": "w2", "Port": 81, "Override": false, "Tags": [], "Meta": {},
         "Checks": [{"Status": "passing"}], "Weights": {"Passing": 1}},
    ]);
    let filter = Filter::parse(filter, FIELDS).map_err(|e| e.to_string())?;
    filter.retain(&mut all);
    let ids = all.as_array().into_iter().flatten().filter_map(|e| e["ID"].as_str());
    Ok(ids.collect::<Vec<_>>().join(" "))
}

#[test]
fn filters_find_what_consul_finds() {
    for (filter, ids) in [
        (r#"Tags contains "a""#, "w1"),
        ("a in Tags", "w1"),
        (r#"Port == "80""#, "w1"),
        ("Meta.env==prod", "w1"),
        (r#"Meta["k-1"] == "x y""#, "w1"),
        ("Meta is empty", "w2"),
        ("Meta is  not  empty", "w1"),
        ("ID matches `w[1]`", "w1"),
        ("ID not matches w1", "w2"),
        ("not ID == w1 and ID == w2", "w2"),
        ("ID == w1 or ID == w2 and Port == 80", "w1"),
        ("not (ID == w1 or ID == w2)", ""),
        ("not not ID == w1", "w1"),
        ("Meta.nope != a", "w1 w2"),
        (r#"Meta.nope == """#, ""),
        ("a not in Meta.nope", "w1 w2"),
        ("env not in Meta", "w2"),
        ("w in ID", "w1 w2"),
        ("Port in Tags", ""),
        ("Checks.Status == passing", "w1 w2"),
        ("Checks.Status != passing", ""),
        ("Checks is empty", ""),
        ("Weights.Passing == 1 and Override == false", "w1 w2"),
        ("ID != -3", "w1 w2"),
        (r#"Kind == """#, "w1 w2"),
        ("Kind != proxy", "w1 w2"),
        ("Proxy.Native != true", "w1 w2"),
        ("Proxy.Native == true", ""),
        ("Kind is empty and ID is not empty", "w1 w2"),
        ("Override == F and Override != 1", "w1 w2"),
        // Values that need quotes in Consul.
        ("ID == w-1 or 10.0.0.1 in Tags or service:x in Tags", ""),
        ("Meta.k-1 == 'x y'", "w1"),
        // Escapes, and classes of characters.
        (r#"ID == "\u00771" or ID == "\x772""#, "w1 w2"),
        (r#"Meta.quote == "a\"b\\""#, "w1"),
        (r"Meta.quote == `a\u0022b`", ""),
        (r#"ID matches "^w\\d$" and ID matches "w\d""#, "w1 w2"),
        (r"ID matches `^\w1$` or ID matches `\b1`", "w1"),
        (r"ID matches `(?i)^W2` and ID not matches `\s`", "w2"),
        (r"Meta.city matches `^.ürich$` and Meta.city matches `[äü]r`", "w1"),
        (r"Meta.city matches `^Zürich\b`", "w1"),
    ] {
        assert_eq!(found(filter).as_deref(), Ok(ids), "{filter}");
    }
}

#[test]
fn errors_say_where_and_why() {
    for (filter, column, reason) in [
        ("", 1, "expected a field"),
        ("Foo == 1", 1, "no field 'Foo'; use one of ID, Port"),
        ("ID == w1 and Meta.env.x == 1", 14, "Meta.env.x has no field 'x'"),
        ("ID", 3, "expected '=='"),
        ("ID = w1", 4, "expected '=='"),
        ("(ID == w1", 10, "expected ')'"),
        ("ID == w1 ID == w2", 10, "expected 'and', 'or'"),
        ("Port == abc", 9, "Port cannot be 'abc'"),
        ("Tags == a", 1, "this operator does not work for Tags"),
        ("Port is empty", 1, "this operator does not work for Port"),
        ("ID matches \"[\"", 12, "invalid regular expression"),
        ("a in 80", 6, "'80' is no field"),
        ("ID == \"w", 7, "the closing quote is missing"),
        ("Meta[x] == 1", 6, "expected a key in quotes"),
        ("ID == \"w\\\"", 7, "the closing quote is missing"),
        ("ID == ", 7, "expected a field or a value; a value with spaces needs quotes"),
        ("Port > 80", 6, "expected '=='"),
        ("Meta. == 1", 7, "expected a field"),
    ] {
        let error = found(filter).unwrap_err();
        let want = format!("column {column}: {reason}");
        assert!(error.starts_with(&want), "{filter}: {error}");
    }
    let error = found(&"not ".repeat(100)).unwrap_err();
    assert!(error.contains("more than 64 levels"), "{error}");
}

proptest! {
    #[test]
    fn any_text_is_parsed_without_a_panic(text in "[ \\PC\"`.=!()\\[\\]]{0,60}") {
        let _ = found(&text);
    }

    #[test]
    fn any_words_are_parsed(
        words in prop::collection::vec(
            "ID|Port|Tags|Meta|\\.|==|is|not|in|empty|\\(|\\)|and|or|1|\"x\"",
            0..9,
        )
    ) {
        let _ = found(&words.join(" "));
        let _ = found(&words.concat());
    }
}
