//! The entrance of a server: applies the rate limits, and lets writes wait for room in the log.

use std::time::Duration;

use sha2::{Digest as _, Sha256};
use siphasher::sip::SipHasher13;

use super::{
    Call, Client, LimitMode, Origin, Pending, Request, RequestLimits, Response, Server, Turn,
    request_size,
};
use crate::{
    access::Sender,
    encoding::encode,
    replica::{Replica, TICK},
};

/// How much more a server is asked than it takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Overload {
    /// The size of the writes that wait for room in the log.
    pub waiting_bytes: usize,
    /// Number of requests that have exceeded the [`RequestLimits`] since the start.
    pub above_limits: u64,
}

impl<C> Pending<C> {
    /// The room that this request takes in the window of the server's backlog.
    pub(super) fn weight(&self) -> Option<usize> {
        match self {
            Self::Write(.., weight) => Some(*weight),
            Self::Authorize(_, call) | Self::Repeat(_, call) => call.weight(),
            Self::Plan(_, _, request) | Self::Manage(_, _, request, _) => request.weight(),
            Self::Renew(_) | Self::Read(_) => None,
        }
    }
}

impl<C> Server<C> {
    /// Handles a request of this server's own agent. If the server stops before it has answered,
    /// `client` is dropped without a reply.
    pub fn request(&mut self, call: Call, client: C) {
        self.request_from(Sender::SERVER, call, client);
    }

    /// Like [`Server::request`], for a request of any agent.
    pub fn request_from(&mut self, sender: Sender, mut call: Call, client: C) {
        let client = Client { handle: client, sender, plans: 0, claims: Vec::new() };
        if !client.sender.is_server() {
            if let Err(e) = request_size::check(&call.request) {
                return self.reply(client, Response::Denied(e.to_string()));
            }
            if let Request::Manage(request) = &mut call.request {
                // New IDs come from these bytes. If a client could choose or repeat them, its new
                // record would collide with an existing one.
                let salted = Sha256::new_with_prefix(self.random().to_le_bytes());
                request.random = salted.chain_update(request.random).finalize().into();
            }
        }
        // Refusing a retry would leave its write in doubt. `Server::repeat` counts it instead, if
        // it has to be carried out.
        let is_retry = call.attempt.is_some_and(|attempt| attempt.doubts > 0);
        if !is_retry && self.exceeds_rate(&call, &client.sender) {
            return self.reply(client, Response::Busy);
        }
        self.enter(call, client, Self::accept);
    }

    /// Passes a new or postponed request to `proceed`, unless it is a write that has to wait for
    /// its turn.
    pub(super) fn enter(
        &mut self,
        call: Call,
        client: Client<C>,
        proceed: fn(&mut Self, Call, Client<C>),
    ) {
        let now = self.uptime();
        match call.weight() {
            Some(weight) if self.backlog.must_wait(now, weight) => {
                let origin = self.origin(&call, &client.sender);
                self.backlog.push(now, origin, weight, (call, client));
            }
            _ => proceed(self, call, client),
        }
    }

    /// Counts a request, and returns whether a rate limit refuses it.
    pub(super) fn exceeds_rate(&mut self, call: &Call, sender: &Sender) -> bool {
        let mode = self.rates.limits.mode;
        if mode == LimitMode::Disabled {
            return false;
        }
        let exceeds = self.rates.exceeds(self.uptime(), call, self.origin(call, sender));
        self.above_limits += u64::from(exceeds);
        exceeds && mode == LimitMode::Enforcing
    }

    /// Whose share a request uses. A client gains no share by making up write IDs or tokens.
    pub(super) fn origin(&self, call: &Call, sender: &Sender) -> Origin {
        if sender.is_server() {
            return call.origin();
        }
        let agent = if call.weight().is_some() { self.agent_of(sender) } else { 0 };
        let secret = call.caller.secret();
        let is_token = self.ledger.acls.accessor(secret).is_some();
        Origin::new(agent, if is_token { secret } else { "" })
    }

    /// Identifies an agent by its host token if that is valid, and otherwise by its address.
    pub(super) fn agent_of(&self, sender: &Sender) -> u64 {
        match sender.host_tag() {
            Some(tag) if self.ledger.acls.host(sender).is_some() => tag,
            _ => SipHasher13::new().hash(&encode(&sender.ip())),
        }
    }

    /// Sets the rate limits. They may change at any time.
    pub fn set_request_limits(&mut self, limits: RequestLimits) {
        self.rates.set(limits);
    }

    /// How much more this server is asked than it takes.
    pub const fn overload(&self) -> Overload {
        Overload { waiting_bytes: self.backlog.waiting_bytes(), above_limits: self.above_limits }
    }

    pub(super) const fn uptime(&self) -> Duration {
        Duration::from_millis(self.ticks * TICK.as_millis() as u64)
    }

    /// Fits the window to the size of the cluster, and refuses writes that have waited too long.
    pub(super) fn tick_backlog(&mut self) {
        let voters = self.replica().map_or(0, |replica| replica.state().servers().voters().count());
        self.backlog.set_followers(voters.saturating_sub(1));
        self.backlog.expire(self.uptime());
    }

    /// Handles the writes whose wait is over. Nothing was decided about them yet, so their wait is
    /// like a delay on the network.
    pub(super) fn serve_backlog(&mut self) {
        if !self.replica().is_some_and(Replica::is_leader) {
            while let Some((_, client)) = self.backlog.take_any() {
                self.reply(client, Response::NotLeader);
            }
        }
        while let Some(turn) = self.backlog.poll(self.uptime()) {
            match turn {
                Turn::Admitted((call, client)) => self.accept(call, client),
                Turn::Refused((_, client)) => self.reply(client, Response::Busy),
            }
        }
    }
}
