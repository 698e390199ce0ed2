//! The cluster state that the gossip driver publishes, and all other tasks read.

use std::sync::Arc;

use arc_swap::ArcSwap;
use quorate_catalog::view::View;

use crate::catalog::{changes::Changes, history::History};

/// What an agent knows of the cluster, now and before. Clones share it.
#[derive(Clone, Debug)]
pub struct Published {
    /// The current snapshot of the members and the catalog.
    pub view: Arc<ArcSwap<View>>,
    /// The indexes and waiters of blocking queries. Call [`Changes::publish`] after storing `view`.
    pub changes: Arc<Changes>,
    /// The history of past changes.
    pub history: Arc<History>,
}

impl From<View> for Published {
    /// Creates the shared state with `first` as its view, and with no recorded changes.
    fn from(first: View) -> Self {
        Self {
            changes: Arc::new(Changes::new(first.index)),
            history: Arc::new(History::new(first.local_id)),
            view: Arc::new(ArcSwap::from_pointee(first)),
        }
    }
}
