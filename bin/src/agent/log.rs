//! The agent's log: one line per event, on standard output and optionally in a file and in syslog.
//!
//! Messages of libraries appear from level `warn` on, or all of them if the level is `trace`.

use std::{
    io::{self, Write},
    sync::{Arc, Mutex},
};

use net_tokio::http::LogSource;
use quorate_host::{clock, sync::Lock as _};
use tracing::{Event, Level, Subscriber, warn};
use tracing_subscriber::{
    Layer, Registry,
    filter::Targets,
    layer::{Context, SubscriberExt},
    reload,
    util::SubscriberInitExt,
};

use super::{
    log_file::LogFile,
    log_line::{line, targets},
    log_queue::Queue,
    monitor::Monitor,
    syslog::{DEV_LOG, Syslog},
};
use crate::config::plan::log::LogPlan;

/// Where the log goes. Clones share the destinations.
#[derive(Clone, Debug)]
pub(crate) struct Sink {
    file: Option<Arc<Mutex<LogFile>>>,
    /// The queue of lines to write. `None` if the caller has its own subscriber ([`inherit`]).
    queue: Option<Queue>,
    /// Changes the log level at run time.
    filter: reload::Handle<Targets, Registry>,
    monitor: Monitor,
}

impl Sink {
    /// Reopens the log file, for example after log rotation. Returns `false` if none is set.
    ///
    /// # Errors
    /// Fails if the file cannot be opened. The old file then stays in use.
    pub(super) fn reopen(&self) -> io::Result<bool> {
        let Some(file) = &self.file else { return Ok(false) };
        file.locked().reopen().map(|()| true)
    }

    /// Changes the log level of the running agent.
    pub(super) fn set_level(&self, level: Level) {
        // This fails only after the subscriber was dropped.
        let _ = self.filter.reload(targets(level));
    }

    /// The source of the log lines that `GET /v1/agent/monitor` streams to its clients.
    pub(super) fn monitor(&self) -> Arc<dyn LogSource> {
        Arc::new(self.monitor.clone())
    }

    /// Waits until all lines are written, for at most a second.
    pub(super) fn flush(&self) {
        self.queue.iter().for_each(Queue::flush);
    }
}

/// Writes to the file and to standard output. Errors are ignored: a closed pipe or a full disk must
/// not stop the agent.
fn write(text: &[u8], file: Option<&Mutex<LogFile>>) {
    if let Some(file) = file {
        file.locked().write(text, clock::now());
    }
    let mut out = io::stdout().lock();
    let _ = out.write_all(text).and_then(|()| out.flush());
}

/// A `tracing` layer that formats each event as a line, and queues it for the writer thread.
struct Lines {
    queue: Queue,
    json: bool,
}

impl<S: Subscriber> Layer<S> for Lines {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        self.queue.push(line(event, self.json).as_bytes());
    }
}

/// Starts logging for the rest of the process.
pub(crate) fn init(plan: &LogPlan) -> io::Result<Sink> {
    let (filter, handle) = reload::Layer::new(targets(plan.level));
    let file = plan.file.as_deref().map(|path| LogFile::open(path, plan.rotation)).transpose()?;
    let file = file.map(|file| Arc::new(Mutex::new(file)));
    let own_file = file.clone();
    let queue = Queue::new(move |text| write(text, own_file.as_deref()))?;
    let (monitor_filter, monitor_handle) = reload::Layer::new(Targets::new());
    let monitor = Monitor::new(monitor_handle);
    let lines = Lines { queue: queue.clone(), json: plan.json };
    let sink = Sink { file, queue: Some(queue), filter: handle, monitor: monitor.clone() };
    let syslog = plan.syslog.map(|facility| Syslog::new(DEV_LOG, facility));
    let is_missing = syslog.as_ref().is_some_and(|syslog| !syslog.is_connected());
    // Put the layers into a `Vec`, so that their filters are independent. If they were chained with
    // `and_then`, the monitor's filter, which is off without clients, would silence the normal log.
    let layers = vec![
        lines.and_then(syslog).with_filter(filter).boxed(),
        monitor.with_filter(monitor_filter).boxed(),
    ];
    // Fails if the process has a subscriber already (in tests), which then stays.
    let _ = tracing_subscriber::registry().with(layers).try_init();
    if is_missing {
        warn!(
            path = %DEV_LOG,
            "syslog is not available: no daemon listens at {DEV_LOG} (trying again with each line)"
        );
    }
    Ok(sink)
}

/// Sets up no logging, so that events go to the caller's own `tracing` subscriber. Never fails.
pub(crate) fn inherit(_: &LogPlan) -> io::Result<Sink> {
    let unused = || reload::Layer::new(Targets::new()).1;
    Ok(Sink { file: None, queue: None, filter: unused(), monitor: Monitor::new(unused()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn library_events_below_warn_appear_only_at_level_trace() {
        let info = targets(Level::INFO);
        assert!(info.would_enable("net_tokio::pool::driver", &Level::INFO));
        assert!(!info.would_enable("net_tokio::pool::driver", &Level::DEBUG));
        assert!(!info.would_enable("hickory_server::server", &Level::INFO));
        assert!(info.would_enable("hickory_server::server", &Level::WARN));
        assert!(!targets(Level::ERROR).would_enable("hyper", &Level::WARN));
        assert!(targets(Level::TRACE).would_enable("hyper", &Level::TRACE));
    }
}
