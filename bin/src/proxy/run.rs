//! Runs a proxy: until a signal stops it, or until a new one has taken over and the last connection
//! has ended.

use std::{
    collections::BTreeMap, future::pending, io, path::Path, pin::Pin, sync::Arc, time::Duration,
};

use hyper::Method;
use net_tokio::proxy::{
    Callers, Proxy,
    destinations::Destinations,
    handover::{self, HandoverState, Start},
    kernel,
    listeners::{Dispatcher, Listeners, Role, wanted},
    plan::{Address, Destination, FullSetup, Setup},
};
use quorate_host::{
    fs,
    net::unix::UnixStream,
    process::{Signal, Signals, raise_file_limit},
    service::NotifyState,
    sync::Lock as _,
    system::{Feature, lacks},
};
use tokio::{
    io::AsyncReadExt as _,
    sync::watch,
    time::{MissedTickBehavior, interval, sleep, timeout},
};
use tracing::{error, info, warn};

use super::{
    agent_client,
    error::ProxyError,
    purpose::{Options, Purpose, REQUEST_TIMEOUT},
};
use crate::agent::{run::watch_stdin, systemd::notify};

/// How often the proxy reports its connection counts to the agent, and retries binding addresses
/// that are in use.
const TICK: Duration = Duration::from_secs(1);
/// The default maximum number of threads that carry connections.
const DEFAULT_MAX_THREADS: usize = 8;

pub(super) fn run(options: Options) -> Result<(), ProxyError> {
    if let Some(why) = lacks(Feature::Proxy) {
        return Err(ProxyError::Io(io::Error::new(io::ErrorKind::Unsupported, why)));
    }
    // Remember the path now. After an upgrade, `current_exe` would name the old, deleted file.
    let program = std::env::current_exe()?;
    let start = handover::start(&program).map_err(ProxyError::Handover)?;
    if matches!(start, Start::Done) {
        return Ok(());
    }
    let files = raise_file_limit();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(ProxyError::EventLoop)?;
    let done = runtime.block_on(begin(Options { files, ..options }, &program, start));
    runtime.shutdown_background();
    done
}

/// Runs a proxy on the current event loop.
pub(super) async fn begin(
    options: Options,
    program: &Path,
    start: Start,
) -> Result<(), ProxyError> {
    let client = options.client.clone().with_port_owners(Arc::default());
    let request = options.purpose.begin(&client).await;
    let (method, path) = request.map_err(ProxyError::Prepare)?;
    serve(options, &method, &path, program, start).await.map_err(ProxyError::Io)
}

async fn serve(
    options: Options,
    method: &Method,
    path: &str,
    program: &Path,
    start: Start,
) -> io::Result<()> {
    let mut terminate = Signals::catch(Signal::Terminate)?;
    let mut interrupt = Signals::catch(Signal::Interrupt)?;
    let proxy = Arc::new(Proxy::new(options.allows_plain_text));
    proxy.set_file_limit(options.files.unwrap_or(0));
    let client = Arc::new(options.client.clone().with_port_owners(Arc::clone(proxy.port_owners())));
    let mut listeners = Listeners::default();
    let mut callers = Callers::default();
    callers.containers.clone_from(&options.containers);
    callers.port_owners = Arc::clone(proxy.port_owners());
    let subscribe = agent_client::subscriber(Arc::clone(&client), Arc::clone(&proxy));
    let destinations = Destinations::new(subscribe, Arc::clone(&proxy));
    let mut old = None;
    if let Start::Heir(state, sockets, line) = start {
        for (address, socket) in state.addresses.into_iter().zip(sockets) {
            listeners.add(address, socket)?;
        }
        state.destinations.iter().for_each(|to| drop(destinations.get(to)));
        callers.holders = state.holders;
        listeners.has_prepared = state.has_prepared;
        *proxy.port_owners().all() = state.port_owners;
        old = Some((handover::drive(line)?, state.destinations));
    }
    let processors = || quorate_host::thread::parallelism().min(DEFAULT_MAX_THREADS);
    let threads = options.threads.unwrap_or_else(processors);
    let shared = Arc::new(Dispatcher::new(Arc::clone(&proxy), destinations, callers, threads)?);
    let (ports, changes) = watch::channel(None);
    let each = |setup: Result<FullSetup, &str>| match setup {
        Ok(FullSetup { setup, revoked, elsewhere }) => {
            proxy.set_revoked(revoked);
            proxy.set_revoked_elsewhere(elsewhere);
            ports.send_replace(Some(take(setup, &options, &proxy)));
        }
        Err(why) => proxy.set_problem(why),
    };
    let settings =
        agent_client::follow(&client, method, path, "the settings of this proxy", None, each);
    let reports = async {
        let mut waiting = Vec::new();
        loop {
            sleep(TICK).await;
            agent_client::report(&client, &proxy, &mut waiting).await;
        }
    };
    let status_file = options.status_file.as_deref();
    let is_in_charge = false;
    let mut running =
        RunningProxy { shared, listeners, changes, program, status_file, is_in_charge };
    tokio::select! {
        () = settings => {}
        () = reports => {}
        done = running.run(old) => done?,
        _ = async { watch_stdin().await }, if options.follows_input => {}
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    let _ = timeout(TICK, agent_client::report(&client, &proxy, &mut Vec::new())).await;
    if running.is_in_charge {
        options.purpose.end(&client).await;
        if running.listeners.has_prepared {
            kernel::remove()?;
        }
    }
    Ok(())
}

/// Applies a new configuration from the agent. Returns the addresses on which the proxy has to
/// listen.
fn take(mut setup: Setup, options: &Options, proxy: &Proxy) -> BTreeMap<Address, Role> {
    let old = proxy.setup();
    for (name, why) in &setup.problems {
        if old.problems.get(name) != Some(why) {
            warn!(service = %name, error = %why, "service left out: {name}: {why}");
        }
    }
    for (id, one) in &setup.sidecars {
        if exposes(&one.settings) && !old.sidecars.contains_key(id) {
            warn!(service_id = %id, "expose has no effect: {id} (only Envoy exposes single paths)");
        }
    }
    let mut host = None;
    match &options.purpose {
        Purpose::Host(address) => host = Some(address),
        Purpose::Given(given, _) => {
            let mut sidecar = (**given).clone();
            sidecar.service.make_ascii_lowercase();
            setup.sidecars.insert(String::new(), sidecar);
        }
        _ => {}
    }
    let all = wanted(&setup, host, options.is_virtual);
    proxy.set(setup);
    all
}

fn exposes(settings: &serde_json::Value) -> bool {
    settings["Expose"].as_object().is_some_and(|fields| !fields.is_empty())
}

struct RunningProxy<'a> {
    shared: Arc<Dispatcher>,
    listeners: Listeners,
    /// The listeners that are needed. `None`: the agent has not answered yet.
    changes: watch::Receiver<Option<BTreeMap<Address, Role>>>,
    program: &'a Path,
    /// The file in which `quorate demo` is told whether this proxy serves virtual IPs. `None` once
    /// it is written.
    status_file: Option<&'a str>,
    /// Whether this process accepts the new connections, rather than its predecessor or successor
    /// in a reload.
    is_in_charge: bool,
}

