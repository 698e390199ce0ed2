//! The events of a run and their causes: JSON lines for tools, text for people, and a hash.
//!
//! Guarantee: number and hash of the events are the same whether the trace is kept or not.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

macro_rules! kinds {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)+) => {
        /// Kinds of events.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Kind { $($(#[$doc])* $variant,)+ }

        impl Kind {
            /// The name of this kind of event in the trace.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }
        }
    };
}

kinds! {
    /// A line of the scenario takes effect.
    Step = "step",
    /// A process starts.
    Start = "start",
    /// A process cannot start.
    StartRefused = "start-refused",
    /// A process ends.
    Stop = "stop",
    /// A process or host runs again.
    Resume = "resume",
    /// A node sends a datagram.
    Send = "send",
    /// A datagram is lost; the detail gives the reason.
    Drop = "drop",
    /// A node receives a datagram.
    Receive = "receive",
    /// The node opens a stream.
    Open = "open",
    /// A stream is accepted.
    Accept = "accept",
    /// A stream is connected.
    Connect = "connect",
    /// The node writes to a stream.
    Write = "write",
    /// Bytes of a stream arrive.
    Data = "data",
    /// The other side of a stream has finished.
    Finish = "finish",
    /// A stream failed; the detail gives the reason.
    Broken = "broken",
    /// A write to disk begins.
    Persist = "persist",
    /// A write to disk is acknowledged.
    Persisted = "persisted",
    /// The node's own record has a new version.
    Version = "version",
    /// A member is new or back.
    Alive = "alive",
    /// A member published a change.
    Updated = "updated",
    /// A member is suspected.
    Suspected = "suspected",
    /// A suspected member refuted the suspicion.
    SuspicionRefuted = "suspicion-refuted",
    /// A member failed.
    Failed = "failed",
    /// A member left.
    Left = "left",
    /// A member was reaped.
    Reaped = "reaped",
    /// The node refuted a suspicion of itself.
    Refuted = "refuted",
    /// A join finished.
    JoinFinished = "join-finished",
    /// A leave finished.
    LeaveFinished = "leave-finished",
    /// A keyring operation finished.
    KeyringFinished = "keyring-finished",
    /// Two members have the same name.
    NameConflict = "name-conflict",
    /// A member became reachable only by indirect probes or TCP, or is directly reachable again.
    Degraded = "degraded",
    /// The node noticed that it was paused.
    Paused = "paused",
    /// A server stored a step of the bootstrap agreement, or a client learned of a quorum.
    Bootstrap = "bootstrap",
    /// Another server has a conflicting bootstrap configuration.
    BootstrapConflict = "bootstrap-conflict",
    /// An application sends an event.
    UserEvent = "user-event",
    /// A node delivers an event to its application.
    Told = "told",
    /// Membership events were dropped.
    Lost = "lost",
    /// An expectation is met.
    Met = "met",
    /// An invariant or expectation is broken.
    Violation = "violation",
}

/// One line of a trace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Virtual time, nanoseconds.
    pub t: u64,
    /// Number of the event, from 1.
    pub seq: u64,
    /// The `seq` of the event that caused this event; 0 if there is none.
    pub cause: u64,
    /// The number of the node, or 0 for an event of the simulator itself, such as a scenario step.
    pub node: u32,
    /// The kind of event, as [`Kind::name`] spells it.
    pub event: String,
    /// The peer of a packet or stream, or the member that the event is about.
    pub to: Option<u32>,
    /// Messages in the packet.
    pub message: String,
    /// Bytes on the wire or disk.
    pub bytes: u32,
    /// Further details.
    pub detail: String,
}

/// The numeric fields of a trace event. Only these go into the hash of the trace.
#[derive(Clone, Copy, Debug)]
pub struct Fact {
    /// Virtual time, nanoseconds.
    pub t: u64,
    /// The sequence number of the event that caused this event; 0 if there is none.
    pub cause: u64,
    /// The number of the node, or 0 for an event of the simulator itself, such as a scenario step.
    pub node: u32,
    /// What happened.
    pub kind: Kind,
    /// The peer of a packet or stream, or the member that the event is about.
    pub to: Option<u32>,
    /// Bytes on the wire or disk.
    pub bytes: u32,
    /// A number that tells two similar events apart, such as a version or a checksum.
    pub mark: u64,
}

/// Where the events of a trace go.
pub enum Sink {
    /// Events are only counted and hashed.
    Hash,
    /// Events are kept in memory.
    Memory(Vec<Event>),
    /// Events are written as JSON lines. The first error ends the writing and is kept.
    Lines(Box<dyn std::io::Write + Send>, Option<std::io::Error>),
}

impl std::fmt::Debug for Sink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Hash => "Hash",
            Self::Memory(_) => "Memory",
            Self::Lines(..) => "Lines",
        })
    }
}

/// The trace of a run.
#[derive(Debug)]
pub struct Trace {
    sink: Sink,
    seq: u64,
    hash: u64,
}

impl Trace {
    /// An empty trace.
    pub fn new(sink: Sink) -> Self {
        Self { sink, seq: 0, hash: 0 }
    }

    /// Adds an event. `text` returns message and detail, and is called only if the trace is kept.
    pub fn add(&mut self, f: Fact, text: impl FnOnce() -> (String, String)) -> u64 {
        self.seq += 1;
        let words = [
            f.t,
            f.cause,
            u64::from(f.node) << 32 | u64::from(f.to.unwrap_or(0)),
            (f.kind as u64) << 32 | u64::from(f.bytes),
            f.mark,
        ];
        let mut bytes = [0; 40];
        for (place, word) in bytes.as_chunks_mut().0.iter_mut().zip(words) {
            *place = word.to_le_bytes();
        }
        self.hash = xxh3_64_with_seed(&bytes, self.hash);
        if !matches!(self.sink, Sink::Hash) {
            let (message, detail) = text();
            self.keep(f, message, detail);
        }
        self.seq
    }

