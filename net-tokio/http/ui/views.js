// The views of nodes, services, checks and events, and the overview. Each returns its title and
// content.

import { access } from './api.js';
import { changes } from './changes.js';
import { connections, dependents } from './connections.js';
import { h } from './dom.js';
import { result } from './forms.js';
import {
  badge, bar, checkRow, dot, heading, historyLink, instanceRow, link, linkTo, list, none, reasons,
  tags, wantedRows,
} from './parts.js';
import { adviceCard, problems, remindersCard } from './problems.js';
import { sessions } from './sessions.js';
import { store, waitingText } from './store.js';
import { chart } from './timeline.js';
import { count } from './words.js';

const SEARCH_ROWS = 10;
const STATES = { critical: 'critical', warning: 'warning', passing: 'passing' };
const OF_SERVICES = { critical: 'not in DNS', warning: 'degraded', passing: 'healthy' };

const inWords = parts => h('span', { class: 'end tally' }, parts.filter(([, n]) => n > 0)
  .map(([status, n, word]) => h('span', { class: status }, `${n.toLocaleString('en')} ${word}`)));

const tally = (counts, words = STATES) =>
  inWords(Object.keys(words).map(status => [status, counts[status], words[status]]));

const sum = ({ passing, warning, critical }) => passing + warning + critical;
const waiting = () => h('p', { class: 'quiet' }, waitingText());

// The parameters with which the views get their rows from the agent.
export const wants = {
  services: name => name ? { service: name, services: 1, instances: wantedRows(`service ${name}`) }
    : { services: wantedRows('services'), summary: '' },
  nodes: name => name
    ? { node: name, nodes: 1, instances: wantedRows(`node ${name}`), checks: wantedRows(`checks ${name}`) }
    : { nodes: wantedRows('nodes') },
  checks: () => ({ checks: wantedRows('checks') }),
  search: text => ({ search: text, ...Object.fromEntries(['services', 'nodes', 'instances', 'checks']
    .map(kind => [kind, wantedRows(`search ${kind}`, SEARCH_ROWS)])) }),
};

const serviceRow = s => h('li', { 'data-key': s.name },
  h('div', { class: 'line' }, dot(s.status), link(linkTo.service(s.name), s.name), tags(s.tags),
    tally(s.counts), bar(s.counts)));

const nodeRow = n => h('li', { 'data-key': n.name },
  h('div', { class: 'line' }, dot(n.status), link(linkTo.node(n.name), n.name),
    h('code', {}, n.address), n.role !== 'client' && h('span', { class: 'tag' }, n.role),
    h('span', { class: n.status === 'critical' ? 'end badge critical' : 'end quiet' },
      count(n.instanceCount, 'instance'), n.status === 'critical' && ' not in DNS')),
  reasons(n.checks));

const serverNode = s => store.catalog.summary.servers.find(n => n.name === s.Node);

const serverRow = s => {
  const node = serverNode(s);
  const state = node?.state ?? 'failed';
  const [role, style] = state === 'failed' ? [state, 'badge critical']
    : s.Leader ? ['leader', 'badge passing']
      : [!store.leader || s.Voter === undefined ? 'alive'
        : s.Voter ? 'follower' : 'non-voter', 'quiet'];
  return h('li', { 'data-key': s.ID },
    h('div', { class: 'line' }, dot(node?.status ?? 'critical'),
      node ? link(linkTo.node(s.Node), s.Node) : h('b', {}, s.Node || s.ID),
      h('code', {}, s.Address), h('span', { class: `end ${style}` }, role,
        state === 'in maintenance' && `, ${state}`)));
};

// What the servers can do now, and how it is shown.
const serverState = () => {
  if (!store.hasServers) {
    return [none('servers', 'This cluster has no servers. The KV store needs one.'), 'quiet'];
  }
  if (!store.leader) {
    return ['No Raft leader. Writes fail until a quorum of servers is back.', 'critical'];
  }
  if (!store.seesRoles) return ['Your ACL token may not read the Raft peers.', 'quiet'];
  const voters = store.servers.filter(s => s.Voter);
  if (voters.length < 2) return ['One voter: writes fail if this server fails.', 'quiet'];
  const needed = Math.floor(voters.length / 2) + 1;
  const works = s => (serverNode(s)?.state ?? 'failed') !== 'failed';
  const alive = voters.filter(works).length;
  return alive > needed
    ? [`Writes need a quorum: ${needed} of ${voters.length} servers.`, 'quiet']
    : [`${alive} of ${voters.length} servers are alive. One more failure loses the quorum.`,
      'warning'];
};

const servers = () => {
  // Without a leader, the agent knows only which members are servers.
  const known = store.servers.length > 0 ? store.servers
    : store.catalog.summary.servers.map(n => ({ ID: n.id, Node: n.name, Address: n.address }));
  const [text, style] = serverState();
  return h('section', { class: 'card' }, h('h2', {}, 'Servers'),
    h('p', { class: style }, text),
    known.length > 0 && list('servers', known, serverRow));
};

const card = (href, name, counts, words) => h('a', { class: 'card number', href },
  h('strong', {}, sum(counts).toLocaleString('en')), h('span', {}, name), words, bar(counts));

const numbers = ({ services, nodes, states, checks }) => h('div', { class: 'numbers' },
  card('#/services', 'Services', services, tally(services, OF_SERVICES)),
  card('#/nodes', 'Nodes', nodes, inWords(states)),
  card('#/checks', 'Health checks', checks, tally(checks)));

