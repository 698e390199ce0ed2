//! Reads the fields of JSON that programs send. Their names can be written as `TaggedAddresses` or
//! `tagged_addresses`, in any letter case.

use std::{collections::BTreeMap, time::Duration};

use serde_json::{Map, Number, Value};

use super::duration::{DurationError, parse_duration};

/// Maximum length of a field's path in error messages.
const MAX_PATH_CHARS: usize = 128;

/// A whole number, also if it is written as `80.0`.
pub fn whole(n: &Number) -> Option<i64> {
    // Refuse floats from 1e15 on, because they may have been rounded.
    let is_whole = |f: &f64| f.fract() == 0.0 && f.abs() < 1e15;
    n.as_i64().or_else(|| n.as_f64().filter(is_whole).map(|f| f as i64))
}

/// A whole number of 0 or more, also if it is written as `80.0`.
pub fn unsigned(n: &Number) -> Option<u64> {
    n.as_u64().or_else(|| u64::try_from(whole(n)?).ok())
}

/// The name of a field in lower case and without underscores. Programs write `ModifyIndex`,
/// `modifyIndex` and `modify_index`.
pub fn plain_name(name: &str) -> String {
    name.replace('_', "").to_ascii_lowercase()
}

/// The field of an object whose [`plain_name`] is `name`, or `null`. In JSON that was made from
/// HCL, the object may be wrapped in a list.
pub fn setting<'a>(object: &'a Value, name: &str) -> &'a Value {
    let fields = object.as_object().or_else(|| object[0].as_object());
    let found = fields.into_iter().flatten().find(|(key, _)| plain_name(key) == name);
    found.map_or(&Value::Null, |(_, value)| value)
}

/// Takes a field out of an object, however its name is written. `null` means that there is none.
pub fn take_field(object: &mut Map<String, Value>, name: &str) -> Option<Value> {
    let name = object.keys().find(|key| plain_name(key) == name)?.clone();
    object.remove(&name).filter(|value| !value.is_null())
}

/// Why the JSON body of a request is invalid.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    #[error("EOF: the request has no body")]
    Empty,
    #[error("{cause}{hint}")]
    Json { cause: serde_json::Error, hint: &'static str },
    #[error("Request decode failed: unknown field {0:?}")]
    UnknownField(String),
    #[error("{name} must be {expected}, not {found}")]
    Type { name: String, expected: &'static str, found: &'static str },
    #[error("{name} has an invalid duration {text:?}; write it like \"10s\": {cause}")]
    Duration { name: String, text: String, cause: DurationError },
    /// A value has the right type, but the handler's validation rejects it with this message.
    #[error("{0}")]
    Invalid(String),
}

impl From<String> for BodyError {
    fn from(rule: String) -> Self {
        Self::Invalid(rule)
    }
}

impl From<&str> for BodyError {
    fn from(rule: &str) -> Self {
        Self::Invalid(rule.into())
    }
}

impl From<BodyError> for String {
    fn from(e: BodyError) -> Self {
        e.to_string()
    }
}

/// A JSON field's value, with its name as the client spelled it, for error messages.
#[derive(Debug)]
pub struct Field<'a> {
    pub name: &'a str,
    pub value: Value,
}

/// Parses a request body that must be a JSON object.
///
/// # Errors
/// Fails if the body is empty, is not JSON, or is not an object.
pub fn object(body: &[u8]) -> Result<Map<String, Value>, BodyError> {
    parse(body)
}

/// Like [`object`], but an empty body counts as an empty object.
pub(crate) fn object_or_empty(body: &[u8]) -> Result<Map<String, Value>, BodyError> {
    if body.is_empty() { Ok(Map::new()) } else { object(body) }
}

/// Parses a JSON body into `T`. An empty body is an error.
pub(crate) fn parse<T: FromField>(body: &[u8]) -> Result<T, BodyError> {
    let value = if body.is_empty() { Err(BodyError::Empty) } else { json(body) };
    T::from_field(Field { name: "the body", value: value? })
}

/// Parses a request body as JSON.
///
/// # Errors
/// Fails if the body is not JSON. The message says how the client's shell may have mangled it.
pub fn json(body: &[u8]) -> Result<Value, BodyError> {
    let hint = || match body.trim_ascii_start().first() {
        Some(b'\'') => {
            "; the body begins with a single quote, because the command line of Windows does not \
             remove them: put the JSON into a file, and send it with curl -d @FILE"
        }
        Some(b'{' | b'[') if body.contains(&b'"') => "",
        Some(b'{' | b'[') => {
            "; names and texts need double quotes, which some shells remove: put the JSON into a \
             file, and send it with curl -d @FILE"
        }
        _ => "; the body must be JSON",
    };
    serde_json::from_slice(body).map_err(|cause| BodyError::Json { cause, hint: hint() })
}

