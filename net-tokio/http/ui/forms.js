// @ts-check
// Parts of the views that change something. A form is a direct child of its view, and has a
// `data-key`. So a live update keeps its elements, and what somebody has typed into them.

import { access, CHANGE_MS, send } from './api.js';
import { code } from './code.js';
import { h } from './dom.js';
import { link, list, matcher } from './parts.js';
import { isReadOnlyClient } from './permissions.js';

/**
 * The state of the open view. It is dropped when another view opens.
 * @template T
 * @typedef {object} Page
 * @property {T} [data] What the view has loaded.
 * @property {string} [error] Why the last load has failed.
 * @property {string} [result] The message of the last action.
 * @property {boolean} [isBad] Whether that action has failed.
 * @property {boolean} [isSaving] Whether an action waits for the agent.
 * @property {boolean} [isDirty] Whether a form has changes that are not saved.
 * @property {import('./syntax.js').Verdict} [syntax] What is known about the text in its form.
 * @property {string} [filter] The text in the filter field.
 */
/** @typedef {[title: string, content: unknown[]]} View */
/** @typedef {{say?: string, go?: string}} Outcome The message to show, and the address to open. */
/** @typedef {(path: string) => Promise<{data: any, index: string | null}>} Get */

const VERBATIM = { autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' };

/**
 * A text field with its label. With `rows`, it has several lines of HCL.
 * @param {string} name
 * @param {string} label
 * @param {{hint?: string, value?: string, [attribute: string]: unknown}} [options]
 */
export const field = (name, label, { hint, value, ...attributes } = {}) => {
  const all = { id: `field-${name}`, name, ...VERBATIM,
    'aria-describedby': hint && `hint-${name}`, ...attributes };
  return h('div', { 'data-key': `field ${name}` },
    h('label', { for: `field-${name}` }, label),
    attributes.rows ? code('.hcl', h('textarea', all, value)) : h('input', { ...all, value }),
    hint && h('small', { id: `hint-${name}`, class: 'quiet' }, hint));
};

/** Fields that are side by side on a wide screen. @param {HTMLElement[]} fields */
export const columns = (...fields) =>
  h('div', { class: 'columns', 'data-key': `columns ${fields[0].dataset.key}` }, fields);

/**
 * @param {string} legend
 * @param {{type: 'checkbox' | 'radio', name: string, required?: boolean}} attributes
 * @param {[value: string, label: string][]} options
 * @param {string[]} chosen
 */
export const choices = (legend, attributes, options, chosen = []) => options.length > 0 &&
  h('fieldset', { 'data-key': legend }, h('legend', {}, legend),
    h('div', {}, options.map(([value, label]) =>
      h('label', { 'data-key': value },
        h('input', { ...attributes, value, checked: chosen.includes(value) }), label))));

/**
 * Says why a view has no buttons.
 * @param {string} what
 * @param {boolean | undefined} mayWrite
 */
export const readOnly = (what, mayWrite) => mayWrite === false &&
  h('p', { class: 'quiet', 'data-key': 'read-only' }, isReadOnlyClient
    ? 'This agent accepts no changes from your address. See its http_config.'
    : access.token ? `Your ACL token may not change ${what}.` : `Log in to change ${what}.`);

/**
 * @param {string} title
 * @param {Page<unknown>} page
 * @param {unknown[]} fields
 */
export const createForm = (title, page, ...fields) =>
  h('details', { class: 'card', 'data-key': 'create' }, h('summary', {}, title),
    h('form', { 'data-do': 'create', 'data-key': 'form', autocomplete: 'off' }, fields,
      h('button', { class: 'main', 'data-key': 'submit' }, page.isSaving ? 'Saving …' : 'Create')));

/** @type {(view: string, id: string, name: string) => Element} */
export const editLink = (view, id, name) => link(`#/${view}/${encodeURIComponent(id)}/edit`, 'Edit',
  { class: 'button', 'aria-label': `Edit ${name}` });

/** @type {(id: string, name: string, verb?: string) => Element} */
export const deleteButton = (id, name, verb = 'Delete') => h('button', { type: 'button',
  class: 'danger', 'data-do': 'delete', 'data-id': id, 'data-name': name,
  'aria-label': `${verb} ${name}` }, verb);

/**
 * A row of a list, with its buttons at the right.
 * @type {(id: string, buttons: unknown, ...content: unknown[]) => Element}
 */
export const entry = (id, buttons, ...content) => h('li', { 'data-key': id, class: 'entry' },
  h('div', {}, content), h('div', { class: 'actions' }, buttons));

/** @param {string} text */
export const remark = text => h('span', { class: 'quiet' }, text);

/** @param {Page<unknown>} page */
export const result = page => h('p', { id: 'result', role: 'status', 'data-key': 'result',
  class: page.isBad ? 'critical' : 'passing' }, page.result);

/** @param {Page<unknown>} page */
export const loading = page =>
  h('p', { class: page.error ? 'notice' : 'quiet' }, page.error ?? 'Loading …');

/**
 * A list with a filter field. What belongs to enrolled hosts is in a closed section below it.
 * @template T
 * @param {string} name What the items are, in the plural.
 * @param {Page<unknown>} page
 * @param {T[]} items
 * @param {{row: (item: T) => Element, texts: (item: T) => string[], empty?: string,
 *   hosts?: {owns: (item: T) => boolean, title: string, note: string}}} how
 */
export const filteredList = (name, page, items, { row, texts, empty, hosts }) => {
  const matches = matcher(page.filter ?? '');
  const found = items.filter(item => matches(...texts(item)));
  const apart = found.filter(item => hosts?.owns(item));
  return [
    (items.length > 0 || Boolean(page.filter)) && h('input', { id: 'filter', type: 'search',
      'data-key': 'filter', 'aria-label': `Filter ${name}`, placeholder: `Filter ${name}`,
      ...VERBATIM }),
    (found.length === 0 || found.length > apart.length) &&
      list(name, found.filter(item => !hosts?.owns(item)), row,
        items.length > 0 ? `No ${name} match the filter.` : empty),
    hosts && apart.length > 0 &&
      h('details', { class: 'card', 'data-key': 'hosts', open: Boolean(page.filter) },
        h('summary', {}, `${hosts.title} (${apart.length.toLocaleString('en')})`),
        h('p', { class: 'notes quiet' }, hosts.note), list(`${name} of hosts`, apart, row)),
  ];
};

/** @type {(form: HTMLFormElement, name: string) => string} */
export const textIn = (form, name) => String(new FormData(form).get(name) ?? '').trim();

/** @type {(form: HTMLFormElement, name: string) => string[]} */
export const namesIn = (form, name) => textIn(form, name).split(/[\s,]+/).filter(Boolean);

/** @type {(method: string, path: string, body?: object) => Promise<any>} */
export const write = async (method, path, body) =>
  (await send(path, { method, body: JSON.stringify(body), limit: CHANGE_MS })).data;

const IMPACT_MS = 1000;

/**
 * The outages that a change would cause. A check that fails must not prevent the change.
 * @type {(change: object) => Promise<string[]>}
 */
const impactOf = change =>
  send('/v1/quorate/impact', { method: 'POST', body: JSON.stringify(change), limit: IMPACT_MS })
    .then(answer => answer.data, () => []);

/** Whether a change is harmless, or the reader wants it anyway. @param {object} change */
export const acceptsImpact = async change => {
  const warnings = await impactOf(change);
  return warnings.length === 0 || confirm([...warnings, 'Save it anyway?'].join('\n\n'));
};

/** Without `record`, a deletion. @type {(kind: string, id: string, record?: object) => object} */
export const aclChange = (kind, id, record) =>
  ({ Action: 'acl', Kind: kind, ID: id, Record: record });

/**
 * The action of a `deleteButton`.
 * @template T
 * @param {string} kind
 * @param {string} path The route without the ID.
 * @param {string} effect What the confirmation warns of.
 * @param {(id: string, page: Page<T>) => object} [change] The deletion, unless it is one of ACLs.
 * @returns {(button: HTMLElement, page: Page<T>) => Promise<Outcome>}
 */
export const deletion = (kind, path, effect, change) => async (button, page) => {
  const { id = '', name } = button.dataset;
  const warnings = await impactOf(change?.(id, page) ?? aclChange(kind, id));
  if (!confirm([`Delete the ${kind} ${name}?`, effect, ...warnings].join('\n\n'))) return {};
  await write('DELETE', `${path}/${encodeURIComponent(id)}`);
  return { say: `Deleted the ${kind} ${name}.` };
};
