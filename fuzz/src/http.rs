//! A connection to an HTTP server, without a network.

use std::{cell::RefCell, time::Duration};

use net_tokio::http::HttpStreams;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, duplex},
    runtime::{Builder, Runtime},
    time::timeout,
};

thread_local! {
    /// A runtime with paused time, whose clock advances only while all tasks wait.
    static RUNTIME: RefCell<Runtime> = RefCell::new(
        Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime"),
    );
}

/// Runs a future in virtual time.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    RUNTIME.with_borrow_mut(|r| r.block_on(future))
}

/// Sends `data` to the server over an in-memory connection, and returns all bytes of the responses.
pub fn ask(server: &HttpStreams, data: &[u8]) -> Vec<u8> {
    block_on(connection(server, data))
}

async fn connection(server: &HttpStreams, data: &[u8]) -> Vec<u8> {
    let (mut client, stream) = duplex(1 << 16);
    let serve = server.serve(stream);
    let ask = async {
        // Ignore errors, because the server may close the connection before reading everything.
        let _ = client.write_all(data).await;
        let _ = client.shutdown().await;
        let mut answer = Vec::new();
        let _ = client.read_to_end(&mut answer).await;
        answer
    };
    // Allow enough virtual time for 64 pipelined blocking queries with the longest wait.
    let limit = Duration::from_secs(700 * 64);
    let both = async { tokio::join!(serve, ask).1 };
    timeout(limit, both).await.expect("a connection that does not end")
}
