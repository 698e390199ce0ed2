//! Tests on real sockets of how proxied connections end when one side does not read.

use tokio::{net::TcpSocket, time::sleep};

use super::*;

/// A program and a service, connected through two proxies. The program's buffer is small, so a long
/// answer waits in the proxies.
async fn connected() -> (TcpStream, TcpStream) {
    let bind = || TcpListener::bind("127.0.0.1:0");
    let service = bind().await.unwrap();
    let near = bind().await.unwrap();
    let ca = Ca::new();
    let db = proxy(ca.setup("db", &[service.local_addr().unwrap().port()]));
    let web = proxy(ca.setup("web", &[]));
    let to_db = targets(&web, reach("db", &[listen(&db).await]));
    let program = TcpSocket::new_v4().unwrap();
    program.set_recv_buffer_size(4096).unwrap();
    let program = program.connect(near.local_addr().unwrap()).await.unwrap();
    let accepted = Stream::Tcp(near.accept().await.unwrap().0);
    web.let_out::<System>(accepted, ("web", to_db), SOON).await.unwrap();
    (program, service.accept().await.unwrap().0)
}

/// Sends bytes, and resets the connection as soon as they are acknowledged.
async fn send_and_reset(stream: TcpStream, bytes: &[u8]) {
    let mut stream = Stream::Tcp(stream);
    stream.write_all(bytes).await.unwrap();
    while stream.delivery() != Delivery::Complete {
        sleep(Duration::from_millis(1)).await;
    }
    stream.reset();
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "only Linux tells what was acknowledged")]
async fn all_that_was_sent_arrives_before_the_reset() {
    for (length, is_from_service) in [(9, true), (200_000, true), (9, false), (200_000, false)] {
        let (program, service) = connected().await;
        let (from, mut to) = if is_from_service { (service, program) } else { (program, service) };
        let sent = bytes(1, length);
        let mut got = Vec::new();
        let read = async {
            sleep(Duration::from_millis(200)).await;
            timeout(SOON, to.read_to_end(&mut got)).await.unwrap()
        };
        let ((), end) = tokio::join!(send_and_reset(from, &sent), read);
        assert_eq!(end.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        assert!(got == sent, "{} of {length} bytes have arrived", got.len());
    }
}

#[tokio::test]
async fn an_answer_to_an_unread_upload_arrives() {
    for has_end in [true, false] {
        let (mut program, mut service) = connected().await;
        let (mut reader, mut writer) = program.split();
        let upload = async { while writer.write_all(&[0; 50_000]).await.is_ok() {} };
        let refuse = async {
            service.read_exact(&mut [0; 9]).await.unwrap();
            // Wait until the upload has filled all buffers.
            sleep(Duration::from_millis(200)).await;
            service.write_all(b"413").await.unwrap();
            if has_end {
                service.shutdown().await.unwrap();
            }
            drop(service);
        };
        let mut answer = [0; 3];
        let all = async { tokio::join!(upload, refuse, reader.read_exact(&mut answer)) };
        timeout(SOON, all).await.unwrap().2.unwrap();
        assert_eq!(&answer, b"413");
    }
}

/// The kernel reports the service's TCP reset only to the proxy's pending write, so the proxy's
/// next read sees a normal EOF. The client must still get a reset.
#[tokio::test]
async fn a_reset_during_an_upload_is_not_a_regular_end() {
    let (mut program, service) = connected().await;
    let pause = Duration::from_millis(200);
    while let Ok(written) = timeout(pause, program.write(&[0; 50_000])).await {
        written.unwrap();
    }
    drop(service);
    assert_reset(program).await;
}

#[tokio::test(start_paused = true)]
async fn a_program_that_never_reads_does_not_keep_a_broken_connection() {
    let ([mut near, mut far], [mut program, mut service]) = sides_of([100; 3]).await;
    let counts = pipe::Bytes::default();
    service.write_all(&[0; 100]).await.unwrap();
    let stalled = async { tokio::join!(far.run(&counts), service.write_all(&[0; 500])) };
    assert!(timeout(SOON, stalled).await.is_err());
    drop(far);
    program.write_all(b"more").await.unwrap();
    assert!(timeout(SOON, near.run(&counts)).await.unwrap().is_err());
}
