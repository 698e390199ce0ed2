//! The table of methods, paths, permissions and handlers. It is used for routing, for `Allow`
//! headers and for `OPTIONS`. What only the leader can answer is in `store/src/manage/routes.rs`.

use std::{borrow::Cow, fmt::Write as _, pin::Pin, sync::LazyLock};

use hyper::Method;
use quorate_base::text;
use quorate_catalog::{
    record::CheckStatus,
    topics::Topic,
    view::{AgentInfo, View},
};
use store::{
    access::{
        Access::{Read, Write},
        Kind::{Event, Node, Service},
        Whole::{Acl, Keyring, Operator},
    },
    manage::ROUTES as ROUTES_OF_LEADER,
};

use crate::{
    call::Call,
    error::ApiError,
    fields::{self, Filterable, by_handler, list, within},
    handlers::{
        acme, agent, autopilot, bootstrap, ca, catalog, connections, coordinate, datacenters,
        doctor, event, health, history, host, intentions, invitation, join,
        keyring::{self, Verb},
        kv, leave, local, metrics, migration, monitor, overview, prepared, problems, prometheus,
        proxy, raft, register, rotation, service, session, snapshot, txn,
    },
    permit::Permission,
    reply::Reply,
    state::ServerState,
};

/// Computes a reply from the view. It must be a pure function, because replies are cached.
pub(crate) type ViewHandler = fn(&View, &AgentInfo, &Call<'_>) -> Reply;

/// The answer of a request that needs more than the view.
pub(crate) type ReplyFuture<'a> =
    Pin<Box<dyn Future<Output = Result<Reply, ApiError>> + Send + 'a>>;

/// Carries out a request that needs more than the view, such as counters or the node.
pub(crate) type AsyncHandler = for<'a> fn(&'a ServerState, &'a Call<'a>) -> ReplyFuture<'a>;

/// How a request is handled.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Handler {
    /// A read of the view.
    Plain(ViewHandler),
    /// A read of the view that accepts `dc`, `stale` and `consistent`.
    Status(ViewHandler),
    /// Like `Status`, with index headers and blocking queries, which wait for a change of the
    /// topic. The variable part of the path selects it. See [`quorate_agent::catalog::changes`].
    Blocking(ViewHandler, fn(&str) -> Topic),
    /// Like `Blocking` if the request has `index`, and like `Plain` otherwise. It also answers
    /// before the agent has reached a cluster.
    Members(ViewHandler),
    /// A request that needs more than the view.
    Run(AsyncHandler),
    /// Like `Run`, for what the whole cluster shares. It accepts `dc`, `stale` and `consistent`.
    Shared(AsyncHandler),
    /// A request that the leader answers.
    Manage(&'static store::manage::Route),
}

/// An entry of the table.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) method: Method,
    pub(crate) pattern: &'static str,
    /// What the caller needs.
    pub(crate) permission: Permission,
    pub(crate) handler: Handler,
    pub(crate) filterable: Option<Filterable>,
    /// Whether the body is data, which is stored or passed on as it is.
    is_raw: bool,
    about: &'static str,
}

impl Route {
    /// The body as the handler reads it: data, or JSON in UTF-8.
    pub(crate) fn decoded<'a>(&self, body: &'a [u8]) -> Cow<'a, [u8]> {
        if self.is_raw {
            return Cow::Borrowed(body);
        }
        match text::decode(body) {
            Ok(Cow::Borrowed(text)) => Cow::Borrowed(text.as_bytes()),
            Ok(Cow::Owned(text)) => Cow::Owned(text.into_bytes()),
            // The handler reports a text that is not valid.
            Err(_) => Cow::Borrowed(body),
        }
    }
}

/// A function that gets the agent or the [`ServerState`], the request, and what follows in the
/// table.
macro_rules! run {
    ($handler:path $(, $more:expr)*) => {
        Handler::Run(|server, call| Box::pin($handler(server, call $(, $more)*)))
    };
}

/// The same for what the whole cluster shares.
macro_rules! shared {
    ($handler:path $(, $more:expr)*) => {
        Handler::Shared(|server, call| Box::pin($handler(server, call $(, $more)*)))
    };
}