    fn keep(&mut self, f: Fact, message: String, detail: String) {
        let event = Event {
            t: f.t,
            seq: self.seq,
            cause: f.cause,
            node: f.node,
            event: f.kind.name().to_owned(),
            to: f.to,
            message,
            bytes: f.bytes,
            detail,
        };
        match &mut self.sink {
            Sink::Hash => {}
            Sink::Memory(events) => events.push(event),
            Sink::Lines(out, error) => {
                if error.is_none() {
                    let line = serde_json::to_writer(&mut *out, &event).map_err(Into::into);
                    *error = line.and_then(|()| out.write_all(b"\n")).err();
                }
            }
        }
    }

    /// Is the trace kept or written?
    pub fn is_kept(&self) -> bool {
        !matches!(self.sink, Sink::Hash)
    }

    /// Number of events so far.
    pub fn count(&self) -> u64 {
        self.seq
    }

    /// The hash of all events so far.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Flushes the writer and returns the events, if they were kept in memory.
    ///
    /// # Errors
    ///
    /// Returns the first error that occurred while writing or flushing the trace.
    pub fn finish(self) -> std::io::Result<Vec<Event>> {
        match self.sink {
            Sink::Hash => Ok(Vec::new()),
            Sink::Memory(events) => Ok(events),
            Sink::Lines(mut out, error) => match error {
                Some(e) => Err(e),
                None => out.flush().map(|()| Vec::new()),
            },
        }
    }
}

/// An event as one line of text.
pub fn render(e: &Event) -> String {
    let mut s = format!("{:>4}.{:06}s ", e.t / 1_000_000_000, e.t / 1_000 % 1_000_000);
    let node = if e.node == 0 { String::from("world") } else { format!("n{}", e.node) };
    // Writing to a string does not fail.
    let _ = write!(s, "{:>8} <-{:<8} {:<6} {:<17}", e.seq, e.cause, node, e.event);
    if let Some(to) = e.to {
        let _ = write!(s, " n{to}");
    }
    if !e.message.is_empty() {
        let _ = write!(s, " [{}]", e.message);
    }
    if e.bytes > 0 {
        let _ = write!(s, " {} bytes", e.bytes);
    }
    if !e.detail.is_empty() {
        let _ = write!(s, " {}", e.detail);
    }
    s
}

/// The first events in which two traces differ.
pub fn first_difference<'a>(
    a: &'a [Event],
    b: &'a [Event],
) -> Option<(Option<&'a Event>, Option<&'a Event>)> {
    let n = a.iter().zip(b).take_while(|(x, y)| x == y).count();
    if n == a.len() && n == b.len() { None } else { Some((a.get(n), b.get(n))) }
}

/// The events that led to event `seq`, oldest first, then that event.
pub fn slice(events: &[Event], seq: u64) -> Vec<&Event> {
    let mut out = Vec::new();
    let mut at = seq;
    while at > 0 {
        let Ok(i) = events.binary_search_by_key(&at, |e| e.seq) else { break };
        out.push(&events[i]);
        // Follow only causes that are older than their effect, so that the loop always ends.
        at = if events[i].cause < at { events[i].cause } else { 0 };
    }
    out.reverse();
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fact(t: u64, cause: u64, node: u32) -> Fact {
        Fact { t, cause, node, kind: Kind::Send, to: Some(2), bytes: 40, mark: 9 }
    }

    #[test]
    fn the_hash_does_not_depend_on_the_sink() {
        let mut traces = [Trace::new(Sink::Hash), Trace::new(Sink::Memory(vec![]))];
        for t in &mut traces {
            assert_eq!(t.add(fact(1, 0, 1), || ("ping".into(), String::new())), 1);
            assert_eq!(t.add(fact(2, 1, 1), || ("ping".into(), String::new())), 2);
        }
        let [a, b] = traces;
        assert_eq!(a.hash(), b.hash());
        let mut c = Trace::new(Sink::Hash);
        c.add(fact(1, 0, 1), Default::default);
        c.add(fact(2, 0, 1), Default::default);
        assert_ne!(a.hash(), c.hash(), "another cause is another history");
        assert_eq!(b.finish().unwrap().len(), 2);
    }

    #[test]
    fn causes_are_followed_and_lines_read_back() {
        let mut t = Trace::new(Sink::Memory(vec![]));
        for (time, cause) in [(1, 0), (2, 0), (3, 1), (4, 3)] {
            t.add(fact(time, cause, 1), || ("ping,claims".into(), "lost".into()));
        }
        let events = t.finish().unwrap();
        let seqs: Vec<_> = slice(&events, 4).iter().map(|e| e.seq).collect();
        assert_eq!(seqs, [1, 3, 4]);
        let line = serde_json::to_string(&events[3]).unwrap();
        assert_eq!(serde_json::from_str::<Event>(&line).unwrap(), events[3]);
        let text = render(&events[3]);
        assert!(text.contains("n1") && text.contains("[ping,claims] 40 bytes lost"), "{text}");
        assert!(first_difference(&events, &events).is_none());
        let (a, b) = first_difference(&events, &events[..2]).unwrap();
        assert_eq!((a.map(|e| e.seq), b), (Some(3), None));
    }
}
