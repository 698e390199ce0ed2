//! Synchronizes each agent's history of changes with the leader's.
//!
//! The agent sends checksums of time spans, and splits those that differ until the leader can send
//! their changes. In a conflict the leader wins, because it is in contact with a majority of the
//! servers. There are two exceptions: an agent's own services and checks, and times when the leader
//! was not running. The agent offers those changes to the leader. Under enforcement, a client
//! offers only those of which it is a witness (`is_witness`), and the other servers offer the rest.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use bytes::Bytes;
use quorate_catalog::view::View;
use quorate_core::{Backoff, NodeId};
use quorate_host::sync::Lock as _;
use serde::{Deserialize, Serialize};
use store::{
    access::{Access, Kind, Sender},
    client::{Delivery, REQUEST_TIMEOUT},
    server,
};
use tokio::time::sleep;

use crate::{
    acl::AclResolver,
    catalog::history::{Change, History, Key, STEP, Span, What, now},
    own_host::OwnHost,
    rpc::message::{Request, Response},
    server_links::{ServerLinks, jitter},
};

/// Time between two syncs of this agent's history with the leader's. Jitter can double it.
const SYNC_INTERVAL: Duration = Duration::from_secs(15);
/// Initial time between attempts to sync the history of changes with the leader. It applies until a
/// sync has fetched the changes that this agent missed while starting.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
/// Time between sync attempts while they fail for a known cause, which an operator may fix soon.
const KNOWN_FAILURE_BACKOFF: Duration = Duration::from_secs(5);
/// Longest time between sync attempts. The pause doubles after each unexplained failure.
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// Maximum number of time spans of the history whose checksums are sent to the leader in one
/// request.
const SPANS_PER_REQUEST: usize = 32;
/// If the leader has more changes than this in a time span, it does not send them. The agent then
/// splits the span into [`PARTS_PER_SPAN`] parts, and asks again.
const MAX_CHANGES_PER_SPAN: usize = 200;
const PARTS_PER_SPAN: u64 = 12;

#[derive(Debug, Serialize, Deserialize)]
enum SyncRequest {
    /// Asks which of these time spans have a different checksum at the leader.
    Compare(Vec<(Span, u64)>),
    /// Offers the leader changes that only the sending agent knows.
    Offer(NodeId, Vec<(Key, Change)>),
}

/// The leader's answer for one time span whose checksum an agent has sent.
#[derive(Debug, Serialize, Deserialize)]
enum Found {
    Same,
    Changes(Vec<(Key, Change)>),
    /// The span has too many changes for one answer, so the agent must split it.
    Many,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Answer {
    /// The time from which the leader's history is complete, in seconds since 1970.
    since: u64,
    /// The span in which the leader was not running.
    gap: Span,
    found: Vec<Found>,
}

impl Answer {
    /// Whether the history of `agent` wins over the leader's for this change. It does for the
    /// agent's own services and checks, and for times that the leader's history does not cover.
    fn defers_to(&self, agent: NodeId, key: &Key) -> bool {
        let is_own = key.node == agent && matches!(key.what, What::Record(_));
        is_own || key.at < self.since || (self.gap.0..self.gap.1).contains(&key.at)
    }
}

/// Whether the client `agent` is believed about a change under enforcement. As in gossip, a client
/// speaks for its own services and checks, and reports which members come and go.
fn is_witness(agent: NodeId, key: &Key) -> bool {
    match key.what {
        What::Record(_) => key.node == agent,
        What::Node => true,
        What::Event(_) | What::Leader => false,
    }
}

/// Whether the spans of a request are few and do not overlap, so that its answer has no change
/// twice.
fn are_answerable(spans: &[(Span, u64)]) -> bool {
    if spans.len() > SPANS_PER_REQUEST {
        return false;
    }
    let mut sorted = Vec::from_iter(spans.iter().map(|(span, _)| *span));
    sorted.sort_unstable();
    sorted.is_sorted_by(|(_, end), (start, _)| end <= start)
}

/// Splits a time span of the history into about `PARTS_PER_SPAN` shorter spans, at multiples of
/// [`STEP`] seconds.
fn parts((from, to): Span) -> impl Iterator<Item = Span> {
    let width = ((to - from) / PARTS_PER_SPAN).next_multiple_of(STEP).max(STEP);
    let starts = (0..).map(move |n| from + n * width).take_while(move |start| *start < to);
    starts.map(move |start| (start, to.min(start + width)))
}

/// Compares this agent's history with the leader's, and on a server answers other agents.
pub(crate) struct HistorySync {
    view: Arc<ArcSwap<View>>,
    history: Arc<History>,
    servers: Arc<ServerLinks>,
    access: Arc<AclResolver>,
    host: Arc<OwnHost>,
}

impl HistorySync {
    pub(crate) fn new(servers: Arc<ServerLinks>, host: Arc<OwnHost>) -> Self {
        Self {
            view: Arc::clone(&servers.view),
            history: Arc::clone(&servers.history),
            servers,
            access: Arc::clone(&host.access),
            host,
        }
    }

