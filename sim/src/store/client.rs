//! Clients of the simulated store.
//!
//! Writers put, compare-and-set, delete and read a few keys. Lockers compete for one lock with
//! sessions. Each client does one thing at a time. [`store::client`] decides what is repeated.

use std::{sync::Arc, time::Duration};

use store::{
    client::WriteIds,
    server::{Request, Response},
    state::{
        Answer, Behavior, Command, Entry, Found, Key, Op, Outcome, Query, Refused, Session,
        SessionId, Verb,
    },
};

use super::{
    World,
    check::Checks,
    driver::{BLOCKING_TIMEOUT, Completion, PendingRequest, RETRY_INTERVAL},
};

/// Number of keys that the writers use.
const KEYS: u64 = 6;
/// The key of the lock.
const LOCK: &str = "lock";
/// Time to live of a session in milliseconds.
const TTL_MS: u64 = 1000;

/// The next action of a client that competes for the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Create,
    Acquire,
    Hold,
    Unlock,
    End,
}

#[derive(Clone, Copy, Debug)]
struct Locker {
    session: SessionId,
    step: Step,
    /// When the last successful renewal was sent.
    renewed: u64,
    lock_index: u64,
    /// The time at which the client releases the lock.
    done: u64,
}

/// A client.
#[derive(Debug)]
pub(super) struct Client {
    /// The state of a client that competes for the lock. `None` for a client that writes keys.
    locker: Option<Locker>,
    /// The server that the client believes to be the leader.
    server: usize,
    /// The number of the current attempt to send a request. Late answers to earlier ones are
    /// ignored.
    pub(super) request: u64,
    current: Option<Request>,
    pending: Option<PendingRequest>,
    write_ids: Arc<WriteIds>,
    /// When the current request was sent. Retries reset this unless an earlier attempt may have
    /// taken effect.
    sent: u64,
    /// The lowest index that the answer may have, from [`Checks::begin`].
    floor: u64,
    /// The lowest index that the key being read may have, from [`Checks::known`].
    key_floor: u64,
    /// The modify index from the client's last read, which its next check-and-set uses.
    seen: u64,
    pub(super) answered: u64,
    /// Number of requests that were refused since the last answer.
    refused: u32,
    last_answer: u64,
}

/// After this many refusals, a client stops guessing the leader and tries the servers in turn.
const MAX_RANDOM_GUESSES: u32 = 15;

fn value(client: usize, request: u64) -> bytes::Bytes {
    format!("{client}-{request}-{}", "x".repeat((request % 60) as usize)).into()
}

/// KV flags that are unique to a request, so that a client can recognize its own write.
const fn flags(client: usize, request: u64) -> u64 {
    request << 8 | client as u64
}

fn keys(key: &str, verb: Verb) -> Request {
    Request::Write(Command::Keys(vec![Op { key: key.into(), verb }]))
}

fn read(query: Query, is_stale: bool, after: Option<u64>) -> Request {
    Request::Query { query, is_stale, after, time: Duration::ZERO, ack: None }
}

/// Whether `outcome` fits the request `to`. If not, a server has mixed up two clients' answers.
fn belongs(outcome: &Outcome, to: &Request) -> bool {
    let Request::Write(Command::Keys(ops)) = to else { return matches!(outcome, Outcome::Done) };
    match (&ops[0].verb, outcome) {
        (_, Outcome::Refused(_)) => true,
        (Verb::Delete, Outcome::Found(found)) => matches!(found[..], [Found::Nothing]),
        (
            Verb::Set(_, f) | Verb::Cas(_, f, _) | Verb::Lock(_, f, _) | Verb::Unlock(_, f, _),
            Outcome::Found(found),
        ) => {
            let is_own = matches!(found.first(), Some(Found::Changed(_, e)) if e.flags == *f);
            let shows_write = |result: &Found| match result {
                Found::Read(tree) => tree.iter().any(|(_, entry)| entry.flags == *f),
                _ => true,
            };
            is_own && found.len() == ops.len() && found.iter().all(shows_write)
        }
        _ => false,
    }
}

impl Client {
    pub(super) fn new(number: usize, is_locker: bool) -> Self {
        let session = SessionId::from_random([number as u8; 16]);
        let locker = is_locker.then_some(Locker {
            session,
            step: Step::Create,
            renewed: 0,
            lock_index: 0,
            done: 0,
        });
        Self {
            locker,
            server: number,
            request: 0,
            current: None,
            pending: None,
            write_ids: Arc::new(WriteIds::new(number as u64)),
            sent: 0,
            floor: 0,
            key_floor: 0,
            seen: 0,
            answered: 0,
            refused: 0,
            last_answer: 0,
        }
    }

