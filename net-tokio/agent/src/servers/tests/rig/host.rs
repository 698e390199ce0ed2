//! A host whose network and disk are in memory, and whose wall clock follows tokio's.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use quorate_host::{
    simulated::{
        self, Connecting, Datagrams, Disk, File, Host, Listener, Locals, Metadata, Network, Signal,
        Stream, Timeout, WriteOptions,
    },
    sync::Lock as _,
};
use siphasher::sip::SipHasher13;
use tokio::{
    io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf, duplex},
    sync::{Notify, mpsc},
    time::Instant,
};

/// The wall clock at the start, in seconds since 1970.
pub(crate) const START: u64 = 1_800_000_000;
/// The time of each piece of work on the disk.
pub(crate) const DISK_TIME: Duration = Duration::from_millis(10);

thread_local! {
    static CURRENT: RefCell<Option<Arc<MemoryHost>>> = const { RefCell::new(None) };
}

type Accepted = Arc<dyn Stream>;

/// All agents of a test share it.
pub(crate) struct MemoryHost {
    started: Instant,
    draws: AtomicU64,
    locals: Locals,
    listeners: Mutex<BTreeMap<SocketAddr, mpsc::UnboundedSender<Accepted>>>,
    files: Mutex<BTreeMap<PathBuf, Arc<Inode>>>,
    /// Where somebody has tried to connect.
    pub(crate) dialed: Mutex<Vec<SocketAddr>>,
    /// The address at which such attempts get no answer.
    pub(crate) black_hole: Mutex<Option<SocketAddr>>,
    /// The timeouts that were set on connections.
    pub(crate) timeouts: Arc<Mutex<Vec<Timeout>>>,
    /// Whether writes to files fail.
    pub(crate) is_full: Arc<AtomicBool>,
}

/// Gives the thread back to the operating system when it is dropped.
pub(super) struct Installed(pub(super) Arc<MemoryHost>);

impl Drop for Installed {
    fn drop(&mut self) {
        simulated::install(None);
        CURRENT.set(None);
    }
}

impl MemoryHost {
    pub(super) fn install(started: Instant) -> Installed {
        let host = Arc::new(Self {
            started,
            draws: AtomicU64::new(0),
            locals: Locals::default(),
            listeners: Mutex::default(),
            files: Mutex::default(),
            dialed: Mutex::default(),
            black_hole: Mutex::default(),
            timeouts: Arc::default(),
            is_full: Arc::default(),
        });
        CURRENT.set(Some(Arc::clone(&host)));
        simulated::install(Some(|| CURRENT.with_borrow(Clone::clone).unwrap()));
        Installed(host)
    }

    pub(crate) fn has_open_files(&self) -> bool {
        self.files.locked().values().any(|inode| Arc::strong_count(inode) > 1)
    }
}

fn unsupported<T>() -> io::Result<T> {
    Err(ErrorKind::Unsupported.into())
}

impl Host for MemoryHost {
    fn now(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(START) + self.started.elapsed()
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        let draw = || SipHasher13::new().hash(&self.draws.fetch_add(1, Relaxed).to_le_bytes());
        bytes.fill_with(|| draw().to_le_bytes()[0]);
    }