    /// Keeps this agent's history in sync with the leader's. Never returns.
    pub(crate) async fn follow(self: Arc<Self>) {
        let mut since = 0;
        let mut backoff = Backoff::doubling(INITIAL_BACKOFF, MAX_BACKOFF);
        loop {
            let pause = backoff.pause();
            sleep(pause + jitter(pause)).await;
            let view = self.view.load();
            let leads = view.lead().is_none_or(|(leader, _)| leader == view.local_id);
            let own = view.local_id;
            let is_server = view.local().is_some_and(|m| m.record.role.is_server());
            let is_ready = self.history.is_ready(view.is_synced);
            drop(view);
            if leads || !is_ready {
                continue;
            }
            let mut comparison = Comparison::new(&self.history, own, since);
            comparison.is_confined =
                !is_server && self.access.with_book(|acls| acls.confines(&Sender::CLIENT));
            let is_done = loop {
                let Some(question) = comparison.next() else { break true };
                let Some(answer) = self.ask_about(&question).await else { break false };
                comparison.take(&answer);
            };
            if is_done {
                since = comparison.since;
                // Compare again soon if the changes missed during startup are not all covered yet.
                let is_complete = comparison.until > self.history.log().ready.unwrap_or(u64::MAX);
                backoff.set(if is_complete { SYNC_INTERVAL } else { INITIAL_BACKOFF });
            } else {
                // The sync has failed. Back off, because a firewall may block this agent from the
                // leader's server port permanently.
                match self.servers.trouble() {
                    Some(_) => backoff.set(KNOWN_FAILURE_BACKOFF),
                    None => backoff.grow(),
                }
            }
        }
    }

    async fn ask_about(&self, question: &SyncRequest) -> Option<Answer> {
        let question = postcard::to_allocvec(question).ok()?;
        let view = self.view.load();
        let (leader, _) = view.lead().filter(|(leader, _)| *leader != view.local_id)?;
        drop(view);
        let (to, request) = match self.servers.via(leader) {
            Some(via) => (via, Request::ForwardHistory(leader, question.into())),
            None => (leader, Request::History(question.into())),
        };
        match self.servers.attempt_there(to, request, REQUEST_TIMEOUT, to == leader).await {
            Delivery::Answered(Response::History(answer)) => {
                postcard::take_from_bytes(&answer).ok().map(|(answer, _)| answer)
            }
            _ => None,
        }
    }

    /// Reduces a confined client's offer to past changes of which the client is a witness, up to
    /// its host's share. Empties an offer in the name of another member.
    pub(crate) fn vet(&self, sender: &Sender, question: Bytes) -> Bytes {
        if !self.host.confines(sender) {
            return question;
        }
        let Ok((SyncRequest::Offer(agent, mut changes), _)) = postcard::take_from_bytes(&question)
        else {
            return question;
        };
        let host = self.access.with_book(|acls| acls.host(sender)).unwrap_or_default();
        let view = self.view.load();
        let is_own = view
            .by_id(agent)
            .is_some_and(|m| host.may(Kind::Node, m.record.name.as_str(), Access::Write));
        let now = now();
        // A change in the future would outlast all real ones, because the oldest make room.
        changes.retain(|(key, _)| is_own && key.at <= now && is_witness(agent, key));
        let mut shares = self.history.shares.locked();
        changes.retain(|(_, change)| shares.admit(host.accessor(), change, now));
        postcard::to_allocvec(&SyncRequest::Offer(agent, changes)).unwrap_or_default().into()
    }

