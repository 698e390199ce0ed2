//! A host as one of its processes sees it: the simulator's side of [`quorate_host`].

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fmt,
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Waker},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use quorate_host::simulated::{
    self, Connecting, Datagrams, Host, Listener, Locals, Metadata, Signal, WriteOptions,
};
use tokio::{
    runtime::{Handle, Id},
    sync::Notify,
};

use crate::{
    disk::Disk,
    lock,
    network::{Blackout, TICK},
    random::Random,
    socket::Stack,
};

/// When each run begins: 2027-01-15, in milliseconds since 1970.
const START_MS: i64 = 1_800_000_000_000;

/// A host with this file has a second private address, which leads to no other host.
pub(crate) const VPN_FILE: &str = "/etc/wireguard/wg0.conf";

/// The hardware of a host.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) name: String,
    pub(crate) stack: Stack,
    pub(crate) disk: Mutex<Disk>,
    /// How far the host's wall clock is ahead of the simulation's virtual time.
    pub(crate) clock_offset_ms: AtomicI64,
}

impl Machine {
    pub(crate) fn now(&self) -> SystemTime {
        let elapsed = lock(&self.stack.network).now as i64 * TICK.as_millis() as i64;
        let ms = START_MS + elapsed + self.clock_offset_ms.load(Relaxed);
        UNIX_EPOCH + Duration::from_millis(ms.unsigned_abs())
    }
}

/// A running program.
pub(crate) struct Process {
    pub(crate) machine: Arc<Machine>,
    /// The name of the process in the trace.
    pub(crate) name: String,
    random: Mutex<Random>,
    signals: Mutex<BTreeMap<Signal, Arc<Notify>>>,
    locals: Locals,
    /// How far the monotonic clock of the process still has to jump.
    pending_jump: Mutex<Duration>,
    /// Wakes the task that advances the clock by `pending_jump`.
    jump_requested: Notify,
    event_loop: OnceLock<Handle>,
    /// For how many more ticks the process is stopped, as by SIGSTOP. Its kernel still accepts
    /// connections and data.
    pub(crate) frozen_ticks: AtomicU64,
    /// Whether the process was killed. Its destructors still run, so this flag keeps them from
    /// writing to the disk.
    pub(crate) is_killed: Arc<AtomicBool>,
    /// If positive, the process is killed at this one of its next changes to the disk.
    pub(crate) writes_left: Arc<AtomicU64>,
    /// The first line of the process's latest output.
    pub(crate) printed: Mutex<String>,
    /// Everything that the process has printed.
    pub(crate) output: Mutex<String>,
    pub(crate) has_exited: AtomicBool,
    /// Whether the process has exited with code 0.
    pub(crate) has_succeeded: AtomicBool,
}

thread_local! {
    /// The processes of this thread's run, by their event loops.
    static RUNNING: RefCell<Vec<(Id, Arc<Process>)>> = const { RefCell::new(Vec::new()) };
    /// The process for code that runs on none of the event loops in `RUNNING`, such as the
    /// destructors of a killed process.
    static OTHER: RefCell<Option<Arc<Process>>> = const { RefCell::new(None) };
}

/// The process that is running right now.
pub(crate) fn current() -> Arc<Process> {
    let id = Handle::try_current().ok().map(|handle| handle.id());
    let find = |all: &Vec<(Id, Arc<Process>)>| {
        all.iter().rfind(|(own, _)| Some(*own) == id).map(|(_, process)| Arc::clone(process))
    };
    RUNNING.with_borrow(find).or_else(|| OTHER.with_borrow(Clone::clone)).expect("a run has begun")
}

/// A guard that redirects this thread's calls of `quorate_host` to the simulator until it is
/// dropped.
pub(crate) struct Installed;

impl Installed {
    /// Installs the simulator. Code that runs outside any process's event loop acts as `other`.
    pub(crate) fn new(other: Arc<Process>) -> Self {
        OTHER.set(Some(other));
        simulated::install(Some(|| current()));
        Self
    }
}

impl Drop for Installed {
    fn drop(&mut self) {
        simulated::install(None);
        drop((OTHER.take(), RUNNING.take()));
    }
}

impl Process {
    pub(crate) fn new(machine: &Arc<Machine>, name: String, seed: u64) -> Arc<Self> {
        Arc::new(Self {
            machine: Arc::clone(machine),
            random: Mutex::new(Random::new(seed, &name)),
            name,
            signals: Mutex::default(),
            locals: Locals::default(),
            pending_jump: Mutex::default(),
            jump_requested: Notify::new(),
            event_loop: OnceLock::new(),
            frozen_ticks: 0.into(),
            is_killed: Arc::default(),
            writes_left: Arc::default(),
            printed: Mutex::default(),
            output: Mutex::default(),
            has_exited: AtomicBool::new(false),
            has_succeeded: AtomicBool::new(false),
        })
    }

