//! Handles requests: routing, blocking queries and commands. It uses no sockets.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use hyper::{
    HeaderMap, Method, StatusCode, Uri, body::Bytes, header::ACCEPT, http::request::Parts,
};
use quorate_agent::{
    catalog::history::History, enrollment::is_pending_token, handle::AgentHandle,
    migration::FOR_CONSUL, pool::near,
};
use quorate_base::{
    counters::{HttpCounters, count},
    limit::ConnectionLimit,
    task::BoxFuture,
};
use quorate_catalog::{topics::Topic, view::View};
use store::{
    access::{Caller, NOBODY},
    state::migration::Phase,
    text::{filter::Filter, pattern},
};
use tokio::{sync::watch, time::Instant};

use crate::{
    blocking::{self, Watch, check_member},
    budget::{Budget, ELEMENT},
    cache::{Cache, Cached, Version},
    call::Call,
    compute::{Work, compute},
    config::HttpConfig,
    error::{ApiError, MomentError},
    forward,
    handlers::{
        acme::{self, Orders},
        history,
        join::is_wan,
        leader, snapshot, ui,
        vet::Admitted,
    },
    large_bodies::{self, CHEAP_BODY_BYTES},
    login_queue::LoginQueue,
    memory::RequestMemory,
    migration::ClientRequest,
    permit::{self, Permit},
    query,
    readers::Readers,
    reply::{Content, ReadMeta, Reply},
    router::{self, RouteMatch, find, plain, plain_uri},
    routes::{self, Flag, Handler, Route, ViewHandler},
    state::{ServerState, until_stopped},
    tenancy,
    timed_filter::TimedFilter,
    upload::{Origin, Upload},
};

/// Query parameters that do not change a handler's reply, and so are left out of its cache key.
const NEUTRAL_PARAMETERS: [&str; 6] = ["index", "wait", "dc", "stale", "consistent", "token"];

/// Returns a closure that applies `?filter=` to a finished reply. `place` is the JSON pointer of
/// the list or object to filter.
fn filtering(reply: Reply, place: &'static str) -> Work {
    Arc::new(move |_, _, call| {
        let Some(filter) = call.filter else { return Ok(Reply::default()) };
        if !call.spend(reply.body.len() / 8) {
            return Ok(Reply::default());
        }
        Ok(reply.clone().filtered(filter, place, call.layout()))
    })
}

/// Answers HTTP requests.
pub(crate) struct Api {
    state: ServerState,
    pub(crate) counters: Arc<HttpCounters>,
    cache: Arc<Cache>,
    pub(super) memory: RequestMemory,
    /// Limits the open requests on all HTTP/2 connections.
    pub(super) http2_requests: ConnectionLimit,
    pub(super) logins: LoginQueue,
    /// The certificate orders and nonces of ACME clients.
    pub(super) orders: Orders,
    /// What this server has let host tokens write to the catalog.
    pub(super) admitted: Admitted,
    /// Whether this API serves only the agent's own watches.
    pub(super) is_for_watches: bool,
    /// Whether this API serves other agents, which must not get this agent's default token.
    pub(super) is_for_agents: bool,
}

impl Deref for Api {
    type Target = ServerState;

    fn deref(&self) -> &ServerState {
        &self.state
    }
}

impl Api {
    /// Creates the API. Blocking queries end when `stop` becomes true.
    pub(crate) fn new(
        handle: AgentHandle,
        config: HttpConfig,
        stop: watch::Receiver<bool>,
    ) -> Self {
        let counters = Arc::clone(&config.metrics.http);
        let cache = Arc::default();
        let memory = RequestMemory::new();
        let started = Instant::now();
        let readers = Arc::new(Readers::new());
        let http2_requests = ConnectionLimit::new(config.max_connections).per_address(usize::MAX);
        let (undoing, drain) = Default::default();
        let state = ServerState { handle, config, started, readers, undoing, stop, drain };
        Self {
            state,
            counters,
            cache,
            memory,
            http2_requests,
            logins: LoginQueue::new(),
            orders: Orders::default(),
            admitted: Admitted::default(),
            is_for_watches: false,
            is_for_agents: false,
        }
    }

    /// Refuses a request without reading all of it, so the connection has to be closed.
    pub(crate) fn refuse(&self, e: ApiError) -> Reply {
        self.counted(Reply::from(e).closing())
    }

