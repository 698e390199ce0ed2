//! Writes a JSON list element by element, so that only one of them is in memory.

use std::io::Write as _;

use quorate_catalog::{topics::is_own, view::View};
use serde::Serialize;
use serde_json::ser::Formatter as _;

use crate::{
    budget::ELEMENT,
    call::Call,
    error::ApiError,
    reply::{Layout, LimitedBuffer, Reply, pretty},
};

/// The response header with the length of the whole list, for `?after=`, which omits unchanged
/// elements.
pub(crate) const TOTAL_HEADER: &str = "x-quorate-total";

/// Writes the elements that match the request's filter as a JSON array, in the requested layout.
pub(crate) struct List<'a> {
    call: Call<'a>,
    layout: Layout,
    out: LimitedBuffer<'a>,
    written: serde_json::Result<()>,
    is_empty: bool,
    /// The index in `?after=`. Elements that have not changed since are left out.
    known: Option<u64>,
    /// The number of matching elements, for [`TOTAL_HEADER`]. Counted only with `?after=`.
    total: Option<usize>,
}

impl<'a> List<'a> {
    pub(crate) fn new(call: &Call<'a>) -> Self {
        let layout = call.layout();
        let out = call.budget.buffer();
        let written = Ok(());
        Self { call: *call, layout, out, written, is_empty: true, known: None, total: None }
    }

    /// A list that omits elements unchanged since the index in `?after=`. With an index of another
    /// agent, nothing is omitted. Removals are not listed: a client detects them when it holds more
    /// elements than [`TOTAL_HEADER`] says.
    pub(crate) fn of_changes(view: &View, call: &Call<'a>) -> Result<Self, ApiError> {
        let Some(after) = call.query.get("after") else { return Ok(Self::new(call)) };
        let after = after.parse().map_err(|_| ApiError::Index(after.to_owned()))?;
        let known = is_own(after, view.index).then_some(after);
        Ok(Self { known, total: Some(0), ..Self::new(call) })
    }

    /// A reply with these elements.
    pub(crate) fn of(call: &Call<'a>, all: impl Iterator<Item: Serialize>) -> Reply {
        let mut list = Self::new(call);
        all.take_while(|_| call.goes_on()).for_each(|element| _ = list.push(&element));
        list.end()
    }

    /// Adds an element. Returns whether it matches the filter.
    pub(crate) fn push(&mut self, element: &impl Serialize) -> bool {
        self.push_changed(u64::MAX, element)
    }

    /// Like [`Self::push`], but omits the element if `index`, that of its last change, is not above
    /// the index in `?after=`.
    pub(crate) fn push_changed(&mut self, index: u64, element: &impl Serialize) -> bool {
        if !self.call.spend(ELEMENT) || !self.call.accepts(element) {
            return false;
        }
        self.total = self.total.map(|total| total + 1);
        if self.written.is_ok() && self.known.is_none_or(|known| index > known) {
            self.written = self.write(element);
        }
        true
    }

    fn write(&mut self, element: &impl Serialize) -> serde_json::Result<()> {
        let before = if std::mem::take(&mut self.is_empty) { b"[" } else { b"," };
        self.out.write_all(before).map_err(serde_json::Error::io)?;
        if self.layout == Layout::Compact {
            return serde_json::to_writer(&mut self.out, element);
        }
        // Open an array without output, so that the formatter indents the element by one level.
        let mut format = pretty();
        format.begin_array(&mut std::io::sink()).map_err(serde_json::Error::io)?;
        format.begin_array_value(&mut self.out, true).map_err(serde_json::Error::io)?;
        element.serialize(&mut serde_json::Serializer::with_formatter(&mut self.out, format))
    }

    pub(crate) fn end(self) -> Reply {
        let Self { call, layout, mut out, written, is_empty, total, .. } = self;
        let end: &[u8] = match (is_empty, layout) {
            (true, Layout::Compact) => b"[]",
            (true, Layout::Pretty) => b"[]\n",
            (false, Layout::Compact) => b"]",
            (false, Layout::Pretty) => b"\n]\n",
        };
        let written = written.and_then(|()| out.write_all(end).map_err(serde_json::Error::io));
        let header = total.map(|total| (TOTAL_HEADER, total.to_string()));
        Reply { header, ..call.budget.reply(out, written) }
    }
}