    /// Forwards a history request to the leader, on behalf of an agent that cannot reach it.
    pub(crate) async fn forward(&self, leader: NodeId, question: Bytes) -> Response {
        match self
            .servers
            .attempt_there(leader, Request::History(question), REQUEST_TIMEOUT, true)
            .await
        {
            Delivery::Answered(response) => response,
            delivery => Response::NoPath(matches!(delivery, Delivery::Lost)),
        }
    }

    /// Answers another agent's request to sync its history, if this server leads.
    pub(crate) fn answer(&self, question: &[u8]) -> Response {
        let view = self.view.load();
        if view.lead().is_none_or(|(leader, _)| leader != view.local_id) {
            return server::Response::NotLeader.into();
        }
        if !self.history.is_ready(view.is_synced) {
            return server::Response::Busy.into();
        }
        let Ok((question, _)) = postcard::take_from_bytes(question) else {
            return server::Response::Upgrade(vec![view.local_id]).into();
        };
        let answer = answer(&self.history, question);
        Response::History(postcard::to_allocvec(&answer).unwrap_or_default().into())
    }
}

/// The state of one comparison with the leader's history, which takes several requests.
struct Comparison<'a> {
    history: &'a History,
    own: NodeId,
    /// Whether this agent is a client under enforcement.
    is_confined: bool,
    /// The time from which the leader's history is complete.
    since: u64,
    /// The time up to which histories are compared. Later changes may still be spreading by gossip.
    until: u64,
    /// The spans that are not compared yet, the latest at the end.
    todo: Vec<Span>,
    /// The time spans whose checksums were sent to the leader in the last request.
    asked: Vec<Span>,
    /// Changes that the leader lacks, which are offered to it at the end.
    offers: Vec<(Key, Change)>,
}

impl<'a> Comparison<'a> {
    /// Starts a comparison. `since` is the start of the leader's history if known, and else 0.
    fn new(history: &'a History, own: NodeId, since: u64) -> Self {
        let from = history.log().wanted().max(since / STEP * STEP);
        let until = (now() / STEP * STEP).max(from);
        let todo = vec![(from, until)];
        Self {
            history,
            own,
            is_confined: false,
            since,
            until,
            todo,
            asked: Vec::new(),
            offers: Vec::new(),
        }
    }

    fn next(&mut self) -> Option<SyncRequest> {
        self.asked = self.todo.split_off(self.todo.len().saturating_sub(SPANS_PER_REQUEST));
        if self.asked.is_empty() {
            let offers = std::mem::take(&mut self.offers);
            if offers.is_empty() {
                return None;
            }
            return Some(SyncRequest::Offer(self.own, offers));
        }
        let log = self.history.log();
        Some(SyncRequest::Compare(self.asked.iter().map(|span| (*span, log.sum(*span))).collect()))
    }

    fn take(&mut self, answer: &Answer) {
        self.since = answer.since;
        // A change that this agent keeps although the leader refuses it would make their checksums
        // differ in every later comparison.
        let is_authority = |key: &Key| {
            let is_believed = !self.is_confined || is_witness(self.own, key);
            key.at < answer.since || is_believed && answer.defers_to(self.own, key)
        };
        for (span, found) in self.asked.drain(..).zip(&answer.found) {
            match found {
                Found::Same => {}
                Found::Many => self.todo.extend(parts(span)),
                Found::Changes(theirs) => {
                    let known: BTreeSet<&Key> = theirs.iter().map(|(key, _)| key).collect();
                    let mut log = self.history.log();
                    let is_missing = |key: &Key| {
                        key.at >= answer.since && is_authority(key) && !known.contains(key)
                    };
                    let own = log.within(span).filter(|(key, _)| is_missing(key));
                    self.offers.extend(own.map(|(key, change)| (key.clone(), change.clone())));
                    log.adopt(span, answer.since, theirs.clone(), is_authority);
                    self.history.learned();
                }
            }
        }
    }
}

