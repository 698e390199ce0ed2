// @ts-check
// The hosts of a secure cluster, as in `quorate hosts`: which services each may announce, the open
// invitations, and the leader's unfinished work.

import { adoptionCard, awaited } from './adoption.js';
import { CHANGE_MS, List, Refused } from './api.js';
import { h } from './dom.js';
import { filteredList, loading } from './forms.js';
import { command, dot, expiry, heading, link, linkTo, list } from './parts.js';
import { may } from './permissions.js';
import { store } from './store.js';
import { count } from './words.js';

/** @import { Adoption } from './adoption.js' */
/** @import { Get, Page, View } from './forms.js' */
/**
 * @typedef {{ID: string, Node: string, Server: boolean, Ephemeral: boolean, Services: string[],
 *   Grants?: string[], Lacks: string[], Denied?: boolean}} Enrolled
 * @typedef {{Node: string, ID: string, Meta?: Record<string, string>}} Member
 * @typedef {{ID: string, Server: boolean, Status: string, UsesLeft: number | null,
 *   Services: string[], ExpirationTime: string, Datacenter?: string}} Invitation
 * @typedef {{Requested: number, Completed: number, Evictions: {Node: string}[],
 *   Obstacle: string | null}} Rotation
 * @typedef {{name: string, record?: Enrolled, isMember: boolean, isServer: boolean, status: Status,
 *   state: string}} Host
 * @typedef {keyof typeof RANK} Status
 * @typedef {{lists: Record<'hosts' | 'nodes', List>, failed: Set<string>,
 *   servers: Map<string, string>, adoption?: Adoption, rotation?: Rotation, isEnforced?: boolean,
 *   invitations: Invitation[]}} Data `servers` has the node ID of each server, by its name.
 */

const RANK = { critical: 0, warning: 1, gone: 2, passing: 3 };
const BY_NAME = new Intl.Collator('en', { numeric: true });
const FAILED = `/v1/health/state/critical?filter=${encodeURIComponent('CheckID == serfHealth')}`;
const INVITATION_ROWS = 10;

/** Host records have their names in lower case. @param {{Node: string}} item */
const nameOf = item => item.Node.toLowerCase();

/**
 * A part of the view that needs a further permission, a newer agent, or an enrolled one.
 * @type {(get: Get, route: string) => Promise<any>}
 */
const optional = (get, route) => get(`/v1/quorate/${route}`).then(({ data }) => data, error => {
  const isLacking = error instanceof Refused && (error.status < 500 || error.status === 501);
  if (!isLacking) throw error;
});

/** @type {(get: Get, rest: string, known?: Data) => Promise<Data>} */
const poll = async (get, _, known) => {
  const lists = known?.lists ??
    { hosts: new List('/v1/quorate/hosts', nameOf), nodes: new List('/v1/catalog/nodes', nameOf) };
  await Promise.all(Object.values(lists).map(each => each.load({ limit: CHANGE_MS })));
  const failed = new Set((await get(FAILED)).data.map(nameOf));
  /** @type {Member[]} */
  const instances = (await get('/v1/catalog/service/consul')).data;
  const servers = new Map(instances.map(server => [nameOf(server), server.ID]));
  const [adoption, rotation, enforcement, invitations] = await Promise.all(
    ['adoption', 'rotation', 'enforcement?quick', 'invitations'].map(r => optional(get, r)));
  return { lists, failed, servers, rotation, isEnforced: enforcement?.Enforced,
    invitations: invitations ?? [],
    adoption: adoption && adoption.Phase !== 'done' ? adoption : undefined };
};

/**
 * The enrolled hosts and those that should be, with problems first.
 * @type {(data: Data, members: Map<string, Member>, missing: string[]) => Host[]}
 */
const hostsOf = ({ lists, failed, servers, rotation, adoption }, members, missing) => {
  /** @type {Map<string, Enrolled>} */
  const records = new Map(lists.hosts.all.map(record => [record.Node, record]));
  const evicted = new Set(rotation?.Evictions.map(nameOf));
  const late = new Set(missing);
  /** @type {(name: string, record?: Enrolled) => [Status, string]} */
  const stateOf = (name, record) => {
    if (!record && evicted.has(name)) return ['warning', 'being evicted'];
    if (late.has(name)) return ['warning', `has not joined${failed.has(name) ? ', failed' : ''}`];
    if (failed.has(name)) return ['critical', 'failed'];
    if (adoption?.Phase === 'servers') {
      return servers.has(name) ? ['passing', 'has joined'] : ['gone', 'joins in phase 2'];
    }
    if (!record) return [adoption ? 'warning' : 'critical', 'not enrolled'];
    if (record.Lacks.length > 0) return ['critical', `no ${record.Lacks.join(', no ')}`];
    if (record.Denied) return ['critical', 'denied by a policy'];
    if (members.has(name)) return ['passing', 'alive'];
    return ['gone', lists.nodes.isFiltered ? 'unknown' : 'not a member'];
  };
  const names = new Set([...records.keys(), ...members.keys(), ...evicted, ...late]);
  return [...names].map(name => {
    const record = records.get(name);
    const [status, state] = stateOf(name, record);
    return { name: members.get(name)?.Node ?? name, isMember: members.has(name), record, status,
      state, isServer: record?.Server ?? servers.has(name) };
  }).sort((a, b) => RANK[a.status] - RANK[b.status] || BY_NAME.compare(a.name, b.name));
};

