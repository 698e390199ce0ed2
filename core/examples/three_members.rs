//! Three members form a cluster on loopback. One is killed, and the other two notice.
//!
//! [`Node`] does no IO, so each member has a driver that owns its sockets. Probes and gossip use
//! UDP. Joins use TCP on the same port, as do the idle connections that reveal a crash at once.
#![allow(clippy::disallowed_methods, reason = "a driver reads the clock")]

use std::{
    collections::BTreeMap,
    error::Error,
    hash::{BuildHasher, RandomState},
    io::{ErrorKind, Read, Write},
    net::{TcpListener, TcpStream, UdpSocket},
    thread,
    time::{self, Duration},
};

use quorate_core::{
    Command, Config, Durable, Event, Instant, Label, Name, Node, NodeId, State, StreamAction,
    StreamError, StreamEvent, StreamId,
};

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

fn main() -> Result {
    let mut drivers = vec![Driver::start("a")?, Driver::start("b")?, Driver::start("c")?];
    let addr = drivers[0].node.record().addr;
    for driver in &mut drivers[1..] {
        driver.node.command(driver.now(), Command::Join { addr })?;
    }
    run_until(&mut drivers, |node| names(node, State::Alive).len() == 2)?;

    println!("killing c");
    drivers.pop(); // Closes its sockets without a goodbye, as the kernel does after a crash.
    run_until(&mut drivers, |node| names(node, State::Failed) == ["c"])
}

/// The names of the other members that `node` lists in this state.
fn names(node: &Node, state: State) -> Vec<String> {
    let members = node.members().filter(|member| member.state == state);
    members.map(|member| member.record.name.to_string()).collect()
}

/// Polls, to stay short. A real driver sleeps until a socket is ready or `poll_timeout` is due.
fn run_until(drivers: &mut [Driver], is_done: impl Fn(&Node) -> bool) -> Result {
    while !drivers.iter().all(|driver| is_done(&driver.node)) {
        for driver in drivers.iter_mut() {
            driver.feed_inputs()?;
            driver.drain_outputs()?;
        }
        thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

/// Good enough without encryption. With a gossip key, ask the operating system for the seed.
fn random<const N: usize>() -> [u8; N] {
    std::array::from_fn(|i| RandomState::new().hash_one(i) as u8)
}

struct Driver {
    node: Node,
    started: time::Instant,
    socket: UdpSocket,
    listener: TcpListener,
    streams: BTreeMap<StreamId, TcpStream>,
    accepted: u64,
}

impl Driver {
    fn start(name: &str) -> Result<Self> {
        // A port that is free for TCP may be taken for UDP.
        let (listener, socket) = loop {
            let listener = TcpListener::bind("127.0.0.1:0")?;
            match UdpSocket::bind(listener.local_addr()?) {
                Err(e) if e.kind() == ErrorKind::AddrInUse => {}
                socket => break (listener, socket?),
            }
        };
        listener.set_nonblocking(true)?;
        socket.set_nonblocking(true)?;
        let durable = Durable::new(NodeId::from_random(random()));
        let datacenter = Label::new("example")?;
        let config = Config::new(Name::new(name)?, socket.local_addr()?, datacenter, durable);
        let node = Node::new(config, random(), Instant::ZERO)?;
        let started = time::Instant::now();
        Ok(Self { node, started, socket, listener, streams: BTreeMap::new(), accepted: 0 })
    }

    fn now(&self) -> Instant {
        Instant::ZERO + self.started.elapsed()
    }

    fn feed_inputs(&mut self) -> Result {
        let now = self.now();
        let mut buf = [0; 65_536];
        while let Ok((len, from)) = self.socket.recv_from(&mut buf) {
            self.node.handle_datagram(now, from, &buf[..len]);
        }
        while let Ok((stream, from)) = self.listener.accept() {
            self.accepted += 1;
            let id = StreamId::accepted(self.accepted);
            self.add_stream(id, stream, StreamEvent::Accepted { from })?;
        }
        self.streams.retain(|id, stream| {
            let event = match stream.read(&mut buf) {
                Ok(0) => StreamEvent::Finished,
                Ok(len) => StreamEvent::Data(&buf[..len]),
                Err(e) if e.kind() == ErrorKind::WouldBlock => return true,
                Err(_) => StreamEvent::Failed(StreamError::Reset),
            };
            self.node.handle_stream(now, *id, event);
            matches!(event, StreamEvent::Data(_))
        });
        // Timers come last, or an ack that waits in the socket would count as missing.
        if self.node.poll_timeout().is_some_and(|due| due <= now) {
            self.node.handle_timeout(now);
        }
        Ok(())
    }

    fn drain_outputs(&mut self) -> Result {
        let now = self.now();
        // These members never restart. One that does must first write `persist.state` to disk.
        while let Some(persist) = self.node.poll_persist() {
            self.node.handle_persisted(now, persist.token);
        }
        while let Some(action) = self.node.poll_stream() {
            match action {
                StreamAction::Open { id, to } => match TcpStream::connect(to) {
                    Ok(stream) => self.add_stream(id, stream, StreamEvent::Connected)?,
                    Err(_) => {
                        // On loopback, a connection fails because nobody listens.
                        self.node.handle_stream(now, id, StreamEvent::Failed(StreamError::Refused));
                    }
                },
                StreamAction::Write { id, bytes } => {
                    // A few bytes fit into the socket's buffer. The next read reports an error.
                    if let Some(stream) = self.streams.get_mut(&id) {
                        let _ = stream.write_all(&bytes);
                    }
                }
                StreamAction::Close { id } | StreamAction::Abort { id } => {
                    self.streams.remove(&id);
                }
            }
        }
        let mut buf = Vec::new();
        while let Some(datagram) = self.node.poll_transmit(now, &mut buf) {
            self.socket.send_to(&buf[..datagram.len], datagram.to)?;
        }
        while let Some(event) = self.node.poll_event() {
            let me = &self.node.record().name;
            match event {
                Event::Alive { record } => println!("{me}: {} is alive", record.name),
                Event::Failed { record } => println!("{me}: {} has failed", record.name),
                Event::JoinFinished { result: Err(e), .. } => return Err(e.into()),
                _ => {}
            }
        }
        Ok(())
    }

    fn add_stream(&mut self, id: StreamId, stream: TcpStream, event: StreamEvent<'_>) -> Result {
        stream.set_nonblocking(true)?;
        self.streams.insert(id, stream);
        self.node.handle_stream(self.now(), id, event);
        Ok(())
    }
}

/// `main` succeeds only once both survivors list `c`, and no other member, as failed.
#[test]
fn the_survivors_notice_the_killed_member() {
    let (sender, outcome) = std::sync::mpsc::channel();
    thread::spawn(move || sender.send(main().map_err(|e| e.to_string())));
    assert_eq!(outcome.recv_timeout(Duration::from_secs(300)), Ok(Ok(())));
}