macro_rules! routes {
    (@filterable) => { None };
    (@filterable $filterable:expr) => { $filterable };
    (@is_raw) => { false };
    (@is_raw body) => { true };
    ($($method:ident $pattern:literal $permission:ident $(($($needed:ident),+))? => $handler:expr,
        $(filter $filterable:expr,)? $(raw $raw:ident,)? $about:literal;)+) => {
        /// The routes that agents answer.
        fn own() -> Vec<Route> {
            vec![$(Route {
                method: Method::$method,
                pattern: $pattern,
                permission: Permission::$permission $(($($needed),+))?,
                handler: $handler,
                filterable: routes!(@filterable $($filterable)?),
                is_raw: routes!(@is_raw $($raw)?),
                about: $about,
            },)+]
        }
    };
}

routes! {
    GET "/" Public => Handler::Plain(agent::index), "the text `Consul Agent`";
    HEAD "/" Public => Handler::Plain(agent::index),
        "for load balancers that check whether the agent answers";
    GET "/v1/agent/members" Filtered => Handler::Members(agent::members),
        filter list(fields::MEMBER),
        "all members, with any status; blocking";
    GET "/v1/agent/self" Agent(Read) => run!(agent::own),
        "this agent: configuration, state and statistics";
    GET "/v1/agent/version" Agent(Read) => Handler::Plain(agent::version),
        "the version of the agent";
    GET "/v1/agent/host" Whole(Operator, Read) => run!(host::show), "the host: memory, CPUs, disk";
    GET "/v1/agent/metrics" Agent(Read) => run!(metrics::show),
        "counters and gauges; `?format=prometheus`";
    GET "/v1/agent/connect/ca/roots" Public => run!(ca::roots),
        "the authorities that sign for services, and for agents; `?pem=true`; blocking";
    GET "/v1/connect/ca/roots" Public => run!(ca::roots), "the same";
    GET "/v1/agent/connect/ca/leaf/{*service}" Identity => run!(ca::leaf),
        "a certificate for a service, with its key; blocking";
    POST "/v1/agent/connect/authorize" HandlerChecks => run!(ca::authorize),
        "whether the owner of a certificate may connect to a service";
    GET "/v1/acme/key" HandlerChecks => run!(acme::key),
        "what an ACME client has to set to use this token";
    GET "/v1/agent/monitor" Agent(Read) => run!(monitor::follow),
        "the log while it is written; `?loglevel=`, `?logjson`";
    GET "/v1/connect/intentions" Filtered => run!(intentions::list),
        filter list(fields::INTENTION),
        "who may connect to whom; blocking";
    GET "/v1/connect/intentions/{id}" HandlerChecks => run!(intentions::read), "one such rule";
    GET "/v1/connect/intentions/exact" HandlerChecks => run!(intentions::exact),
        "the rule for `?source=` and `?destination=`";
    GET "/v1/connect/intentions/match" HandlerChecks => run!(intentions::matching),
        "the rules about a service; `?by=source` or `?by=destination`, `?name=`";
    GET "/v1/connect/intentions/check" HandlerChecks => run!(intentions::check),
        "whether `?source=` may connect to `?destination=`";
    PUT "/v1/agent/join/{address}" Agent(Write) => run!(join::join),
        "join the cluster of another agent";
    PUT "/v1/agent/leave" Agent(Write) => run!(leave::leave),
        "leave the cluster and stop the agent";
    GET "/v1/agent/migration/differences" Agent(Read) => run!(migration::differences),
        "how the catalog differs from Consul's";
    GET "/v1/agent/migration/preview" Whole(Acl, Write) => run!(migration::preview),
        "what a live migration would leave out";
    GET "/v1/agent/migration" Agent(Write) => run!(migration::show),
        "whether this host can move from Consul";
    PUT "/v1/agent/migration" Agent(Write) => run!(migration::host, "PUT"),
        "check and record that this host has moved from Consul";
    DELETE "/v1/agent/migration" Agent(Write) => run!(migration::host, "DELETE"),
        "record that it goes back";
    PUT "/v1/agent/reload" Agent(Write) => run!(agent::reload), "reload the configuration";
    PUT "/v1/agent/force-leave/{node}" Whole(Operator, Write) => run!(leave::force),
        "mark a failed member as left; `?prune` also removes it from the list";
    GET "/v1/agent/services" Filtered => run!(local::services),
        filter list(fields::SERVICE),
        "the services of this agent";
    GET "/v1/agent/service/{*id}" ServiceId(Read) => run!(local::service),
        "a service of this agent; `?hash=` waits until it changes";
    PUT "/v1/agent/service/register" HandlerChecks => run!(local::register),
        "register a service with its checks; `?replace-existing-checks`; with `?hold`, it exists \
         as long as the request is open";
    PUT "/v1/agent/service/deregister/{*id}" ServiceId(Write) => run!(local::deregister),
        "remove a service";
    PUT "/v1/agent/service/maintenance/{*id}" ServiceId(Write) => run!(local::maintain),
        "take a service out of DNS, or back; `?enable=&reason=`";
    PUT "/v1/agent/maintenance" ThisNode => run!(local::maintain),
        "the same for all services of this agent";
    GET "/v1/agent/checks" Filtered => run!(local::checks),
        filter list(fields::CHECK),
        "the checks of this agent";
    PUT "/v1/agent/check/register" HandlerChecks => run!(local::register_check),
        "register a check";
    PUT "/v1/agent/check/deregister/{*id}" CheckId => run!(local::deregister_check),
        "remove a check";
    PUT "/v1/agent/check/pass/{*id}" CheckId => run!(local::report, CheckStatus::Passing),
        "report that a TTL check passes; `?note=`";
    PUT "/v1/agent/check/warn/{*id}" CheckId => run!(local::report, CheckStatus::Warning),
        "the same, with a warning";
    PUT "/v1/agent/check/fail/{*id}" CheckId => run!(local::report, CheckStatus::Critical),
        "report that a TTL check fails";
    PUT "/v1/agent/check/update/{*id}" CheckId => run!(local::update),
        "report the result of a TTL check: `{\"Status\": ..., \"Output\": ...}`";
    GET "/v1/agent/health/service/name/{*service}" Item(Service, Read) =>
        run!(local::health_of_name),
        "the health of a service on this agent, also as status code; `?format=text`";
    GET "/v1/agent/health/service/id/{*id}" ServiceId(Read) => run!(local::health_of_id),
        "the same for one instance";
    PUT "/v1/catalog/register" HandlerChecks => run!(register::register),
        "register a node without an agent, with a service and checks";
    PUT "/v1/catalog/deregister" HandlerChecks => run!(register::deregister),
        "remove such a node, or a service or check of any node, even if its agent is down";
    GET "/v1/catalog/datacenters" Public => run!(datacenters::names),
        "the datacenters, the nearest first";
    GET "/v1/catalog/nodes" Filtered => Handler::Blocking(catalog::nodes, |_| Topic::Nodes),
        filter list(fields::NODE),
        "members that have not left; `?node-meta=k:v`";
    GET "/v1/catalog/node/{*node}" Filtered => Handler::Blocking(catalog::node, Topic::node),
        filter within("/Services", fields::SERVICE),
        "one member and its services";
    GET "/v1/catalog/node-services/{*node}" Filtered =>
        Handler::Blocking(catalog::node_services, Topic::node),
        filter within("/Services", fields::SERVICE),
        "the same, with a list of services";
    GET "/v1/catalog/services" Filtered => Handler::Blocking(service::names, |_| Topic::Services),
        filter by_handler(fields::CATALOG_SERVICE),
        "the names of all services, with their tags; `?node-meta=k:v`";
    GET "/v1/catalog/service/{*service}" Filtered =>
        Handler::Blocking(service::nodes, Topic::instances),
        filter list(fields::CATALOG_SERVICE),
        "the instances of a service; `?tag=`, `?near=NODE`, `?node-meta=k:v`";
    GET "/v1/catalog/connect/{*service}" Filtered =>
        Handler::Blocking(service::secure_nodes, Topic::connect),
        filter list(fields::CATALOG_SERVICE),
        "the instances to which clients of a service connect with certificates";
    PUT "/v1/event/fire/{*name}" Item(Event, Write) => shared!(event::fire), raw body,
        "send an event to all members, with the body as payload; filters: `?node=&service=&tag=`";
    GET "/v1/event/list" Filtered => run!(event::list),
        "the last 256 events whose filters match this agent; `?name=`, blocking";
    GET "/v1/query/{id}/execute" HandlerResolves => shared!(prepared::execute),
        "the instances that a prepared query finds, by ID or name; `?near=NODE`, `?limit=`";
    POST "/v1/query/execute" HandlerResolves => shared!(prepared::execute),
        "the instances that the prepared query in the body finds here";
    GET "/v1/coordinate/datacenters" Public => run!(datacenters::coordinates),
        "the network coordinates of the servers";
    GET "/v1/coordinate/nodes" Filtered => shared!(coordinate::nodes),
        "the network coordinates that this agent knows";
    GET "/v1/coordinate/node/{*node}" Item(Node, Read) => shared!(coordinate::nodes),
        "the network coordinate of one member";
    PUT "/v1/coordinate/update" HandlerChecks => run!(coordinate::update),
        "the network coordinate of a node without an agent";
    GET "/v1/health/node/{*node}" Filtered => Handler::Blocking(health::node, Topic::node_checks),
        filter list(fields::CHECK),
        "the checks of a member";
    GET "/v1/health/service/{*service}" Filtered =>
        Handler::Blocking(service::health, Topic::service),
        filter list(fields::INSTANCE),
        "the instances of a service with their checks; `?passing`, `?tag=`, `?near=NODE`";
    GET "/v1/health/connect/{*service}" Filtered =>
        Handler::Blocking(service::secure_health, Topic::connect),
        filter list(fields::INSTANCE),
        "the instances to which clients of a service connect with certificates, with their checks";
    GET "/v1/health/checks/{*service}" Filtered =>
        Handler::Blocking(service::checks, Topic::service),
        filter list(fields::CHECK),
        "the checks of a service";
    GET "/v1/health/state/{state}" Filtered => Handler::Blocking(health::state, |_| Topic::Checks),
        filter list(fields::CHECK),
        "the checks in a state: any, passing, warning, critical";
    GET "/v1/internal/ui/nodes" Filtered =>
        Handler::Blocking(overview::nodes, |_| Topic::AllInstances),
        "all nodes with their services and checks";
    GET "/v1/internal/ui/services" Filtered =>
        Handler::Blocking(overview::services, |_| Topic::AllInstances),
        "all services with the numbers of their instances and checks";
    GET "/v1/kv/{*key}" LeaderChecks => shared!(kv::get),
        "the value of a key; `?raw`, `?ttl`, `?recurse`, `?keys&separator=&containing=`; blocking";
    PUT "/v1/kv/{*key}" LeaderChecks => shared!(kv::put), raw body,
        "write a value; `?flags=`, `?cas=`, `?acquire=`, `?release=`, `?lock-index=`, `?ttl=`";
    DELETE "/v1/kv/{*key}" LeaderChecks => shared!(kv::delete),
        "delete a key; `?recurse`, `?cas=`";
    GET "/v1/kv/" LeaderChecks => shared!(kv::get), "all keys; `?recurse`, `?keys`";
    PUT "/v1/kv/" LeaderChecks => shared!(kv::put), raw body,
        "an error: the key is missing";
    DELETE "/v1/kv/" LeaderChecks => shared!(kv::delete), "delete all keys; needs `?recurse`";
    PUT "/v1/txn" HandlerChecks => shared!(txn::run),
        "several operations on keys: all of them or none";
    PUT "/v1/session/create" HandlerChecks => shared!(session::create), "create a session";
    PUT "/v1/session/destroy/{session}" LeaderChecks => shared!(session::destroy),
        "end a session";
    PUT "/v1/session/renew/{session}" LeaderChecks => shared!(session::renew),
        "let the time to live of a session begin again";
    GET "/v1/session/info/{session}" LeaderChecks => shared!(session::info),
        "one session; blocking";
    GET "/v1/session/list" LeaderChecks => shared!(session::list), "all sessions; blocking";
    GET "/v1/session/node/{*node}" LeaderChecks => shared!(session::list),
        "the sessions of a node; blocking";
    GET "/v1/snapshot" Whole(Acl, Write) => shared!(snapshot::save),
        "a copy of everything that servers keep";
    PUT "/v1/snapshot" Whole(Acl, Write) => shared!(snapshot::restore), raw body,
        "replace everything that servers keep by a copy";
    GET "/v1/operator/raft/configuration" Whole(Operator, Read) => shared!(raft::configuration),
        "the servers that keep keys and sessions";
    GET "/v1/operator/autopilot/health" Whole(Operator, Read) => shared!(autopilot::health),
        "whether these servers are alive and have the latest data; 429 if not";
    DELETE "/v1/operator/raft/peer" Whole(Operator, Write) => shared!(raft::remove_peer),
        "remove one of these servers; `?id=` or `?address=`";
    POST "/v1/operator/raft/transfer-leader" Whole(Operator, Write) => shared!(raft::transfer),
        "let another of these servers lead; `?id=`";
    PUT "/v1/operator/raft/recover" Whole(Operator, Write) => shared!(raft::recover),
        "this server continues alone, after most of the others are lost for good";
    PUT "/v1/agent/token/{name}" Agent(Write) => run!(agent::set_token),
        "the tokens that this agent uses: `{\"Token\": ...}`";
    GET "/v1/prometheus/sd" Filtered =>
        Handler::Blocking(prometheus::targets, |_| Topic::AllInstances),
        filter by_handler(fields::INSTANCE),
        "the instances of all services as targets for Prometheus; `?service=`, `?tag=`";
    GET "/v1/quorate/proxy/setup" HandlerResolves => run!(proxy::setup),
        "for a proxy: its certificates, rules and ports, and each change";
    PUT "/v1/quorate/proxy/host/{port}" HandlerResolves => run!(proxy::host),
        "the same for the proxy of the whole host, which other hosts reach on this port";
    GET "/v1/quorate/proxy/reach/{*service}" HandlerChecks => run!(proxy::reach),
        "for a proxy: where a service accepts connections, and each change";
    GET "/v1/quorate/instances/{*service}" HandlerChecks => run!(proxy::instances),
        "the same once, for other datacenters; blocking";
    GET "/v1/quorate/history" Filtered => run!(history::list),
        "what has changed; `?since=`, `?until=`, `?service=`, `?node=`, `?limit=`";
    GET "/v1/quorate/problems" Filtered =>
        Handler::Blocking(problems::list, |_| Topic::AllInstances),
        "what is wrong now, the worst first; blocking";
    GET "/v1/quorate/doctor" HandlerChecks => run!(doctor::examine),
        "asks all agents, and lists faults and unsafe settings with their repairs";
    GET "/v1/quorate/rules/{*service}" Filtered => run!(intentions::explain),
        "which services may not connect to this one, in a few words; blocking";
    POST "/v1/quorate/proxy/counts" HandlerChecks => run!(connections::count),
        "what a proxy has counted since its last report";
    GET "/v1/quorate/connections/{*service}" Filtered => run!(connections::of_service),
        "who was seen to connect to a service, and to whom it connects; blocking";
    GET "/v1/quorate/suggestions" Filtered => run!(connections::suggest),
        "intentions that allow what was seen, and forbid the rest";
    GET "/v1/quorate/timeline" Filtered => run!(history::timeline),
        "how many instances of each service were healthy; `?since=`, `?until=`";
    GET "/v1/operator/bootstrap" Whole(Operator, Read) => Handler::Plain(bootstrap::status),
        "the state of the bootstrap quorum";
    GET "/v1/operator/keyring" Whole(Keyring, Read) => shared!(keyring::run, Verb::List),
        "list the encryption keys";
    POST "/v1/operator/keyring" Whole(Keyring, Write) => shared!(keyring::run, Verb::Install),
        "add a key on all members: `{\"Key\": ...}`";
    PUT "/v1/operator/keyring" Whole(Keyring, Write) => shared!(keyring::run, Verb::Use),
        "encrypt with a key on all members";
    DELETE "/v1/operator/keyring" Whole(Keyring, Write) => shared!(keyring::run, Verb::Remove),
        "remove a key on all members";
    PUT "/v1/operator/keyring/rotate" Whole(Keyring, Write) => shared!(rotation::rotate),
        "replace all keys by a new one, which the answer has";
    PUT "/v1/quorate/invitation" Whole(Acl, Write) => shared!(invitation::create),
        "create an invitation: `Server`, `TTL`, `Uses` (-1: unlimited), `Services`, `Addresses`";
    GET "/v1/status/leader" Public => Handler::Status(agent::leader),
        "the leader's address, or empty";
    GET "/v1/status/peers" Public => Handler::Status(agent::peers),
        "the addresses of the voters, once they are final";
}

/// The permission for `/ui/`. Its files have no data: the page reads that with its user's token.
pub(crate) const UI: Permission = Permission::Public;
/// The permission for `/acme/`. A request is signed by an account, which belongs to a token.
pub(crate) const ACME: Permission = Permission::HandlerResolves;

/// All routes: the leader answers the others.
pub(crate) static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| {
    let managed = ROUTES_OF_LEADER.iter().filter(|route| !route.about.is_empty());
    let managed = managed.map(|route| Route {
        method: route.method.parse().unwrap_or_default(),
        pattern: route.pattern,
        permission: Permission::LeaderResolves,
        handler: Handler::Manage(route),
        filterable: None,
        is_raw: false,
        about: route.about,
    });
    own().into_iter().chain(managed).collect()
});

/// Formats the table as Markdown.
pub fn routes_as_markdown() -> String {
    let mut out = String::from("| Method | Path | |\n|---|---|---|\n");
    for r in &*ROUTES {
        // Writing to a string cannot fail.
        let _ = writeln!(out, "| {} | `{}` | {} |", r.method, r.pattern, r.about);
    }
    out
}
