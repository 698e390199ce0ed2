//! Lists of which a client wants only what has changed since it last asked. For thousands of
//! services, the whole list takes megabytes.

use quorate_catalog::{topics::is_own, view::View};
use serde::Serialize;

use crate::{call::Call, error::ApiError, reply::Reply};

/// How many elements the whole list has. A client that has more of them then has missed that some
/// were removed.
const TOTAL_HEADER: &str = "x-quorate-total";

/// Replies with a list, or with its elements that have changed after the index in `?after=`.
/// `index` says when that was. With an index of another agent, all are new.
pub(crate) fn changed<T: Serialize>(
    view: &View,
    call: &Call<'_>,
    mut all: Vec<T>,
    index: impl Fn(&T) -> u64,
) -> Reply {
    let Some(after) = call.query.get("after") else { return call.reply(&all) };
    let Ok(after) = after.parse::<u64>() else { return ApiError::Index(after.to_owned()).into() };
    let total = all.len().to_string();
    if is_own(after, view.index) {
        all.retain(|element| index(element) > after);
    }
    call.reply(&all).with_header(TOTAL_HEADER, total)
}
