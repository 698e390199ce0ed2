//! The table of methods, paths, permissions and handlers. It is used for routing, for `Allow`
//! headers and for `OPTIONS`. What only the leader can answer is in `store/src/manage/routes.rs`.

use std::{borrow::Cow, fmt::Write as _, sync::LazyLock};

use hyper::Method;
use quorate_base::{task::BoxFuture, text};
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
    manage::{
        ROUTES as ROUTES_OF_LEADER,
        ops::{Effect, Forwarding, Subject},
    },
};

use crate::{
    call::Call,
    error::ApiError,
    fields::{self, Filterable, by_handler, list, within},
    handlers::{
        acme, agent, autopilot, bootstrap, browse, ca, catalog, connections, coordinate,
        datacenters, doctor, dry_run, enforcement, event, health, history, host, intentions,
        invitation, join, journal,
        keyring::{self, Verb},
        kv, leave, local, metrics, migration, monitor, overview, prepared, problems, prometheus,
        proxy, raft, register, revert, rotation, service, session, snapshot, txn,
    },
    permit::Permission,
    reply::Reply,
    state::ServerState,
};

/// Computes a reply from the view, this agent's snapshot of the catalog. The handler must be a pure
/// function, because replies are cached. It must report work that grows with the cluster to
/// [`Call::spend`], so that a large request is moved off the event loop.
pub(crate) type ViewHandler = fn(&View, &AgentInfo, &Call<'_>) -> Reply;

/// The future that an `AsyncHandler` returns.
pub(crate) type ReplyFuture<'a> = BoxFuture<'a, Result<Reply, ApiError>>;

/// Handles a request that needs more than this agent's snapshot of the catalog, such as metrics or
/// a call to the gossip node.
pub(crate) type AsyncHandler = for<'a> fn(&'a ServerState, &'a Call<'a>) -> ReplyFuture<'a>;

/// How a request is handled.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Handler {
    /// The handler only reads the view, this agent's snapshot of the catalog.
    Plain(ViewHandler),
    /// Like `Plain`, but the request may have the parameters `dc`, `stale` and `consistent`.
    Status(ViewHandler),
    /// Like `Status`, with index headers and blocking queries. The function maps the path parameter
    /// to the topic whose changes wake a query. See [`quorate_agent::catalog::changes`].
    Blocking(ViewHandler, fn(&str) -> Topic),
    /// Like `Blocking` if the request has `index`, and like `Plain` otherwise. It also answers
    /// before the agent has reached a cluster.
    Members(ViewHandler),
    /// An asynchronous handler, for requests that need more than this agent's view of the catalog.
    Run(AsyncHandler),
    /// Like `Run`, for cluster-wide state such as KV and sessions. The request may have the
    /// parameters `dc`, `stale` and `consistent`.
    Shared(AsyncHandler),
    /// A request that the leader answers.
    Manage(&'static store::manage::Route),
}

/// Who answers a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The agent that receives the request answers it. The request is refused if another agent has
    /// forwarded it.
    Host,
    /// Like `Host`, but the route is also served to proxies on the gRPC ports.
    Proxy,
    /// The agent that receives the request answers it, even if `?dc=` names another datacenter.
    /// Unlike with `Host`, requests that other agents forward are accepted.
    Global,
    /// The request is forwarded to the datacenter that `?dc=` names.
    Dc,
    /// The request is forwarded to the datacenter that its JSON body names, as in Consul.
    DcInBody,
}

/// An optional property of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flag {
    /// The request body is opaque bytes, such as a KV value, so its text encoding is not converted.
    RawBody,
    /// The route's resource has no namespaces, so `?ns=` is ignored.
    NoNamespaces,
    /// The reply has the header `X-Cache` if the request has `?cached`.
    Cached,
    /// The answers contain addresses, to which `translate_wan_addrs` applies.
    Addresses,
    /// The lookup can fail over to other datacenters if no local service instance is healthy.
    Failover,
    /// The route has parameters that Consul lacks. They are refused during a live migration from
    /// Consul.
    Extended,
    /// A token that may only read can use the route with a large body, see `large_bodies`.
    ForReaders,
    /// The body has the caller's credentials, so it is read even without a token.
    SecretsInBody,
    /// A server takes the request from the agents of its own datacenter; with the scope `Host`,
    /// only under enforcement. The handler then acts as a server, so it must check all permissions.
    ForClients,
}