    /// Registers the current tokio runtime as this process's, so that its tasks use this process's
    /// simulated disk, network and clock.
    pub(crate) fn enter(self: &Arc<Self>) {
        RUNNING.with_borrow_mut(|all| {
            all.retain(|(_, process)| !process.is_killed.load(Relaxed));
            all.push((Handle::current().id(), Arc::clone(self)));
        });
        self.event_loop.get_or_init(Handle::current);
        let process = Arc::clone(self);
        tokio::spawn(async move {
            loop {
                process.jump_requested.notified().await;
                let time = std::mem::take(&mut *lock(&process.pending_jump));
                tokio::time::advance(time).await;
            }
        });
    }

    /// Advances the monotonic clock of this process by `time` in the next tick.
    pub(crate) fn jump(&self, time: Duration) {
        *lock(&self.pending_jump) += time;
        self.jump_requested.notify_one();
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.frozen_ticks.load(Relaxed) > 0
    }

    /// Lets a tick pass on the monotonic clock of a frozen process, without running any task.
    pub(crate) fn miss_tick(&self) {
        self.frozen_ticks.fetch_sub(1, Relaxed);
        let Some(event_loop) = self.event_loop.get() else { return };
        let _entered = event_loop.enter();
        // The first poll moves the clock. After that, the future would only yield to other tasks.
        let _ = pin!(tokio::time::advance(TICK)).poll(&mut Context::from_waker(Waker::noop()));
    }

    fn disk(&self) -> io::Result<MutexGuard<'_, Disk>> {
        usable(&self.machine, &self.is_killed)
    }

    fn disk_to_change(&self) -> io::Result<MutexGuard<'_, Disk>> {
        count_write(&self.writes_left, &self.is_killed);
        self.disk()
    }

    fn vpn_address(&self) -> Option<IpAddr> {
        let has_vpn = lock(&self.machine.disk).content(Path::new(VPN_FILE)).is_some();
        has_vpn.then(|| [10, 77, 0, self.machine.stack.host as u8 + 1].into())
    }
}

fn count_write(writes_left: &AtomicU64, is_killed: &AtomicBool) {
    let left = writes_left.load(Relaxed);
    writes_left.store(left.saturating_sub(1), Relaxed);
    is_killed.fetch_or(left == 1, Relaxed);
}

fn usable<'a>(machine: &'a Machine, is_killed: &AtomicBool) -> io::Result<MutexGuard<'a, Disk>> {
    let mut disk = lock(&machine.disk);
    if is_killed.load(Relaxed) || !disk.has_power() {
        Err(ErrorKind::Other.into())
    } else {
        Ok(disk)
    }
}

impl Host for Process {
    fn now(&self) -> SystemTime {
        self.machine.now()
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        let mut random = lock(&self.random);
        for part in bytes.chunks_mut(8) {
            part.copy_from_slice(&random.bits().to_le_bytes()[..part.len()]);
        }
    }

    fn blocking_time(&self) -> Duration {
        let mut random = lock(&self.random);
        // Slow the disks down while a power failure of all hosts is pending, so that a write that
        // was acknowledged too early is still unfinished when the power fails.
        let is_slow = lock(&self.machine.stack.network).blackout != Blackout::None;
        let most = if is_slow || random.percent(2) { 200 } else { 5 };
        Duration::from_millis(random.between(1, most)) + lock(&self.machine.disk).latency
    }

    fn name(&self) -> String {
        self.machine.name.clone()
    }

    fn signal(&self, signal: Signal) -> Arc<Notify> {
        Arc::clone(lock(&self.signals).entry(signal).or_default())
    }

    fn print(&self, text: &str) {
        lock(&self.output).push_str(text);
        text.trim().lines().next().unwrap_or_default().clone_into(&mut lock(&self.printed));
    }

    fn locals(&self) -> &Locals {
        &self.locals
    }
}

impl simulated::Network for Process {
    fn addresses(&self) -> Vec<IpAddr> {
        let Stack { network, host } = &self.machine.stack;
        let vpn = self.vpn_address();
        let link = &lock(network).links[*host];
        let own = link.address.map(|ip| link.inside(SocketAddr::new(ip, 0)).ip());
        own.into_iter().chain(vpn).collect()
    }

