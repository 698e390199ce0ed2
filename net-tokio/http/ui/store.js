// What the page knows about the cluster, and how it stays up to date. Each view asks the agent for
// the rows and counts that it shows.

import {
  access, datacenter, describe, follow, isBlocked, List, NOTHING_TO_READ, poll, Refused, send, sleep,
  UNKNOWN_TOKEN, visible,
} from './api.js';
import { matcher } from './parts.js';
import { clock, instanceName } from './words.js';

const CATALOG = '/v1/internal/ui/catalog';
const HOST = /\.node$/;
// The names of one request have at most so many characters. Reverse proxies limit an address.
const MAX_NAMES_LENGTH = 6000;
const TICK_MS = 5000;
// The status of a member that has left the cluster.
const LEFT = 3;
const FAILED = 4;
const BY_NAME = new Intl.Collator('en', { numeric: true });

export const store = {
  isLoaded: false,
  // When the agent last answered, and why it does not now.
  answeredAt: 0,
  problem: '',
  // Whether ACLs hide some nodes or services, or all of them.
  isFiltered: false,
  isHidden: false,
  leader: '',
  self: null,
  datacenters: [],
  // Whether the cluster has servers, also if none is alive. It can do without.
  hasServers: false,
  // Whether no other agent answers.
  isAlone: false,
  // Whether the token allows to read the roles of servers.
  seesRoles: undefined,
  // The servers with their role, once one of them has told.
  servers: [],
  // What the view has asked for. Undefined: it is still loading.
  catalog: undefined,
};

// ---- The agent of another datacenter can be too old for that route, or block it. ----
// ---- Then the page loads the whole catalog, and makes the same answers of it.      ----

let hasRoute = true;
const lacksRoute = error => error.status === 501 || error.status === 403 && isBlocked(error.message);

const RANK = { critical: 0, warning: 1, passing: 2 };
const worst = checks => checks.reduce((a, c) => RANK[c.Status] < RANK[a] ? c.Status : a, 'passing');
const byProblem = (a, b) => RANK[a.status] - RANK[b.status] || BY_NAME.compare(a.name, b.name);

const group = (list, key) => {
  const groups = new Map();
  for (const item of list) {
    const k = key(item);
    if (groups.has(k)) groups.get(k).push(item);
    else groups.set(k, [item]);
  }
  return groups;
};

const pair = (node, id) => JSON.stringify([node, id]);

// The whole catalog, and the answers from which it is derived.
const all = { nodes: [], instances: [], services: [], checks: [] };
const lists = {
  checks: new List('/v1/health/state/any', c => pair(c.Node, c.CheckID)),
  nodes: new List('/v1/catalog/nodes', n => n.Node),
  targets: new List('/v1/prometheus/sd', ({ labels }) =>
    pair(labels.__meta_consul_node, labels.__meta_consul_service_id)),
  members: datacenter ? new List('/v1/catalog/service/consul', s => pair(s.Node, s.ServiceID))
    : new List('/v1/agent/members', m => pair(m.Name, `${m.Addr}:${m.Port}`)),
};
// The tags of each service.
let tagsByService;

// The tags of an instance, which the agent joins with commas. Tags can contain commas themselves,
// so the longest tag that the service has comes first.
const tagsOf = (joined, known) => {
  const tags = [];
  let rest = joined.slice(1);
  while (rest) {
    const tag = known.find(t => rest.startsWith(`${t},`)) ?? rest.split(',', 1)[0];
    if (tag) tags.push(tag);
    rest = rest.slice(tag.length + 1);
  }
  return tags;
};

