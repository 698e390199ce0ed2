//! `/v1/internal/ui/catalog`: what one view of the web UI shows of the catalog. The agent counts,
//! searches and sorts, so the response does not grow with the cluster.
//!
//! | Parameter | Adds |
//! |---|---|
//! | `services`, `nodes`, `instances`, `checks` | up to N rows, problems first, and the total |
//! | `summary` | the counts by state, and the servers |
//! | `names` | the states of these services and `NODE.node`s, one on each line |
//! | `meta` | the nodes that have one of these metadata keys |
//!
//! `search`, `service` and `node` select the rows.

mod ranking;
mod rows;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use quorate_catalog::{
    record::{CheckStatus, ServiceRecord},
    view::{AgentInfo, Member, ServiceListing, Status, View},
};
use serde::Serialize;
use serde_json::{Map, Value, json};
use store::names::{canonical, host_of, same};

use crate::{
    budget::{ELEMENT, LOOKUP},
    call::Call,
    error::ApiError,
    handlers::nodes::requested_by,
    reply::Reply,
};
pub(crate) use ranking::search_words;
use ranking::{Ranking, Search};
use rows::{Counts, Row, Rows, address, instance_name, node_state, service_status};

/// Maximum number of rows that a client can request for one list.
const MAX_ROWS: usize = 10_000;

/// Names the row for a node, or for its instance or check with the given ID.
type RowOf<'a> = fn(&'a Member, String) -> Row<'a>;

#[derive(Serialize)]
struct Listed<'a> {
    total: usize,
    items: Rows<'a>,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Page<'a> {
    /// Whether the caller sees no node.
    is_empty: bool,
    has_servers: bool,
    /// Whether the caller sees several members, of which all but one have failed.
    is_alone: bool,
    #[serde(flatten)]
    lists: BTreeMap<&'static str, Listed<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    summary: Option<Value>,
    named: Map<String, Value>,
    meta: BTreeMap<&'a str, BTreeMap<&'a str, &'a str>>,
}

/// A request, with the nodes and services that its caller may read.
struct Browser<'a> {
    view: &'a View,
    call: &'a Call<'a>,
    nodes: Vec<&'a Member>,
    /// The services with an instance that the caller may read, and how many of their instances are
    /// passing, warning and critical. Empty unless the request needs them.
    services: Vec<(ServiceListing<'a>, Counts)>,
    hides_services: bool,
    search: Search,
}

/// `GET /v1/internal/ui/catalog`.
pub(crate) fn page(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    compute(view, call).unwrap_or_else(Reply::from)
}

