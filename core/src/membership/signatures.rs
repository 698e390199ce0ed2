//! The methods of `Node` that say how it signs and whom it believes.

use core::time::Duration;

use super::Node;
use crate::{
    command::Command,
    error::CommandError,
    identity::NodeId,
    signed::{Identity, Reason, Refusal, Signer, SignerError, Verifier},
    time::Instant,
};

impl Node {
    /// Sets the keys with which this node signs, and publishes its record anew if they have
    /// changed. Call it before the first input if they are known by then.
    ///
    /// # Errors
    /// [`SignerError`]: other members would refuse the signatures. Nothing has changed.
    pub fn set_signer(&mut self, now: Instant, signer: Option<Signer>) -> Result<(), SignerError> {
        if signer == self.cx.signer {
            return Ok(());
        }
        if let Some(signer) = &signer {
            signer.check(self.members.me())?;
        }
        self.cx.now = now;
        self.cx.signer = signer;
        self.on_signer_change();
        self.sharing.on_settings_change(&mut self.cx, &self.members);
        self.finish();
        Ok(())
    }

    fn on_signer_change(&mut self) {
        if self.cx.is_running() {
            self.own.publish_next(&mut self.cx, &mut self.members);
            // Enforcing servers have not answered this node while it had no credential.
            self.bootstrap.ask_soon(&mut self.cx);
        }
    }

    /// Sets whom this node believes. An enforcing node then also drops what it has stored and would
    /// now refuse, a little at a time.
    pub fn set_verifier(&mut self, now: Instant, verifier: Option<Verifier>) {
        if verifier == self.cx.verifier {
            return;
        }
        self.cx.now = now;
        self.cx.verifier = verifier;
        self.on_verifier_change();
        self.sharing.on_settings_change(&mut self.cx, &self.members);
        self.finish();
    }

    fn on_verifier_change(&mut self) {
        self.cx.revision += 1;
        self.events.on_verifier_change(&self.cx);
        self.recheck_members();
    }

    /// Tells the node the time since the Unix epoch. Call it at the start, and again when the clock
    /// may have been set. The node needs it only to recognize a signed user event from before its
    /// start, which a member might replay.
    pub fn set_wall_clock(&mut self, now: Instant, time: Duration) {
        self.events.wall_origin = time.saturating_sub(now.since(Instant::ZERO));
    }

    /// The keys with which this node signs.
    pub const fn signer(&self) -> Option<&Signer> {
        self.cx.signer.as_ref()
    }

    /// Whom this node believes.
    pub const fn verifier(&self) -> Option<&Verifier> {
        self.cx.verifier.as_ref()
    }

    /// Whether this node refuses what lacks a valid signature.
    pub fn is_enforcing(&self) -> bool {
        self.cx.enforced().is_some()
    }

    /// Whether a command must be given to a server instead, because other members would not believe
    /// this node. [`Node::command`] fails for such a command, but cannot give this reason.
    pub fn needs_server(&self, command: &Command) -> bool {
        let is_shared = matches!(command, Command::SetShared { entries } if !entries.is_empty());
        is_shared && self.lacks_authority() || self.error_without_server(command).is_some()
    }

    fn lacks_authority(&self) -> bool {
        self.is_enforcing() && self.cx.authority_secret().is_none()
    }

    /// The error for an order that this node cannot sign. It is the closest one that
    /// `CommandError` has, because a new variant would break the programs that match on it.
    pub(super) fn error_without_server(&self, command: &Command) -> Option<CommandError> {
        if !self.lacks_authority() {
            return None;
        }
        match command {
            Command::UserEvent { .. } => Some(CommandError::EventsBusy(self.queued_events())),
            Command::ForceLeave { name, .. } => Some(CommandError::UnknownMember(name.clone())),
            Command::Keyring(_) => Some(CommandError::KeyringBusy),
            _ => None,
        }
    }

    /// The latest refusals, oldest first.
    pub fn refusals(&self) -> impl Iterator<Item = &Refusal> {
        self.cx.refusals.iter()
    }

    /// Number of statements that this node has refused since its start.
    pub const fn refusal_count(&self) -> u64 {
        self.cx.refusals.total()
    }

    /// Whether enforcement would keep a member, or this node, in the list. `None` for an unknown
    /// member, and without a verifier. The first call for a record verifies two signatures.
    pub fn check_member(&self, id: NodeId) -> Option<Result<Identity, Reason>> {
        Some(self.members.check(self.verifier()?, self.members.claim(id)?))
    }
}

#[cfg(test)]
mod tests;