// An instance counts as healthy if the checks of its node and its own ones do.
const META = '__meta_consul_service_metadata_';
const instanceOf = (target, checksOf, tagsOfService) => {
  const l = target.labels;
  const [node, id] = [l.__meta_consul_node, l.__meta_consul_service_id];
  const own = checksOf.get(pair(node, id)) ?? [];
  const checks = [...checksOf.get(pair(node, '')) ?? [], ...own];
  return {
    node, id, checks,
    name: instanceName(l.__meta_consul_service, id),
    service: l.__meta_consul_service,
    // Without a port, only the address is known.
    address: target.targets[0].replace(/:0$/, ''),
    meta: Object.entries(l).filter(([name]) => name.startsWith(META))
      .map(([name, value]) => `${name.slice(META.length)}=${value}`),
    tags: tagsOf(l.__meta_consul_tags, tagsOfService.get(l.__meta_consul_service) ?? []),
    status: worst(checks),
  };
};

// In one word, what is wrong with a node.
const nodeState = checks => {
  const isBad = id => checks.some(c => c.CheckID === id && c.Status === 'critical');
  if (isBad('serfHealth')) return 'failed';
  if (isBad('_node_maintenance')) return 'in maintenance';
  return { critical: 'critical', warning: 'warning', passing: 'alive' }[worst(checks)];
};

const nodeOf = (node, members, checksOf, instancesOf) => {
  const member = members.get(node.Node);
  const checks = checksOf.get(pair(node.Node, '')) ?? [];
  return {
    checks,
    name: node.Node,
    id: node.ID,
    address: node.Address,
    meta: node.Meta,
    role: !member ? 'external' : member.Tags.role === 'consul' ? 'server' : 'client',
    version: member?.Tags.build,
    instanceCount: instancesOf.get(node.Node)?.length ?? 0,
    state: nodeState(checks),
    status: worst(checks),
  };
};

const countStatus = items => {
  const counts = { passing: 0, warning: 0, critical: 0 };
  for (const item of items) counts[item.status]++;
  return counts;
};

// A service is critical if DNS has none of its instances.
const serviceStatus = ({ critical, warning }, total) =>
  critical === total ? 'critical' : critical + warning > 0 ? 'warning' : 'passing';

const serviceOf = ([name, instances]) => {
  const counts = countStatus(instances);
  return {
    name, counts,
    tags: [...new Set(instances.flatMap(i => i.tags))].sort(BY_NAME.compare),
    status: serviceStatus(counts, instances.length),
  };
};

const isFailure = c => c.CheckID === 'serfHealth' && c.Status === 'critical';

const derive = () => {
  const raw = Object.fromEntries(Object.entries(lists).map(([name, list]) => [name, list.all]));
  if (datacenter) raw.members = membersOf(raw.nodes, raw.members);
  const checksOf = group(raw.checks, c => pair(c.Node, c.ServiceID));
  const members = new Map(raw.members.map(m => [m.Name, m]));
  const tagsOfService = new Map(Object.entries(tagsByService ?? {}).map(([name, tags]) =>
    [name, [...tags].sort((a, b) => b.length - a.length)]));
  all.instances = raw.targets.map(t => instanceOf(t, checksOf, tagsOfService)).sort(byProblem);
  const instancesOf = group(all.instances, i => i.node);
  all.nodes = raw.nodes.map(n => nodeOf(n, members, checksOf, instancesOf)).sort(byProblem);
  all.services = [...group(all.instances, i => i.service)].map(serviceOf).sort(byProblem);
  all.hasServers = raw.members.some(m => m.Tags.role === 'consul' && m.Status !== LEFT);
  const present = raw.members.filter(m => m.Status !== LEFT);
  // The one that is left is the agent itself.
  all.isAlone = present.length > 1 && present.filter(m => m.Status !== FAILED).length === 1;
  const failed = new Set(raw.checks.filter(isFailure).map(c => c.Node));
  all.checks = raw.checks.map(c => ({ ...c, name: c.Name, status: c.Status,
    // What a node has said before it failed.
    isOld: failed.has(c.Node) && !isFailure(c) })).sort(byProblem);
};

// What the catalog of another datacenter says about its members. Only nodes with an agent have this
// metadata.
const membersOf = (nodes, servers) => {
  const versions = new Map(servers.map(s => [s.Node, s.ServiceMeta.version]));
  return nodes.filter(n => 'consul-network-segment' in (n.Meta ?? {})).map(n => ({
    Name: n.Node,
    Tags: { role: versions.has(n.Node) ? 'consul' : 'node', build: versions.get(n.Node) },
  }));
};

