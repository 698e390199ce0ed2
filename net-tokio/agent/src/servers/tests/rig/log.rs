//! Collects the log of one thread.

use std::{
    fmt::Debug,
    sync::{Arc, LazyLock, Mutex},
};

use quorate_host::sync::Lock as _;
use tracing::{
    Dispatch, Event, Metadata, Subscriber,
    field::Field,
    level_filters::LevelFilter,
    span::{Attributes, Id, Record},
    subscriber::{DefaultGuard, Interest},
};

/// While there is only one subscriber, `tracing` lets the first thread that reaches a line decide
/// for all whether it is logged. That may be the thread of another test.
static SECOND: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(Log::new(LevelFilter::OFF)));

#[derive(Clone)]
pub(crate) struct Log {
    level: LevelFilter,
    lines: Arc<Mutex<Vec<String>>>,
}

impl Log {
    fn new(level: LevelFilter) -> Self {
        Self { level, lines: Arc::default() }
    }

    pub(super) fn install() -> (Self, DefaultGuard) {
        LazyLock::force(&SECOND);
        let log = Self::new(LevelFilter::INFO);
        (log.clone(), tracing::subscriber::set_default(log))
    }

    /// The lines that contain a text.
    pub(crate) fn with(&self, text: &str) -> Vec<String> {
        self.lines.locked().iter().filter(|line| line.contains(text)).cloned().collect()
    }
}

impl Subscriber for Log {
    fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::sometimes()
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.level)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= self.level
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if field.name() == "message" {
                self.lines.locked().push(format!("{value:?}"));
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
