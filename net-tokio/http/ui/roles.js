// @ts-check
// ACL roles: list, show, create, edit and delete.

import { aclHeading } from './access.js';
import { h } from './dom.js';
import { editor, idIn, isEdit, saving } from './editor.js';
import {
  columns, createForm, deleteButton, deletion, editLink, entry, field, filteredList, loading,
  readOnly, result, textIn, write,
} from './forms.js';
import {
  byName, grantFacts, grantsIn, grantTags, identityFields, linkChoices, loadPolicies, usedBy,
} from './grants.js';
import { heading, link, linkTo } from './parts.js';
import { may } from './permissions.js';

/** @import { Kind } from './editor.js' */
/** @import { Get, Outcome, Page, View } from './forms.js' */
/** @import { Grants, Link } from './grants.js' */
/** @import { Token } from './tokens.js' */
/** @typedef {Link & Grants & {Description: string, Hash: string}} Role */
/** @typedef {{all: Role[], policies: Link[], one?: {role: Role, tokens: Token[]}}} Data */

const PATH = '/v1/acl/role';

/** @type {(get: Get) => Promise<Role[]>} */
const loadRoles = async get => (await get('/v1/acl/roles')).data.sort(byName);

/** @type {(get: Get, rest: string) => Promise<Data>} */
const poll = async (get, rest) => {
  const [all, policies] = await Promise.all([loadRoles(get), loadPolicies(get)]);
  const role = all.find(r => r.ID === idIn(rest));
  const one = role && { role, tokens: (await get(`/v1/acl/tokens?role=${role.ID}`)).data };
  return { all, policies, one };
};

/** @param {Role} r */
const buttons = r =>
  may('acl', 'write') && [editLink('roles', r.ID, r.Name), deleteButton(r.ID, r.Name)];

/** @param {Role} r */
const row = r => entry(r.ID, buttons(r),
  h('div', { class: 'line' }, link(linkTo.role(r.ID), r.Name), grantTags(r)),
  r.Description && h('p', { class: 'notes quiet' }, r.Description));

/** @param {NonNullable<Data['one']>} one */
const details = ({ role, tokens }) => [
  h('div', { class: 'entry' },
    h('div', { class: 'line' }, role.Description && h('span', {}, role.Description),
      h('code', {}, role.ID)),
    h('div', { class: 'actions' }, buttons(role))),
  h('section', { class: 'card' }, h('h2', {}, 'Policies and identities'),
    Object.values(grantFacts(role)).some(Boolean) ? h('p', { class: 'line' }, grantTags(role))
      : h('p', { class: 'quiet' }, 'This role grants nothing.')),
  usedBy('role', tokens),
];

/** @type {(page: Page<Data>) => View} */
const showOne = page => {
  const one = page.data?.one;
  const title = one?.role.Name ?? 'ACL role';
  const missing = page.data ? h('p', { class: 'quiet' }, 'This role does not exist.')
    : loading(page);
  return [title, [link('#/roles', 'Roles', { class: 'back' }), heading(title), result(page),
    one ? details(one) : missing]];
};

/** @type {(page: Page<Data>, r?: Partial<Role>) => unknown[]} */
const fields = (page, r = {}) => [
  columns(
    field('role', 'Name', { value: r.Name, required: true, hint: 'Letters, digits, - and _.' }),
    field('description', 'Description', { value: r.Description })),
  linkChoices('Policies', page.data?.policies ?? [], r.Policies),
  identityFields(r),
];

/** @type {Kind<Role>} */
const kind = {
  name: 'role',
  path: PATH,
  address: linkTo.role,
  nameOf: r => r.Name,
  read: async (get, id) => (await loadRoles(get)).find(r => r.ID === id),
  values: (form, old) => ({
    Name: textIn(form, 'role'), Description: textIn(form, 'description'), ...grantsIn(form, old),
  }),
  facts: r => ({ Name: r.Name, Description: r.Description, ...grantFacts(r) }),
};

/** @type {(page: Page<Data>) => View} */
const showEditor = page => editor(kind, page, page.data?.one?.role,
  { fields: r => fields(page, r), mayWrite: may('acl', 'write') });

/** @type {(rest: string, page: Page<Data>) => View} */
const show = (rest, page) => isEdit(rest) ? showEditor(page) : rest ? showOne(page)
  : ['ACL roles', [
    aclHeading('roles'),
    result(page),
    !page.data ? loading(page) : [
      readOnly('roles', may('acl', 'write')),
      (may('acl', 'write') || page.isDirty) && createForm('Create a role', page, fields(page)),
      filteredList('roles', page, page.data.all, { row,
        texts: r => [r.ID, ...Object.values(kind.facts(r))],
        empty: 'There are no roles yet. A role gives many tokens the same policies.' }),
    ],
  ]];

/** @type {(form: HTMLFormElement) => Promise<Outcome>} */
const create = async form => {
  const { Name } = await write('PUT', PATH, kind.values(form));
  form.reset();
  return { say: `Created the role ${Name}.` };
};

const remove = deletion('role', PATH, 'All tokens that have it lose its permissions at once.');

export const roles = { show, poll, isStandalone: true, menu: 'tokens',
  actions: { create, update: saving(kind), delete: remove } };
