//! Handles the brief claims with which an enforcing node repeats its gossip.
//!
//! A brief claim has no signature, so it can say only what anybody could say by replaying a record
//! that the receiver already has. For anything else, the receiver answers with its own, older brief
//! claim. The sender corrects that with the whole claim, as it corrects all outdated gossip.

use alloc::sync::Arc;
use core::net::SocketAddr;

use super::{
    Node,
    context::{Origin, Outgoing},
};
use crate::{
    identity::Version,
    merge::{Order, compare},
    record::{State, Statement},
    wire::Brief,
};

impl Node {
    pub(super) fn on_brief(&mut self, from: SocketAddr, theirs: Brief) {
        let Brief { id, version, statement } = theirs;
        let origin = Origin::Datagram(from);
        if let Some(listed) = self.members.claim(id).filter(|claim| claim.version() == version) {
            if listed.statement == statement {
                return self.learn(&Arc::clone(listed), origin);
            }
            // A leave is the only statement with a signature of its own.
            if listed.state() != State::Left && statement.state() != State::Left {
                return self.learn(&listed.restate(statement), origin);
            }
        }
        let known = self.members.claim(id).or_else(|| self.members.last_claim(id));
        let unknown = Brief { id, version: Version::default(), statement: Statement::Alive };
        let ours = known.map_or(unknown, |claim| Brief::of(claim));
        match compare((ours.version, ours.statement.state()), (version, statement.state())) {
            Order::Older => self.correct(origin, id),
            Order::Newer if self.cx.may_correct() => self.cx.send(from, Outgoing::Brief(ours)),
            Order::Newer | Order::Same => {}
        }
    }
}