/// An entry of the route table. A row of `routes!` gives these fields in the same order.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) method: Method,
    pub(crate) pattern: &'static str,
    /// The ACL permission that the caller needs.
    pub(crate) permission: Permission,
    pub(crate) effect: Effect,
    pub(crate) forwarding: Forwarding,
    pub(crate) scope: Scope,
    flags: &'static [Flag],
    pub(crate) handler: Handler,
    pub(crate) filterable: Option<Filterable>,
    about: &'static str,
}

impl Route {
    pub(crate) fn has(&self, flag: Flag) -> bool {
        self.flags.contains(&flag)
    }

    /// Converts a JSON request body to plain UTF-8. The body of a `RawBody` route stays as it is.
    pub(crate) fn decoded<'a>(&self, body: &'a [u8]) -> Cow<'a, [u8]> {
        if self.has(Flag::RawBody) {
            return Cow::Borrowed(body);
        }
        match text::decode(body) {
            Ok(Cow::Borrowed(text)) => Cow::Borrowed(text.as_bytes()),
            Ok(Cow::Owned(text)) => Cow::Owned(text.into_bytes()),
            // Pass undecodable bytes on, because the handler's JSON parser reports the error.
            Err(_) => Cow::Borrowed(body),
        }
    }
}

/// Makes a [`Handler::Run`] from an async function. The function gets the agent or the
/// [`ServerState`], the request, and the macro's further arguments.
macro_rules! run {
    ($handler:path $(, $more:expr)*) => {
        Handler::Run(|server, call| Box::pin($handler(server, call $(, $more)*)))
    };
}

/// Like `run!`, but makes a [`Handler::Shared`].
macro_rules! shared {
    ($handler:path $(, $more:expr)*) => {
        Handler::Shared(|server, call| Box::pin($handler(server, call $(, $more)*)))
    };
}

macro_rules! routes {
    (@filterable) => { None };
    (@filterable $filterable:expr) => { $filterable };
    ($($method:ident $pattern:literal $permission:ident $(($($needed:ident),+))?, $effect:ident,
        $forwarding:ident, $scope:ident $([$($flag:ident),+])? => $handler:expr,
        $(filter $filterable:expr,)? $about:literal;)+) => {
        /// Builds the routes whose handlers run on the agent, as opposed to the leader's management
        /// routes.
        fn own() -> Vec<Route> {
            vec![$(Route {
                method: Method::$method,
                pattern: $pattern,
                permission: Permission::$permission $(($($needed),+))?,
                effect: Effect::$effect,
                forwarding: Forwarding::$forwarding,
                scope: Scope::$scope,
                flags: &[$($(Flag::$flag),+)?],
                handler: $handler,
                filterable: routes!(@filterable $($filterable)?),
                about: $about,
            },)+]
        }
    };
}

