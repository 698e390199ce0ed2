//! Reads the fields of JSON in request bodies.

use serde_json::{Map, Value};
use store::text::reader;

use crate::error::ApiError;

pub(super) use store::text::reader::{BodyError, Field, check_tenancy, each, is_empty};

/// Maximum number of warnings about the unknown fields of one object.
const MAX_WARNINGS: usize = 8;

pub(super) fn object(body: &[u8]) -> Result<Map<String, Value>, ApiError> {
    reader::object(body).map_err(|e| ApiError::Body(format!("Request decode failed: {e}")))
}

/// Reads the fields of a body. `take` gets the names in lower case without underscores, and returns
/// whether it knows the field.
pub(super) fn read(
    body: &[u8],
    take: impl FnMut(&str, Field<'_>) -> Result<bool, BodyError>,
) -> Result<(), ApiError> {
    Ok(each(object(body)?, take)?)
}

/// Reads the fields of a service, node or check. Unknown fields are ignored with a warning, because
/// clients of newer Consul versions send more. Fields that separate tenants, such as a namespace,
/// are not ignored.
pub(super) fn registered(
    what: &str,
    fields: Map<String, Value>,
    mut take: impl FnMut(&str, Field<'_>) -> Result<bool, BodyError>,
) -> Result<(), BodyError> {
    let mut warnings = 0;
    each(fields, |name, field| {
        let given = field.name;
        let is_empty = is_empty(&field.value);
        if !check_tenancy(name, &field)?
            && !take(name, field)?
            && !is_empty
            && warnings < MAX_WARNINGS
        {
            warnings += 1;
            tracing::warn!(
                field = %given, subject = %what,
                "field ignored: {given:?} of a {what} (quorate does not have it)"
            );
        }
        Ok(true)
    })
}

impl From<BodyError> for ApiError {
    fn from(e: BodyError) -> Self {
        Self::Body(e.to_string())
    }
}
