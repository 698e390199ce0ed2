// @ts-check
// ACL policies: list, show, create, edit and delete.

import { aclHeading } from './access.js';
import { code } from './code.js';
import { unsavedChanges } from './difference.js';
import { h } from './dom.js';
import { editor, idIn, isEdit, saving } from './editor.js';
import {
  columns, createForm, deleteButton, deletion, editLink, entry, field, filteredList, loading,
  namesIn, readOnly, remark, result, textIn, write,
} from './forms.js';
import { GLOBAL_MANAGEMENT, isHostPolicy, loadPolicies, READ_ONLY, usedBy } from './grants.js';
import { heading, link, linkTo } from './parts.js';
import { may } from './permissions.js';
import { check, selectLine, syntaxNote } from './syntax.js';

/** @import { Kind } from './editor.js' */
/** @import { Get, Outcome, Page, View } from './forms.js' */
/** @import { Link, Policy } from './grants.js' */
/** @import { Token } from './tokens.js' */
/** @typedef {{all: Policy[], one?: {policy: Policy, tokens: Token[], roles: Link[]}}} Data */

const PATH = '/v1/acl/policy';
const EXAMPLE = 'service_prefix "" { policy = "read" }\nnode_prefix "" { policy = "read" }';
const HOSTS_NOTE = 'Each host from “quorate init” or “join” has a policy. Edit its service rules ' +
  'to change which services the host may register. The policy is deleted with its host.';

/**
 * The agent has the same error for an unknown policy as for an unknown token, so the list decides.
 * @type {(get: Get, id: string, all: Policy[]) => Promise<Policy | undefined>}
 */
const readListed = async (get, id, all) =>
  all.some(p => p.ID === id) ? (await get(`${PATH}/${id}`)).data : undefined;

/** @type {(get: Get, rest: string) => Promise<Data>} */
const poll = async (get, rest) => {
  const [id, all] = [idIn(rest), await loadPolicies(get)];
  const policy = await readListed(get, id, all);
  if (!policy) return { all };
  const [tokens, roles] = await Promise.all(['tokens', 'roles']
    .map(async users => (await get(`/v1/acl/${users}?policy=${id}`)).data));
  return { all, one: { policy, tokens, roles } };
};

/** @param {Policy} p */
const isBuiltIn = p => [GLOBAL_MANAGEMENT, READ_ONLY.ID].includes(p.ID);

/** @param {Policy} p */
const buttons = p => !isBuiltIn(p) && may('acl', 'write') &&
  [editLink('policies', p.ID, p.Name), !isHostPolicy(p) && deleteButton(p.ID, p.Name)];

/** @param {Policy} p */
const traits = p => [
  isBuiltIn(p) && remark('built-in'),
  p.Datacenters && h('span', { class: 'tag' }, `only in ${p.Datacenters.join(', ')}`),
];

/** @param {Policy} p */
const row = p => entry(p.ID, buttons(p),
  h('div', { class: 'line' }, link(linkTo.policy(p.ID), p.Name), traits(p)),
  p.Description && h('p', { class: 'notes quiet' }, p.Description));

/** @param {NonNullable<Data['one']>} one */
const details = ({ policy, tokens, roles }) => [
  h('div', { class: 'entry' },
    h('div', { class: 'line' }, policy.Description && h('span', {}, policy.Description),
      h('code', {}, policy.ID), traits(policy)),
    h('div', { class: 'actions' }, buttons(policy))),
  h('section', { class: 'card' }, h('h2', {}, 'Rules'),
    code('.hcl', h('pre', { class: 'whole' }, policy.Rules || '# This policy has no rules.'))),
  usedBy('policy', tokens, roles),
];

/** @type {(page: Page<Data>) => View} */
const showOne = page => {
  const one = page.data?.one;
  const title = one?.policy.Name ?? 'ACL policy';
  const missing = page.data ? h('p', { class: 'quiet' }, 'This policy does not exist.')
    : loading(page);
  return [title, [link('#/policies', 'Policies', { class: 'back' }), heading(title), result(page),
    one ? details(one) : missing]];
};

