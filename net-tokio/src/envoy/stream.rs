//! The xDS stream of one Envoy, which is sent each change of its configuration.
//!
//! A stream is never closed because its ACL token or its proxy registration is unknown, since Envoy
//! would then wait up to 30 seconds before it reconnects. The stream stays open, and gets its
//! resources once the agent knows both. If the token is refused, or the agent has never seen the
//! registration, Envoy's listeners are removed, because they would keep enforcing outdated
//! intentions.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::{Arc, LazyLock, Mutex},
    task::{Context, Poll},
    time::Duration,
};

use quorate_agent::{
    handle::AgentHandle,
    proxy_config::{self as feed, News, ProxyConfigError, Wanted},
};
use quorate_base::limit::LogLimit;
use quorate_catalog::doctor::migration::{OLD_ENVOY, notice};
use quorate_host::sync::Lock as _;
use quorate_proxy::plan::{Destination, Endpoints, Problem, Setup};
use store::access::Caller;
use tokio::time::{Instant, sleep_until, timeout};

use super::{
    delta::{Delta, TooManyNames},
    grpc::{FAILED_PRECONDITION, GrpcCall, StreamEnd, decode},
    message::{HAS_RTO_MAX, Request},
    resources::{Kind, ProxySetup, Resources, SetupError},
    version::{TOO_OLD, Version},
};

const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before the listeners are sent again, after Envoy has reported that it cannot bind a port.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The words in Envoy's error about a listener whose port is taken.
const BIND_ERROR: &str = "cannot bind";
/// Maximum number of characters that the log shows of a text from Envoy.
const MAX_LOGGED_CHARS: usize = 500;

type Update<T> = Result<Arc<T>, ProxyConfigError>;

/// A subscription to the instances of one of the proxy's upstream destinations.
struct UpstreamWatch {
    news: News<Endpoints>,
    latest: Option<Arc<Endpoints>>,
    /// The last logged error about this destination, so that it is not logged again.
    told: String,
}

struct XdsStream<'a> {
    handle: &'a AgentHandle,
    caller: Caller,
    /// The service ID under which the proxy is registered, from Envoy's `node.id`.
    id: String,
    /// Whether Envoy can set the socket option `TCP_RTO_MAX_MS`. See [`HAS_RTO_MAX`].
    has_rto_max: bool,
    needs_inline_filters: bool,
    /// The proxy's certificates, intentions and registration. While this is `None`, no resources
    /// are sent to Envoy.
    setup: Option<Arc<Setup>>,
    followed: BTreeMap<Destination, UpstreamWatch>,
    resources: Resources,
    delta: Delta,
    /// When to send the listeners again, after Envoy has failed to bind one.
    repeat_at: Option<Instant>,
    /// The last logged reason why the agent has no configuration for this proxy. Empty while it has
    /// one.
    told: String,
    /// For each resource type, the last logged error with which Envoy has rejected an update.
    refusals: BTreeMap<Kind, String>,
}

/// Serves one Envoy's xDS stream: reads its subscriptions, and sends resources whenever they
/// change.
///
/// # Errors
/// Always ends with an error, which says why the stream was closed.
pub(super) async fn serve(
    handle: &AgentHandle,
    caller: Caller,
    call: &mut GrpcCall,
) -> Result<(), StreamEnd> {
    let first = timeout(FIRST_REQUEST_TIMEOUT, call.read_bytes()).await;
    let first = first.map_err(|_| StreamEnd::invalid("no request within a minute"))??;
    let version = Version::of(first.clone());
    let first = decode::<Request>(first)?;
    let id = first.node.as_ref().map(|node| node.id.clone()).filter(|id| !id.is_empty());
    let id = id.ok_or(StreamEnd::invalid("node.id is missing; set it to the ID of the proxy"))?;
    tracing::debug!(service_id = %shown(&id), "envoy connected: {}", shown(&id));
    if let Some(version) = version.filter(|version| version.is_too_old()) {
        return Err(refuse_old(handle, &id, version));
    }
    let needs_inline_filters = version.is_some_and(Version::needs_inline_filters);
    let metadata = first.node.as_ref().and_then(|node| node.metadata.as_ref());
    let has_rto_max = metadata.is_some_and(|all| all.fields.contains_key(HAS_RTO_MAX));
    let mut setups = feed::setup(handle, &caller, Wanted::Sidecar(id.clone()));
    let mut stream = XdsStream {
        handle,
        caller,
        id,
        // Do not set `TCP_RTO_MAX_MS` for Envoys before 1.28 (those that need inline filters),
        // which might reject upstream socket options without a source address.
        has_rto_max: has_rto_max && !needs_inline_filters,
        needs_inline_filters,
        setup: None,
        followed: BTreeMap::new(),
        resources: Resources::default(),
        delta: Delta::default(),
        repeat_at: None,
        told: String::new(),
        refusals: BTreeMap::new(),
    };
    stream.on_request(first)?;
    loop {
        let repeat_at = stream.repeat_at;
        tokio::select! {
            request = call.read() => stream.on_request(request?)?,
            setup = setups.recv() => stream.on_setup(setup.ok_or(StreamEnd::Closed)?),
            (to, reach) = poll_fn(|cx| stream.poll_reach(cx)) => stream.on_reach(&to, reach),
            () = sleep_until(repeat_at.unwrap_or_else(Instant::now)), if repeat_at.is_some() => {
                stream.repeat_at = None;
                stream.delta.repeat_listeners();
            }
        }
        if stream.setup.is_some() {
            for answer in stream.delta.answers(&stream.resources) {
                call.write(&answer).await?;
            }
        } else if Problem::decode(&stream.told) != Problem::Other
            && let Some(answer) = stream.delta.withdraw_listeners()
        {
            call.write(&answer).await?;
        }
    }
}