    fn blocking_time(&self) -> Duration {
        DISK_TIME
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

impl Network for MemoryHost {
    fn addresses(&self) -> Vec<IpAddr> {
        Vec::new()
    }

    fn resolve(&self, _: &str) -> io::Result<Vec<IpAddr>> {
        unsupported()
    }

    fn listen(&self, addr: SocketAddr) -> io::Result<Box<dyn Listener>> {
        let (sender, backlog) = mpsc::unbounded_channel();
        self.listeners.locked().insert(addr, sender);
        Ok(Box::new(Port(addr, Mutex::new(backlog))))
    }

    fn connect(&self, to: SocketAddr, source: Option<IpAddr>) -> Connecting {
        self.dialed.locked().push(to);
        if *self.black_hole.locked() == Some(to) {
            return Box::pin(std::future::pending());
        }
        let (from, (near, far)) = (SocketAddr::new(source.unwrap(), 1), duplex(1 << 20));
        let end = |ends, pipe| -> Arc<dyn Stream> {
            Arc::new(End { ends, pipe: Mutex::new(pipe), timeouts: Arc::clone(&self.timeouts) })
        };
        let port = self.listeners.locked().get(&to).cloned();
        let accepted = port.and_then(|port| port.send(end((to, from), far)).ok());
        let opened = accepted.map(|()| end((from, to), near));
        Box::pin(async { opened.ok_or_else(|| ErrorKind::ConnectionRefused.into()) })
    }

    fn bind_udp(&self, _: SocketAddr) -> io::Result<Box<dyn Datagrams>> {
        unsupported()
    }
}

#[derive(Debug)]
struct Port(SocketAddr, Mutex<mpsc::UnboundedReceiver<Accepted>>);

impl Listener for Port {
    fn local_addr(&self) -> SocketAddr {
        self.0
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Arc<dyn Stream>>> {
        self.1.locked().poll_recv(cx).map(|next| next.map_or_else(unsupported, Ok))
    }
}

#[derive(Debug)]
struct End {
    ends: (SocketAddr, SocketAddr),
    pipe: Mutex<DuplexStream>,
    timeouts: Arc<Mutex<Vec<Timeout>>>,
}

impl Stream for End {
    fn ends(&self) -> (SocketAddr, SocketAddr) {
        self.ends
    }

    fn poll_read(
        &self,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
        peek: bool,
    ) -> Poll<io::Result<()>> {
        assert!(!peek, "only a port with TLS needs that");
        Pin::new(&mut *self.pipe.locked()).poll_read(cx, out)
    }

    fn poll_write(&self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.pipe.locked()).poll_write(cx, bytes)
    }

    fn shutdown(&self) {
        let mut cx = Context::from_waker(Waker::noop());
        assert!(Pin::new(&mut *self.pipe.locked()).poll_shutdown(&mut cx).is_ready());
    }

    fn set_zero_linger(&self) {}

    fn set_timeout(&self, timeout: Timeout) {
        self.timeouts.locked().push(timeout);
    }
}

#[derive(Debug, Default)]
struct Inode {
    bytes: Mutex<Vec<u8>>,
    is_unsynced: AtomicBool,
    is_disk_full: Arc<AtomicBool>,
}

#[derive(Debug, Default)]
struct OpenFile(Arc<Inode>);

impl Disk for MemoryHost {
    fn open(&self, path: &Path, write: Option<WriteOptions>) -> io::Result<Box<dyn File>> {
        let mut files = self.files.locked();
        if write.is_some_and(|options| options.truncate) {
            let new = Inode { is_disk_full: Arc::clone(&self.is_full), ..Inode::default() };
            files.insert(path.into(), Arc::new(new));
        }
        match files.get(path) {
            Some(inode) => Ok(Box::new(OpenFile(Arc::clone(inode)))),
            // A directory.
            None if files.keys().any(|file| file.starts_with(path)) => {
                Ok(Box::<OpenFile>::default())
            }
            None => Err(ErrorKind::NotFound.into()),
        }
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.open(path, None)?.metadata()
    }

    fn read_dir(&self, _: &Path) -> io::Result<Vec<PathBuf>> {
        unsupported()
    }

    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut files = self.files.locked();
        let inode = files.remove(from).ok_or(ErrorKind::NotFound)?;
        assert!(!inode.is_unsynced.load(Relaxed), "a loss of power would damage {to:?}");
        files.insert(to.into(), inode);
        Ok(())
    }

    fn hard_link(&self, _: &Path, _: &Path) -> io::Result<()> {
        unsupported()
    }

    fn remove_file(&self, _: &Path) -> io::Result<()> {
        unsupported()
    }

    fn space(&self) -> (u64, u64) {
        (1 << 40, 1 << 40)
    }
}

impl File for OpenFile {
    fn metadata(&self) -> io::Result<Metadata> {
        let len = self.0.bytes.locked().len() as u64;
        Ok(Metadata { is_file: true, len, ..Metadata::default() })
    }

    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        io::Read::read(&mut self.0.bytes.locked().get(offset as usize..).unwrap_or_default(), out)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        let (start, end) = (offset as usize, offset as usize + bytes.len());
        self.set_len(self.metadata()?.len.max(end as u64))?;
        self.0.bytes.locked()[start..end].copy_from_slice(bytes);
        Ok(bytes.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        if self.0.is_disk_full.load(Relaxed) {
            return Err(ErrorKind::StorageFull.into());
        }
        self.0.is_unsynced.store(true, Relaxed);
        let mut bytes = self.0.bytes.locked();
        // Without optimisation, `resize` is much slower.
        let zeros = vec![0; (len as usize).saturating_sub(bytes.len())];
        bytes.extend_from_slice(&zeros);
        bytes.truncate(len as usize);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.0.is_unsynced.store(false, Relaxed);
        Ok(())
    }

    fn try_lock(&self) -> io::Result<bool> {
        Ok(true)
    }
}
