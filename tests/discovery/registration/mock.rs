//! A small HTTP server on a Unix socket that plays Docker or Nomad.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Write},
    os::unix::net::{UnixListener, UnixStream},
    path::Path,
    sync::{Arc, Mutex, MutexGuard},
    thread,
};

use serde_json::Value;

/// The mock's prepared answers, and the requests and connections that it has received.
#[derive(Default)]
pub(super) struct State {
    /// The HTTP status and body to send for each path (without its query string). All other paths
    /// get status 404. With status 0, the mock keeps the connection open and never responds.
    pub(super) answers: BTreeMap<String, (u16, String)>,
    /// If set, requests without this `X-Nomad-Token` get a 403.
    pub(super) token: Option<String>,
    /// The paths of all requests so far, with their queries.
    pub(super) asked: Vec<String>,
    /// Extra header lines for every response, each ending in CRLF.
    pub(super) headers: &'static str,
    is_down: bool,
    /// The connections that are subscribed to events.
    listeners: Vec<UnixStream>,
    hanging: Vec<UnixStream>,
}

/// A handle to the mock HTTP server, whose thread runs until the test ends.
pub(super) struct Mock(Arc<Mutex<State>>);

impl Mock {
    pub(super) fn start(socket: &Path) -> Self {
        let listener = UnixListener::bind(socket).unwrap();
        let state = Arc::new(Mutex::new(State::default()));
        let shared = Arc::clone(&state);
        thread::spawn(move || listener.incoming().flatten().for_each(|s| answer(s, &shared)));
        Self(state)
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    pub(super) fn set(&self, path: &str, body: &Value) {
        self.state().answers.insert(path.to_owned(), (200, body.to_string()));
    }

    /// Simulates an outage: while the mock is down, it closes all connections.
    pub(super) fn set_down(&self, is_down: bool) {
        let mut state = self.state();
        state.is_down = is_down;
        state.listeners.clear();
    }

    /// Sends an event in two parts, as a network may deliver it.
    pub(super) fn send(&self, event: &Value) {
        let line = format!("{event}\n");
        let (first, second) = line.split_at(line.len() / 2);
        for listener in &mut self.state().listeners {
            for part in [first, second] {
                let _ = write!(listener, "{:x}\r\n{part}\r\n", part.len());
            }
        }
    }
}

fn answer(mut stream: UnixStream, state: &Mutex<State>) {
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let mut state = state.lock().unwrap();
    let Some(whole) = head.first().and_then(|line| line.split(' ').nth(1)) else { return };
    if state.is_down {
        return;
    }
    state.asked.push(whole.to_owned());
    let path = whole.split('?').next().unwrap();
    if path == "/events" {
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n");
        return state.listeners.push(stream);
    }
    let (status, body) = match &state.token {
        Some(token) if !head.contains(&format!("X-Nomad-Token: {token}")) => {
            (403, "Permission denied".to_owned())
        }
        _ => state.answers.get(path).cloned().unwrap_or((404, "not found".to_owned())),
    };
    if status == 0 {
        return state.hanging.push(stream);
    }
    let length = body.len();
    let more = state.headers;
    let _ = write!(stream, "HTTP/1.1 {status} X\r\n{more}Content-Length: {length}\r\n\r\n{body}");
}
