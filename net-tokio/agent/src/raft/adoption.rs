//! Narrows the former trust of a server as soon as its Raft state has an adoption's next phase.
//!
//! The new CA follows that phase in the log within a moment. If a server noticed the phase only by
//! polling, it could be elected meanwhile, and send the CA to a server that lags behind over a
//! connection with the former settings. So the Raft driver asks before it sends any packet.

use store::{
    manage::ops::{Adoption, Phase},
    state::State,
};

use crate::rpc::keys::{FormerReach, Keys};

#[derive(Default)]
pub(super) struct PhaseWatch {
    /// The index of the latest version of the adoption's record that was examined.
    examined: u64,
}

impl PhaseWatch {
    pub(super) fn narrow_trust(&mut self, keys: &Keys, state: &State) {
        if keys.former_reach() == FormerReach::Nobody {
            return;
        }
        let Some(entry) = state.own().get(Adoption::KEY) else { return };
        if entry.modify_index == self.examined {
            return;
        }
        self.examined = entry.modify_index;
        let adoption = Adoption::of(entry);
        let (reach, who) = match adoption.phase {
            Phase::Servers => return,
            Phase::Clients => (FormerReach::Clients, "only clients"),
            Phase::Closing | Phase::Done => (FormerReach::Nobody, "nobody"),
        };
        if keys.takes_part_in(&adoption) && keys.narrow_former(reach) {
            let what = adoption.noun();
            tracing::info!(
                %who,
                "{what}: {who} may connect with the former settings from now on"
            );
        }
    }
}
