//! A run as a web page: a lane per node, states in colour, faults as bands, messages as lines.
//!
//! Guarantees: the page works without a network and depends only on its input. Nothing in a trace
//! or scenario can act as markup or script. The number of events is limited by
//! [`Page::max_events`], and the page says what was left out.

mod html;
mod lanes;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::{
    scenario::{MAX_NODES, Scenario},
    trace::{Event, Kind},
};

/// Default limit of events: about six megabytes, which a laptop draws smoothly.
pub const MAX_EVENTS: usize = 120_000;
/// Maximum characters of one event text. A longer one is cut and ends in `…`.
const MAX_TEXT: usize = 400;
/// Maximum size of all event texts together. Beyond it, further texts are replaced by `…`.
const MAX_TEXTS: usize = 4_000_000;
/// Characters of the scenario that a page shows.
const MAX_SCENARIO: usize = 1_000_000;
/// For this many invariant violations, the events that led to them get priority on a full page.
const MAX_VIOLATIONS: usize = 16;

/// The run to render as a web page.
#[derive(Clone, Copy, Debug)]
pub struct Page<'a> {
    /// The heading, usually the file name of the scenario.
    pub name: &'a str,
    /// The scenario's text. Without it, or if it does not parse, its set-up lines (network,
    /// clocks) are not shown as bands.
    pub scenario: Option<&'a str>,
    /// The trace, in any order.
    pub events: &'a [Event],
    /// Maximum number of events to show. Old messages without effect are left out first, then those
    /// that caused membership changes. Events that led to a violation are kept.
    pub max_events: usize,
}

/// Renders a run as a self-contained HTML page.
///
/// Nodes above [`MAX_NODES`] are left out with their events.
pub fn html(page: &Page<'_>) -> String {
    let scenario = page.scenario.and_then(|text| Scenario::parse(text).ok());
    let mut events: Vec<&Event> = page.events.iter().filter(|e| e.node <= MAX_NODES).collect();
    events.sort_by_key(|e| e.seq);
    events.dedup_by_key(|e| e.seq);
    let seen = events.iter().map(|e| e.node).max().unwrap_or(0);
    let highest = seen.max(scenario.as_ref().map_or(1, Scenario::highest_node));
    let end = events.iter().map(|e| e.t).max().unwrap_or(0);
    let lanes = lanes::read(scenario.as_ref(), &events, highest, end);
    let kept = choose(&events, page.max_events);
    html::write(&html::Content {
        name: page.name,
        text: page.scenario,
        scenario: scenario.as_ref(),
        total: page.events.len(),
        events: &events,
        kept: &kept,
        highest,
        end,
        lanes: &lanes,
    })
}

/// Importance of an event. If a page has too many events, `Traffic` is left out first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Weight {
    /// Steps, starts and stops, and violations.
    Story,
    /// A node's knowledge of other members or of itself.
    View,
    /// Packets, streams, disk.
    Traffic,
}

fn weight(e: &Event) -> Weight {
    const STORY: [Kind; 7] = [
        Kind::Start,
        Kind::StartRefused,
        Kind::Stop,
        Kind::Resume,
        Kind::LeaveFinished,
        Kind::KeyringFinished,
        Kind::Violation,
    ];
    const TRAFFIC: [Kind; 12] = [
        Kind::Send,
        Kind::Drop,
        Kind::Receive,
        Kind::Open,
        Kind::Accept,
        Kind::Connect,
        Kind::Write,
        Kind::Data,
        Kind::Finish,
        Kind::Broken,
        Kind::Persist,
        Kind::Persisted,
    ];
    let is = |kinds: &[Kind]| kinds.iter().any(|k| k.name() == e.event);
    if e.node == 0 || is(&STORY) {
        Weight::Story
    } else if is(&TRAFFIC) {
        Weight::Traffic
    } else {
        Weight::View
    }
}

/// Which events to show.
#[derive(Debug)]
struct Kept {
    /// Indices in the trace, in order.
    places: Vec<usize>,
    /// The time after which the page shows every event. `None` if no event is left out.
    complete_after: Option<u64>,
    /// Number of membership changes (`Weight::View`) that the page leaves out.
    views_left_out: usize,
}

fn choose(events: &[&Event], max: usize) -> Kept {
    if events.len() <= max {
        let places = (0..events.len()).collect();
        return Kept { places, complete_after: None, views_left_out: 0 };
    }
    let mut choice = Choice { events, kept: vec![false; events.len()], left: max };
    let weights: Vec<Weight> = events.iter().map(|e| weight(e)).collect();
    let violation = |i: &usize| events[*i].event == Kind::Violation.name();
    for i in (0..events.len()).filter(violation).take(MAX_VIOLATIONS) {
        choice.keep_with_causes(i);
    }
    for w in [Weight::Story, Weight::View] {
        for i in (0..events.len()).rev().filter(|i| weights[*i] == w) {
            choice.keep(i);
        }
    }
    for i in (0..events.len()).rev().filter(|i| weights[*i] == Weight::View) {
        choice.keep_with_causes(i);
    }
    for i in (0..events.len()).rev() {
        choice.keep(i);
    }
    let kept = choice.kept;
    Kept {
        complete_after: kept.iter().rposition(|k| !k).map(|i| events[i].t),
        views_left_out: kept.iter().zip(&weights).filter(|x| *x == (&false, &Weight::View)).count(),
        places: (0..events.len()).filter(|i| kept[*i]).collect(),
    }
}

struct Choice<'a> {
    events: &'a [&'a Event],
    kept: Vec<bool>,
    left: usize,
}

impl Choice<'_> {
    /// Keeps an event if there is space. Returns true if it was not kept before.
    fn keep(&mut self, i: usize) -> bool {
        if self.kept[i] || self.left == 0 {
            return false;
        }
        self.left -= 1;
        self.kept[i] = true;
        true
    }

    /// Keeps an event and its causes, up to the first one that is kept already.
    fn keep_with_causes(&mut self, i: usize) {
        self.keep(i);
        let mut at = i;
        while self.events[at].cause > 0 && self.events[at].cause < self.events[at].seq {
            let cause = self.events[at].cause;
            let Ok(place) = self.events.binary_search_by_key(&cause, |e| e.seq) else { return };
            if !self.keep(place) {
                return;
            }
            at = place;
        }
    }
}

/// Interns the texts of events, so that the page stores each once and refers to it by number.
#[derive(Debug, Default)]
struct Texts<'a> {
    numbers: BTreeMap<&'a str, usize>,
    texts: Vec<String>,
    chars: usize,
}

impl<'a> Texts<'a> {
    /// Stores `text` if it is new, and returns its index in `texts`. The empty text has index 0.
    fn number(&mut self, text: &'a str) -> usize {
        if self.texts.is_empty() {
            self.texts.push(String::new());
            self.numbers.insert("", 0);
        }
        if let Some(n) = self.numbers.get(text) {
            return *n;
        }
        let room = MAX_TEXTS.saturating_sub(self.chars);
        if room == 0 && text != "…" {
            return self.number("…");
        }
        let shown = clip(text, MAX_TEXT);
        self.chars += shown.len();
        self.texts.push(shown);
        self.numbers.insert(text, self.texts.len() - 1);
        self.texts.len() - 1
    }
}

/// Cuts a text after `max` characters, and appends `…` if anything was cut.
fn clip(text: &str, max: usize) -> String {
    match text.char_indices().nth(max) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}
