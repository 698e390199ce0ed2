//! Finds the record of the host that has sent a request.

use super::{
    encoding::{EnrolledHost, record_key},
    registry::{mentions, records},
};
use crate::{
    access::{AclState, Sender},
    state::State,
};

impl EnrolledHost {
    /// The host whose valid token the agent `sender` has shown.
    #[doc(hidden)]
    pub fn of_sender(state: &State, acls: &AclState, sender: &Sender) -> Option<Self> {
        let who = acls.host(sender)?;
        // The description of a host token ends with the node name, unless an operator has edited
        // it. That spares the search through all records.
        let name = who.description().rsplit(' ').next().unwrap_or_default();
        let named = state.own().get(&record_key(&name.to_ascii_lowercase()));
        let others = records(state).filter(|entry| mentions(entry, who.accessor()));
        named.into_iter().chain(others).map(Self::of).find(|host| host.accessor == who.accessor())
    }
}