// On a slow line, all lists together take as long as one.
const loadLists = async () => {
  const load = list => list.load({ limit: 30_000 });
  const loadTags = async () => { tagsByService = await get('/v1/catalog/services'); };
  const loadNodes = async () => {
    const hasNew = await load(lists.nodes);
    // Without its member, a new node would seem to have no agent.
    if (hasNew) lists.members.forget();
    return await load(lists.members) || hasNew;
  };
  const isFirst = !tagsByService;
  const [hasNewTargets, ...hasNew] = await Promise.all([
    load(lists.targets), load(lists.checks), loadNodes(), isFirst && loadTags()]);
  if (hasNewTargets && !isFirst) await loadTags();
  if (isFirst || hasNewTargets || hasNew.includes(true)) derive();
  const isFiltered = Object.values(lists).some(list => list.isFiltered);
  return { data: { ...all, isEmpty: all.nodes.length === 0 }, isFiltered };
};

const summaryOf = ({ services, nodes, instances, checks }) => ({
  services: countStatus(services),
  nodes: countStatus(nodes),
  checks: countStatus(checks.filter(c => !c.isOld)),
  instances: instances.length,
  states: [...group(nodes, n => n.state)].map(([state, same]) => [same[0].status, same.length, state]),
  servers: nodes.filter(n => n.role === 'server'),
});

const select = asked => {
  const has = matcher(asked.search ?? '');
  const is = (name, value) => (asked[name]?.toLowerCase() ?? value.toLowerCase()) === value.toLowerCase();
  const fits = {
    services: s => is('service', s.name) && has(s.name, ...s.tags),
    nodes: n => is('node', n.name) && has(n.name, n.address, n.id, ...Object.values(n.meta ?? {})),
    instances: i => is('service', i.service) && is('node', i.node) &&
      has(i.name, i.node, i.address, ...i.tags, ...i.meta),
    checks: c => is('node', c.Node) && has(c.Name, c.Output, c.Notes, c.Status),
  };
  const found = Object.entries(fits).filter(([kind]) => kind in asked).map(([kind, test]) => {
    const items = all[kind].filter(test);
    return [kind, { total: items.length, items: items.slice(0, asked[kind]) }];
  });
  const find = name => (HOST.test(name) ? all.nodes : all.services)
    .find(other => other.name.toLowerCase() === name.replace(HOST, ''));
  return {
    ...Object.fromEntries(found),
    summary: 'summary' in asked && summaryOf(all),
    named: Object.fromEntries(asked.names?.split('\n').map(name => [name, find(name)]) ?? []),
    meta: Object.fromEntries(asked.meta ? all.nodes.map(n => [n.name, n.meta]) : []),
  };
};

// ---- What the views use. ----

let changed = () => {};
let wake = () => {};
const pause = ms => Promise.race([sleep(ms), new Promise(done => { wake = done; })]);
const get = async path => (await send(path, { limit: 30_000 })).data;

// The parameters of the view, and a function that ends its requests.
let wanted = { query: '', stop: () => {} };
const names = new Set();

// The spelling and the status of a service or `NODE.node`, by its name in lower case. The next
// request asks for what the view has looked up.
export const named = name => {
  names.add(name);
  const known = store.catalog?.named ?? {};
  return Object.hasOwn(known, name) ? known[name] : undefined;
};

/** @returns {{name: string, status: 'passing' | 'warning' | 'critical'}[]} */
export const listedServices = () => store.catalog?.services?.items ?? [];

// Another view begins.
export const forgetCatalog = () => {
  wanted.stop();
  wanted = { query: '', stop: () => {} };
  store.catalog = undefined;
};