routes! {
    GET "/" Public, Shows, Stays, Host => Handler::Plain(agent::index), "the text `Consul Agent`";
    HEAD "/" Public, Shows, Stays, Host => Handler::Plain(agent::index),
        "for load balancers that check whether the agent answers";
    GET "/v1/agent/members" Filtered, Shows, Stays, Host [NoNamespaces] =>
        Handler::Members(agent::members), filter list(fields::MEMBER),
        "all members, with any status; blocking";
    GET "/v1/agent/self" Agent(Read), Shows, Stays, Host [NoNamespaces] => run!(agent::own),
        "this agent: configuration, state and statistics";
    GET "/v1/agent/version" Agent(Read), Shows, Stays, Host [NoNamespaces] =>
        Handler::Plain(agent::version), "the version of the agent";
    GET "/v1/agent/host" Whole(Operator, Read), Shows, Stays, Host [NoNamespaces] =>
        run!(host::show), "the host: memory, CPUs, disk";
    GET "/v1/agent/metrics" Agent(Read), Shows, Stays, Host [NoNamespaces] => run!(metrics::show),
        "counters and gauges; as text with `?format=prometheus`, or with Prometheus's `Accept`";
    GET "/v1/agent/connect/ca/roots" Public, Shows, Stays, Host => run!(ca::roots),
        "the authorities that sign for services, and for agents; `?pem=true`; blocking";
    GET "/v1/connect/ca/roots" Public, Shows, Stays, Dc => run!(ca::roots),
        "like `/v1/agent/connect/ca/roots`, but for any datacenter";
    GET "/v1/agent/connect/ca/leaf/{*service}" Identity, ShowsSecret, Stays, Host => run!(ca::leaf),
        "a certificate for a service, with its key; blocking";
    POST "/v1/agent/connect/authorize" HandlerChecks, Changes, Stays, Host =>
        run!(ca::authorize),
        "whether the owner of a certificate may connect to a service";
    GET "/v1/acme/key" HandlerChecks, ShowsSecret, Stays, Dc => run!(acme::key),
        "what an ACME client has to set to use this token";
    GET "/v1/agent/monitor" Agent(Read), Shows, Stays, Host [NoNamespaces] => run!(monitor::follow),
        "the log while it is written; `?loglevel=`, `?logjson`";
    GET "/v1/connect/intentions" Filtered, Shows, Stays, Dc => run!(intentions::list),
        filter list(fields::INTENTION), "who may connect to whom; blocking";
    GET "/v1/connect/intentions/{id}" HandlerChecks, Shows, Stays, Dc => run!(intentions::read),
        "one such rule";
    GET "/v1/connect/intentions/exact" HandlerChecks, Shows, Stays, Dc => run!(intentions::exact),
        "the rule for `?source=` and `?destination=`";
    GET "/v1/connect/intentions/match" HandlerChecks, Shows, Stays, Dc =>
        run!(intentions::matching),
        "the rules about a service; `?by=source` or `?by=destination`, `?name=`";
    GET "/v1/connect/intentions/check" HandlerChecks, Shows, Stays, Dc => run!(intentions::check),
        "whether `?source=` may connect to `?destination=`";
    PUT "/v1/agent/join/{address}" Agent(Write), Changes, Stays, Host [NoNamespaces] =>
        run!(join::join), "join the cluster of another agent";
    PUT "/v1/agent/leave" Agent(Write), Changes, Stays, Host [NoNamespaces] => run!(leave::leave),
        "leave the cluster and stop the agent";
    GET "/v1/agent/migration/differences" Agent(Read), Shows, Stays, Host =>
        run!(migration::differences), "how the catalog differs from Consul's";
    GET "/v1/agent/migration/preview" Whole(Acl, Write), Shows, Stays, Host =>
        run!(migration::preview), "what a live migration would leave out";
    GET "/v1/agent/migration" Agent(Write), Shows, Stays, Host => run!(migration::show),
        "whether this host can move from Consul; `?fresh` looks at the losses again";
    PUT "/v1/agent/migration" Agent(Write), Changes, Stays, Host => run!(migration::host, true),
        "check and record that this host has moved from Consul";
    DELETE "/v1/agent/migration" Agent(Write), Changes, Stays, Host => run!(migration::host, false),
        "record that it goes back";
    PUT "/v1/agent/reload" Agent(Write), Changes, Both, Host [NoNamespaces] => run!(agent::reload),
        "reload the configuration";
    PUT "/v1/agent/force-leave/{node}" Whole(Operator, Write), Changes, Stays, Host
        [NoNamespaces, ForClients] => run!(leave::force),
        "mark a failed member as left; `?prune` also removes it from the list, and `?evict` even \
         a live enrolled host; `?wan` affects only the WAN pool";
    GET "/v1/agent/services" Filtered, Shows, Stays, Host => run!(local::services),
        filter list(fields::SERVICE), "the services of this agent";
    GET "/v1/agent/service/{*id}" ServiceId(Read), Shows, Stays, Host => run!(local::service),
        "a service of this agent; `?hash=` waits until it changes";
    PUT "/v1/agent/service/register" HandlerChecks, Changes, Both, Host
        [Extended] => run!(local::register),
        "register a service with its checks; `?replace-existing-checks`; with `?hold`, it exists \
         as long as the request is open";
    PUT "/v1/agent/service/deregister/{*id}" ServiceId(Write), Changes, Both, Host =>
        run!(local::deregister), "remove a service";
    PUT "/v1/agent/service/maintenance/{*id}" ServiceId(Write), Changes, Both, Host =>
        run!(local::maintain), "take a service out of DNS, or back; `?enable=&reason=`";
    PUT "/v1/agent/maintenance" ThisNode, Changes, Both, Host => run!(local::maintain),
        "take all services of this agent out of DNS, or back";
    GET "/v1/agent/checks" Filtered, Shows, Stays, Host => run!(local::checks),
        filter list(fields::CHECK), "the checks of this agent";
    PUT "/v1/agent/check/register" HandlerChecks, Changes, Both, Host =>
        run!(local::register_check),
        "register a check";
    PUT "/v1/agent/check/deregister/{*id}" CheckId, Changes, Both, Host =>
        run!(local::deregister_check), "remove a check";
    PUT "/v1/agent/check/pass/{*id}" CheckId, Changes, Both, Host =>
        run!(local::report, CheckStatus::Passing), "report that a TTL check passes; `?note=`";
    PUT "/v1/agent/check/warn/{*id}" CheckId, Changes, Both, Host =>
        run!(local::report, CheckStatus::Warning), "report that a TTL check has a warning";
    PUT "/v1/agent/check/fail/{*id}" CheckId, Changes, Both, Host =>
        run!(local::report, CheckStatus::Critical), "report that a TTL check fails";
    PUT "/v1/agent/check/update/{*id}" CheckId, Changes, Both, Host => run!(local::update),
        "report the result of a TTL check: `{\"Status\": ..., \"Output\": ...}`";
    GET "/v1/agent/health/service/name/{*service}" Item(Service, Read), Shows, Stays, Host =>
        run!(local::health_of_name),
        "the health of a service on this agent, also as status code; `?format=text`";
    GET "/v1/agent/health/service/id/{*id}" ServiceId(Read), Shows, Stays, Host =>
        run!(local::health_of_id), "the health of one instance on this agent";
    PUT "/v1/catalog/register" HandlerChecks, Changes, Catalog, DcInBody
        [Addresses] => run!(register::register),
        "register a node without an agent, with a service and checks";
    PUT "/v1/catalog/deregister" HandlerChecks, Changes, Catalog, DcInBody
        [Addresses, ForClients] => run!(register::deregister),
        "remove such a node, or a service or check of any node, even if its agent is down";
    GET "/v1/catalog/datacenters" Public, Shows, Stays, Global
        [NoNamespaces, Addresses, ForClients] => run!(datacenters::names),
        "the datacenters, the nearest first";
    GET "/v1/catalog/nodes" Filtered, Shows, Stays, Dc [NoNamespaces, Addresses] =>
        Handler::Blocking(catalog::nodes, |_| Topic::Nodes), filter list(fields::NODE),
        "members that have not left; `?node-meta=k:v`";
    GET "/v1/catalog/node/{*node}" Filtered, Shows, Stays, Dc [Addresses] =>
        Handler::Blocking(catalog::node, Topic::node), filter within("/Services", fields::SERVICE),
        "one member and its services";
    GET "/v1/catalog/node-services/{*node}" Filtered, Shows, Stays, Dc [Addresses] =>
        Handler::Blocking(catalog::node_services, Topic::node),
        filter within("/Services", fields::SERVICE), "one member and a list of its services";
    GET "/v1/catalog/services" Filtered, Shows, Stays, Dc [Cached, Addresses] =>
        Handler::Blocking(service::names, |_| Topic::Services),
        filter by_handler(fields::CATALOG_SERVICE),
        "the names of all services, with their tags; `?node-meta=k:v`";
    GET "/v1/catalog/service/{*service}" Filtered, Shows, Stays, Dc [Cached, Addresses] =>
        Handler::Blocking(service::nodes, Topic::instances), filter list(fields::CATALOG_SERVICE),
        "the instances of a service; `?tag=`, `?near=NODE`, `?node-meta=k:v`";
    GET "/v1/catalog/connect/{*service}" Filtered, Shows, Stays, Dc [Addresses] =>
        Handler::Blocking(service::secure_nodes, Topic::connect),
        filter list(fields::CATALOG_SERVICE),
        "the instances to which clients of a service connect with certificates";
    PUT "/v1/event/fire/{*name}" Item(Event, Write), Changes, Stays, Dc
        [RawBody, NoNamespaces, ForClients] => shared!(event::fire),
        "send an event to all members, with the body as payload; filters: `?node=&service=&tag=`";
    GET "/v1/event/list" Filtered, Shows, Stays, Dc [NoNamespaces] => run!(event::list),
        "the last 256 events whose filters match this agent; `?name=`, blocking";
    GET "/v1/query/{id}/execute" HandlerResolves, ShowsTokens, Stays, Dc [Addresses] =>
        shared!(prepared::execute),
        "the instances that a prepared query finds, by ID or name; `?near=NODE`, `?limit=`";
    POST "/v1/query/execute" HandlerResolves, Changes, Stays, Dc [Addresses, ForReaders] =>
        shared!(prepared::execute), "the instances that the prepared query in the body finds here";
    GET "/v1/coordinate/datacenters" Public, Shows, Stays, Global [NoNamespaces, ForClients] =>
        run!(datacenters::coordinates), "the network coordinates of the servers";
    GET "/v1/coordinate/nodes" Filtered, Shows, Stays, Dc [NoNamespaces] =>
        shared!(coordinate::nodes), "the network coordinates that this agent knows";
    GET "/v1/coordinate/node/{*node}" Item(Node, Read), Shows, Stays, Dc [NoNamespaces] =>
        shared!(coordinate::nodes), "the network coordinate of one member";
    PUT "/v1/coordinate/update" HandlerChecks, Changes, Stays, Dc
        [NoNamespaces, ForClients] => run!(coordinate::update),
        "the network coordinate of a node without an agent";
    GET "/v1/health/node/{*node}" Filtered, Shows, Stays, Dc [Addresses] =>
        Handler::Blocking(health::node, Topic::node_checks), filter list(fields::CHECK),
        "the checks of a member";
    GET "/v1/health/service/{*service}" Filtered, Shows, Stays, Dc [Cached, Addresses, Failover] =>
        Handler::Blocking(service::health, Topic::service), filter list(fields::INSTANCE),
        "the instances of a service with their checks; `?passing`, `?tag=`, `?near=NODE`";
    GET "/v1/health/connect/{*service}" Filtered, Shows, Stays, Dc [Addresses] =>
        Handler::Blocking(service::secure_health, Topic::connect), filter list(fields::INSTANCE),
        "the instances to which clients of a service connect with certificates, with their checks";
    GET "/v1/health/checks/{*service}" Filtered, Shows, Stays, Dc [Addresses] =>
        Handler::Blocking(service::checks, Topic::service), filter list(fields::CHECK),
        "the checks of a service";
    GET "/v1/health/state/{state}" Filtered, Shows, Stays, Dc [Addresses] =>
        Handler::Blocking(health::state, |_| Topic::Checks), filter list(fields::CHECK),
        "the checks in a state: any, passing, warning, critical";
    GET "/v1/internal/ui/nodes" Filtered, Shows, Stays, Dc =>
        Handler::Blocking(overview::nodes, |_| Topic::AllInstances),
        "all nodes with their services and checks";
    GET "/v1/internal/ui/services" Filtered, Shows, Stays, Dc =>
        Handler::Blocking(overview::services, |_| Topic::AllInstances),
        "all services with the numbers of their instances and checks";
    GET "/v1/internal/ui/catalog" Filtered, Shows, Stays, Dc =>
        Handler::Blocking(browse::page, |_| Topic::AllInstances),
        "for the web UI: the first rows of its lists, and counts; it can change in any version";
    GET "/v1/kv/{*key}" LeaderChecks, Shows, Repeatable, Dc [Extended] => shared!(kv::get),
        "the value of a key; `?raw`, `?ttl`, `?recurse`, `?keys&separator=&containing=`; blocking";
    PUT "/v1/kv/{*key}" LeaderChecks, Changes, Once, Dc [RawBody, Extended] => shared!(kv::put),
        "write a value; `?flags=`, `?cas=`, `?acquire=`, `?release=`, `?lock-index=`, `?ttl=`";
    DELETE "/v1/kv/{*key}" LeaderChecks, Changes, Once, Dc [Extended] => shared!(kv::delete),
        "delete a key; `?recurse`, `?cas=`";
    GET "/v1/kv/" LeaderChecks, Shows, Repeatable, Dc [Extended] => shared!(kv::get),
        "all keys; `?recurse`, `?keys`";
    PUT "/v1/kv/" LeaderChecks, Changes, Once, Dc [RawBody, Extended] => shared!(kv::put),
        "an error: the key is missing";
    DELETE "/v1/kv/" LeaderChecks, Changes, Once, Dc [Extended] => shared!(kv::delete),
        "delete all keys; needs `?recurse`";
    PUT "/v1/txn" HandlerChecks, Changes, Catalog, Dc [ForReaders] => shared!(txn::run),
        "several operations on keys: all of them or none";
    PUT "/v1/session/create" HandlerChecks, Changes, Once, Dc =>
        shared!(session::create),
        "create a session";
    PUT "/v1/session/destroy/{session}" LeaderChecks, Changes, Once, Dc =>
        shared!(session::destroy), "end a session";
    PUT "/v1/session/renew/{session}" LeaderChecks, Changes, Renewal, Dc => shared!(session::renew),
        "let the time to live of a session begin again";
    GET "/v1/session/info/{session}" LeaderChecks, Shows, Repeatable, Dc => shared!(session::info),
        "one session; blocking";
    GET "/v1/session/list" LeaderChecks, Shows, Repeatable, Dc => shared!(session::list),
        "all sessions; blocking";
    GET "/v1/session/node/{*node}" LeaderChecks, Shows, Repeatable, Dc => shared!(session::list),
        "the sessions of a node; blocking";
    GET "/v1/snapshot" Whole(Acl, Write), ShowsSecret, Refused, Dc [NoNamespaces] =>
        shared!(snapshot::save), "a copy of everything that servers keep";
    PUT "/v1/snapshot" Whole(Acl, Write), Changes, Refused, Dc [RawBody, NoNamespaces] =>
        shared!(snapshot::restore), "replace everything that servers keep by a copy";
    GET "/v1/operator/raft/configuration" Whole(Operator, Read), Shows, Stays, Dc [NoNamespaces] =>
        shared!(raft::configuration), "the servers that keep keys and sessions";
    GET "/v1/operator/autopilot/health" Whole(Operator, Read), Shows, Stays, Dc [NoNamespaces] =>
        shared!(autopilot::health),
        "whether these servers are alive and have the latest data; 429 if not";
    GET "/v1/operator/autopilot/state" Whole(Operator, Read), Shows, Stays, Dc [NoNamespaces] =>
        shared!(autopilot::state), "the health, role and metadata of each server, by its ID";
    DELETE "/v1/operator/raft/peer" Whole(Operator, Write), Changes, Stays, Dc [NoNamespaces] =>
        shared!(raft::remove_peer), "remove one of these servers; `?id=` or `?address=`";
    POST "/v1/operator/raft/transfer-leader" Whole(Operator, Write), Changes, Stays, Dc
        [NoNamespaces] => shared!(raft::transfer), "let another of these servers lead; `?id=`";
    PUT "/v1/operator/raft/recover" QuorumRecovery, Changes, Stays, Dc [NoNamespaces] =>
        shared!(raft::recover),
        "this server continues alone, after most of the others are lost for good";
    PUT "/v1/agent/token/{name}" Agent(Write), Changes, Both, Host => run!(agent::set_token),
        "the tokens that this agent uses: `{\"Token\": ...}`";
    GET "/v1/prometheus/sd" Filtered, Shows, Stays, Dc =>
        Handler::Blocking(prometheus::targets, |_| Topic::AllInstances),
        filter by_handler(fields::INSTANCE),
        "the instances of all services as targets for Prometheus; `?service=`, `?tag=`";
    GET "/v1/prometheus/agents" HandlerChecks, Shows, Stays, Host => run!(metrics::agents),
        "all agents as targets for Prometheus, which it scrapes through this one";
    GET "/v1/prometheus/metrics" HandlerChecks, Shows, Stays, Host => run!(metrics::scrape),
        "the metrics of any agent; `?node=`";
    GET "/v1/quorate/proxy/setup" HandlerResolves, ShowsSecret, Stays, Proxy => run!(proxy::setup),
        "for a proxy: its certificates, rules and ports, and each change";
    PUT "/v1/quorate/proxy/host/{port}" HandlerResolves, Changes, Stays, Proxy => run!(proxy::host),
        "the setup of the proxy of the whole host, which other hosts reach on this port";
    GET "/v1/quorate/proxy/reach/{*service}" HandlerChecks, Shows, Stays, Proxy =>
        run!(proxy::reach), "for a proxy: where a service accepts connections, and each change";
    GET "/v1/quorate/instances/{*service}" HandlerChecks, Shows, Stays, Dc =>
        run!(proxy::instances),
        "for other datacenters: where a service accepts connections; blocking";
    GET "/v1/quorate/revoked" Public, Shows, Stays, Dc => run!(proxy::revoked),
        "for other datacenters: the hosts whose service certificates are revoked; `?known=`";
    GET "/v1/quorate/history" Filtered, Shows, Stays, Dc => run!(history::list),
        "what has changed; `?since=`, `?until=`, `?service=`, `?node=`, `?limit=`";
    GET "/v1/quorate/journal" LeaderChecks, Shows, Stays, Dc => run!(journal::read),
        "who has changed what; `?since=`, `?key=`, `?prefix=`, `?author=`, `?after=`, `?follow`";
    PUT "/v1/quorate/journal/undo/{id}" HandlerChecks, Changes, Stays, Dc => run!(revert::undo),
        "take a change back; `?dry-run`, `?force`";
    GET "/v1/quorate/problems" Filtered, Shows, Stays, Dc =>
        Handler::Blocking(problems::list, |_| Topic::AllInstances),
        "what is wrong now, the worst first; `?limit=`; blocking";
    GET "/v1/quorate/doctor" HandlerChecks, Shows, Stays, Dc [ForClients] => run!(doctor::examine),
        "asks all agents, and lists faults and unsafe settings with their repairs";
    GET "/v1/quorate/path/{*name}" HandlerChecks, Shows, Stays, Host => run!(doctor::path),
        "the steps from a program to a service or DNS name, and which of them fail";
    POST "/v1/quorate/permissions" HandlerChecks, Changes, Stays, Dc [ForReaders] =>
        run!(dry_run::permissions),
        "which of these the token has: `[{\"Resource\", \"Access\", \"Name\", \"Prefix\"}]`";
    POST "/v1/quorate/impact" HandlerChecks, Changes, Stays, Dc [ForReaders] =>
        run!(dry_run::impact),
        "the outages that a change would cause, such as `{\"Action\": \"leave\"}`";
    POST "/v1/quorate/syntax/{format}" HandlerChecks, Changes, Stays, Dc => run!(dry_run::syntax),
        "the first error in the body, read as `json`, `hcl`, or the `rules` of a policy";
    GET "/v1/quorate/rules/{*service}" Filtered, Shows, Stays, Dc => run!(intentions::explain),
        "which services may not connect to this one, in a few words; blocking";
    POST "/v1/quorate/proxy/counts" HandlerChecks, Changes, Stays, Proxy =>
        run!(connections::count), "what a proxy has counted since its last report";
    POST "/v1/quorate/proxy/incidents" HandlerChecks, Changes, Stays, Proxy =>
        run!(connections::incidents), "why connections and listeners of a proxy have failed";
    GET "/v1/quorate/connections/{*service}" Filtered, Shows, Stays, Dc =>
        run!(connections::of_service),
        "who was seen to connect to a service, and to whom it connects; blocking";
    GET "/v1/quorate/suggestions" Filtered, Shows, Stays, Dc => run!(connections::suggest),
        "intentions that allow what was seen, and forbid the rest";
    GET "/v1/quorate/timeline" Filtered, Shows, Stays, Dc => run!(history::timeline),
        "how many instances of each service were healthy; `?since=`, `?until=`, `?limit=`";
    GET "/v1/operator/bootstrap" Whole(Operator, Read), Shows, Stays, Dc [NoNamespaces] =>
        Handler::Plain(bootstrap::status), "the state of the bootstrap quorum";
    GET "/v1/operator/keyring" Whole(Keyring, Read), ShowsSecret, Stays, Dc
        [NoNamespaces, ForClients] => shared!(keyring::run, Verb::List),
        "list the encryption keys";
    POST "/v1/operator/keyring" Whole(Keyring, Write), Changes, Stays, Dc
        [NoNamespaces, ForClients] => shared!(keyring::run, Verb::Install),
        "add a key on all members: `{\"Key\": ...}`";
    PUT "/v1/operator/keyring" Whole(Keyring, Write), Changes, Stays, Dc
        [NoNamespaces, ForClients] => shared!(keyring::run, Verb::Use),
        "encrypt with a key on all members";
    DELETE "/v1/operator/keyring" Whole(Keyring, Write), Changes, Stays, Dc
        [NoNamespaces, ForClients] => shared!(keyring::run, Verb::Remove),
        "remove a key on all members";
    PUT "/v1/operator/keyring/rotate" Whole(Keyring, Write), Changes, Stays, Dc [NoNamespaces] =>
        shared!(rotation::rotate), "replace all keys by a new one, which the answer has";
    PUT "/v1/quorate/invitation" Whole(Acl, Write), Changes, Stays, Dc [ForClients] =>
        shared!(invitation::create),
        "create an invitation: `Server`, `TTL`, `Uses` (-1: unlimited), `Services`, `Addresses`";
    GET "/v1/quorate/enforcement" Whole(Operator, Read), Shows, Stays, Dc =>
        shared!(enforcement::show), "whether host policies are enforced, and whom that refuses";
    PUT "/v1/quorate/enforcement" Whole(Acl, Write), Changes, Stays, Dc =>
        shared!(enforcement::set), "turn the enforcement of host policies on or off: `Enforced`";
    GET "/v1/quorate/host-limits" Whole(Acl, Read), Shows, Stays, Dc =>
        shared!(enforcement::limits), "what limiting clients to their services would do; `?node=`";
    PUT "/v1/quorate/host-services/{node}" Whole(Acl, Write), Changes, Stays, Dc =>
        shared!(enforcement::edit_list),
        "change which services a host may announce: `Allow`, `Remove`, `DryRun`";
    GET "/v1/status/leader" Public, Shows, Stays, Dc [NoNamespaces] =>
        Handler::Status(agent::leader), "the leader's address, or empty";
    GET "/v1/status/peers" Public, Shows, Stays, Dc [NoNamespaces] => Handler::Status(agent::peers),
        "the addresses of the voters, once they are final";
}