/// Reads the fields of an object. `take` gets the names in lower case without underscores, and
/// returns whether it knows the field.
///
/// # Errors
/// Fails if `take` fails or does not know a field.
pub fn each(
    fields: Map<String, Value>,
    mut take: impl FnMut(&str, Field<'_>) -> Result<bool, BodyError>,
) -> Result<(), BodyError> {
    for (name, value) in fields {
        let plain = plain_name(&name);
        let field = Field { name: &name, value };
        let tenancy = check_tenancy(&plain, &field);
        if !take(&plain, field)? && !tenancy? {
            return Err(BodyError::UnknownField(name));
        }
    }
    Ok(())
}

/// Whether a field names a namespace, partition or peer. Clients can send these in any object.
/// `plain` is the field's [`plain_name`].
///
/// # Errors
/// Fails if the field names anything but the default. Ignoring that would change data that the
/// sender did not mean.
pub fn check_tenancy(plain: &str, field: &Field<'_>) -> Result<bool, BodyError> {
    let is_default = || field.value.as_str().is_some_and(|v| v.eq_ignore_ascii_case("default"));
    let why = match plain {
        "namespace" | "partition" if is_default() => return Ok(true),
        "namespace" => "Namespaces are a Consul Enterprise feature; quorate has none",
        "partition" => "Partitions are a Consul Enterprise feature; quorate has none",
        "peer" | "peername" | "samenessgroup" => "quorate has no cluster peering",
        _ => return Ok(false),
    };
    if is_empty(&field.value) {
        return Ok(true);
    }
    Err(format!("Invalid field {:?} - {why}, so remove the field", field.name).into())
}

/// A type that can be read from a JSON field. `null` yields its default value.
pub trait FromField: Sized {
    /// Fails if the value has another type.
    fn from_field(field: Field<'_>) -> Result<Self, BodyError>;
}

/// Says how each type is read from a field.
macro_rules! from_field {
    ($($type:ty: |$field:ident| $read:expr;)+) => {$(
        impl FromField for $type {
            fn from_field($field: Field<'_>) -> Result<Self, BodyError> {
                $read
            }
        }
    )+};
}

from_field! {
    String: |field| field.text().map(Option::unwrap_or_default);
    bool: |field| field.flag().map(Option::unwrap_or_default);
    u64: |field| field.unsigned().map(Option::unwrap_or_default);
    u32: |field| u64::from_field(field).map(|number| number.try_into().unwrap_or(Self::MAX));
    Vec<String>: |field| field.texts();
    BTreeMap<String, String>: |field| field.pairs().map(Self::from_iter);
    Map<String, Value>: |field| field.object();
}

impl<T: FromField> FromField for Option<T> {
    fn from_field(field: Field<'_>) -> Result<Self, BodyError> {
        if field.value.is_null() { Ok(None) } else { T::from_field(field).map(Some) }
    }
}

/// Implements [`FromField`] for a struct and for a list of it, given the JSON name of each field.
/// `accepts` gets the name and value of any other field, and returns whether to ignore it. By
/// default, only empty fields are ignored.
macro_rules! from_object {
    ($type:ty { $($name:literal => $field:ident),+ $(,)? }) => {
        from_object!($type { $($name => $field),+ } |_, value| reader::is_empty(value));
    };
    ($type:ty { $($name:literal => $field:ident),+ $(,)? } $accepts:expr) => {
        impl reader::FromField for $type {
            fn from_field(field: reader::Field<'_>) -> Result<Self, reader::BodyError> {
                let mut new = Self::default();
                let accepts: fn(&str, &serde_json::Value) -> bool = $accepts;
                reader::each(field.object()?, |name, field| match name {
                    $($name => field.read_into(&mut new.$field),)+
                    _ => Ok(accepts(name, &field.value)),
                })?;
                Ok(new)
            }
        }

        impl reader::FromField for Vec<$type> {
            fn from_field(field: reader::Field<'_>) -> Result<Self, reader::BodyError> {
                let name = field.name;
                let read = |object: serde_json::Map<_, _>| {
                    reader::FromField::from_field(reader::Field { name, value: object.into() })
                };
                field.objects()?.into_iter().map(read).collect()
            }
        }
    };
}
pub(crate) use from_object;

/// Whether a value is null, false, zero or empty. Such a value counts as unset, because many
/// clients send every field that they know.
pub fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(n) => n.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
    }
}

