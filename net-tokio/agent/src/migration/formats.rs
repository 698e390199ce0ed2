//! The two conversions between the catalog and Consul's JSON that a live migration needs. The HTTP
//! API owns that JSON, and is built on this crate, so it passes them in.

use std::{fmt::Debug, pin::Pin};

use serde_json::Value;
use store::{access::Caller, archive::Extras, consul::Report};

use crate::handle::AgentHandle;

/// The result of [`ApiFormats::nodes`], or the text of an error.
pub type NodesFuture<'a> = Pin<Box<dyn Future<Output = Result<Value, String>> + Send + 'a>>;

/// Reads and writes the catalog in the JSON of Consul's HTTP API.
pub trait ApiFormats: Debug + Sync {
    /// Converts the registrations of external nodes in `report` to catalog records. Adds a note to
    /// `report` for each invalid one.
    fn external_nodes(&self, report: &mut Report) -> Extras;

    /// What `/v1/internal/ui/nodes` at this agent shows to `caller`.
    fn nodes<'a>(&self, handle: &'a AgentHandle, caller: &'a Caller) -> NodesFuture<'a>;
}