    /// Resets the client after a recovery from quorum loss, which may lose writes and locks.
    pub(super) fn forget(&mut self) {
        self.floor = 0;
        self.key_floor = 0;
        self.seen = 0;
        // Keep retrying only a plain KV write. Reads and lock requests may refer to an index or a
        // session that the recovery has lost.
        if self.locker.is_some() || !matches!(self.current, Some(Request::Write(_))) {
            self.current = None;
            self.pending = None;
        }
        if let Some(locker) = &mut self.locker {
            locker.step = Step::Create;
        }
    }

    /// When the last request succeeded.
    pub(super) const fn last_answer(&self) -> u64 {
        self.last_answer
    }
}

impl World {
    /// Lets client `number` retry its pending request or send a new one.
    pub(super) fn client_acts(&mut self, number: usize) {
        self.clients[number].request += 1;
        let pending = self.clients[number].pending.take();
        let mut pending = pending.unwrap_or_else(|| self.next_request(number));
        let client = &mut self.clients[number];
        if !pending.is_in_doubt() {
            client.sent = self.now;
            client.floor = self.checks.begin();
            if let Some(Request::Query { query: Query::Key(key), .. }) = &client.current {
                client.key_floor = self.checks.known(key);
            }
        }
        let from = (number, client.request);
        let host = client.server % self.hosts.len();
        self.send_attempt(from, &mut pending, Some(host));
        self.clients[number].pending = Some(pending);
    }

    fn next_request(&mut self, number: usize) -> PendingRequest {
        let now = self.now;
        let client = &mut self.clients[number];
        let flags = flags(number, client.request);
        let request = match (client.current.take(), &mut client.locker) {
            (Some(request), _) => request,
            (None, Some(locker)) => {
                let draw = self.draws.below(100);
                locker.next(now, number, client.request, draw, &mut self.checks)
            }
            (None, None) => {
                let key: Key = format!("k{}", self.draws.below(KEYS)).into();
                let value = value(number, client.request);
                match self.draws.below(100) {
                    0..15 if self.agents.has_expiry() => {
                        let after_ms = self.draws.between(1, 300);
                        let verbs = [Verb::Set(value, flags), Verb::Expire { after_ms, now_ms: 0 }];
                        let ops = verbs.map(|verb| Op { key: key.clone(), verb });
                        Request::Write(Command::Keys(ops.into()))
                    }
                    15..30 if self.has_jobs => {
                        let read = Op { key: "k".into(), verb: Verb::GetTree };
                        let write = Op { key, verb: Verb::Set(value, flags) };
                        Request::Write(Command::Keys(vec![write, read]))
                    }
                    0..45 => keys(&key, Verb::Set(value, flags)),
                    45..60 => keys(&key, Verb::Cas(value, flags, client.seen)),
                    60..70 => keys(&key, Verb::Delete),
                    70..80 => read(Query::Ops(vec![Op { key, verb: Verb::Get }]), false, None),
                    80..85 => read(Query::Key(key), true, None),
                    85..93 => {
                        let after = self.checks.known(&key);
                        read(Query::Key(key), false, Some(after))
                    }
                    _ => read(Query::Key(key), false, None),
                }
            }
        };
        client.current = Some(request.clone());
        PendingRequest::new(now, &client.write_ids, self.agents.client(), request, BLOCKING_TIMEOUT)
    }

    /// Handles the answer to attempt `request` of client `number`, or its timeout (`None`).
    pub(super) fn client_hears(&mut self, number: usize, request: u64, answer: Option<Response>) {
        let client = &mut self.clients[number];
        if client.request != request {
            return;
        }
        // Advance the number, so that later events of this attempt, such as its timeout, are
        // ignored.
        client.request += 1;
        let stays = !matches!(
            answer,
            Some(Response::NotLeader | Response::Busy | Response::Disk(_) | Response::Denied(_))
                | None
        );
        let pending = client.pending.as_mut();
        let completion = pending.and_then(|p| p.on_answer(self.now, answer, &mut self.draws));
        if !stays && !matches!(completion, Some(Completion::TimedOut)) {
            self.ask_another(number);
        }
        match completion {
            Some(completion) => self.complete(number, completion),
            None => self.wake_client(number, RETRY_INTERVAL),
        }
    }

