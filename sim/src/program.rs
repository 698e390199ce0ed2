//! The configuration of all simulated nodes: the protocol's constants, and whether they encrypt.

use quorate_core::{
    Tuning,
    wire::{Key, Keyring},
};

use crate::scenario::KeyNo;

/// What a process handles first when it gets the CPU again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DueFirst {
    /// Packets that have arrived meanwhile, as in the real agent.
    #[default]
    Inputs,
    /// Expired timers, as in memberlist: there each timer is a goroutine that does not wait until
    /// the sockets have been read.
    Deadlines,
}

/// How the nodes use signatures, apart from the steps of the scenario.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Signatures {
    /// Not at all, as in a cluster without `init`.
    #[default]
    Off,
    /// They sign, but accept everything, as in an upgraded cluster.
    Sign,
    /// They sign and enforce from the start, as in a cluster from `init`.
    Enforce,
    /// They begin to sign one by one. Then enforcement is turned on, off and on again.
    Switch,
}

/// The configuration that all nodes of a run share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Program {
    /// Constants of the protocol.
    pub tuning: Tuning,
    /// Whether a node handles packets or expired timers first after a stall.
    pub due_first: DueFirst,
    /// All packets and streams are encrypted.
    pub encrypted: bool,
    /// Whether nodes sign, and check signatures.
    pub signatures: Signatures,
    /// Whether to skip checking deadlines, such as for detecting a failure. They hold only for
    /// quorate's default constants.
    pub unbounded: bool,
}

impl Program {
    /// The keyring of every node if the command line asks for encryption. A scenario can also set
    /// it.
    pub fn keyring(&self) -> Option<Keyring> {
        self.encrypted.then(|| Keyring::new(key(KeyNo(1))))
    }

    /// A program with these constants.
    pub fn tuned(tuning: Tuning) -> Self {
        Self { tuning, ..Self::default() }
    }

    /// Uses the slower timing of WAN gossip, and so skips checking the deadlines that hold for a
    /// LAN.
    pub fn wan() -> Self {
        Self { unbounded: true, ..Self::tuned(Tuning::wan()) }
    }

    /// Makes quorate's nodes imitate memberlist: they use its constants, and handle expired timers
    /// before waiting packets.
    pub fn memberlist() -> Self {
        let due_first = DueFirst::Deadlines;
        Self { due_first, unbounded: true, ..Self::tuned(Tuning::memberlist()) }
    }
}

/// Derives the gossip key that a scenario names by number, such as `k1`.
pub fn key(k: KeyNo) -> Key {
    Key::new(&[k.0; 32]).unwrap_or_else(|e| unreachable!("32 bytes are a key: {e}"))
}

/// A keyring of these keys, of which the first one encrypts; none if there are no keys.
pub fn keyring(keys: &[KeyNo]) -> Option<Keyring> {
    let (first, others) = keys.split_first()?;
    let mut ring = Keyring::new(key(*first));
    for k in others {
        // This cannot fail, because a scenario cannot name more keys than a keyring holds.
        let _ = ring.install(key(*k));
    }
    Some(ring)
}
