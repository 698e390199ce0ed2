//! The public reader of JSON bodies from version 0.5, kept for compatibility. It wraps `reader`,
//! and returns errors as strings.
#![allow(deprecated)]

use std::time::Duration;

use serde_json::{Map, Value};

use super::reader;
pub use super::reader::{is_empty, plain_name, take_field, unsigned, whole};

/// The error message for an invalid request body.
#[deprecated(note = "use String")]
pub type Fault = String;

/// A JSON field's value, with its name as the client spelled it, for error messages.
#[derive(Debug)]
#[deprecated(note = "only quorate's own crates need it")]
pub struct Field<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its value.
    pub value: Value,
}

/// Parses a request body that must be a JSON object.
#[deprecated(note = "only quorate's own crates need it")]
pub fn object(body: &[u8]) -> Result<Map<String, Value>, Fault> {
    Ok(reader::object(body)?)
}

/// Parses a request body as JSON.
#[deprecated(note = "only quorate's own crates need it")]
pub fn json(body: &[u8]) -> Result<Value, Fault> {
    Ok(reader::json(body)?)
}

/// Reads the fields of an object. `take` returns whether it knows the field.
#[deprecated(note = "only quorate's own crates need it")]
pub fn each(
    fields: Map<String, Value>,
    mut take: impl FnMut(&str, Field<'_>) -> Result<bool, Fault>,
) -> Result<(), Fault> {
    Ok(reader::each(fields, |name, f| Ok(take(name, Field { name: f.name, value: f.value })?))?)
}

macro_rules! forward {
    ($($method:ident: $type:ty),+) => {$(
        /// Reads the field's value. Fails if the value has another type.
        pub fn $method(self) -> Result<$type, Fault> {
            Ok(reader::Field { name: self.name, value: self.value }.$method()?)
        }
    )+};
}

impl Field<'_> {
    forward!(text: Option<String>, flag: Option<bool>, duration: Option<Duration>);
    forward!(number: Option<i64>, unsigned: Option<u64>, list: Vec<Value>, texts: Vec<String>);
    forward!(object: Map<String, Value>, objects: Vec<Map<String, Value>>);
    forward!(members: Vec<(String, String, Value)>, pairs: Vec<(String, String)>);
}
