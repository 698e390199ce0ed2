//! Opens and closes the proxy's listening sockets, and dispatches accepted connections to worker
//! threads.

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use quorate_base::task::Task;
use quorate_host::{
    net::proxy::{OwnedSocket, borrow},
    sync::Lock as _,
    thread,
    user::is_privileged,
};
use tokio::{
    runtime::Handle,
    time::{Instant, sleep},
};

use super::{
    callers::{Caller, Callers},
    destinations::Destinations,
    incidents::{Incident, IncidentKind, PROBE_ADDRESS},
    kernel,
    listener::{Accepted, Listener},
    plan::{Address, Destination, PATIENCE_MS, Setup, Upstream, join},
    socket::{Socket as _, Stream, System, watch},
    state::Proxy,
    targets::Targets,
};

/// Pause after a failed accept, for example because of too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Time between two checks whether a network interface has an address in the range of virtual
/// addresses.
const RANGE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A placeholder address, under which the one listener for all virtual addresses is stored.
const VIRTUAL: &str = "virtual";

/// Which kind of connections a listener accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// Mesh connections to the sidecar with this ID, or with `None` to any service of the host.
    Incoming(Option<Arc<str>>),
    /// Connections from the programs of the named local service to one of its upstreams.
    Outgoing(String, Upstream),
    /// Connections from any local program to a virtual address.
    Virtual,
}

/// The state that all listeners share, and the threads to which they hand accepted connections.
pub struct Dispatcher {
    /// The proxy that authorizes and forwards the accepted connections.
    pub proxy: Arc<Proxy>,
    /// The current instances of the services that local programs connect to.
    pub destinations: Destinations,
    /// Identifies the programs that connect to virtual addresses.
    pub callers: Mutex<Callers>,
    /// The threads for connections. Each has an event loop of its own, so they never wait for each
    /// other.
    threads: Vec<Handle>,
    next: AtomicUsize,
}

impl Dispatcher {
    /// Starts `threads` threads for connections, and at least one.
    pub fn new(
        proxy: Arc<Proxy>,
        destinations: Destinations,
        callers: Callers,
        threads: usize,
    ) -> io::Result<Self> {
        let start = |_| thread::event_loop("connections");
        let threads = (0..threads.max(1)).map(start).collect::<io::Result<_>>()?;
        Ok(Self {
            proxy,
            destinations,
            callers: callers.into(),
            threads,
            next: AtomicUsize::new(0),
        })
    }