fn compute(view: &View, call: &Call<'_>) -> Result<Reply, ApiError> {
    let ranking = |name| call.query.count(name, MAX_ROWS).map(|limit| limit.map(Ranking::new));
    let services = ranking("services")?;
    let nodes = ranking("nodes")?;
    let mut instances = ranking("instances")?;
    let mut checks = ranking("checks")?;
    let search = Search::new(call.query.get("search").unwrap_or_default())?;
    if !call.spend(view.node_count() * LOOKUP + view.services.instance_count()) {
        return Ok(Reply::default());
    }
    let mut page = Page::default();
    let mut browser = Browser::new(view, call, search, &mut page);
    browser.rank_records(&mut instances, &mut checks);
    page.lists.extend(services.map(|ranking| ("services", browser.list_services(ranking))));
    let nodes = nodes.map(|ranking| browser.rank_nodes(ranking));
    let kinds: [(_, _, RowOf<'_>); 3] = [
        ("nodes", nodes, |m, _| Row::Node(m)),
        ("instances", instances, Row::Instance),
        ("checks", checks, Row::Check),
    ];
    for (name, ranking, row) in kinds {
        let Some((total, first)) = ranking.map(Ranking::finish) else { continue };
        let first = first.into_iter().take_while(|_| call.spend(ELEMENT));
        let rows = first.filter_map(|(node, id)| Some(row(node?, id))).collect();
        page.lists.insert(name, Listed { total, items: Rows { view, call, rows } });
    }
    page.summary = call.query.has("summary").then(|| browser.summary());
    page.named = browser.named();
    let keys = BTreeSet::from_iter(call.query.all("meta").flat_map(|keys| keys.split(',')));
    for m in browser.nodes.iter().take_while(|_| !keys.is_empty() && call.spend(LOOKUP)) {
        let found: BTreeMap<_, _> = m.meta().filter(|(key, _)| keys.contains(*key)).collect();
        if !found.is_empty() {
            page.meta.insert(m.record.name.as_str(), found);
        }
    }
    Ok(call.reply(&page))
}

impl<'a> Browser<'a> {
    fn new(view: &'a View, call: &'a Call<'a>, search: Search, page: &mut Page<'_>) -> Self {
        let sees = |m: &Member| m.status != Status::Left && call.sees_node(m.record.name.as_str());
        let mut nodes = Vec::new();
        let mut members = 0;
        let mut running = 0;
        for m in view.nodes_by_id().filter(|m| sees(m)) {
            nodes.push(m);
            members += usize::from(m.external.is_none());
            running += usize::from(m.external.is_none() && m.status != Status::Failed);
        }
        page.is_empty = nodes.is_empty();
        page.is_alone = members > 1 && running == 1;
        page.has_servers = view.servers().any(sees);
        let needs_counts = ["services", "summary", "names"].iter().any(|name| call.query.has(name));
        let counts = needs_counts.then(|| view.health_counts(&|m| m.is_some_and(sees)));
        let mut services = Vec::new();
        let mut hides_services = false;
        for service in view.services.listings().take_while(|_| call.spend(LOOKUP)) {
            let is_seen = call.sees_service(service.name());
            hides_services |= !is_seen;
            let own = counts.as_ref().and_then(|all| all.get(&*canonical(service.name())));
            if is_seen
                && let Some(&own) = own
                && own != [0; 3]
            {
                services.push((service, own.into()));
            }
        }
        Self { view, call, nodes, services, hides_services, search }
    }

    fn service(&self, name: &str) -> Option<(ServiceListing<'a>, Counts)> {
        let at = self.services.binary_search_by(|(s, _)| store::names::order(s.name(), name));
        Some(self.services[at.ok()?])
    }

    /// The nodes that `?node=` or `?service=` selects.
    fn selected_nodes(&self) -> Vec<&'a Member> {
        let Self { view, call, .. } = *self;
        if let Some(name) = call.query.get("node") {
            return Vec::from_iter(requested_by(view, call, name));
        }
        let Some(name) = call.query.get("service") else { return self.nodes.clone() };
        let service = view.services.listing(name).filter(|s| call.sees_service(s.name()));
        let mut places = service.map(ServiceListing::places).unwrap_or_default();
        places.dedup_by_key(|(node, _)| *node);
        let nodes = places.into_iter().filter_map(|(node, _)| view.by_id(node));
        nodes
            .filter(|m| m.status != Status::Left && call.sees_node(m.record.name.as_str()))
            .collect()
    }

    fn list_services(&mut self, mut ranking: Ranking<'a>) -> Listed<'a> {
        let wanted = self.call.query.get("service");
        let steps = LOOKUP + self.search.steps();
        for (service, counts) in self.services.iter().take_while(|_| self.call.spend(steps)) {
            let name = service.name();
            if wanted.is_none_or(|wanted| same(wanted, name))
                && self.search.finds(|text| text.extend([name].into_iter().chain(service.tags())))
            {
                ranking.add(service_status(*counts), name, None, name);
            }
        }
        let (total, first) = ranking.finish();
        let first = first.into_iter().take_while(|_| self.call.spend(ELEMENT));
        let first = first.filter_map(|(_, name)| self.service(&name));
        let rows = first.map(|(service, counts)| Row::Service(service, counts)).collect();
        Listed { total, items: Rows { view: self.view, call: self.call, rows } }
    }

    fn rank_nodes(&mut self, mut ranking: Ranking<'a>) -> Ranking<'a> {
        let steps = LOOKUP + self.search.steps();
        for m in self.selected_nodes().into_iter().take_while(|_| self.call.spend(steps)) {
            let name = m.record.name.as_str();
            let is_found = self.search.finds(|text| {
                text.extend([name, &m.address()].into_iter().chain(m.meta().map(|(_, v)| v)));
                match &m.external {
                    Some(node) => text.extend([node.id.as_str()]),
                    None => _ = write!(text.0, "{}", m.record.id),
                }
            });
            if is_found {
                ranking.add(self.view.node_health(m.record.id), name, Some(m), "");
            }
        }
        ranking
    }

    /// Adds the instances and checks that match the search to their rankings, in one pass over the
    /// selected nodes. A ranking is `None` if the client has not asked for that list.
    fn rank_records(
        &mut self,
        instances: &mut Option<Ranking<'a>>,
        checks: &mut Option<Ranking<'a>>,
    ) {
        if instances.is_none() && checks.is_none() {
            return;
        }
        let Self { view, call, hides_services, .. } = *self;
        let wanted = call.query.get("service");
        let nodes = self.selected_nodes();
        let steps = self.search.steps().max(1);
        let is_all = wanted.is_none() && call.query.get("node").is_none();
        call.affords(usize::from(is_all) * view.services.instance_count() * 2 * steps);
        let is_listed = |service: &str| {
            wanted.is_none_or(|wanted| same(wanted, service))
                && (!hides_services || call.sees_service(service))
        };
        for m in nodes {
            let totals = view.services.totals(m.record.id);
            if !call.spend(LOOKUP + (totals.instances + totals.checks) * steps) {
                return;
            }
            let records = view.services.records_on(m.record.id);
            let outline = records.outline();
            let node = m.record.name.as_str();
            if let Some(ranking) = instances {
                let all = outline.health(m.is_passing()).into_iter();
                for (i, health) in all.filter(|(i, _)| is_listed(i.service())) {
                    let name = instance_name(i.service(), i.id);
                    let is_found = self.search.finds(|text| {
                        let record = ServiceRecord::decode(i.body).unwrap_or_default();
                        text.extend([&name, node, &address(m, &record)]);
                        text.extend(record.tags.iter().map(String::as_str));
                        record.meta.iter().for_each(|(k, v)| _ = writeln!(text.0, "{k}={v}"));
                    });
                    if is_found {
                        ranking.add(health, &name, Some(m), i.id);
                    }
                }
            }
            let Some(ranking) = checks else { continue };
            let selects = wanted.is_some() || hides_services;
            let own =
                outline.checks.iter().filter(|c| !selects || is_listed(outline.service_of(c)));
            let own = own.map(|check| (check.id, check.status, check.texts()));
            let alive = if wanted.is_none() { rows::serf_health(m) } else { None };
            for (id, status, texts) in own.chain(alive) {
                if self.search.finds(|text| text.extend(texts.into_iter().chain([status.as_str()])))
                {
                    ranking.add(status, texts[0], Some(m), id);
                }
            }
        }
    }

    fn summary(&self) -> Value {
        let Self { view, call, .. } = *self;
        let mut services = [0; 3];
        let mut nodes = [0; 3];
        let mut checks = [0; 3];
        let mut states = BTreeMap::<_, usize>::new();
        for (_, counts) in &self.services {
            services[service_status(*counts) as usize] += 1;
        }
        for m in self.nodes.iter().take_while(|_| call.spend(LOOKUP)) {
            let (status, state) = node_state(view, m);
            nodes[status as usize] += 1;
            *states.entry((std::cmp::Reverse(status), state)).or_default() += 1;
            if let Some((_, status, _)) = rows::serf_health(m) {
                checks[status as usize] += 1;
            }
            // On a failed node, count only `serfHealth`, because the other results are outdated.
            if !m.is_passing() {
                continue;
            }
            let totals = view.services.totals(m.record.id);
            if !totals.has_failing && !self.hides_services {
                checks[CheckStatus::Passing as usize] += totals.checks;
            } else if call.spend(totals.instances + totals.checks) {
                let records = view.services.records_on(m.record.id);
                let outline = records.outline();
                let sees =
                    |check| !self.hides_services || call.sees_service(outline.service_of(check));
                outline
                    .checks
                    .iter()
                    .filter(|c| sees(c))
                    .for_each(|c| checks[c.status as usize] += 1);
            }
        }
        let states = states.into_iter().map(|((status, state), n)| json!([status.0, n, state]));
        let servers = view.servers().filter(|m| m.status != Status::Left);
        let servers = servers.filter(|m| call.sees_node(m.record.name.as_str()));
        json!({
            "services": Counts::from(services),
            "nodes": Counts::from(nodes),
            "checks": Counts::from(checks),
            "instances": self.services.iter().map(|(_, counts)| counts.sum()).sum::<usize>(),
            "states": Vec::from_iter(states),
            "servers": Rows { view, call, rows: servers.map(Row::Node).collect() },
        })
    }

    /// For each service or node in `?names=` that exists: its registered spelling and its status.
    fn named(&self) -> Map<String, Value> {
        let Self { view, call, .. } = *self;
        let find = |name: &str| match host_of(name) {
            Some(node) => requested_by(view, call, node)
                .map(|m| (m.record.name.as_str(), view.node_health(m.record.id))),
            None => self.service(name).map(|(s, counts)| (s.name(), service_status(counts))),
        };
        let names =
            call.query.all("names").flat_map(str::lines).take_while(|_| call.spend(ELEMENT));
        let found = names.filter_map(|asked| Some((asked, find(asked)?)));
        found
            .map(|(asked, (name, status))| {
                (asked.into(), json!({ "name": name, "status": status }))
            })
            .collect()
    }
}
