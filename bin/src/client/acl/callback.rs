//! The loopback port to which an OIDC provider sends the browser after a login (RFC 8252).

use std::{io, net::SocketAddr, time::Duration};

use percent_encoding::percent_decode_str;
use quorate_host::net::{TcpListener, TcpStream};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    task::JoinSet,
    time::timeout,
};

use crate::client::{
    error::{CommandResult, refuse},
    http::reason,
};

const PATH: &str = "/oidc/callback";
/// Browsers open connections that they may never use, so this many are served at a time.
const CONNECTIONS: usize = 32;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// How much of a request is read. It has the cookies of all other programs on `localhost`.
const HEAD_BYTES: u64 = 256 << 10;

pub(super) struct Callback {
    listener: TcpListener,
    /// The redirect URI that leads here.
    pub(super) url: String,
}

impl Callback {
    /// Listens at `HOST:PORT`. Port 0 stands for any free port.
    pub(super) fn listen(address: &str) -> CommandResult<Self> {
        let numeric = address.replace("localhost:", "127.0.0.1:").parse::<SocketAddr>();
        let Some(socket) = numeric.ok().filter(|socket| socket.ip().is_loopback()) else {
            return refuse(
                "-oidc-callback-listen-addr needs a loopback address, such as localhost:8550; for \
                 a browser on another host, use -device",
            );
        };
        let listener = TcpListener::bind(socket).map_err(|e| {
            let why = reason(&e);
            format!("cannot listen at {socket}: {why}; set -oidc-callback-listen-addr, or -device")
        })?;
        let (host, _) = address.rsplit_once(':').unwrap_or_default();
        let url = format!("http://{host}:{}{PATH}", listener.local_addr()?.port());
        Ok(Self { listener, url })
    }

    /// Waits for the redirect with this state, and returns its path and query. Other requests have
    /// no effect, because any web page or local user can send one.
    pub(super) async fn wait(self, state: &str) -> io::Result<String> {
        let mut open = JoinSet::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if open.len() < CONNECTIONS => {
                    let (stream, _) = accepted?;
                    open.spawn(timeout(CONNECTION_TIMEOUT, serve(stream, state.to_owned())));
                }
                Some(served) = open.join_next() => {
                    if let Ok(Ok(Some(target))) = served {
                        return Ok(target);
                    }
                }
            }
        }
    }
}

/// Answers one request. Returns its path and query if it is the awaited redirect.
async fn serve(mut stream: TcpStream, state: String) -> Option<String> {
    let mut lines = BufReader::new((&mut stream).take(HEAD_BYTES)).lines();
    let first = lines.next_line().await.ok()??;
    // Read the headers, because closing a connection with unread data would discard the answer.
    while lines.next_line().await.is_ok_and(|line| line.is_some_and(|line| !line.is_empty())) {}
    drop(lines);
    let target = first.strip_prefix("GET ")?.split(' ').next()?;
    let is_awaited = target.split('?').next() == Some(PATH) && parameter(target, "state") == state;
    let (status, text) = match is_awaited {
        true => ("200 OK", "You can close this tab. 'quorate login' shows the result.\n"),
        false => ("404 Not Found", "'quorate login' is waiting for another login.\n"),
    };
    let answer = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {}\r\n\
         Cache-Control: no-store\r\nConnection: close\r\n\r\n{text}",
        text.len()
    );
    // The login can finish even if the browser has gone.
    let _ = stream.write_all(answer.as_bytes()).await;
    is_awaited.then(|| target.to_owned())
}

/// The decoded value of a query parameter, or an empty text if the URL lacks it.
pub(super) fn parameter(url: &str, name: &str) -> String {
    let (_, query) = url.split_once('?').unwrap_or_default();
    let value = query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    let value = value.unwrap_or_default().replace('+', " ");
    percent_decode_str(&value).decode_utf8_lossy().into_owned()
}