type Handover = Pin<Box<dyn Future<Output = io::Result<u32>>>>;

impl RunningProxy<'_> {
    /// Serves until another process has taken over, and all connections have ended.
    ///
    /// A reload starts a new process, which inherits the listening sockets. In that process, `old`
    /// has the connection to its predecessor, and the upstream services that were in use there. The
    /// new process first waits for its configuration and for the instances of those services, so
    /// that the reload does not delay new connections.
    async fn run(&mut self, old: Option<(UnixStream, Vec<Destination>)>) -> io::Result<()> {
        let mut hangup = Signals::catch(Signal::Hangup)?;
        if let Some((mut line, destinations)) = old {
            let ready = async {
                let _ = self.changes.wait_for(Option::is_some).await;
                for to in &destinations {
                    self.shared.destinations.get(to).wait(REQUEST_TIMEOUT).await;
                }
            };
            let given_up = |_| io::Error::other("the old proxy has stopped, or was reloaded again");
            tokio::select! {
                _ = ready => {}
                _ = line.read_u8() => return Err(given_up(io::ErrorKind::UnexpectedEof.into())),
            }
            handover::take_over(&mut line).await.map_err(given_up)?;
        }
        self.is_in_charge = true;
        notify(&[NotifyState::Ready]);
        let mut ticks = interval(TICK);
        let mut heir: Handover = Box::pin(pending());
        // After the machine was suspended, tick once instead of catching up on all missed ticks.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let id = loop {
            tokio::select! {
                Ok(()) = self.changes.changed() => self.update(),
                _ = ticks.tick() => self.update(),
                _ = hangup.recv() => heir = self.start_heir(),
                done = &mut heir => match done {
                    Ok(id) => break id,
                    Err(e) => {
                        error!(error = %e, "reload failed: {e} (this process goes on)");
                        heir = Box::pin(pending());
                    }
                },
            }
        };
        notify(&[NotifyState::MainPid(id)]);
        info!(pid = %id, "replaced: pid={id} (this process exits with its last connection)");
        self.listeners = Listeners::default();
        self.is_in_charge = false;
        self.drain().await;
        Ok(())
    }

    fn update(&mut self) {
        self.shared.destinations.tidy();
        let mut callers = self.shared.callers.locked();
        let Some(wanted) = &*self.changes.borrow_and_update() else { return };
        for line in callers.learn(&self.shared.proxy.setup()) {
            self.shared.proxy.warn(line);
        }
        self.listeners.set(wanted, &self.shared);
        if let Some(path) = self.status_file.take() {
            // If the write fails, the demo merely runs without virtual addresses.
            let _ = fs::write(path, self.listeners.has_virtual().to_string());
        }
    }

    fn start_heir(&self) -> Handover {
        let path = self.program.display();
        info!(%path, "reload: starting {path}");
        let (addresses, sockets) = match self.listeners.copies() {
            Ok(copies) => copies,
            Err(e) => return Box::pin(async { Err(e) }),
        };
        let holders = self.shared.callers.locked().holders.clone();
        let destinations = self.shared.destinations.known();
        let has_prepared = self.listeners.has_prepared;
        let port_owners = self.shared.proxy.port_owners().all().clone();
        let state = HandoverState { addresses, destinations, holders, has_prepared, port_owners };
        Box::pin(handover::pass_on(self.program.into(), state, sockets))
    }

    /// Waits for the end of the last connection.
    async fn drain(&self) {
        loop {
            sleep(TICK / 5).await;
            if self.shared.proxy.connections().get() == 0 {
                return;
            }
        }
    }
}