    /// Checks the result of a request, and plans the next one.
    fn complete(&mut self, number: usize, completion: Completion) {
        let client = &mut self.clients[number];
        client.pending = None;
        let Some(what) = client.current.take() else { return };
        let mut pause = self.draws.between(1_000, 180_000);
        match completion {
            Completion::Answered(Response::SessionEnds) => client.lose(&mut self.checks, number),
            // The client has the management token, so only a stale read on a lagging server may be
            // denied.
            Completion::Answered(Response::Denied(why)) => {
                if !matches!(what, Request::Query { is_stale: true, .. }) {
                    self.checks.fail("wrong-rights", why);
                }
            }
            Completion::Refused => self.refused(&what),
            Completion::TimedOut => {
                // A timeout is correct only if the key has not changed or the server was
                // unreachable.
                self.checks.on_silence(self.now, client.sent, &what);
                if let Request::Query { query, .. } = what {
                    client.current = Some(read(query, false, None));
                }
            }
            Completion::InDoubt => client.doubt(&mut self.checks, number),
            Completion::Answered(answer) => {
                client.answered += 1;
                client.refused = 0;
                if !matches!(what, Request::Query { is_stale: true, .. }) {
                    client.last_answer = self.now;
                }
                pause = client.take(self.now, number, &what, &answer, &mut self.checks, pause);
            }
        }
        self.wake_client(number, pause);
    }

    /// Makes a client try another server. After many wrong guesses it tries the servers in turn, so
    /// that bad luck cannot keep it from the leader.
    fn ask_another(&mut self, number: usize) {
        let drawn = self.any_server();
        let client = &mut self.clients[number];
        client.refused += 1;
        let next = (client.server + 1) % self.hosts.len();
        client.server = if client.refused > MAX_RANDOM_GUESSES { next } else { drawn };
    }

    /// Picks a random running server, or server 0 if none runs.
    fn any_server(&mut self) -> usize {
        let running = (0..self.hosts.len()).filter(|n| self.hosts[*n].server.is_some());
        let running: Vec<usize> = running.collect();
        self.draws.pick(&running).copied().unwrap_or(0)
    }

    /// Records the values of a refused write, to check that they never appear in the store.
    fn refused(&mut self, what: &Request) {
        if let Request::Write(Command::Keys(ops)) = what {
            for op in ops {
                if let Verb::Set(v, _) | Verb::Cas(v, ..) = &op.verb {
                    self.checks.on_refusal(v);
                }
            }
        }
    }
}

impl Client {
    /// Handles an answer. Returns the pause until the next request.
    fn take(
        &mut self,
        now: u64,
        number: usize,
        what: &Request,
        answer: &Response,
        checks: &mut Checks,
        pause: u64,
    ) -> u64 {
        match answer {
            Response::Answer(index, answer) => {
                self.take_read(now, *index, what, answer, checks);
            }
            Response::Written(index, outcome) => {
                if !belongs(outcome, what) {
                    checks.fail("wrong-answer", format!("{outcome:?} to {what:?}"));
                }
                if let Request::Write(Command::Keys(ops)) = what
                    && let Verb::Set(value, _) | Verb::Cas(value, ..) = &ops[0].verb
                {
                    match outcome {
                        Outcome::Refused(_) => checks.on_refusal(value),
                        _ => checks.on_acknowledgement(value, *index),
                    }
                }
                let key = match (what, outcome) {
                    (Request::Write(Command::Keys(ops)), Outcome::Found(_)) => {
                        ops.first().map(|op| &op.key)
                    }
                    _ => None,
                };
                // A delete may have found no key and changed nothing, so later reads of the key
                // need not show this write's index.
                let deletes = matches!(what, Request::Write(Command::Keys(ops))
                    if matches!(ops[0].verb, Verb::Delete));
                let changed_key = if deletes { None } else { key };
                checks.on_write(now, self.floor, *index, changed_key);
                let Some(locker) = &mut self.locker else { return pause };
                let is_done = !matches!(outcome, Outcome::Refused(_));
                return locker.answered(now, self.sent, number, outcome, is_done, checks);
            }
            _ => {
                if let Some(locker) = &mut self.locker {
                    locker.renewed = self.sent;
                    locker.hold(now, number, checks);
                }
            }
        }
        pause
    }