export const overview = (_, page) => ['Overview', [
  heading('Overview'),
  store.catalog ? numbers(store.catalog.summary) : h('div', {}, waiting()),
  problems(page),
  h('section', { class: 'card' }, h('h2', {}, link('#/history', 'The last hour')), chart()),
  h('div', { class: 'columns' }, store.catalog ? servers() : h('section', {}),
    h('section', { class: 'card' }, h('h2', {}, 'Latest changes'), changes('latest'),
      h('p', {}, link('#/history', 'The whole history')))),
  adviceCard(),
  remindersCard(),
]];

// An instance with links to its service and node.
const linkedRow = i => h('li', { 'data-key': `${i.node} ${i.id}` },
  h('div', { class: 'line' }, dot(i.status), link(linkTo.service(i.service), i.name),
    h('span', {}, 'on ', link(linkTo.node(i.node), i.node)),
    h('span', { class: 'end' }, badge(i.status))),
  reasons(i.checks));

export const services = () => ['Services', [heading('Services'), !store.catalog ? waiting() : [
  h('p', { class: 'quiet' }, `${count(store.catalog.services.total, 'service')} with `,
    `${count(store.catalog.summary.instances, 'instance')}, those with problems first`),
  list('services', store.catalog.services, serviceRow, none('services', 'There are no services yet.')),
]]];

const latest = (name, filters) => [h('h2', {}, 'Latest changes'), changes(`changes of ${name}`),
  historyLink(filters, `The whole history of ${name}`)];

export const service = (name, page) => {
  const [s] = store.catalog?.services.items ?? [];
  const content = !store.catalog ? waiting() : s
    ? [
      h('div', { class: 'line head' }, h('h2', {}, count(sum(s.counts), 'instance')),
        tags(s.tags, Infinity), tally(s.counts), bar(s.counts)),
      list(`service ${name}`, store.catalog.instances, i => instanceRow(i, false), ''),
    ]
    : h('p', { class: 'quiet' }, none('instances', 'This service has no instances.'),
      ' To register one, run “quorate services register” on its host.');
  return [name, [link('#/services', 'Services', { class: 'back' }), heading(name),
    h('p', {}, link(linkTo.topology(name), 'Show in the topology')), content,
    page.data && store.catalog && [(!s || s.status === 'critical') && dependents(name, page.data),
      connections(name, page.data)],
    latest(name, { service: name })]];
};

export const nodes = () => ['Nodes', [heading('Nodes'), !store.catalog ? waiting() : [
  h('p', { class: 'quiet' }, `${count(store.catalog.nodes.total, 'node')}, those with problems first. `,
    link('#/distances', 'Round-trip times')),
  list('nodes', store.catalog.nodes, nodeRow, none('nodes', 'There are no nodes yet.')),
]]];

const facts = pairs => h('dl', {}, pairs.filter(([, value]) => value).map(([name, value]) =>
  h('div', {}, h('dt', {}, name), h('dd', {}, value))));

export const node = (name, page) => {
  const back = link('#/nodes', 'Nodes', { class: 'back' });
  if (!store.catalog) return [name, [back, heading(name), waiting()]];
  const [n] = store.catalog.nodes.items;
  if (!n) {
    return [name, [back, heading(name), h('p', { class: 'quiet' }, 'This node is not in the ' +
      'cluster now. It may have left.', access.isOn && ' Or ACLs hide it.'),
    latest(name, { node: name })]];
  }
  return [name, [
    back, heading(name), result(page), reasons(n.checks),
    facts([['Address', n.address], ['Role', n.role], ['Version', n.version], ['ID', n.id],
      ...Object.entries(n.meta ?? {})]),
    h('h2', {}, 'Service instances'),
    list(`node ${name}`, store.catalog.instances, i => instanceRow(i, true),
      none('services', 'No services on this node.')),
    h('h2', {}, 'Health checks'),
    list(`checks ${name}`, store.catalog.checks,
      c => checkRow(c, c.ServiceID && h('span', {}, 'of ', c.ServiceID)), 'No health checks.'),
    sessions(name, page),
    latest(name, { node: name }),
  ]];
};

const placed = c => checkRow(c, h('span', {},
  c.ServiceID && ['of ', link(linkTo.service(c.ServiceName), c.ServiceID), ' '],
  'on ', link(linkTo.node(c.Node), c.Node)));

export const checks = () => ['Health checks', [heading('Health checks'), !store.catalog ? waiting() : [
  h('p', { class: 'quiet' },
    `${count(store.catalog.checks.total, 'health check')}, those with problems first`),
  list('checks', store.catalog.checks, placed, none('health checks', 'There are no health checks yet.')),
]]];

const keySearch = page => page.error ? 'KV search is unavailable.' : 'Searching the KV store …';

export const search = (text, page) => {
  const keys = page.data ?? [];
  const found = [
    ['Services', 'services', serviceRow],
    ['Nodes', 'nodes', nodeRow],
    ['Instances', 'instances', linkedRow],
    ['Health checks', 'checks', placed],
  ].map(([name, kind, row]) => [name, kind, store.catalog?.[kind], row]).concat([
    ['KV keys', 'keys', { items: keys, total: keys.length },
      key => h('li', { 'data-key': key }, link(linkTo.key(key), key))],
  ]).filter(([, , rows]) => rows?.total > 0);
  return [`Search: ${text}`, [
    heading(`Search: ${text}`),
    !store.catalog && waiting(),
    store.catalog && found.length === 0 && h('p', { class: 'quiet' }, none('matches', 'Nothing found.'),
      ' All words must occur.'),
    page.data === undefined && h('p', { class: 'quiet' }, keySearch(page)),
    found.map(([name, kind, rows, row]) => h('section', { 'data-key': name },
      h('h2', {}, `${name} (${rows.total.toLocaleString('en')})`),
      list(`search ${kind}`, rows, row, '', SEARCH_ROWS))),
  ]];
};
