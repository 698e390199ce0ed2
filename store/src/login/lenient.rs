//! Reads the fields of an auth method's `Config` in all the forms that Consul accepts there.
//! Terraform code and stored auth methods rely on them.

use serde_json::Value;

use crate::text::{
    filter::parse_bool,
    reader::{BodyError, Field},
};

/// A list of texts, or one text in its place. Numbers count as texts.
///
/// An empty text is a list of one, too. As no list, it would lift a limit such as `BoundAudiences`.
pub(super) fn texts(Field { name, value }: Field<'_>) -> Result<Vec<String>, BodyError> {
    let items = match value {
        Value::String(_) | Value::Number(_) => vec![value],
        value => Field { name, value }.list()?,
    };
    let as_text = |item: Value| if item.is_number() { item.to_string().into() } else { item };
    Field { name, value: items.into_iter().map(as_text).collect() }.texts()
}

/// An object of texts, or a list of such objects, which is what HCL's blocks become in JSON.
pub(super) fn pairs(field: Field<'_>) -> Result<Vec<(String, String)>, BodyError> {
    if !field.value.is_array() {
        return field.pairs();
    }
    let name = field.name;
    let merged = field.objects()?.into_iter().flatten().collect();
    Field { name, value: Value::Object(merged) }.pairs()
}

/// A boolean, or a text such as `"true"`.
pub(super) fn flag(field: Field<'_>) -> Result<Option<bool>, BodyError> {
    match field.value.as_str().and_then(parse_bool) {
        Some(flag) => Ok(Some(flag)),
        None => field.flag(),
    }
}
