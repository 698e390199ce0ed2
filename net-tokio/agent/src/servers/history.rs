//! Agents compare their histories with that of the leader. What they have missed comes from there,
//! and where they differ, the leader is right: it is in contact with most servers. Only about its
//! own services and checks, an agent knows more, and the leader asks others about the time when it
//! was not running.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_core::NodeId;
use serde::{Deserialize, Serialize};
use store::server;
use tokio::time::sleep;

use super::{Delivery, REQUEST_TIMEOUT, Store, reconnect::jitter};
use crate::{
    catalog::history::{Change, History, Key, STEP, Span, What, now},
    rpc::message::{Request, Response},
};

/// Time between two comparisons, plus up to the same time again.
const SYNC_INTERVAL: Duration = Duration::from_secs(15);
/// Time between two attempts until the first comparison.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
/// The same while the reason is known, and somebody may repair it.
const KNOWN_FAILURE_BACKOFF: Duration = Duration::from_secs(5);
/// The same after many that have failed.
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// Number of spans in a question.
const SPANS_PER_REQUEST: usize = 32;
/// A span with more changes is divided into so many parts first.
const MAX_CHANGES_PER_SPAN: usize = 200;
const PARTS_PER_SPAN: u64 = 12;

#[derive(Debug, Serialize, Deserialize)]
enum Question {
    /// Which of these spans have other sums?
    Compare(Vec<(Span, u64)>),
    /// What only this agent knows.
    Offer(NodeId, Vec<(Key, Change)>),
}

/// What the leader has in a span.
#[derive(Debug, Serialize, Deserialize)]
enum Found {
    Same,
    Changes(Vec<(Key, Change)>),
    /// Too much for an answer.
    Many,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Answer {
    /// From when on the leader misses nothing, in seconds since 1970.
    since: u64,
    /// When it was not running.
    gap: Span,
    found: Vec<Found>,
}

impl Answer {
    /// Whether `agent` knows better than the leader.
    fn leaves(&self, agent: NodeId, key: &Key) -> bool {
        let is_own = key.node == agent && matches!(key.what, What::Record(_));
        is_own || key.at < self.since || (self.gap.0..self.gap.1).contains(&key.at)
    }
}

/// Divides a span at multiples of [`STEP`].
fn parts((from, to): Span) -> impl Iterator<Item = Span> {
    let width = ((to - from) / PARTS_PER_SPAN).next_multiple_of(STEP).max(STEP);
    let starts = (0..).map(move |n| from + n * width).take_while(move |start| *start < to);
    starts.map(move |start| (start, to.min(start + width)))
}

impl Store {
    /// Keeps the history like that of the leader. Never returns.
    pub async fn follow_history(self: Arc<Self>) {
        let (mut since, mut pause) = (0, INITIAL_BACKOFF);
        loop {
            sleep(pause + jitter(pause)).await;
            let view = self.view.load();
            let leads = view.lead().is_none_or(|(leader, _)| leader == view.local_id);
            let (own, is_ready) = (view.local_id, self.history.is_ready(view.is_synced));
            drop(view);
            if leads || !is_ready {
                continue;
            }
            let mut comparison = Comparison::new(&self.history, own, since);
            let is_done = loop {
                let Some(question) = comparison.next() else { break true };
                let Some(answer) = self.ask_about(&question).await else { break false };
                comparison.take(&answer);
            };
            if is_done {
                since = comparison.since;
                // What this agent has missed until it was ready must not wait.
                let is_complete = comparison.until > self.history.log().ready.unwrap_or(u64::MAX);
                pause = if is_complete { SYNC_INTERVAL } else { INITIAL_BACKOFF };
            } else {
                // Some agents may not use the server port, and do without.
                pause = match self.trouble() {
                    Some(_) => KNOWN_FAILURE_BACKOFF,
                    None => MAX_BACKOFF.min(2 * pause),
                };
            }
        }
    }