fn answer(history: &History, question: SyncRequest) -> Answer {
    let mut log = history.log();
    let mut answer = Answer { since: log.since, gap: log.gap(), found: Vec::new() };
    match question {
        SyncRequest::Compare(spans) if !are_answerable(&spans) => {}
        SyncRequest::Compare(spans) => {
            let copy = |(key, change): (&Key, &Change)| (key.clone(), change.clone());
            // `STEP` seconds is the shortest time span. The agent cannot split such a span further,
            // so all its changes are sent, however many there are.
            let is_small = |span: Span| {
                log.within(span).nth(MAX_CHANGES_PER_SPAN).is_none() || span.1 - span.0 <= STEP
            };
            let compare = |(span, sum)| match log.sum(span) == sum {
                true => Found::Same,
                false if is_small(span) => Found::Changes(log.within(span).map(copy).collect()),
                false => Found::Many,
            };
            answer.found = spans.into_iter().map(compare).collect();
        }
        SyncRequest::Offer(agent, mut new) => {
            new.retain(|(key, _)| key.at >= answer.since && answer.defers_to(agent, key));
            let since = log.since;
            log.adopt((0, 0), since, new, |_| true);
            history.learned();
        }
    }
    answer
}

#[cfg(test)]
mod tests {
    use quorate_core::catalog::{Body, RecordChange, RecordKey};
    use quorate_fixtures::{START, TestHost};
    use serde_json::json;
    use store::access::HostProof;

    use super::*;
    use crate::tests::{
        agent as fake,
        rig::{Agent, Peer, Reaction, Rig, client, secs, server, simulate},
    };
    use quorate_base::task::Task;
    use quorate_catalog::view::Services;

    fn node(n: u8) -> NodeId {
        NodeId::from_bytes([n; 16])
    }

    /// A history with one service registration for each pair of a time in seconds and a node.
    fn agent(seen: &[(u64, u8)]) -> History {
        let history = History::new(NodeId::from_bytes([1; 16]));
        for (at, n) in std::iter::once(&(0, 0)).chain(seen) {
            let Some(mut changes) = history.at(Duration::from_secs(1000 + at), true) else {
                continue;
            };
            let key = RecordKey::service(&at.to_string()).unwrap();
            let change = RecordChange { owner: node(*n), key, body: Body::new(vec![1]).ok() };
            changes.records(&Services::default(), &[change]);
        }
        history
    }

    fn times(history: &History) -> Vec<u64> {
        history.log().within((0, u64::MAX)).map(|(key, _)| key.at - 1000).collect()
    }

    /// Syncs `history` with the leader's. Returns the number of requests that this took.
    fn compare(history: &History, own: u8, since: &mut u64, leader: &History) -> usize {
        let mut comparison = Comparison::new(history, node(own), *since);
        let mut count = 0;
        while let Some(question) = comparison.next() {
            comparison.take(&answer(leader, question));
            count += 1;
        }
        *since = comparison.since;
        count
    }

    /// An enforcing server, at which `agent-two` has the host token [`fake::SECRET`].
    fn enforcing() -> fake::Agent {
        let leader = fake::Agent::start(fake::Setup::default());
        let rules = r#"node "agent-two" { policy = "write" }"#;
        leader.know(&[
            fake::switch(true),
            fake::local_token("two", fake::SECRET),
            ("acl/policy/two".into(), json!({"id": "two", "rules": rules})),
            ("enforcement/".into(), json!({"is_enforced": true})),
        ]);
        leader
    }

