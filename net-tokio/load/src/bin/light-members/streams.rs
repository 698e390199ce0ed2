//! The TCP streams of the simulated members. Joins and anti-entropy are decrypted here, because the
//! one real gossip node that answers them for all members has no gossip key.

use std::{io, net::SocketAddr, rc::Rc};

use quorate_core::{
    StreamEvent, StreamId,
    wire::{self, CHECKSUM_BYTES, FrameReader, Hello, Message, Purpose, StreamCipher},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::spawn_local,
};

use crate::{Result, Shared, host};

/// An encrypted stream.
struct Connection {
    socket: TcpStream,
    reader: FrameReader,
    cipher: StreamCipher,
}

async fn fill(socket: &mut TcpStream, reader: &mut FrameReader) -> Result {
    let mut buffer = [0; 8192];
    match socket.read(&mut buffer).await? {
        0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
        len => reader.push(&buffer[..len]),
    }
    Ok(())
}

impl Connection {
    async fn new(cluster: &Shared, mut socket: TcpStream, is_opener: bool) -> Result<Self> {
        let key = cluster.borrow().key.clone();
        let label = cluster.borrow().label.clone();
        let mut reader = FrameReader::default();
        let ours = [0; wire::SALT_BYTES];
        socket.set_nodelay(true)?;
        socket.write_all(&wire::encrypted_stream_head(&label, key.id(), &ours)).await?;
        while reader.label()?.is_none() {
            fill(&mut socket, &mut reader).await?;
        }
        let (_, theirs) = reader.key().ok_or("the agent does not encrypt")?;
        let (cipher, incoming) = if is_opener {
            StreamCipher::pair(&key, &ours, &theirs)
        } else {
            let (incoming, outgoing) = StreamCipher::pair(&key, &theirs, &ours);
            (outgoing, incoming)
        };
        reader.decrypt_with(incoming);
        Ok(Self { socket, reader, cipher })
    }

    async fn next(&mut self) -> Result<Message> {
        loop {
            match self.reader.next_message()? {
                Some(message) => return Ok(message),
                None => fill(&mut self.socket, &mut self.reader).await?,
            }
        }
    }

    /// Sends messages, and reads until the agent ends the stream.
    async fn say_last(mut self, messages: &[Message]) -> Result {
        let mut bytes = Vec::new();
        messages.iter().for_each(|m| wire::append_encrypted_frame(m, &mut self.cipher, &mut bytes));
        self.socket.write_all(&bytes).await?;
        while self.next().await? != Message::Done(()) {}
        Ok(())
    }

    /// Encrypts the plaintext frames that this program's gossip node has written, and sends them to
    /// the agent.
    async fn forward(&mut self, mut frames: &[u8]) -> Result {
        let mut bytes = Vec::with_capacity(frames.len() * 9 / 8);
        while let Some((len, rest)) = frames.split_first_chunk() {
            let (body, rest) = rest[CHECKSUM_BYTES..].split_at(u32::from_le_bytes(*len) as usize);
            bytes.extend_from_slice(len);
            let start = bytes.len();
            bytes.extend_from_slice(body);
            let tag = self.cipher.encrypt(len, &mut bytes[start..]);
            bytes.extend_from_slice(&tag);
            frames = rest;
        }
        Ok(self.socket.write_all(&bytes).await?)
    }
}

pub(crate) async fn accept(cluster: Shared, listener: TcpListener) {
    for id in (1..u64::MAX).map(StreamId::accepted) {
        let Ok((socket, from)) = listener.accept().await else { continue };
        let cluster = Rc::clone(&cluster);
        spawn_local(async move {
            cluster.borrow_mut().on_stream(id, StreamEvent::Accepted { from });
            // Ignore errors, because the agent may end a stream at any time.
            drop(serve(&cluster, socket, id).await);
            cluster.borrow_mut().on_stream(id, StreamEvent::Finished);
        });
    }
}

async fn serve(cluster: &Shared, socket: TcpStream, id: StreamId) -> Result {
    let host = host::at(socket.local_addr()?.ip());
    if !cluster.borrow().is_live(host) {
        return Ok(());
    }
    let mut connection = Connection::new(cluster, socket, false).await?;
    let mut input = wire::stream_head(&cluster.borrow().label);
    let mut head_bytes = input.len();
    let mut opener = None;
    let mut request = None;
    let is_churning = cluster.borrow().is_churning;
    loop {
        let message = connection.next().await?;
        if let Some(seal) = connection.reader.take_seal() {
            seal.append_frame(None, &mut input);
        }
        wire::append_frame(&message, &mut input);
        match message {
            Message::Hello(Hello { purpose: Purpose::Liveness { .. }, .. }) => {
                return connection.say_last(&[Message::Watching(host::sender(host))]).await;
            }
            Message::Hello(Hello { purpose: Purpose::Probe { cookie, .. }, .. }) => {
                let ack = cluster.borrow().ack(host, cookie);
                return connection.say_last(&[Message::StreamAck(ack)]).await;
            }
            Message::Hello(hello) => opener = Some((hello.record.addr, hello.purpose)),
            Message::Buckets(_) | Message::WantRecords(_) => request = request.or(Some(message)),
            _ => {}
        }
        let (output, is_closed) = cluster.borrow_mut().on_stream(id, StreamEvent::Data(&input));
        input.clear();
        if !output.is_empty() {
            connection.forward(&output[std::mem::take(&mut head_bytes)..]).await?;
        }
        if is_closed {
            break;
        }
    }
    drop(connection);
    if is_churning
        && let Some((agent, purpose)) = opener
        && let Some(request) = request
    {
        return ask_back(cluster, agent, purpose, request).await;
    }
    Ok(())
}

/// Sends the agent's own request back to it, so that it serves as many requests as it makes.
async fn ask_back(
    cluster: &Shared,
    agent: SocketAddr,
    purpose: Purpose,
    request: Message,
) -> Result {
    let connection = Connection::new(cluster, TcpStream::connect(agent).await?, true).await?;
    let hello = Message::Hello(Hello { purpose, record: cluster.borrow().record(1)? });
    connection.say_last(&[hello, request, Message::Done(())]).await
}