/** One element of a list of services, such as `web`, `db-*` or `!db`. @param {string} rule */
const ruleText = rule => rule === '*' ? 'all services' : rule.replace(/^!/, 'except ');

/** @param {Enrolled} record */
const listOf = ({ Services, Grants = [] }) =>
  [...Services.map(ruleText), ...Grants.map(name => `${name} (by its token)`)];

/** @param {string[]} texts */
const serviceTags = texts => texts.map(text => h('span', { class: 'tag' }, text));

/** @param {Enrolled} record */
const announced = record => {
  const texts = listOf(record);
  // Without `acl:read`, the agent leaves out the services that the token may not read.
  const empty = may('acl', 'read') ? 'no service' : 'no service that you may read';
  return [h('span', { class: 'quiet' }, 'may announce'),
    texts.length > 0 ? serviceTags(texts) : h('span', { class: 'quiet' }, empty)];
};

/** @param {Host} host */
const row = ({ name, isMember, isServer, record, status, state }) =>
  h('li', { class: 'host', 'data-key': name },
    h('div', { class: 'line' }, dot(status, state),
      isMember ? link(linkTo.node(name), name) : h('b', {}, name),
      isServer && h('span', { class: 'tag' }, 'server'),
      record?.Ephemeral && h('span', { class: 'tag' }, 'ephemeral')),
    h('div', { class: 'line' }, record && announced(record)),
    h('span', { class: `badge ${status}` }, state));

/** @param {Invitation} invitation */
const invited = ({ Datacenter, Server, UsesLeft }) => {
  if (Datacenter) return `For the datacenter ${Datacenter}`;
  const role = Server ? 'server' : 'client';
  return UsesLeft === null ? `For any number of ${role}s` : `For ${count(UsesLeft, role)}`;
};

/** @param {Invitation} i */
const invitationRow = i => h('li', { 'data-key': i.ID, class: 'line' },
  h('b', {}, invited(i)), h('code', {}, i.ID), serviceTags(i.Services.map(ruleText)),
  h('span', { class: 'end quiet' }, expiry(i.ExpirationTime)));

/** @param {Invitation[]} all */
const invitationList = all => {
  const open = all.filter(i => i.Status === 'open');
  return open.length > 0 && h('section', { class: 'card', 'data-key': 'invitations' },
    h('h2', {}, 'Open invitations'), list('invitations', open, invitationRow, '', INVITATION_ROWS));
};

/** @param {Data} data */
const notices = ({ adoption, rotation, isEnforced }) => {
  const isRotating = rotation && rotation.Requested > rotation.Completed;
  return [
    !adoption && isEnforced === false && 'Enforcement is off, so only a host’s own agent holds ' +
      'it to its list. “quorate hosts -enforce” turns it on.',
    rotation?.Obstacle ? `The rotation of the gossip key waits: ${rotation.Obstacle}`
      : isRotating && !adoption && 'The leader is rotating the gossip key.',
  ].map(text => text && h('p', { class: 'notice' }, text));
};

const noHosts = () => h('section', { class: 'card empty' }, h('h2', {}, 'No enrolled hosts'),
  h('p', { class: 'quiet' }, 'In a secure cluster, each host has its own identity, and a list of ',
    'the services that it may announce. ', command('init'), ' creates such a cluster, and ',
    command('adopt'), ' secures a running one.'));

/** @type {(page: Page<Data>, data: Data) => unknown} */
const content = (page, data) => {
  const { lists, adoption, isEnforced } = data;
  const enrolled = lists.hosts.all.length;
  if (enrolled === 0 && !adoption && isEnforced === undefined) return noHosts();
  /** Only nodes with an agent have this metadata. @type {Member[]} */
  const agents = lists.nodes.all.filter(n => 'consul-network-segment' in (n.Meta ?? {}));
  const members = new Map(agents.map(member => [nameOf(member), member]));
  const missing = adoption ? awaited(adoption, data.servers, lists.nodes.isFiltered) : [];
  return [
    // A rekeying suspends a part of the enforcement.
    !adoption && h('p', { class: 'quiet' }, `${count(enrolled, 'enrolled host')}.`,
      isEnforced && ' Enforcement is on.'),
    h('div', { 'data-key': 'notices' }, notices(data)),
    adoption && adoptionCard(adoption, missing),
    invitationList(data.invitations),
    filteredList('hosts', page, hostsOf(data, members, missing), { row,
      empty: 'There are no hosts here that your ACL token may read.',
      texts: ({ name, state, isServer, record }) =>
        [name, state, isServer ? 'server' : '', ...record ? listOf(record) : []] }),
    enrolled > 0 && h('p', { class: 'quiet', 'data-key': 'how' }, 'To change a list, run ',
      command('hosts -node=NAME -allow=SERVICE'), '. ',
      link(linkTo.history({ kind: 'host' }), 'Changes of hosts')),
  ];
};

/** @type {(rest: string, page: Page<Data>) => View} */
const show = (_, page) =>
  ['Hosts', [heading('Hosts'), page.data ? content(page, page.data) : loading(page)]];

// The roles of the servers need the same permission as the hosts, `operator:read`.
export const hosts =
  { show, poll, isStandalone: true, isOffered: () => store.seesRoles === true };
