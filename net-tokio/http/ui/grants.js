// @ts-check
// What tokens and roles have in common: policies, roles and identities.

import { h } from './dom.js';
import { choices, columns, field, namesIn } from './forms.js';
import { link, linkTo, list, shortId } from './parts.js';
import { tokenName } from './words.js';

/** @import { Get } from './forms.js' */
/** @import { Token } from './tokens.js' */
/** @typedef {{ID: string, Name: string}} Link A policy or a role. */
/**
 * @typedef {object} Grants
 * @property {Link[]} [Policies]
 * @property {Link[]} [Roles]
 * @property {{ServiceName: string, Datacenters?: string[]}[]} [ServiceIdentities]
 * @property {{NodeName: string, Datacenter: string}[]} [NodeIdentities]
 * @property {{TemplateName: string, TemplateVariables?: {name: string},
 *   Datacenters?: string[]}[]} [TemplatedPolicies]
 */
/**
 * @typedef {Link & {Description: string, Hash: string, Datacenters?: string[], Rules?: string}}
 *   Policy
 */

export const GLOBAL_MANAGEMENT = '00000000-0000-0000-0000-000000000001';
/** The agent has this policy, also if its list does not. @type {Policy} */
export const READ_ONLY = { ID: '00000000-0000-0000-0000-000000000002', Hash: '',
  Name: 'builtin/global-read-only', Description: 'Read access to everything' };

/** @type {(a: Link, b: Link) => number} */
export const byName = (a, b) => a.Name.localeCompare(b.Name);

/** @type {(get: Get) => Promise<Policy[]>} */
export const loadPolicies = async get => {
  /** @type {Policy[]} */
  const all = (await get('/v1/acl/policies')).data;
  return (all.some(p => p.ID === READ_ONLY.ID) ? all : [...all, READ_ONLY]).sort(byName);
};

/** The policy of an enrolled host is called `host-NODE-ID`. @param {Link} p */
export const isHostPolicy = p =>
  p.Name.startsWith('host-') && p.Name.endsWith(`-${p.ID.slice(0, 8)}`);

/** @param {{Datacenters?: string[]}} grant */
const scope = ({ Datacenters: all }) => all?.length ? ` in ${all.join(', ')}` : '';
/** @param {Grants} g */
const services = g => (g.ServiceIdentities ?? []).map(s => s.ServiceName + scope(s));
/** @param {Grants} g */
const nodes = g => (g.NodeIdentities ?? []).map(n => `${n.NodeName}:${n.Datacenter}`);
/** @param {Grants} g */
const templates = g => (g.TemplatedPolicies ?? []).map(t =>
  `${t.TemplateName} ${t.TemplateVariables?.name ?? ''}`.trim() + scope(t));

/** @param {Grants} g */
export const grantFacts = g => ({
  'Policies': (g.Policies ?? []).map(p => p.Name).join('\n'),
  'Roles': (g.Roles ?? []).map(r => r.Name).join('\n'),
  'Service identities': services(g).join('\n'),
  'Node identities': nodes(g).join('\n'),
  'Templated policies': templates(g).join('\n'),
});

/** @param {Grants} g */
export const grantTags = g => [
  g.Policies?.map(p => link(linkTo.policy(p.ID), p.Name, { class: 'tag', title: 'Policy' })),
  g.Roles?.map(r => link(linkTo.role(r.ID), `role ${r.Name}`, { class: 'tag' })),
  [...services(g).map(s => `service ${s}`), ...nodes(g).map(n => `node ${n}`), ...templates(g)]
    .map(text => h('span', { class: 'tag' }, text)),
];

/**
 * Offers all that are not a host's own, and those that the record has.
 * @type {(name: string, all: Link[], own?: Link[]) => unknown}
 */
export const linkChoices = (name, all, own = []) => {
  const offered = new Map([...own, ...all.filter(l => !isHostPolicy(l))].map(l => [l.ID, l]));
  return choices(name, { type: 'checkbox', name },
    [...offered.values()].sort(byName).map(l => [l.ID, l.Name]), own.map(l => l.ID));
};

/** @type {(form: HTMLFormElement, name: string) => Link[]} */
export const linksIn = (form, name) =>
  new FormData(form).getAll(name).map(String).sort().map(ID => ({ ID, Name: '' }));

/** @param {Grants} g */
export const identityFields = g => {
  const names = new Set(g.ServiceIdentities?.map(s => s.ServiceName));
  const kept = [...services(g).filter(s => !names.has(s)).map(s => `service ${s}`),
    ...templates(g)];
  return [
    columns(
      field('services', 'Service identities',
        { value: [...names].join(', '), hint: 'Service names, separated by commas.' }),
      field('nodes', 'Node identities',
        { value: nodes(g).join(', '), hint: 'NODE:DATACENTER, separated by commas.' })),
    kept.length > 0 && h('p', { class: 'line notes', 'data-key': 'kept' },
      h('span', { class: 'quiet' }, 'Saving keeps these datacenters and templated policies:'),
      kept.map(text => h('span', { class: 'tag' }, text))),
  ];
};

/** @param {string} text */
const nodeIdentity = text => {
  const [, NodeName, Datacenter] = /^(.+):(.+)$/.exec(text) ?? [];
  if (!NodeName) throw new Error(`write the node identity “${text}” as NODE:DATACENTER.`);
  return { NodeName, Datacenter };
};

/**
 * A service identity that `old` has keeps its datacenters.
 * @type {(form: HTMLFormElement, old?: Grants) => Grants}
 */
export const grantsIn = (form, old) => ({
  Policies: linksIn(form, 'Policies'),
  ServiceIdentities: [...new Set(namesIn(form, 'services'))].flatMap(ServiceName => {
    const known = old?.ServiceIdentities?.filter(s => s.ServiceName === ServiceName) ?? [];
    return known.length > 0 ? known : [{ ServiceName }];
  }),
  NodeIdentities: namesIn(form, 'nodes').map(nodeIdentity),
});

/**
 * The roles and tokens that have a policy or a role.
 * @type {(what: string, tokens: Token[], roles?: Link[]) => unknown[]}
 */
export const usedBy = (what, tokens, roles = []) => {
  /** @param {[kind: string, id: string, name: Element]} user */
  const row = ([kind, id, name]) => h('li', { 'data-key': id, class: 'line' },
    h('span', { class: 'tag' }, kind), name, shortId(id));
  const users = [...roles.map(r => ['role', r.ID, link(linkTo.role(r.ID), r.Name)]),
    ...tokens.map(t => ['token', t.AccessorID, h('b', {}, tokenName(t))])];
  return [h('h2', {}, 'Used by'),
    list('users', users, row, `Nothing in this datacenter has this ${what}.`)];
};