    fn resolve(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        let of_host = || {
            let number: usize = name.strip_prefix('n')?.parse().ok()?;
            lock(&self.machine.stack.network).links.get(number.checked_sub(1)?)?.address
        };
        let found = if name == "localhost" { Some(Ipv4Addr::LOCALHOST.into()) } else { of_host() };
        Ok(vec![found.ok_or(ErrorKind::NotFound)?])
    }

    fn listen(&self, addr: SocketAddr) -> io::Result<Box<dyn Listener>> {
        self.machine.stack.listen(addr)
    }

    fn connect(&self, to: SocketAddr, _: Option<IpAddr>) -> Connecting {
        self.machine.stack.connect(to)
    }

    fn bind_udp(&self, addr: SocketAddr) -> io::Result<Box<dyn Datagrams>> {
        // No other host is in the VPN, so a socket on the VPN address can be bound to loopback
        // instead.
        let is_vpn = self.vpn_address() == Some(addr.ip());
        let ip = if is_vpn { Ipv4Addr::LOCALHOST.into() } else { addr.ip() };
        self.machine.stack.bind_udp(SocketAddr::new(ip, addr.port()))
    }
}

impl simulated::Disk for Process {
    fn open(
        &self,
        path: &Path,
        write: Option<WriteOptions>,
    ) -> io::Result<Box<dyn simulated::File>> {
        let mut disk = if write.is_some() { self.disk_to_change() } else { self.disk() }?;
        Ok(Box::new(OpenFile {
            machine: Arc::clone(&self.machine),
            is_killed: Arc::clone(&self.is_killed),
            writes_left: Arc::clone(&self.writes_left),
            path: path.into(),
            inode: disk.open(path, write)?,
            appends: write.is_some_and(|options| options.append),
            lock: Arc::default(),
        }))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let mut disk = self.disk()?;
        disk.open(path, None).map(|inode| disk.stat(inode))
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.disk()?.read_dir(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk().map(|mut disk| disk.create_dir_all(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut disk = self.disk_to_change()?;
        disk.link(from, to).and_then(|()| disk.remove(from))
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk_to_change()?.link(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.disk_to_change()?.remove(path)
    }

    fn space(&self) -> (u64, u64) {
        (if lock(&self.machine.disk).is_full { 0 } else { 1 << 33 }, 1 << 34)
    }
}

struct OpenFile {
    machine: Arc<Machine>,
    is_killed: Arc<AtomicBool>,
    writes_left: Arc<AtomicU64>,
    /// Keeps the entry in [`Disk::locks`] alive.
    lock: Arc<()>,
    path: PathBuf,
    /// `None` if the open file is a directory.
    inode: Option<usize>,
    appends: bool,
}

impl fmt::Debug for OpenFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

impl OpenFile {
    fn file(&self) -> io::Result<(MutexGuard<'_, Disk>, usize)> {
        Ok((usable(&self.machine, &self.is_killed)?, self.inode.ok_or(ErrorKind::IsADirectory)?))
    }
}

impl simulated::File for OpenFile {
    fn metadata(&self) -> io::Result<Metadata> {
        Ok(lock(&self.machine.disk).stat(self.inode))
    }

    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file().map(|(disk, inode)| disk.read(inode, out, offset as usize))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        count_write(&self.writes_left, &self.is_killed);
        let (mut disk, inode) = self.file()?;
        let offset = if self.appends { disk.stat(self.inode).len } else { offset };
        disk.write(inode, offset as usize, bytes, self.machine.now()).map(|()| bytes.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file().and_then(|(mut disk, inode)| disk.set_len(inode, len as usize))
    }

    fn sync(&self) -> io::Result<()> {
        count_write(&self.writes_left, &self.is_killed);
        let mut disk = usable(&self.machine, &self.is_killed)?;
        match self.inode {
            Some(inode) => disk.sync_file(inode),
            None => disk.sync_dir(&self.path),
        }
        Ok(())
    }

    /// Always succeeds for a directory, because a simulated host runs one command at a time.
    fn try_lock(&self) -> io::Result<bool> {
        let Some(inode) = self.inode else { return Ok(true) };
        let mut disk = lock(&self.machine.disk);
        let holder = disk.locks.entry(inode).or_default();
        if holder.strong_count() == 0 {
            *holder = Arc::downgrade(&self.lock);
        }
        Ok(holder.ptr_eq(&Arc::downgrade(&self.lock)))
    }
}