/// Typed accessors for the field's value. Each returns an error if the JSON has another type.
impl Field<'_> {
    /// Stores the value in `place`. Returns `true`, which tells [`each`] that the field is known.
    pub fn read_into<T: FromField>(self, place: &mut T) -> Result<bool, BodyError> {
        *place = T::from_field(self)?;
        Ok(true)
    }

    fn wrong<T>(&self, expected: &'static str) -> Result<T, BodyError> {
        let found = match self.value {
            Value::Null => "null",
            Value::Bool(_) => "a boolean",
            Value::Number(_) => "a number",
            Value::String(_) => "a string",
            Value::Array(_) => "a list",
            Value::Object(_) => "an object",
        };
        Err(BodyError::Type { name: self.name.into(), expected, found })
    }

    /// A string, or `None` for `null`.
    pub fn text(self) -> Result<Option<String>, BodyError> {
        match self.value {
            Value::Null => Ok(None),
            Value::String(text) => Ok(Some(text)),
            _ => self.wrong("a string"),
        }
    }

    /// A whole number.
    pub fn number(self) -> Result<Option<i64>, BodyError> {
        match &self.value {
            Value::Null => Ok(None),
            Value::Number(n) if whole(n).is_some() => Ok(whole(n)),
            _ => self.wrong("a whole number"),
        }
    }

    /// A whole number of 0 or more.
    pub fn unsigned(self) -> Result<Option<u64>, BodyError> {
        match &self.value {
            Value::Null => Ok(None),
            Value::Number(n) if unsigned(n).is_some() => Ok(unsigned(n)),
            _ => self.wrong("a whole number of 0 or more"),
        }
    }

    /// `true` or `false`.
    pub fn flag(self) -> Result<Option<bool>, BodyError> {
        match self.value {
            Value::Null => Ok(None),
            Value::Bool(flag) => Ok(Some(flag)),
            _ => self.wrong("true or false"),
        }
    }

    /// A duration such as `"10s"`, or a number of nanoseconds.
    pub fn duration(self) -> Result<Option<Duration>, BodyError> {
        match &self.value {
            Value::Null => Ok(None),
            Value::String(text) if text.is_empty() => Ok(None),
            Value::String(text) => parse_duration(text).map(Some).map_err(|cause| {
                BodyError::Duration { name: self.name.into(), text: text.clone(), cause }
            }),
            Value::Number(n) if unsigned(n).is_some() => Ok(unsigned(n).map(Duration::from_nanos)),
            _ => self.wrong("a duration such as \"10s\""),
        }
    }

    /// A list. `null` is an empty one.
    pub fn list(self) -> Result<Vec<Value>, BodyError> {
        match self.value {
            Value::Null => Ok(Vec::new()),
            Value::Array(items) => Ok(items),
            _ => self.wrong("a list"),
        }
    }

    /// A list of strings.
    pub fn texts(self) -> Result<Vec<String>, BodyError> {
        let name = self.name;
        self.list()?.into_iter().map(|value| String::from_field(Field { name, value })).collect()
    }

    /// An object. `null` is an empty one.
    pub fn object(self) -> Result<Map<String, Value>, BodyError> {
        match self.value {
            Value::Null => Ok(Map::new()),
            Value::Object(fields) => Ok(fields),
            _ => self.wrong("an object"),
        }
    }

    /// The objects in a list. Nulls are skipped, because some clients send them for absent items.
    pub fn objects(self) -> Result<Vec<Map<String, Value>>, BodyError> {
        let name = self.name;
        let each = self.list()?.into_iter().filter(|value| !value.is_null());
        each.map(|value| Field { name, value }.object()).collect()
    }

    /// The fields of an object, each with its name, its path for error messages, and its value.
    pub fn members(self) -> Result<Vec<(String, String, Value)>, BodyError> {
        // Truncate the parent's name to bound memory: each member gets a copy, and a client can
        // make it as long as the body.
        let parent: String = self.name.chars().take(MAX_PATH_CHARS).collect();
        let member = |(name, value)| {
            let path = format!("{parent}.{name}");
            (name, path, value)
        };
        Ok(self.object()?.into_iter().map(member).collect())
    }

    /// An object of strings.
    pub fn pairs(self) -> Result<Vec<(String, String)>, BodyError> {
        let each = self.members()?.into_iter().map(|(name, path, value)| {
            Ok((name, String::from_field(Field { name: &path, value })?))
        });
        each.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_shells_do_to_a_body_is_explained() {
        for (body, want) in [
            ("'{Name: web}'", "a single quote"),
            ("{Name: web}", "names and texts need double quotes"),
            ("Name=web", "the body must be JSON"),
            ("{\"Name\": }", "expected value at line 1 column 10"),
        ] {
            let e = object(body.as_bytes()).unwrap_err().to_string();
            assert!(e.contains(want), "{e}");
        }
    }

    #[test]
    fn whole_numbers_can_be_written_as_floats() {
        for (text, signed, positive) in [
            ("80.0", Some(80), Some(80)),
            ("-1.0", Some(-1), None),
            ("0.5", None, None),
            ("1e300", None, None),
            ("18446744073709551615", None, Some(u64::MAX)),
        ] {
            let n = serde_json::from_str(text).unwrap();
            assert_eq!((whole(&n), unsigned(&n)), (signed, positive), "{text}");
        }
    }

    /// If any crate of the build enables `serde_json`'s feature `raw_value`, the string under this
    /// key is parsed as JSON with a new limit on nesting, so that a body can overflow the stack.
    #[test]
    fn no_key_makes_a_string_be_parsed_again() {
        let body = r#"{"$serde_json::private::RawValue":"[[1]]"}"#;
        assert_eq!(json(body.as_bytes()).unwrap().to_string(), body);
    }
}