/** @type {(page: Page<Data>, p?: Policy) => unknown[]} */
const fields = (page, p) => [
  columns(
    field('policy', 'Name', p && isHostPolicy(p)
      ? { value: p.Name, readonly: true, hint: 'The policy of a host keeps its name.' }
      : { value: p?.Name, required: true, hint: 'Letters, digits, - and _.' }),
    field('datacenters', 'Datacenters',
      { value: p?.Datacenters?.join(', '), hint: 'Separated by commas. Empty: all.' })),
  field('description', 'Description', { value: p?.Description }),
  field('rules', 'Rules', { value: p?.Rules, rows: p ? 12 : 8, placeholder: EXAMPLE }),
  syntaxNote(page, Boolean(page.isDirty)),
];

/** The leader would refuse rules that are not valid. @param {HTMLFormElement} form */
const checkRules = async form => {
  const area = /** @type {HTMLTextAreaElement} */ (form.querySelector('textarea'));
  const verdict = await check('rules', area.value);
  if (!verdict?.isBad) return true;
  selectLine(area, verdict.line ?? 1);
  throw new Error(verdict.text);
};

/** @type {Kind<Policy>} */
const kind = {
  name: 'policy',
  path: PATH,
  address: linkTo.policy,
  nameOf: p => p.Name,
  read: async (get, id) => readListed(get, id, await loadPolicies(get)),
  values: form => ({
    Name: textIn(form, 'policy'),
    Description: textIn(form, 'description'),
    // Not trimmed, because errors name a line.
    Rules: String(new FormData(form).get('rules')),
    Datacenters: namesIn(form, 'datacenters'),
  }),
  facts: ({ Name, Description, Rules = '', Datacenters }) =>
    ({ Name, Description, Rules, Datacenters: Datacenters?.join(', ') ?? '' }),
  approves: checkRules,
};

/** What saving would do to the rules that the policy has now. @param {Policy} [policy] */
const changedRules = policy => {
  const area = document.getElementById('field-rules');
  if (!policy || !(area instanceof HTMLTextAreaElement)) return false;
  const isTyped = area.value !== area.defaultValue.replace(/\r\n?/g, '\n');
  return isTyped && unsavedChanges(policy.Rules ?? '', area.value);
};

/** @type {(page: Page<Data>) => View} */
const showEditor = page => {
  const policy = page.data?.one?.policy;
  return editor(kind, page, policy, {
    fields: p => [fields(page, p), page.isDirty && changedRules(policy)],
    mayWrite: may('acl', 'write'),
    obstacle: policy && isBuiltIn(policy) ? 'A built-in policy cannot be changed.' : undefined,
  });
};

/** @type {(rest: string, page: Page<Data>) => View} */
const show = (rest, page) => isEdit(rest) ? showEditor(page) : rest ? showOne(page)
  : ['ACL policies', [
    aclHeading('policies'),
    result(page),
    !page.data ? loading(page) : [
      readOnly('policies', may('acl', 'write')),
      (may('acl', 'write') || page.isDirty) && createForm('Create a policy', page, fields(page)),
      filteredList('policies', page, page.data.all, { row,
        texts: p => [p.Name, p.Description, p.ID],
        hosts: { owns: isHostPolicy, title: 'Policies of hosts', note: HOSTS_NOTE } }),
    ],
  ]];

/** @type {(form: HTMLFormElement) => Promise<Outcome>} */
const create = async form => {
  const values = kind.values(form);
  await checkRules(form);
  const { Name } = await write('PUT', PATH, values);
  form.reset();
  return { say: `Created the policy ${Name}.` };
};

const remove =
  deletion('policy', PATH, 'All tokens and roles that have it lose its rules at once.');

export const policies = { show, poll, formatOf: () => 'rules', isStandalone: true, menu: 'tokens',
  actions: { create, update: saving(kind), delete: remove } };