    /// Routes an HTTP request whose body has been read in full, and returns the reply.
    pub(crate) fn answer<'a>(
        &'a self,
        method: &'a Method,
        uri: &'a Uri,
        headers: &'a HeaderMap,
        body: &'a [u8],
    ) -> BoxFuture<'a, Reply> {
        self.exchange(method, uri, headers, Bytes::copy_from_slice(body), None)
    }

    /// Answers a request. For a snapshot, `upload` streams the body while the handler runs. The
    /// future is boxed so that the handlers are not compiled again for each caller.
    #[inline(never)]
    pub(crate) fn exchange<'a>(
        &'a self,
        method: &'a Method,
        uri: &'a Uri,
        headers: &'a HeaderMap,
        body: Bytes,
        upload: Option<&'a Upload>,
    ) -> BoxFuture<'a, Reply> {
        Box::pin(async move {
            let outcome = self.route(method, uri, headers, &body, upload).await;
            self.counted(outcome.unwrap_or_else(Reply::from))
        })
    }

    /// Answers a request of an ACME client.
    pub(crate) async fn acme(&self, from: Origin, head: &Parts, body: &[u8]) -> Reply {
        match Permit::check(routes::ACME, self, &Caller::Anybody, "").await {
            Ok(permit) => acme::answer(self, &permit, &self.orders, from, head, body).await,
            Err(e) => e.into(),
        }
    }

    pub(crate) fn counted(&self, reply: Reply) -> Reply {
        count(&self.counters.http_requests);
        if reply.status.is_client_error() {
            count(&self.counters.http_client_errors);
        } else if reply.status.is_server_error() {
            count(&self.counters.http_server_errors);
        }
        reply
    }

    fn without_route(&self, found: &RouteMatch<'_>, uri: &Uri, path: &str) -> Reply {
        match *found {
            RouteMatch::Incomplete(name) => ApiError::MissingParameter(name.to_owned()).into(),
            RouteMatch::NotSupported => ApiError::NotSupported(path.to_owned()).into(),
            RouteMatch::Moved => {
                let query = uri.query().map(|q| format!("?{q}")).unwrap_or_default();
                Reply::moved(format!("{path}/{query}"))
            }
            RouteMatch::Unknown if path.starts_with("/ui") && !self.config.ui => ui::is_off(),
            RouteMatch::Unknown if path.starts_with("/v1/") => {
                let text = "Invalid URL path: not a recognized HTTP API endpoint";
                Reply { status: StatusCode::NOT_FOUND, ..Reply::text(Content::Text, text) }
            }
            RouteMatch::Unknown | RouteMatch::Found(..) => Reply::empty(StatusCode::NOT_FOUND),
        }
    }

    /// Finds the route of a request, and answers if the caller may use it.
    async fn route(
        &self,
        method: &Method,
        uri: &Uri,
        headers: &HeaderMap,
        raw_body: &Bytes,
        upload: Option<&Upload>,
    ) -> Result<Reply, ApiError> {
        let body = &raw_body[..];
        if headers.contains_key(FOR_CONSUL) {
            return Ok(Reply::empty(StatusCode::MISDIRECTED_REQUEST));
        }
        let path = &*plain(uri.path());
        if self.config.ui
            && let Some(page) = ui::find(method, path)
        {
            return Ok(page.serve(&Permit::check(routes::UI, self, &Caller::Anybody, "").await?));
        }
        let (resource, raw) = match find(path) {
            RouteMatch::Found(resource, raw) => (resource, raw),
            other => return Ok(self.without_route(&other, uri, path)),
        };
        let allow = Some(resource.allow);
        if method == Method::OPTIONS {
            return Ok(Reply { allow, ..Reply::empty(StatusCode::OK) });
        }
        let Some(route) = resource.route(method) else {
            return Ok(Reply { allow, ..ApiError::Method(method.to_string()).into() });
        };
        let query = query::Query::parse(uri.query().unwrap_or_default())?;
        let param = query::percent_decode(raw).ok_or_else(|| ApiError::Encoding(raw.to_owned()))?;
        let accepted = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or("");
        let given = permit::caller(&query, headers);
        let is_pending = !self.is_for_agents && is_pending_token(self, given.secret()).await;
        let caller = &match given {
            Caller::Anybody if self.is_for_agents => Caller::new(NOBODY),
            _ if is_pending => self.access().caller(&Caller::Anybody),
            given => self.access().caller(&given),
        };
        tenancy::check(route, &query, headers)?;
        if let Some(dc) = router::datacenter(self.info.label.as_str(), route, &query, body) {
            // A forwarded request has reached its datacenter, unless it is a snapshot stream.
            // Otherwise it could circle, or return to its origin as that of another datacenter.
            if self.is_for_agents && upload.is_none() {
                return Err(ApiError::Datacenter);
            }
            let request = forward::RemoteRequest { method, uri: &plain_uri(uri), headers, body };
            let reply = Box::pin(snapshot::pass(self, caller, &dc, request, upload)).await?;
            return match route.has(Flag::Addresses) {
                true => Box::pin(forward::translated(self, &dc, reply)).await,
                false => Ok(reply),
            };
        }
        let body = &route.decoded(body);
        let bridge = self.config.bridge.as_deref();
        let request = ClientRequest { route, uri, caller, body };
        if let Some(bridge) = bridge
            && bridge.is_consuls_leave(route, uri, headers)
        {
            return Box::pin(bridge.leave(self, request)).await;
        }
        let bridge = bridge.filter(|b| b.phase() != Phase::Finished);
        let param = &*param;
        let query = &query;
        let has_hidden = &AtomicBool::new(false);
        let answer = || async move {
            let permit = &Permit::check(route.permission, self, caller, param).await?;
            let past = &**self.history();
            let filter = None;
            let budget = &Budget::single();
            let call = Call {
                path,
                param,
                query,
                body,
                raw_body,
                upload,
                accepted,
                headers,
                caller,
                permit,
                past,
                filter,
                central_config: None,
                has_hidden,
                budget,
            };
            self.handle_call(route, uri, call).await
        };
        let Some(bridge) = bridge else { return answer().await };
        self.unless_stopped(bridge.answer(self, request, query, Box::pin(answer()))).await?
    }

    /// Runs the route's handler. If the caller's ACL permissions have changed while a blocking
    /// query waited, runs the handler again, so that the reply follows the new permissions.
    async fn handle_call(
        &self,
        route: &Route,
        uri: &Uri,
        call: Call<'_>,
    ) -> Result<Reply, ApiError> {
        let Call { query, caller, .. } = call;
        if call.body.len() > CHEAP_BODY_BYTES {
            Box::pin(large_bodies::admit(self, route, caller, call.body.len())).await?;
        }
        let has_waited = route.method == Method::GET && (query.has("index") || query.has("hash"));
        // Box the future, because the compiler limits how deeply futures are nested.
        let mut reply = tokio::select! {
            biased;
            reply = self.unless_stopped(Box::pin(self.dispatch(route, &call))) => reply??,
            // Answer as if the wait had expired. After an error, a client may give up its lock.
            () = until_stopped(self.drain.subscribe()), if has_waited => {
                let now = Call { query: &query.without_index(), ..call };
                Box::pin(self.dispatch(route, &now)).await?
            }
        };
        if has_waited && !matches!(route.handler, Handler::Blocking(..)) {
            let permit = &call.check_again(self).await?;
            if permit.outdates(call.permit) {
                let again = Call { permit, query: &query.without_index(), ..call };
                reply = Box::pin(self.dispatch(route, &again)).await?;
            }
        }
        // As in Consul, a caller without a token is not told that ACLs have hidden results. The
        // anonymous token counts as none, because everybody knows its secret.
        reply.is_filtered &= self.is_for_watches || !["", NOBODY].contains(&caller.secret());
        if !route.has(Flag::Failover) || !query.has(blocking::FALLBACK_PARAMETER) {
            return Ok(reply);
        }
        Box::pin(forward::fall_back(self, uri, &call, reply)).await
    }

    /// Calls the handler of a route. Large futures are boxed, so that they take no memory while a
    /// blocking query waits.
    async fn dispatch(&self, route: &Route, call: &Call<'_>) -> Result<Reply, ApiError> {
        let mut filter = None;
        let mut filter_bytes = 0;
        if let Some(text) = call.query.get("filter")
            && let Some(filterable) = route.filterable
        {
            let (parsed, bytes) =
                Filter::parse_within(text, filterable.fields, pattern::Budget::NEW)?;
            filter = Some(TimedFilter::new(parsed, bytes));
            filter_bytes = bytes;
        }
        let _memory = self.memory.reserve(filter_bytes)?;
        let call = &Call { filter: filter.as_ref(), ..*call };
        if call.query.has("at") && !matches!(route.handler, Handler::Blocking(..)) {
            return Err(MomentError::OnlyNow.into());
        }
        if !matches!(route.handler, Handler::Plain(_) | Handler::Members(_) | Handler::Run(_)) {
            self.check_datacenter(call.query)?;
        }
        match route.handler {
            Handler::Plain(read) | Handler::Status(read) => {
                Ok(read(&self.view(), &self.info, call))
            }
            Handler::Members(read) => Box::pin(self.members(read, call)).await,
            Handler::Blocking(read, topic) => {
                let view = self.view();
                check_member(&view)?;
                if !self.is_complete(&view) {
                    return Err(ApiError::no_cluster(self));
                }
                // Drop the view before blocking. It is a snapshot of the catalog, and would keep
                // every record in memory that is replaced during the wait.
                drop(view);
                let topic = topic(call.param);
                let watch = Watch { handle: self, topic: &topic, who: call.who() };
                let position = watch.wait(call.query).await?;
                let permit = match call.query.has("index") {
                    true => &call.check_again(self).await?,
                    false => call.permit,
                };
                let position = watch.refresh(position);
                let call = &Call { permit, ..*call };
                let reply = Box::pin(self.catalog(read, topic.clone(), position.own, call)).await?;
                let reply = reply.with_index(watch.index_after(position), &self.view());
                // `?cached` is always a hit, because the agent has its own copy of the catalog.
                // Only the routes that Consul caches get the header.
                let is_cached = route.has(Flag::Cached) && call.query.has("cached");
                Ok(if is_cached { reply.with_header("x-cache", "HIT".to_owned()) } else { reply })
            }
            Handler::Run(run) | Handler::Shared(run) => {
                // `place` is the JSON pointer of the list to which `?filter=` applies. If the route
                // has one, the finished reply is filtered here. Otherwise the handler filters.
                let place = match route.filterable {
                    Some(filterable) if filter.is_some() => filterable.place,
                    _ => None,
                };
                let handler_filter = if place.is_none() { call.filter } else { None };
                let handler_call = &Call { filter: handler_filter, ..*call };
                let mut reply = run(self, handler_call).await?;
                reply.is_filtered |= call.has_hidden.load(Ordering::Relaxed);
                let Some(place) = place else { return Ok(reply) };
                compute(self, call, filtering(reply, place)).await
            }
            Handler::Manage(route) => {
                let reply = Box::pin(leader::answer(self, route, call)).await?;
                // One route serves both a list of config entries and a single entry, and only a
                // list can be filtered.
                if filter.is_none() || !reply.body.starts_with(b"[") {
                    return Ok(reply);
                }
                compute(self, call, filtering(reply, "")).await
            }
        }
    }

    /// Reads the catalog: its past state with `?at=`, and sorted by distance with `?near=`.
    async fn catalog(
        &self,
        read: ViewHandler,
        topic: Topic,
        index: u64,
        call: &Call<'_>,
    ) -> Result<Reply, ApiError> {
        check_member(&self.view())?;
        let at = call.query.moment("at")?;
        let is_merged = call.query.has("merge-central-config");
        let distances = match call.query.get("near") {
            Some(_) => self.distances().await.ok(),
            None => None,
        };
        let work = move |handle: &AgentHandle, view: &Arc<View>, call: &Call<'_>| {
            check_member(view)?;
            let sorted = match distances.as_ref().zip(call.query.get("near")) {
                Some(_) if !call.spend(view.node_count() * ELEMENT) => return Ok(Reply::default()),
                Some((known, near)) => Some(near::sorted(&known.1, Arc::clone(view), near)),
                None => None,
            };
            let view = sorted.as_ref().unwrap_or(view);
            let call = &Call { central_config: is_merged.then_some(handle), ..*call };
            let Some(at) = at else { return Ok(read(view, &handle.info, call)) };
            let view = history::view_at(call, view, &topic, at)?;
            Ok(read(&view, &handle.info, &Call { past: &History::new(view.local_id), ..*call }))
        };
        // Bypass the cache if this agent's copy of the catalog is more stale than `?max_stale` or
        // `?consistent` allows, so that the handler can decide whether to refuse the request.
        let is_too_old = call.query.max_age()?.is_some_and(|max_age| self.view().age() > max_age);
        // These requests bypass the cache: distances and config entries change independently of the
        // catalog, and a query about the past (`?at=`) is rarely repeated.
        match call.query.has("near") || call.query.has("at") || is_merged || is_too_old {
            true => compute(self, call, Arc::new(work)).await,
            false => self.cached(index, call, Arc::new(work)).await,
        }
    }

    async fn members(&self, read: ViewHandler, call: &Call<'_>) -> Result<Reply, ApiError> {
        let index = match call.query.has("index") || call.query.has("after") {
            true => Some(blocking::wait_for_change(self, call.query, &Topic::Members).await?),
            false => None,
        };
        let (pool, reply) = match (is_wan(call.query), self.datacenters()) {
            (false, _) => {
                let work: Work = Arc::new(move |own, view, call| Ok(read(view, &own.info, call)));
                (None, self.cached(0, call, work).await?)
            }
            (true, Some(all)) => {
                let pool = all.node().view();
                let work: Work = Arc::new(move |own, _, call| Ok(read(&pool, &own.info, call)));
                (Some(all.node()), compute(self, call, work).await?)
            }
            // An agent outside the WAN pool answers `?wan` with `null`, as Consul's client agents
            // do.
            (true, None) => return Ok(call.reply(&())),
        };
        let view = pool.map_or_else(|| self.view(), |pool| pool.view());
        Ok(Reply { meta: index.map(|index| ReadMeta::new(index, &view)), ..reply })
    }

    fn check_datacenter(&self, query: &query::Query) -> Result<(), ApiError> {
        let exclusive = [("stale", "consistent"), ("after", "filter"), ("after", "at")];
        if let Some((a, b)) = exclusive.into_iter().find(|(a, b)| query.has(a) && query.has(b)) {
            return Err(ApiError::Exclusive(a, b));
        }
        match query.get("dc").or_else(|| query.get("datacenter")) {
            Some(dc) if !dc.eq_ignore_ascii_case(self.info.label.as_str()) => {
                Err(ApiError::Datacenter)
            }
            _ => Ok(()),
        }
    }

    /// Returns the cached reply for this request and these ACL permissions, if it is still current
    /// at the blocking-query `index`. Otherwise computes the reply with `work`, and caches it.
    async fn cached(&self, index: u64, call: &Call<'_>, work: Work) -> Result<Reply, ApiError> {
        let mut key = call.path.to_owned() + &call.query.without(&NEUTRAL_PARAMETERS);
        key += &format!("#{}", call.past.lessons());
        let key = (call.permit.cache_key(), key);
        let wanted = Version::new(&self.view(), index);
        let is_large = match self.cache.get(&key, &wanted) {
            Some(Cached::Reply(reply)) => return Ok(*reply),
            known => known.is_some(),
        };
        let cache = Arc::clone(&self.cache);
        let caching = move |handle: &AgentHandle, view: &Arc<View>, call: &Call<'_>| {
            let is_first = call.budget.is_on_event_loop();
            if is_first && is_large {
                call.budget.give_up();
                return Ok(Reply::default());
            }
            // Another request may have cached the reply while this one waited for a thread.
            if !is_first && let Some(Cached::Reply(reply)) = cache.get(&key, &wanted) {
                return Ok(*reply);
            }
            let mut reply = work(handle, view, call)?;
            reply.is_filtered = call.has_hidden.load(Ordering::Relaxed);
            let is_complete = call.goes_on() && call.budget.has_sufficed();
            let cached = if is_complete && reply.status.is_success() {
                Some(Cached::Reply(Box::new(reply.clone())))
            } else if !is_complete && is_first {
                Some(Cached::TooLarge)
            } else {
                None
            };
            if let Some(cached) = cached {
                cache.insert(key.clone(), Version::new(view, index), cached);
            }
            Ok(reply)
        };
        compute(self, call, Arc::new(caching)).await
    }

    /// Waits for `answer`, but fails if the HTTP server stops first. An error is safe at shutdown,
    /// because a client of a blocking query then keeps its last result.
    async fn unless_stopped<T>(&self, answer: impl Future<Output = T>) -> Result<T, ApiError> {
        tokio::select! {
            // Poll the answer first: `agent/leave` completes just as the server stops, and must not
            // fail then.
            biased;
            answer = answer => Ok(answer),
            () = until_stopped(self.stop.clone()) => Err(ApiError::Stopped),
        }
    }
}
