//! A host whose files are in memory. Blocking work runs on the test's thread, in paused time.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::{Duration, SystemTime},
};

use quorate_host::simulated::{
    self, Connecting, Datagrams, Host, Listener, Locals, Metadata, Signal, WriteOptions,
};
use tokio::sync::Notify;

type Content = Arc<Mutex<Vec<u8>>>;

thread_local! {
    static CURRENT: RefCell<Option<Arc<Machine>>> = const { RefCell::new(None) };
}

/// The files, and the faults.
#[derive(Debug, Default)]
pub(super) struct State {
    files: BTreeMap<PathBuf, Content>,
    /// The file that is locked, as long as it is open.
    lock: Weak<PathBuf>,
    /// No file can be created.
    pub(super) is_full: bool,
    /// No file can be written.
    pub(super) is_broken: bool,
    /// What another process writes just before this one gets a lock.
    pub(super) before_lock: Option<(PathBuf, Vec<u8>)>,
    /// What has happened, such as `sync /data` or `replace /data/catalog`.
    pub(super) events: Vec<String>,
}

/// The host of this thread, until it is dropped.
pub(super) struct Disk(Arc<Machine>);

impl Disk {
    pub(super) fn install() -> Self {
        let machine = Arc::<Machine>::default();
        CURRENT.set(Some(Arc::clone(&machine)));
        simulated::install(Some(|| CURRENT.with_borrow(Clone::clone).unwrap()));
        Self(machine)
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.state()
    }

    pub(super) fn count(&self, event: &str) -> usize {
        self.state().events.iter().filter(|one| *one == event).count()
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        simulated::install(None);
    }
}

#[derive(Default)]
struct Machine(Arc<Mutex<State>>, Locals);

impl Machine {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }
}

fn metadata(content: &Content) -> Metadata {
    let len = content.lock().unwrap().len() as u64;
    Metadata { len, allocated: len.next_multiple_of(4096), ..Metadata::default() }
}

impl simulated::Disk for Machine {
    fn open(
        &self,
        path: &Path,
        write: Option<WriteOptions>,
    ) -> io::Result<Box<dyn simulated::File>> {
        let mut state = self.state();
        let content = match (state.files.get(path), write) {
            (_, Some(_)) if state.is_broken => return Err(ErrorKind::ReadOnlyFilesystem.into()),
            (Some(content), _) => Arc::clone(content),
            (None, Some(_)) if state.is_full => return Err(ErrorKind::StorageFull.into()),
            (None, Some(_)) => Arc::clone(state.files.entry(path.into()).or_default()),
            (None, None) => return Err(ErrorKind::NotFound.into()),
        };
        if write.is_some_and(|options| options.truncate) {
            content.lock().unwrap().clear();
        }
        let (path, state) = (Arc::new(path.into()), Arc::clone(&self.0));
        Ok(Box::new(OpenFile { path, content, state }))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.state().files.get(path).map(metadata).ok_or(ErrorKind::NotFound.into())
    }

    fn read_dir(&self, _: &Path) -> io::Result<Vec<PathBuf>> {
        Err(ErrorKind::Unsupported.into())
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.state().files.entry(path.into()).or_default();
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        let content = state.files.remove(from).ok_or(ErrorKind::NotFound)?;
        state.files.insert(to.into(), content);
        state.events.push(format!("replace {}", to.display()));
        Ok(())
    }

    fn hard_link(&self, _: &Path, _: &Path) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.state().files.remove(path).map(drop).ok_or(ErrorKind::NotFound.into())
    }

    fn space(&self) -> (u64, u64) {
        (0, 0)
    }
}

#[derive(Debug)]
struct OpenFile {
    path: Arc<PathBuf>,
    content: Content,
    state: Arc<Mutex<State>>,
}

impl simulated::File for OpenFile {
    fn metadata(&self) -> io::Result<Metadata> {
        Ok(metadata(&self.content))
    }

    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        let content = self.content.lock().unwrap();
        io::Read::read(&mut content.get(offset as usize..).unwrap_or_default(), out)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        let mut content = self.content.lock().unwrap();
        let mut cursor = io::Cursor::new(&mut *content);
        cursor.set_position(offset);
        io::Write::write(&mut cursor, bytes)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.content.lock().unwrap().resize(len as usize, 0);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.state.lock().unwrap().events.push(format!("sync {}", self.path.display()));
        Ok(())
    }

    fn try_lock(&self) -> io::Result<bool> {
        let mut state = self.state.lock().unwrap();
        if let Some((path, bytes)) = state.before_lock.take() {
            state.files.insert(path, Arc::new(Mutex::new(bytes)));
        }
        let is_free = state.lock.strong_count() == 0;
        if is_free {
            state.lock = Arc::downgrade(&self.path);
        }
        Ok(is_free)
    }
}

impl simulated::Network for Machine {
    fn addresses(&self) -> Vec<IpAddr> {
        Vec::new()
    }

    fn resolve(&self, _: &str) -> io::Result<Vec<IpAddr>> {
        Err(ErrorKind::Unsupported.into())
    }

    fn listen(&self, _: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Err(ErrorKind::Unsupported.into())
    }

    fn connect(&self, _: SocketAddr, _: Option<IpAddr>) -> Connecting {
        Box::pin(async { Err(ErrorKind::Unsupported.into()) })
    }

    fn bind_udp(&self, _: SocketAddr) -> io::Result<Box<dyn Datagrams>> {
        Err(ErrorKind::Unsupported.into())
    }
}

impl Host for Machine {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        bytes.fill(1);
    }

    fn blocking_time(&self) -> Duration {
        Duration::from_millis(1)
    }

    fn name(&self) -> String {
        "n1".into()
    }

    fn signal(&self, _: Signal) -> Arc<Notify> {
        Arc::default()
    }

    fn print(&self, _: &str) {}

    fn locals(&self) -> &Locals {
        &self.1
    }
}