    fn take_read(
        &mut self,
        now: u64,
        index: u64,
        what: &Request,
        answer: &Answer,
        checks: &mut Checks,
    ) {
        let Request::Query { query, is_stale, after, .. } = what else {
            return checks.fail("wrong-answer", format!("{answer:?} to {what:?}"));
        };
        let entry: Option<&Entry> = match answer {
            Answer::Entries(entries) => entries.first().map(|(_, entry)| entry),
            Answer::Found(found) => match &found[..] {
                [Found::Read(entries)] => entries.first().map(|(_, entry)| entry),
                _ => None,
            },
            _ => None,
        };
        match query {
            _ if *is_stale => {}
            Query::Key(key) => {
                let after = after.unwrap_or(0);
                checks.on_key_read(now, self.key_floor, after, index, key);
            }
            _ => checks.on_read(self.floor, index),
        }
        self.seen = entry.map_or(0, |e| e.modify_index);
    }

    /// Gives up the lock because the session has ended, and starts over with a new session.
    fn lose(&mut self, checks: &mut Checks, number: usize) {
        if let Some(locker) = &mut self.locker {
            checks.on_release(number);
            locker.step = Step::Create;
        }
    }

    /// Handles a request whose outcome is unknown.
    fn doubt(&mut self, checks: &mut Checks, number: usize) {
        if let Some(locker) = &mut self.locker
            && locker.step != Step::Hold
        {
            // The client cannot know whether it holds the lock, so it starts over with a new
            // session.
            checks.on_release(number);
            locker.step = Step::Create;
        }
    }
}

impl Locker {
    fn next(
        &mut self,
        now: u64,
        number: usize,
        request: u64,
        draw: u64,
        checks: &mut Checks,
    ) -> Request {
        let is_old = now > self.renewed + TTL_MS * 400;
        let is_over = now > self.renewed + TTL_MS * 1000;
        if self.step == Step::Hold && (now > self.done || is_over) {
            checks.on_release(number);
            // Some clients vanish without giving the lock back.
            self.step = match draw {
                _ if is_over => Step::Create,
                0..50 => Step::Unlock,
                50..75 => Step::End,
                _ => Step::Create,
            };
        }
        let text = value(number, request);
        let flags = flags(number, request);
        match self.step {
            Step::Create => {
                let mut id = [number as u8; 16];
                // Start at byte 9, because the UUID's version and variant overwrite bits of earlier
                // bytes.
                id[9..13].copy_from_slice(&(request as u32).to_le_bytes());
                self.session = SessionId::from_random(id);
                self.renewed = now;
                Request::Write(Command::CreateSession(Box::new(session(self.session, draw))))
            }
            Step::Acquire | Step::Hold if is_old => Request::Renew(self.session),
            Step::Acquire => keys(LOCK, Verb::Lock(text, flags, self.session)),
            Step::Hold => read(Query::Key(LOCK.into()), false, None),
            Step::Unlock => keys(LOCK, Verb::Unlock(text, flags, self.session)),
            Step::End => {
                let sessions = vec![self.session];
                let delays = Vec::new();
                Request::Write(Command::End { sessions, delays })
            }
        }
    }

    /// Tells the checker that this client relies on the lock until one TTL after its last renewal.
    fn hold(&self, now: u64, number: usize, checks: &mut Checks) {
        let until = self.renewed + TTL_MS * 1000;
        if self.step == Step::Hold && until > now {
            checks.on_hold(now, number, until, self.lock_index);
        }
    }

    fn answered(
        &mut self,
        now: u64,
        sent: u64,
        number: usize,
        outcome: &Outcome,
        is_done: bool,
        checks: &mut Checks,
    ) -> u64 {
        match self.step {
            Step::Create => {
                self.step = Step::Acquire;
                self.renewed = sent;
            }
            Step::Acquire if is_done => {
                if let Outcome::Found(found) = outcome
                    && let Some(Found::Changed(_, entry)) = found.first()
                {
                    self.lock_index = entry.lock_index;
                }
                self.step = Step::Hold;
                self.done = now + 600_000;
                self.hold(now, number, checks);
            }
            Step::Acquire => {
                if matches!(outcome, Outcome::Refused(why)
                    if matches!(why[..], [(_, Refused::NoSession(_))]))
                {
                    self.step = Step::Create;
                }
            }
            Step::Hold => {}
            Step::Unlock | Step::End => self.step = Step::Create,
        }
        50_000
    }
}

fn session(id: SessionId, draw: u64) -> Session {
    Session {
        id,
        name: String::new(),
        node: "n".into(),
        lock_delay_ns: (draw % 3) * 200_000_000,
        behavior: if draw.is_multiple_of(5) { Behavior::Delete } else { Behavior::Release },
        ttl: "1s".into(),
        ttl_ms: TTL_MS,
        checks: Vec::new(),
        node_checks: Vec::new(),
        service_checks: Vec::new(),
        create_index: 0,
    }
}