    /// Runs `work` for a connection on the next thread, in round-robin order.
    fn pass<F>(&self, socket: Accepted, work: impl FnOnce(Arc<Proxy>, Stream) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send,
    {
        let thread = &self.threads[self.next.fetch_add(1, Ordering::Relaxed) % self.threads.len()];
        let proxy = Arc::clone(&self.proxy);
        let counted = proxy.connections().add();
        thread.spawn(async move {
            // Keep the connection in the proxy's count of open connections during its handshake.
            // Afterwards, the task that copies its bytes holds its own guard.
            let _counted = counted;
            match socket.into_stream() {
                Ok(stream) => work(proxy, stream).await,
                Err(e) => proxy.warn(format!("connection not accepted: {e}")),
            }
        });
    }

    fn let_out(&self, socket: Accepted, caller: Caller, targets: Arc<Targets>, ms: u32) {
        let Some(counted) = self.proxy.shares.admit(&caller.about, self.proxy.connections().get())
        else {
            socket.reset();
            return self.proxy.warn(format!(
                "connection refused: {} has too many, and the proxy is short of open files (raise \
                 LimitNOFILE)",
                caller.about
            ));
        };
        let opening = self.proxy.shares.opening.add();
        self.pass(socket, move |proxy, stream| async move {
            let _opening = opening;
            let patience = Duration::from_millis(ms.into());
            let done = match proxy.screen(&caller, &targets, patience).await {
                Ok(()) => {
                    proxy
                        .let_out_with::<System>(
                            stream,
                            &caller.name,
                            Arc::clone(&targets),
                            patience,
                            counted,
                        )
                        .await
                }
                Err(refused) => {
                    stream.reset();
                    Err(refused.to_string())
                }
            };
            if let Err(line) = done {
                report_unidentified(&proxy, &caller, &targets);
                let line = format!("{line} {}", caller.about);
                if proxy.ledger.admit_warning(&line) {
                    tracing::warn!(source = caller.name, destination = targets.name, "{line}");
                }
            }
        });
    }

    /// Identifies the program behind a connection to a virtual address, and forwards the
    /// connection.
    fn take_virtual(&self, socket: Accepted, from: Option<SocketAddr>) {
        let Accepted::Os(socket, _) = socket else { return };
        let Some(SocketAddr::V4(from)) = from else { return };
        let to = socket.local_addr().ok().and_then(|to| to.as_socket_ipv4());
        let Some(to) = to.filter(|to| !to.ip().is_loopback()) else { return };
        if *to.ip() == PROBE_ADDRESS {
            return;
        }
        let mut callers = self.callers.locked();
        let destination = Destination { name: to.ip().to_string(), ..Destination::default() };
        let found = callers.identify(&self.proxy.setup(), from, to).and_then(|caller| {
            self.destinations.get_for(&destination, &caller).map(|targets| (caller, targets))
        });
        match found {
            Ok((caller, targets)) => {
                if store::names::host_of(&caller.name).is_none() {
                    self.proxy.incidents.identified(&caller.about, &caller.name);
                }
                self.let_out(Accepted::Os(socket, true), caller, targets, PATIENCE_MS)
            }
            Err(why) => {
                Accepted::Os(socket, true).reset();
                let line = format!("connection refused: from={} {why}", from.ip());
                if self.proxy.ledger.admit_warning(&line) {
                    tracing::warn!(from = %from.ip(), error = %why, "{line}");
                }
            }
        }
    }

    /// Accepts connections. Never returns.
    async fn accept(self: Arc<Self>, listener: Arc<Listener>, role: Role) {
        // Holding `targets` keeps the proxy subscribed to the upstream's instances as long as this
        // listener runs.
        let targets = match &role {
            Role::Outgoing(_, upstream) => Some(self.destinations.get(&upstream.destination)),
            _ => None,
        };
        loop {
            let (socket, from) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(e) => {
                    self.proxy.warn(format!("connection not accepted: {e}"));
                    sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            let ip = from.map(|from| from.ip().to_canonical());
            match (&role, &targets) {
                (Role::Incoming(id), _) => {
                    let id = id.clone();
                    let from = ip.unwrap_or(Ipv4Addr::LOCALHOST.into());
                    self.pass(socket, move |proxy, stream| async move {
                        proxy.let_in::<System>(stream, id.as_deref(), from).await;
                    });
                }
                (Role::Outgoing(source, upstream), Some(targets)) => {
                    let about = format!("upstream={}", join(&upstream.listen.0, upstream.listen.1));
                    let caller = Caller { name: source.clone(), about, candidates: Vec::new() };
                    self.let_out(socket, caller, Arc::clone(targets), upstream.patience_ms);
                }
                _ => self.take_virtual(socket, from),
            }
            // Yield, so that a flood of connections cannot starve the updates from the agent.
            tokio::task::consume_budget().await;
        }
    }
}

/// Reports the program behind a failed connection, if it has only got the identity of its host.
fn report_unidentified(proxy: &Proxy, caller: &Caller, targets: &Targets) {
    let Caller { name, about, candidates } = caller;
    if *name == proxy.setup().host
        && let Ok(known) = targets.latest()
    {
        proxy.incidents.add(Incident {
            candidates: candidates.clone(),
            former: proxy.incidents.former_service(about),
            ..Incident::new(IncidentKind::Unidentified, name, &known.reach.service, about)
        });
    }
}

/// Lists the addresses on which the proxy must listen, each with its role. `host` is the address
/// for incoming mesh connections if the proxy serves a whole host. `is_virtual` adds the listener
/// for virtual addresses.
pub fn wanted(setup: &Setup, host: Option<&Address>, is_virtual: bool) -> BTreeMap<Address, Role> {
    let mut all = BTreeMap::new();
    for (id, sidecar) in &setup.sidecars {
        let incoming = Role::Incoming(Some(id.as_str().into()));
        all.extend(sidecar.listen.clone().map(|address| (address, incoming)));
        for upstream in &sidecar.upstreams {
            let role = Role::Outgoing(sidecar.service.clone(), upstream.clone());
            // Two upstreams cannot share a port: both services would connect with the first one's
            // identity.
            if let Some(Role::Outgoing(first, _)) = all.get(&upstream.listen) {
                let at = join(&upstream.listen.0, upstream.listen.1);
                tracing::error!(
                    addr = %at, service = %sidecar.service,
                    "upstream left out: {at} of {} ({first} has that port)",
                    sidecar.service
                );
            }
            all.entry(upstream.listen.clone()).or_insert(role);
        }
    }
    if let Some((given, port)) = host {
        let name = if given.is_empty() { &setup.address } else { given };
        all.insert((name.clone(), *port), Role::Incoming(None));
    }
    if is_virtual {
        all.insert((VIRTUAL.to_owned(), 0), Role::Virtual);
    }
    all
}

/// A socket, and the task that accepts its connections.
struct OpenListener {
    socket: Arc<Listener>,
    task: Option<(Role, Task)>,
}

/// All listening sockets of a proxy.
#[derive(Default)]
pub struct Listeners {
    open: BTreeMap<Address, OpenListener>,
    /// The last logged error of each unusable address, so that it is not logged again.
    problems: BTreeMap<Address, String>,
    /// Whether this proxy, or a process that it has replaced, has installed the route and eBPF
    /// program for virtual addresses.
    pub has_prepared: bool,
    /// When this process last checked that no real network overlaps the virtual addresses.
    range_checked: Option<Instant>,
    /// The task that restores the nftables rules, if this process runs as root.
    rules: Option<Task>,
}

impl Listeners {
    /// Adds a socket that already listens, such as one inherited from the previous proxy process in
    /// an upgrade.
    pub fn add(&mut self, address: Address, socket: OwnedSocket) -> io::Result<()> {
        let socket = Arc::new(Listener::Os(watch(socket)?));
        self.open.insert(address, OpenListener { socket, task: None });
        Ok(())
    }

    /// Whether this proxy has the listener that receives connections to the virtual IP addresses of
    /// services.
    #[doc(hidden)]
    pub fn has_virtual(&self) -> bool {
        self.open.contains_key(&(VIRTUAL.to_owned(), 0))
    }

    /// Duplicates all listening sockets, to pass them with their addresses to a new proxy process.
    pub fn copies(&self) -> io::Result<(Vec<Address>, Vec<OwnedSocket>)> {
        let copy = |(address, open): (&Address, &OpenListener)| {
            Ok((address.clone(), open.socket.duplicate()?))
        };
        self.open.iter().map(copy).collect()
    }

    /// Opens and closes sockets to match `wanted`. Call it periodically, to retry addresses in use.
    pub fn set(&mut self, wanted: &BTreeMap<Address, Role>, shared: &Arc<Dispatcher>) {
        self.open.retain(|address, _| wanted.contains_key(address));
        self.problems.retain(|address, _| wanted.contains_key(address));
        for (address, role) in wanted {
            if !self.open.contains_key(address) {
                self.listen(address, role, &shared.proxy.setup());
            }
            if *role == Role::Virtual && self.open.contains_key(address) {
                self.check_host(address);
            }
            self.report(address, role, &shared.proxy);
            let Some(OpenListener { socket, task }) = self.open.get_mut(address) else { continue };
            if task.as_ref().is_none_or(|(old, _)| old != role) {
                let accept = Arc::clone(shared).accept(Arc::clone(socket), role.clone());
                *task = Some((role.clone(), Task::start(accept)));
            }
        }
    }

    /// Logs an error if a real network overlaps the range of virtual addresses. As root, the first
    /// call also installs the optional kernel support for those addresses, because a process that
    /// has inherited its socket in an upgrade has not done so yet.
    fn check_host(&mut self, address: &Address) {
        if self.range_checked.is_none() && is_privileged() {
            kernel::prepare_extras().iter().for_each(|line| tracing::warn!("{line}"));
            self.rules = Some(Task::start(kernel::keep_rules()));
        }
        if self.range_checked.is_some_and(|at| at.elapsed() < RANGE_CHECK_INTERVAL) {
            return;
        }
        self.range_checked = Some(Instant::now());
        match kernel::check_addresses() {
            Ok(()) => drop(self.problems.remove(address)),
            // The interfaces could not be listed, which says nothing about their addresses.
            Err(e) if e.kind() != io::ErrorKind::AddrInUse => {}
            Err(e) if self.problems.insert(address.clone(), e.to_string()).is_none() => {
                tracing::error!(
                    error = %e,
                    "virtual addresses hide a network: {e} (move that network, or stop the proxy \
                     and run 'quorate connect prepare -remove')"
                );
            }
            Err(_) => {}
        }
    }

    /// Reports a listener that gets no connections.
    fn report(&self, address: &Address, role: &Role, proxy: &Proxy) {
        let lacks_route = || kernel::local_interface(PROBE_ADDRESS.into()).is_none();
        let error = match self.problems.get(address) {
            Some(error) if !self.open.contains_key(address) => error.as_str(),
            _ if *role == Role::Virtual && lacks_route() => "their local route was removed",
            _ => return,
        };
        let setup = proxy.setup();
        let service = match role {
            Role::Incoming(Some(id)) => setup.sidecars.get(&**id).map(|sidecar| &sidecar.service),
            Role::Outgoing(service, _) => Some(service),
            Role::Incoming(None) | Role::Virtual => None,
        };
        let kind = match role {
            Role::Virtual => IncidentKind::VirtualIps,
            _ => IncidentKind::Listener,
        };
        let at = join(&address.0, address.1);
        proxy.incidents.add(Incident::new(kind, service.unwrap_or(&setup.host), &at, error));
    }

    fn listen(&mut self, address: &Address, role: &Role, setup: &Setup) {
        let (name, socket) = match (role, address) {
            (Role::Virtual, _) => ("virtual addresses".to_owned(), self.listen_virtual()),
            (_, (path, 0)) => (path.clone(), Listener::unix(path, mode(setup, path))),
            (_, (host, port)) => {
                (join(host, *port), Listener::tcp(host, *port, matches!(role, Role::Incoming(_))))
            }
        };
        match socket {
            Ok(socket) => {
                self.open
                    .insert(address.clone(), OpenListener { socket: Arc::new(socket), task: None });
                self.problems.remove(address);
                tracing::info!(addr = %name, "listening on {name}");
            }
            Err(e) => {
                if self.problems.insert(address.clone(), e.to_string()) != Some(e.to_string()) {
                    tracing::error!(addr = %name, error = %e, "cannot listen on {name}: {e}");
                }
            }
        }
    }

    fn listen_virtual(&mut self) -> io::Result<Listener> {
        let socket = Listener::tcp("127.0.0.1", 0, false)?;
        let fd = socket.duplicate()?;
        let is_root = is_privileged();
        let prepared = if is_root { kernel::prepare(None) } else { Ok(false) };
        self.has_prepared |= matches!(prepared, Ok(true));
        let Err(e) = prepared.and_then(|_| kernel::attach(borrow(&fd))) else { return Ok(socket) };
        let why = match e.kind() {
            io::ErrorKind::AlreadyExists => "another proxy on this host has them".to_owned(),
            io::ErrorKind::AddrInUse => e.to_string(),
            io::ErrorKind::NotFound => kernel::check_addresses().map_or_else(
                |in_use| in_use.to_string(),
                |()| "run 'quorate connect prepare -user=NAME' as root first".into(),
            ),
            io::ErrorKind::PermissionDenied if !is_root => {
                "this user may not use them; run 'quorate connect prepare -user=NAME' as root"
                    .into()
            }
            _ => format!("the kernel does not allow it: {e}"),
        };
        Err(io::Error::other(format!(
            "{why} (until then, programs reach services through upstreams)"
        )))
    }
}

/// The file mode (`LocalBindSocketMode`) of the upstream that listens on the Unix socket `path`.
fn mode(setup: &Setup, path: &str) -> Option<u32> {
    let mut all =
        setup.sidecars.values().filter_map(|s| s.settings["Upstreams"].as_array()).flatten();
    let own = all.find(|upstream| upstream["LocalBindSocketPath"] == path)?;
    u32::from_str_radix(own["LocalBindSocketMode"].as_str()?, 8).ok()
}