/// Refuses an Envoy that is too old, with a warning in the log and an error for Envoy. The warning
/// is rate-limited, because Envoy retries within 30 seconds.
fn refuse_old(handle: &AgentHandle, id: &str, Version { major, minor }: Version) -> StreamEnd {
    static LOG: LazyLock<Mutex<LogLimit>> = LazyLock::new(Mutex::default);
    // Report the old Envoy to `quorate doctor` only if its ID is registered here. Its token has not
    // been checked, so anybody could otherwise fill the report with made-up IDs.
    if handle.local().registry().services().contains_key(id) {
        handle.history().notices.add(notice(OLD_ENVOY, id));
    }
    if LOG.locked().admits() {
        let id = shown(id);
        tracing::warn!(
            service_id = %id,
            "envoy refused: {id} has version {major}.{minor} ({TOO_OLD})"
        );
    }
    StreamEnd::Refused(FAILED_PRECONDITION, TOO_OLD)
}

impl XdsStream<'_> {
    fn on_request(&mut self, mut request: Request) -> Result<(), StreamEnd> {
        if let Some((error, kind)) = request.error_detail.take().zip(Kind::of(&request.type_url)) {
            if kind == Kind::Listener && error.message.contains(BIND_ERROR) {
                self.repeat_at.get_or_insert_with(|| Instant::now() + BIND_RETRY_INTERVAL);
            }
            let id = shown(&self.id);
            let why = shown(error.message.trim());
            if is_news(self.refusals.entry(kind).or_default(), &why) {
                tracing::warn!(
                    service_id = %id, error = %why,
                    "envoy has refused its settings: {id} ({why})"
                );
            }
        }
        self.delta
            .read(request)
            .map_err(|TooManyNames| StreamEnd::invalid("too many names of resources"))
    }

    fn on_setup(&mut self, setup: Update<Setup>) {
        let id = shown(&self.id);
        let setup = setup.map_err(|e| e.to_string());
        let built =
            setup.and_then(|new| self.rebuild(&new).map(|()| new).map_err(|e| e.to_string()));
        match &built {
            Ok(_) if !std::mem::take(&mut self.told).is_empty() => {
                tracing::info!(service_id = %id, "envoy no longer waits: {id}");
            }
            Err(why) if is_news(&mut self.told, why) => {
                let why = shown(why);
                tracing::warn!(service_id = %id, error = %why, "envoy waits: {id} ({why})");
            }
            _ => {}
        }
        self.setup = built.ok();
    }

    /// Rebuilds all xDS resources from `setup`, and subscribes to the instances of each upstream.
    fn rebuild(&mut self, setup: &Setup) -> Result<(), SetupError> {
        let mut own = ProxySetup::new(setup, &self.id, self.has_rto_max)?;
        own.needs_inline_filters = self.needs_inline_filters;
        self.resources = Resources::new(own);
        let mut old = std::mem::take(&mut self.followed);
        for to in own.sidecar.upstreams.iter().map(|upstream| &upstream.destination) {
            // `set_destination` builds the listeners of all upstreams with this destination.
            if self.followed.contains_key(to) {
                continue;
            }
            let follow = || UpstreamWatch {
                news: feed::reach(self.handle, &self.caller, to.clone()),
                latest: None,
                told: String::new(),
            };
            let followed = old.remove(to).unwrap_or_else(follow);
            self.resources.set_destination(own, to, followed.latest.as_deref());
            self.followed.insert(to.clone(), followed);
        }
        Ok(())
    }

    fn poll_reach(&mut self, cx: &mut Context<'_>) -> Poll<(Destination, Update<Endpoints>)> {
        for (to, followed) in &mut self.followed {
            if let Poll::Ready(Some(reach)) = followed.news.poll_recv(cx) {
                return Poll::Ready((to.clone(), reach));
            }
        }
        Poll::Pending
    }

    /// Handles an update of the instances of the destination `to`. If the update is an error, Envoy
    /// keeps the instances that it has.
    fn on_reach(&mut self, to: &Destination, reach: Update<Endpoints>) {
        let Some(followed) = self.followed.get_mut(to) else { return };
        match reach {
            Ok(reach) => {
                if let Some(setup) = &self.setup
                    && let Ok(own) = ProxySetup::new(setup, &self.id, self.has_rto_max)
                {
                    self.resources.set_destination(own, to, Some(&reach));
                }
                followed.latest = Some(reach);
                followed.told.clear();
            }
            Err(why) => {
                let why = why.to_string();
                if is_news(&mut followed.told, &why) {
                    let id = shown(&self.id);
                    let name = shown(&to.name);
                    let why = shown(&why);
                    tracing::warn!(
                        service_id = %id, destination = %name, error = %why,
                        "envoy waits for instances: {id} upstream={name} ({why})"
                    );
                }
            }
        }
    }
}

/// Stores `problem` in `last`, and returns whether it differs from the one before.
fn is_news(last: &mut String, problem: &str) -> bool {
    std::mem::replace(last, problem.to_owned()) != problem
}

/// Makes a text from Envoy safe for the log: shortens it, and replaces control characters.
fn shown(text: &str) -> String {
    text.chars().take(MAX_LOGGED_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
