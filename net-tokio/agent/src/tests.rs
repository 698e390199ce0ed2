//! The harnesses that the unit tests of this crate share.
//!
//! - `rig` runs real servers and their connections.
//! - `agent` models the leader and gossip.

pub(crate) mod agent;
pub(crate) mod rig;

use quorate_catalog::{testing::info, view::View};
use tokio::sync::mpsc;

use crate::{
    local_server::LocalRequest,
    servers::{Store, StoreConfig},
};

/// The parts of an agent that runs no task, and whose view never changes. `server` is the queue of
/// its local server.
pub(crate) fn idle_store(view: View, server: Option<mpsc::Sender<LocalRequest>>) -> Store {
    let store = Store::new(&info(), view.into(), StoreConfig { server, ..StoreConfig::default() });
    store.local_server.set_loading(false);
    store
}