/// The permission for `/ui/`. The static files are public because they contain no cluster data. The
/// page fetches its data from the API with the user's token.
pub(crate) const UI: Permission = Permission::Public;
/// The permission for `/acme/`. ACME requests carry no ACL token, so the handler finds the token
/// through the ACME account that has signed the request.
pub(crate) const ACME: Permission = Permission::HandlerResolves;

/// All routes: those that agents answer, followed by those that the leader answers.
pub(crate) static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| {
    let managed = ROUTES_OF_LEADER.iter().filter(|route| !route.about.is_empty());
    let managed = managed.map(|route| Route {
        method: route.method.parse().unwrap_or_default(),
        pattern: route.pattern,
        permission: Permission::LeaderResolves,
        effect: route.effect,
        forwarding: route.forwarding,
        scope: Scope::Dc,
        flags: match route.subject {
            Subject::Servers => &[Flag::NoNamespaces],
            Subject::Queries => &[Flag::Addresses, Flag::ForReaders],
            Subject::Acls if route.pattern == "/v1/acl/used" => &[Flag::SecretsInBody],
            _ => &[],
        },
        handler: Handler::Manage(route),
        filterable: match (route.method, route.subject) {
            ("GET", Subject::Rules) => list(fields::CONFIG_ENTRY),
            _ => None,
        },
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
