//! Estimates the work of planning a management request, in visits of a record.
//!
//! A handler can read the whole state, so the estimate assumes that it does. A new route therefore
//! needs no entry here, and cannot delay Raft. Only a frequent request is worth a closer estimate,
//! which spares it the switch to another thread.

use super::{
    request::{Manage, News},
    routes::{ReadExternal, SignLeaf, WriteExternal},
};
use crate::{
    encoding::encoded_size,
    state::{State, external},
};

/// Parsing or writing this many bytes of JSON counts as one visit.
const BYTES_PER_VISIT: usize = 32;
/// The visits for reading the current CAs and their settings.
const CA_VISITS: usize = 128;

/// About how many records `plan` visits at most. Counting stops above `limit`.
pub(crate) fn cost(state: &State, request: &Manage, limit: usize) -> usize {
    let decoding = encoded_size(request) / BYTES_PER_VISIT + cost_of_news(request, limit);
    if decoding > limit {
        return decoding;
    }
    let reading = if WriteExternal::ROUTE.is_for(request) {
        external::cost(state.own(), &request.body, limit.saturating_add(1))
    } else if ReadExternal::ROUTE.is_for(request) {
        // The body lists keys, and each record is many times longer than its key.
        request.body.len()
    } else if SignLeaf::ROUTE.is_for(request) {
        CA_VISITS
    } else {
        state.records() + state.own().quota_bytes() as usize / BYTES_PER_VISIT
    };
    decoding + reading
}

/// Whether [`cost`] counts records one by one. For most requests, it only reads totals.
pub(crate) fn estimate_visits_records(request: &Manage) -> bool {
    WriteExternal::ROUTE.is_for(request) || request.news.is_some()
}

fn cost_of_news(request: &Manage, limit: usize) -> usize {
    let Some(News::Groups(groups)) = request.news.as_deref() else { return 0 };
    let records = groups.values().flat_map(|group| group.values());
    records.take(limit.saturating_add(1)).map(|json| 1 + json.len() / BYTES_PER_VISIT).sum()
}