    async fn ask_about(&self, question: &Question) -> Option<Answer> {
        let question = postcard::to_allocvec(question).ok()?;
        let view = self.view.load();
        let (leader, _) = view.lead().filter(|(leader, _)| *leader != view.local_id)?;
        drop(view);
        let (to, request) = match self.via(leader) {
            Some(via) => (via, Request::ForwardHistory(leader, question.into())),
            None => (leader, Request::History(question.into())),
        };
        match self.attempt_there(to, request, REQUEST_TIMEOUT, to == leader).await {
            Delivery::Answered(Response::History(answer)) => {
                postcard::take_from_bytes(&answer).ok().map(|(answer, _)| answer)
            }
            _ => None,
        }
    }

    /// Asks the leader for an agent that cannot reach it.
    pub(super) async fn forward_history(&self, leader: NodeId, question: Bytes) -> Response {
        match self.attempt_there(leader, Request::History(question), REQUEST_TIMEOUT, true).await {
            Delivery::Answered(response) => response,
            delivery => Response::NoPath(matches!(delivery, Delivery::Lost)),
        }
    }

    /// Answers another agent, if this server leads.
    pub(super) fn answer_about_history(&self, question: &[u8]) -> Response {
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

/// A comparison with the leader, question by question.
struct Comparison<'a> {
    history: &'a History,
    own: NodeId,
    /// From when on the leader misses nothing.
    since: u64,
    /// Later changes may still be on their way.
    until: u64,
    /// The spans that are not compared yet, the latest at the end.
    todo: Vec<Span>,
    /// Those of the last question.
    asked: Vec<Span>,
    /// What the leader does not know.
    offers: Vec<(Key, Change)>,
}

impl<'a> Comparison<'a> {
    /// `since`: from an earlier comparison, or 0.
    fn new(history: &'a History, own: NodeId, since: u64) -> Self {
        let from = history.log().wanted().max(since / STEP * STEP);
        let until = (now() / STEP * STEP).max(from);
        let todo = vec![(from, until)];
        Self { history, own, since, until, todo, asked: Vec::new(), offers: Vec::new() }
    }

    fn next(&mut self) -> Option<Question> {
        self.asked = self.todo.split_off(self.todo.len().saturating_sub(SPANS_PER_REQUEST));
        if self.asked.is_empty() {
            let offers = std::mem::take(&mut self.offers);
            return (!offers.is_empty()).then_some(Question::Offer(self.own, offers));
        }
        let log = self.history.log();
        Some(Question::Compare(self.asked.iter().map(|span| (*span, log.sum(*span))).collect()))
    }

    fn take(&mut self, answer: &Answer) {
        self.since = answer.since;
        let leaves = |key: &Key| answer.leaves(self.own, key);
        for (span, found) in self.asked.drain(..).zip(&answer.found) {
            match found {
                Found::Same => {}
                Found::Many => self.todo.extend(parts(span)),
                Found::Changes(theirs) => {
                    let known: BTreeSet<&Key> = theirs.iter().map(|(key, _)| key).collect();
                    let mut log = self.history.log();
                    let is_missing =
                        |key: &Key| key.at >= answer.since && leaves(key) && !known.contains(key);
                    let own = log.within(span).filter(|(key, _)| is_missing(key));
                    self.offers.extend(own.map(|(key, change)| (key.clone(), change.clone())));
                    log.adopt(span, answer.since, theirs.clone(), leaves);
                    self.history.learned();
                }
            }
        }
    }
}

fn answer(history: &History, question: Question) -> Answer {
    let mut log = history.log();
    let mut answer = Answer { since: log.since, gap: log.gap(), found: Vec::new() };
    match question {
        Question::Compare(spans) => {
            let copy = |(key, change): (&Key, &Change)| (key.clone(), change.clone());
            // What happened in one step is never divided.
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
        Question::Offer(agent, mut new) => {
            new.retain(|(key, _)| answer.leaves(agent, key));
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

    use super::*;
    use quorate_catalog::view::Services;

    fn node(n: u8) -> NodeId {
        NodeId::from_bytes([n; 16])
    }

    /// An agent that has seen these services come, at so many seconds, on these nodes.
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

    /// Compares with the leader. Returns the number of questions.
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

    #[test]
    fn the_leader_is_right_except_about_the_services_of_others() {
        let all: Vec<(u64, u8)> = (10..900).map(|at| (at, 7)).collect();
        let leader = agent(&all);
        // One of its own, one that the leader has not seen, and one that both have seen.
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
}