    /// What a server leaves of a request from the client with this host token.
    fn vetted(server: &fake::Agent, secret: &str, question: &SyncRequest) -> SyncRequest {
        let sender = Sender::new(false, Some(HostProof::new(secret)), String::new());
        let question = postcard::to_allocvec(question).unwrap();
        postcard::from_bytes(&server.handle.store().history_sync.vet(&sender, question.into()))
            .unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn under_enforcement_a_host_offers_only_its_own_past_up_to_a_share() {
        let _host = TestHost::install();
        let server = enforcing();
        let taken = |secret, member, changes| match vetted(
            &server,
            secret,
            &SyncRequest::Offer(node(member), changes),
        ) {
            SyncRequest::Offer(_, changes) => changes.len(),
            other => panic!("{other:?}"),
        };
        assert_eq!(taken(fake::SECRET, 11, vec![service(now(), 11)]), 1);
        assert_eq!(taken(fake::SECRET, 10, vec![service(now(), 10)]), 0);
        assert_eq!(taken("guessed", 11, vec![service(now(), 11)]), 0);
        let election = (key(now(), What::Leader, 11), service(0, 11).1);
        let forged = vec![service(now() + 1, 11), service(now(), 10), election];
        assert_eq!(taken(fake::SECRET, 11, forged), 0);
        let many = Vec::from_iter((0..6000).map(|at| service(at, 11)));
        assert!((5000..6000).contains(&taken(fake::SECRET, 11, many.clone())));
        assert_eq!(taken(fake::SECRET, 11, many), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn under_enforcement_witnesses_and_servers_fill_the_gap_of_the_leader() {
        let _host = TestHost::install();
        let server = enforcing();
        let leader = agent(&[]);
        leader.log().gap = Some(1010);
        leader.log().ready = Some(1100);
        let client = agent(&[(15, 11), (16, 3)]);
        client.log().put(key(1017, What::Node, 3), service(0, 3).1);
        let sync = || {
            let mut comparison =
                Comparison { is_confined: true, ..Comparison::new(&client, node(11), 0) };
            while let Some(question) = comparison.next() {
                comparison.take(&answer(&leader, vetted(&server, fake::SECRET, &question)));
            }
            assert_eq!(times(&client), times(&leader));
            times(&leader)
        };
        assert_eq!(sync(), [15, 17]);
        compare(&agent(&[(16, 3)]), 2, &mut 0, &leader);
        assert_eq!(sync(), [15, 16, 17]);
        let outside = [900, 1200].map(|at| (key(at, What::Node, 4), service(0, 4).1));
        answer(&leader, SyncRequest::Offer(node(11), outside.into()));
        assert_eq!(leader.log().all().count(), 3);
    }

    #[test]
    fn the_leader_compares_only_a_few_spans_that_do_not_overlap() {
        let leader = agent(&[(15, 7)]);
        let found = |spans| answer(&leader, SyncRequest::Compare(spans)).found.len();
        let steps = |count| (0..).map(|n| ((n * STEP, (n + 1) * STEP), 1)).take(count).collect();
        assert_eq!(found(steps(SPANS_PER_REQUEST)), SPANS_PER_REQUEST);
        assert_eq!(found(steps(SPANS_PER_REQUEST + 1)), 0);
        assert_eq!(found(vec![((1010, 1020), 1), ((0, 10), 1)]), 2);
        assert_eq!(found(vec![((1010, 1020), 1), ((0, 10), 1), ((1000, 2000), 1)]), 0);
    }

    #[test]
    fn the_leader_is_right_except_about_the_services_of_others() {
        let all: Vec<(u64, u8)> = (10..900).map(|at| (at, 7)).collect();
        let leader = agent(&all);
        // The agent on node 2 has seen three changes, as (time, node): one on its own node, one on
        // node 3 that the leader lacks, and one that the leader has too.
        let other = agent(&[(15, 2), (16, 3), (500, 7)]);
        let mut since = 0;
        compare(&other, 2, &mut since, &leader);
        assert_eq!((since, times(&other).len()), (1003, 891));
        assert_eq!(times(&other), times(&leader));
        assert_eq!(compare(&other, 2, &mut since, &leader), 1, "nothing is left to do");
    }

    #[test]
    fn a_span_is_divided_at_steps() {
        let all: Vec<_> = parts((100, 1_000)).collect();
        assert_eq!((all[0], all[all.len() - 1]), ((100, 180), (980, 1_000)));
        assert!(all.windows(2).all(|pair| pair[0].1 == pair[1].0));
        assert_eq!(parts((10, 20)).collect::<Vec<_>>(), [(10, 20)]);
    }

    fn key(at: u64, what: What, n: u8) -> Key {
        Key { at, what, node: node(n) }
    }

    fn service(at: u64, n: u8) -> (Key, Change) {
        let what = What::Record(RecordKey::service(&at.to_string()).unwrap());
        (key(at, what, n), Change { before: None, after: Body::new(vec![1]).ok() })
    }

    #[test]
    fn an_agent_knows_better_only_its_records_and_the_times_that_the_leader_has_missed() {
        let answer = Answer { since: 100, gap: (200, 300), found: Vec::new() };
        for (key, want) in [
            (service(150, 2).0, true),
            (service(150, 3).0, false),
            (key(150, What::Node, 2), false),
            (service(50, 3).0, true),
            (service(250, 3).0, true),
        ] {
            assert_eq!(answer.defers_to(node(2), &key), want, "{key:?}");
        }
    }

    #[test]
    fn an_agent_offers_only_what_the_leader_lacks_and_takes() {
        let leader = agent(&[(14, 2)]);
        let other = agent(&[(14, 2), (15, 2), (16, 3)]);
        let mut comparison = Comparison::new(&other, node(2), 0);
        let question = comparison.next().unwrap();
        comparison.take(&answer(&leader, question));
        let Some(SyncRequest::Offer(_, offers)) = comparison.next() else { panic!("no offer") };
        assert_eq!(Vec::from_iter(offers.iter().map(|(key, _)| key.at)), [1015]);

        answer(&leader, SyncRequest::Offer(node(2), vec![service(1015, 2), service(1016, 3)]));
        assert_eq!((times(&leader), leader.lessons()), (vec![14, 15], 1));
    }

    #[test]
    fn the_leader_sends_a_span_whole_if_it_has_few_changes_or_is_one_step() {
        let leader = agent(&[]);
        for (key, change) in (0..=255).map(|n| service(1020, n)) {
            leader.log().put(key, change);
        }
        let spans = [(1020, 1030), (1030, 2000), (1000, 2000)].map(|span| (span, 1));
        let found =
            spans.map(|span| answer(&leader, SyncRequest::Compare(vec![span])).found.remove(0));
        assert!(matches!(found[..], [Found::Changes(_), Found::Changes(_), Found::Many]));
    }

    #[test]
    fn only_a_leader_that_knows_its_cluster_answers() {
        simulate(async |rig| {
            let agent = rig.start(server(1));
            let question = postcard::to_allocvec(&SyncRequest::Compare(Vec::new())).unwrap();
            let ask = || agent.store().history_sync.answer(&question);
            assert_eq!(ask(), server::Response::NotLeader.into());
            rig.lead(1, 1);
            assert_eq!(ask(), server::Response::Busy.into());
            sleep(secs(5)).await;
            assert!(matches!(ask(), Response::History(_)));
            rig.set([server(2)]);
            rig.lead(2, 2);
            assert_eq!(ask(), server::Response::NotLeader.into());
        });
    }

    /// Starts client agent 1, and the task that syncs its history with the leader, server 2.
    fn follower(rig: &Rig) -> (Agent, Task) {
        rig.set([server(2)]);
        rig.lead(2, 1);
        let agent = rig.start(client(1));
        let task = Task::start(Arc::clone(&agent.store().history_sync).follow());
        (agent, task)
    }

    /// The times between the requests that a peer has got.
    fn pauses(peer: &Peer) -> Vec<Duration> {
        peer.seen().requests.windows(2).map(|pair| pair[1].0 - pair[0].0).collect()
    }

    fn question(request: &Request) -> SyncRequest {
        let Request::History(question) = request else { panic!("{request:?}") };
        postcard::from_bytes(question).unwrap()
    }

    #[test]
    fn an_agent_compares_often_until_it_has_what_it_has_missed_at_its_start() {
        simulate(async |rig| {
            let leader = agent(&[(15, 7)]);
            let (follower, _task) = follower(&rig);
            // This change happens while the agent is still joining the cluster, so the agent does
            // not record it and must get it from the leader's history.
            let (key, change) = service(START + 1, 7);
            leader.log().put(key, change);
            follower.history().expect_cluster(true);
            let peer = Peer::start(2, move |_, request| {
                let answer = postcard::to_allocvec(&answer(&leader, question(request)));
                Reaction::now(Response::History(answer.unwrap().into()))
            });
            sleep(secs(10)).await;
            assert_eq!(peer.requests(), [], "it has not heard from its cluster");
            follower.edit(|view| view.is_synced = true);
            sleep(secs(90)).await;
            assert_eq!(times(follower.history()), [15, START + 1 - 1000]);
            let pauses = pauses(&peer);
            assert!(pauses[0] < 3 * INITIAL_BACKOFF, "{pauses:?}");
            assert!(pauses[pauses.len() - 1] >= SYNC_INTERVAL, "{pauses:?}");
            let last = question(&peer.requests().pop().unwrap());
            assert!(
                matches!(&last, SyncRequest::Compare(spans) if spans[0].0.0 == 1000),
                "{last:?}"
            );
        });
    }

    #[test]
    fn an_agent_that_gets_no_answer_asks_less_and_less_often() {
        simulate(async |rig| {
            let _follower = follower(&rig);
            let peer = Peer::start(2, |_, _| Reaction::now(server::Response::Busy));
            sleep(secs(200)).await;
            let pauses = pauses(&peer);
            assert!((4..8).contains(&pauses.len()) && pauses.is_sorted(), "{pauses:?}");
        });
    }
}
