//! What the network sees of the TLS handshakes between two proxies.

use std::{cell::RefCell, io, net::SocketAddr, rc::Rc};

use quorate_host::net::{TcpListener, TcpStream};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional},
    sync::oneshot,
    task::JoinSet,
};

use super::{Checked, World};

/// The code points of TLS 1.3 for a cipher suite, a key exchange group and two extensions.
pub(super) const AES_128_GCM: u16 = 0x1301;
pub(super) const SECP384R1: u16 = 24;
const PRE_SHARED_KEY: u16 = 41;
const KEY_SHARE: u16 = 51;
/// The offset of the session ID's length byte in a TLS record with a `ServerHello`.
const SESSION_ID_AT: usize = 43;

/// The parameters that a TLS server has chosen in its `ServerHello`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Choice {
    pub(super) cipher: u16,
    pub(super) group: u16,
    pub(super) resumes: bool,
}

pub(super) type Choices = Rc<RefCell<Vec<Choice>>>;

fn parse(hello: &[u8]) -> Option<Choice> {
    let number = |at: usize| hello.get(at..)?.first_chunk().copied().map(u16::from_be_bytes);
    let mut at = SESSION_ID_AT + 1 + usize::from(*hello.get(SESSION_ID_AT)?);
    let mut choice = Choice { cipher: number(at)?, group: 0, resumes: false };
    // Skip the cipher suite, the compression method, and the length of the extensions.
    at += 2 + 1 + 2;
    while let Some(extension) = number(at) {
        match extension {
            PRE_SHARED_KEY => choice.resumes = true,
            KEY_SHARE => choice.group = number(at + 4)?,
            _ => {}
        }
        at += 4 + usize::from(number(at + 2)?);
    }
    Some(choice)
}

async fn pass_record(from: &mut TcpStream, to: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut record = vec![0; 5];
    from.read_exact(&mut record).await?;
    record.resize(5 + usize::from(u16::from_be_bytes([record[3], record[4]])), 0);
    from.read_exact(&mut record[5..]).await?;
    to.write_all(&record).await.map(|()| record)
}

/// Forwards port `from` of the first host to port `to`, and records each `ServerHello` that passes.
/// Dropping the returned sender stops the relay.
pub(super) fn relay(w: &World, from: u16, to: u16) -> Checked<(Choices, oneshot::Sender<()>)> {
    let stack = w.machines[0].stack.clone();
    let to = SocketAddr::new(w.leases[0], to);
    let listener = stack.listen(SocketAddr::from(([0; 4], from))).map_err(|e| e.to_string())?;
    let listener = TcpListener::Simulated(listener);
    let choices = Choices::default();
    let seen = Rc::clone(&choices);
    let (stop, stopped) = oneshot::channel();
    let accept = async move {
        let mut connections = JoinSet::new();
        while let Ok((mut client, _)) = listener.accept().await {
            let seen = Rc::clone(&seen);
            let connecting = stack.connect(to);
            connections.spawn_local(async move {
                let mut server = TcpStream::Simulated(connecting.await?);
                pass_record(&mut client, &mut server).await?;
                let hello = pass_record(&mut server, &mut client).await?;
                seen.borrow_mut().extend(parse(&hello));
                copy_bidirectional(&mut client, &mut server).await
            });
        }
    };
    w.spawn(async move {
        tokio::select! { biased; _ = stopped => {} () = accept => {} }
    });
    Ok((choices, stop))
}
