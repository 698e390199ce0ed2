//! A host in memory. Its clock follows tokio's paused one, and its random numbers repeat.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, Waker},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use quorate_host::{
    net::TcpStream,
    simulated::{
        self, Connecting, Datagrams, Disk, File, Host, Listener, Locals, Metadata, Network, Signal,
        Stream, Timeout, WriteOptions,
    },
    sync::Lock as _,
};
use siphasher::sip::SipHasher13;
use tokio::{
    io::{AsyncRead as _, AsyncWrite as _, DuplexStream, ReadBuf, duplex},
    sync::Notify,
    time::Instant,
};

/// The only directory.
pub(crate) const DIR: &str = "data";

thread_local! {
    static CURRENT: RefCell<Option<Arc<Machine>>> = const { RefCell::new(None) };
}

/// This thread runs on it until it is dropped.
pub(crate) struct TestHost(Arc<Machine>);

struct Machine {
    started: Instant,
    state: Mutex<HostState>,
    locals: Locals,
}

#[derive(Default)]
pub(crate) struct HostState {
    pub(crate) is_full: bool,
    /// What blocking work takes beyond a millisecond.
    pub(crate) disk_delay: Duration,
    /// The addresses of all attempts to connect.
    pub(crate) dialed: Vec<SocketAddr>,
    /// The paths of all attempts to write.
    written: Vec<PathBuf>,
    files: BTreeMap<PathBuf, Content>,
    ports: BTreeMap<SocketAddr, Arc<dyn Fn(TcpStream) + Send + Sync>>,
    draws: u64,
}

impl TestHost {
    pub(crate) fn install() -> Self {
        let (state, locals) = Default::default();
        let machine = Arc::new(Machine { started: Instant::now(), state, locals });
        CURRENT.set(Some(Arc::clone(&machine)));
        simulated::install(Some(|| CURRENT.with_borrow(Clone::clone).unwrap()));
        Self(machine)
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, HostState> {
        self.0.state.locked()
    }

    /// Number of attempts to replace a file.
    pub(crate) fn writes(&self, name: &str) -> usize {
        let temporary = Path::new(DIR).join(format!("{name}.tmp"));
        self.state().written.iter().filter(|path| **path == temporary).count()
    }

    /// Runs `serve` for each connection to an address.
    pub(crate) fn serve<F>(
        &self,
        addr: SocketAddr,
        serve: impl Fn(TcpStream) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        self.state().ports.insert(addr, Arc::new(move |stream| drop(tokio::spawn(serve(stream)))));
    }
}

impl Drop for TestHost {
    fn drop(&mut self) {
        simulated::install(None);
        CURRENT.set(None);
    }
}

fn unsupported<T>() -> io::Result<T> {
    Err(ErrorKind::Unsupported.into())
}

impl Host for Machine {
    fn now(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(1_800_000_000) + self.started.elapsed()
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        let draws = &mut self.state.locked().draws;
        bytes.fill_with(|| {
            *draws += 1;
            SipHasher13::new().hash(&draws.to_le_bytes()) as u8
        });
    }

    fn blocking_time(&self) -> Duration {
        Duration::from_millis(1) + self.state.locked().disk_delay
    }

    fn name(&self) -> String {
        "host".into()
    }

    fn signal(&self, _: Signal) -> Arc<Notify> {
        Arc::default()
    }

    fn print(&self, _: &str) {}

    fn locals(&self) -> &Locals {
        &self.locals
    }
}

impl Disk for Machine {
    fn open(&self, path: &Path, write: Option<WriteOptions>) -> io::Result<Box<dyn File>> {
        let mut state = self.state.locked();
        if write.is_some() {
            state.written.push(path.into());
            if state.is_full {
                return Err(ErrorKind::StorageFull.into());
            }
            state.files.insert(path.into(), Content::default());
        }
        let directory = (path == Path::new(DIR)).then(Content::default);
        Ok(Box::new(state.files.get(path).cloned().or(directory).ok_or(ErrorKind::NotFound)?))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.open(path, None)?.metadata()
    }

    fn read_dir(&self, _: &Path) -> io::Result<Vec<PathBuf>> {
        unsupported()
    }

    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        unsupported()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let files = &mut self.state.locked().files;
        let content = files.remove(from).ok_or(ErrorKind::NotFound)?;
        files.insert(to.into(), content);
        Ok(())
    }

    fn hard_link(&self, _: &Path, _: &Path) -> io::Result<()> {
        unsupported()
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.state.locked().files.remove(path).map(drop).ok_or(ErrorKind::NotFound.into())
    }

    fn space(&self) -> (u64, u64) {
        (u64::MAX, u64::MAX)
    }
}

/// A file, which is written from its beginning to its end.
#[derive(Clone, Debug, Default)]
struct Content(Arc<Mutex<Vec<u8>>>);

impl File for Content {
    fn metadata(&self) -> io::Result<Metadata> {
        Ok(Metadata { is_file: true, len: self.0.locked().len() as u64, ..Metadata::default() })
    }

    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        io::Read::read(&mut self.0.locked().get(offset as usize..).unwrap_or_default(), out)
    }

    fn write_at(&self, bytes: &[u8], _: u64) -> io::Result<usize> {
        self.0.locked().extend(bytes);
        Ok(bytes.len())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        unsupported()
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn try_lock(&self) -> io::Result<bool> {
        unsupported()
    }
}

impl Network for Machine {
    fn addresses(&self) -> Vec<IpAddr> {
        Vec::new()
    }

    fn resolve(&self, _: &str) -> io::Result<Vec<IpAddr>> {
        unsupported()
    }

    fn listen(&self, _: SocketAddr) -> io::Result<Box<dyn Listener>> {
        unsupported()
    }

    fn connect(&self, to: SocketAddr, _: Option<IpAddr>) -> Connecting {
        self.state.locked().dialed.push(to);
        let port = self.state.locked().ports.get(&to).cloned();
        Box::pin(async move {
            let (accept, (here, there)) =
                (port.ok_or(ErrorKind::ConnectionRefused)?, duplex(65536));
            let end = |pipe| -> Arc<dyn Stream> { Arc::new(End(Mutex::new(pipe), to)) };
            accept(TcpStream::Simulated(end(there)));
            Ok(end(here))
        })
    }

    fn bind_udp(&self, _: SocketAddr) -> io::Result<Box<dyn Datagrams>> {
        unsupported()
    }
}

/// One end of a connection to this address.
#[derive(Debug)]
struct End(Mutex<DuplexStream>, SocketAddr);

impl Stream for End {
    fn ends(&self) -> (SocketAddr, SocketAddr) {
        (self.1, self.1)
    }

    fn poll_read(
        &self,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
        peek: bool,
    ) -> Poll<io::Result<()>> {
        assert!(!peek, "a pipe cannot do that");
        Pin::new(&mut *self.0.locked()).poll_read(cx, out)
    }

    fn poll_write(&self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.locked()).poll_write(cx, bytes)
    }

    fn shutdown(&self) {
        // A pipe never waits for that.
        let _ =
            Pin::new(&mut *self.0.locked()).poll_shutdown(&mut Context::from_waker(Waker::noop()));
    }

    fn set_zero_linger(&self) {}

    fn set_timeout(&self, _: Timeout) {}
}