// Loads what a view shows, after it was drawn. `isLive`: whether it may use a blocking query.
export const want = (parameters, isLive) => {
  let length = 0;
  const fitting = [...names].filter(n => (length += encodeURIComponent(n).length + 3) < MAX_NAMES_LENGTH);
  names.clear();
  const asked = { ...parameters, ...fitting.length > 0 && { names: fitting.sort().join('\n') } };
  const query = String(new URLSearchParams(asked));
  if (query === wanted.query) return;
  wanted.stop();
  wanted = { asked, query, stop: () => {} };
  if (!query) return;
  const take = data => {
    store.catalog = data;
    changed();
  };
  const path = `${CATALOG}?${query}`;
  const fail = error => {
    wanted.error = lacksRoute(error) ? undefined : describe(error);
    wake();
  };
  if (!hasRoute) {
    if (store.isLoaded) take(select(asked));
  } else if (isLive) {
    wanted.stop = follow(path, data => {
      // The leader may have changed, too.
      wake();
      take(data);
    }, fail);
  } else {
    wanted.stop = poll(load => load(path), ({ data }) => take(data), fail);
  }
};

// Why a view has no rows yet.
export const waitingText = () => wanted.error ?? 'Loading …';

// What the agent says about itself. `null`: the token does not allow to read that.
const loadSelf = async () => {
  try {
    const { Config, Stats } = await get('/v1/agent/self');
    // Only with access control.
    const copyAge = Stats.consul.acl_copy_age;
    access.isOn ||= Stats.consul.acl === 'enabled';
    return { name: Config.NodeName, dc: Config.Datacenter, warning: Stats.agent.warning, copyAge };
  } catch (error) {
    if (error.status !== 403) throw error;
    return null;
  }
};

const loadCluster = async () => {
  try {
    if (hasRoute) return await send(CATALOG, { limit: 30_000 });
  } catch (error) {
    if (!lacksRoute(error)) throw error;
    hasRoute = false;
    wanted.stop();
  }
  return loadLists();
};

// Loads what all views need.
const loadFrame = async () => {
  const [self, datacenters, { data, isFiltered }] = await Promise.all([
    loadSelf(), get('/v1/catalog/datacenters'), loadCluster()]);
  // The one that answers comes first.
  const own = datacenter && datacenters.length > 1 ? '' : datacenters[0];
  store.self = self ?? { name: location.host, dc: own };
  store.datacenters = datacenters.sort(BY_NAME.compare);
  Object.assign(store, { isFiltered, hasServers: data.hasServers, isAlone: data.isAlone });
  if (!self && data.isEmpty) throw new Refused(403, NOTHING_TO_READ);
};

// Only servers with a leader know this. Without one, the last answer stays.
const loadServers = async () => {
  store.leader = (await send('/v1/status/leader')).data;
  try {
    if (!store.leader) throw new Error('no leader');
    const answer = await send('/v1/operator/raft/configuration', { limit: 3000 });
    store.servers = answer.data.Servers.sort((a, b) => BY_NAME.compare(a.Node, b.Node));
    store.seesRoles = true;
  } catch (error) {
    store.seesRoles = error.status !== 403;
    for (const s of store.servers) s.Leader = false;
  }
};

// Calls `onChange` after each change, and every few seconds.
export const watch = async onChange => {
  changed = onChange;
  for (;;) {
    await visible();
    try {
      await Promise.all([loadFrame(), loadServers()]);
      if (!hasRoute && wanted.query) store.catalog = select(wanted.asked);
      store.isLoaded = true;
      store.problem = '';
      store.isHidden = access.isUnknown = false;
      store.answeredAt = Date.now();
    } catch (error) {
      store.isHidden = error.message === NOTHING_TO_READ;
      if (error.status) access.isUnknown = error.message === UNKNOWN_TOKEN;
      const isSilent = !error.status && store.answeredAt;
      store.problem = isSilent ? `No answer since ${clock(store.answeredAt)}.` : describe(error);
      for (const list of Object.values(lists)) list.forget();
    }
    onChange();
    await pause(store.problem ? TICK_MS / 2 : TICK_MS);
  }
};
