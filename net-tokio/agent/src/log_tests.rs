//! Lets a test read what its thread logs.

use std::{
    fmt,
    sync::{Arc, LazyLock, Mutex},
};

use tracing::{
    Dispatch, Event, Metadata, Subscriber,
    field::Field,
    level_filters::LevelFilter,
    span::{Attributes, Id, Record},
    subscriber::{DefaultGuard, set_default},
};

type Lines = Arc<Mutex<Vec<String>>>;

/// Takes the messages of this thread, until it is dropped.
pub(crate) struct Logged {
    lines: Lines,
    _guard: DefaultGuard,
}

impl Logged {
    pub(crate) fn start() -> Self {
        // With a single subscriber, a thread without one can turn a message off for all threads.
        static SECOND: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(Sink(None)));
        LazyLock::force(&SECOND);
        let lines = Lines::default();
        Self { _guard: set_default(Sink(Some(Arc::clone(&lines)))), lines }
    }

    /// Number of messages with a text.
    pub(crate) fn count(&self, text: &str) -> usize {
        self.lines.lock().unwrap().iter().filter(|line| line.contains(text)).count()
    }
}

struct Sink(Option<Lines>);

impl Subscriber for Sink {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        self.0.is_some()
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(if self.0.is_some() { LevelFilter::INFO } else { LevelFilter::OFF })
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            if let (Some(lines), "message") = (&self.0, field.name()) {
                lines.lock().unwrap().push(format!("{value:?}"));
            }
        });
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
