//! The log for clients of `agent/monitor`. Each of them chooses its level, whatever the level of
//! the agent's own log is.

use std::sync::{Arc, Mutex};

use hyper::body::Bytes;
use net_tokio::http::{LogRequest, LogSource};
use quorate_host::sync::Lock as _;
use tokio::sync::{mpsc, watch};
use tracing::{Event, Subscriber};
use tracing_subscriber::{Layer, Registry, filter::Targets, layer::Context, reload};

use super::log_line::{line, targets};

/// Number of lines that are queued for a slow client. Further lines are dropped for that client.
const CAPACITY: usize = 512;

#[derive(Debug)]
struct Listener {
    request: LogRequest,
    filter: Targets,
    lines: mpsc::Sender<Bytes>,
    /// Number of lines that were dropped because the client's queue was full.
    missed: watch::Sender<u64>,
}

/// Passes log lines to clients. Clones share the list of clients.
#[derive(Clone, Debug)]
pub(super) struct Monitor {
    listeners: Arc<Mutex<Vec<Listener>>>,
    /// The log filter, set to the most verbose level that any client wants.
    filter: reload::Handle<Targets, Registry>,
}

impl Monitor {
    pub(super) fn new(filter: reload::Handle<Targets, Registry>) -> Self {
        Self { listeners: Arc::default(), filter }
    }

    /// Changes the list of clients, and the filter with it.
    fn change(&self, change: impl FnOnce(&mut Vec<Listener>)) {
        let level = {
            let mut listeners = self.listeners.locked();
            change(&mut listeners);
            listeners.iter().map(|l| l.request.level).max()
        };
        // This fails only after the subscriber was dropped.
        let _ = self.filter.reload(level.map_or_else(Targets::new, targets));
    }
}

impl LogSource for Monitor {
    fn follow(&self, request: LogRequest) -> mpsc::Receiver<Bytes> {
        let (lines, receiver) = mpsc::channel(CAPACITY);
        let filter = targets(request.level);
        let closed = lines.clone();
        let (missed, misses) = watch::channel(0);
        self.change(|all| all.push(Listener { request, filter, lines, missed }));
        let monitor = self.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = closed.closed() => {}
                () = report_gaps(&closed, misses) => {}
            }
            monitor.change(|all| all.retain(|l| !l.lines.is_closed()));
        });
        receiver
    }
}

/// Logs how many lines were dropped for a slow client, once its queue has room again. Returns when
/// the client disconnects.
async fn report_gaps(lines: &mpsc::Sender<Bytes>, mut missed: watch::Receiver<u64>) {
    let mut reported = 0;
    while missed.changed().await.is_ok() && lines.reserve_many(CAPACITY / 2).await.is_ok() {
        let all = *missed.borrow_and_update();
        let count = all - std::mem::replace(&mut reported, all);
        tracing::warn!(
            %count,
            "a monitor has missed log lines: count={count} (it reads too slowly)"
        );
    }
}

impl<S: Subscriber> Layer<S> for Monitor {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let meta = event.metadata();
        let listeners = self.listeners.locked();
        for l in listeners.iter().filter(|l| l.filter.would_enable(meta.target(), meta.level())) {
            if l.lines.try_send(line(event, l.request.json).into()).is_err() {
                l.missed.send_modify(|count| *count += 1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[tokio::test]
    async fn a_slow_client_misses_the_lines_after_512_and_delays_nobody() {
        let (_filter, handle) = reload::Layer::new(Targets::new());
        let monitor = Monitor::new(handle);
        let [mut slow, mut quick] =
            [(); 2].map(|()| monitor.follow(LogRequest { level: Level::INFO, json: false }));
        let _log = tracing::subscriber::set_default(Registry::default().with(monitor));
        let is_next = |client: &mut mpsc::Receiver<Bytes>, n: u32| {
            client.try_recv().is_ok_and(|line| line.ends_with(format!(" line {n}\n").as_bytes()))
        };
        for n in 1..=513 {
            tracing::info!("line {n}");
            assert!(is_next(&mut quick, n), "{n}");
        }
        assert!((1..=512).all(|n| is_next(&mut slow, n)));
        tracing::info!("line 514");
        assert!(is_next(&mut slow, 514));
        let told = String::from_utf8(slow.recv().await.unwrap().into()).unwrap();
        assert!(told.contains("a monitor has missed log lines: count=1 "), "{told}");
    }
}
