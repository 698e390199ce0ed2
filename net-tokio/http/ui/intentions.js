// @ts-check
// Intentions: list, create, edit and delete. Each source of a config entry is an intention, too.

import { h } from './dom.js';
import { editor, idIn, isEdit, saving } from './editor.js';
import {
  acceptsImpact, choices, columns, createForm, deleteButton, deletion, editLink, entry, field,
  filteredList, loading, readOnly, result, textIn, write,
} from './forms.js';
import { dot, heading, historyLink, link, linkTo, none, tags } from './parts.js';
import { may, maySome } from './permissions.js';
import { listedServices } from './store.js';

/** @import { Kind } from './editor.js' */
/** @import { Outcome, Page, View } from './forms.js' */
/**
 * @typedef {{ID: string, SourceName: string, DestinationName: string, Action: string,
 *   Description: string, Precedence: number, Hash: string, Meta: Record<string, string>}} Intention
 */

const PATH = '/v1/connect/intentions';
const MAX_SUGGESTIONS = 500;

/** @param {Partial<Intention>} i */
const nameOf = i => `${i.SourceName} → ${i.DestinationName} (${i.Action})`;

/** @param {string} name */
const service = name =>
  name === '*' ? h('b', {}, '* (all services)') : link(linkTo.topology(name), name);

/** @param {Intention} i */
const meta = i => Object.entries(i.Meta ?? {}).map(pair => pair.join('='));

/** The destination decides. @param {Intention} i */
const mayChange = i => may('intention', 'write', i.DestinationName);

/** @param {Intention} i */
const row = i => {
  const status = i.Action === 'allow' ? 'passing' : 'critical';
  return entry(i.ID,
    mayChange(i) && [editLink('intentions', i.ID, nameOf(i)), deleteButton(i.ID, nameOf(i))],
    h('div', { class: 'line' }, dot(status), service(i.SourceName), '→', service(i.DestinationName),
      h('span', { class: `badge ${status}` }, i.Action), tags(meta(i))),
    i.Description && h('p', { class: 'notes quiet' }, i.Description));
};

/** @type {(id: string, names: string[]) => Element} */
const suggestions = (id, names) =>
  h('datalist', { id, 'data-key': id }, names.map(value => h('option', { value })));

/** @type {(i?: Partial<Intention>) => unknown[]} */
const fields = (i = {}) => {
  const names = ['*', ...listedServices().map(({ name }) => name).sort()];
  const mayAll = may('intention', 'write', '*');
  const end = { required: true, hint: 'A service, or * for all.' };
  const limit = !mayAll && { hint: 'A service whose intentions your ACL token may write.' };
  return [
    columns(field('source', 'Source', { ...end, list: 'sources', value: i.SourceName }),
      field('destination', 'Destination',
        { ...end, ...limit, list: 'destinations', value: i.DestinationName })),
    suggestions('sources', names),
    suggestions('destinations',
      mayAll === false ? names.filter(name => may('intention', 'write', name)) : names),
    choices('Action', { type: 'radio', name: 'verdict', required: true },
      [['allow', 'Allow'], ['deny', 'Deny']], [i.Action ?? '']),
    field('description', 'Description', { value: i.Description }),
  ];
};

/** Replaces `old` by `now`. @type {(old?: Intention, now?: Partial<Intention>) => object} */
const change = (old, now) =>
  ({ Action: 'intentions', Edits: [old && { ...old, Action: null }, now].filter(Boolean) });

/** @type {Kind<Intention>} */
const kind = {
  name: 'intention',
  path: PATH,
  address: () => '#/intentions',
  nameOf,
  change,
  read: async (get, id) =>
    /** @type {Intention[]} */ ((await get(PATH)).data).find(i => i.ID === id),
  values: form => ({
    SourceName: textIn(form, 'source'),
    DestinationName: textIn(form, 'destination'),
    Action: textIn(form, 'verdict'),
    Description: textIn(form, 'description'),
  }),
  facts: i => ({ Source: i.SourceName, Destination: i.DestinationName, Action: i.Action,
    Description: i.Description, Meta: meta(i).join('\n') }),
};

/** @type {(id: string, page: Page<Intention[]>) => View} */
const showEditor = (id, page) => {
  const now = page.data?.find(i => i.ID === id);
  return editor(kind, page, now, { fields, mayWrite: now && mayChange(now) });
};

/** @type {(page: Page<Intention[]>, all: Intention[]) => unknown[]} */
const content = (page, all) => [
  readOnly('intentions', maySome('intention', 'write')),
  (maySome('intention', 'write') || page.isDirty) &&
    createForm('Create an intention', page, fields()),
  filteredList('intentions', page, all.toSorted((a, b) => b.Precedence - a.Precedence), {
    row,
    texts: i => [nameOf(i), i.Description],
    empty: none('intentions', 'There are no intentions yet.'),
  }),
];

/** @type {(rest: string, page: Page<Intention[]>) => View} */
const show = (rest, page) => isEdit(rest) ? showEditor(idIn(rest), page) : ['Intentions', [
  heading('Intentions'),
  historyLink({ kind: 'intention' }, 'Changes of intentions'),
  result(page),
  h('p', { class: 'quiet' }, 'The first intention that matches a connection decides. ',
    'If none does, the default policy decides.'),
  page.data ? content(page, page.data) : loading(page),
]];

/** @type {(form: HTMLFormElement) => Promise<Outcome>} */
const create = async form => {
  const intention = kind.values(form);
  if (!await acceptsImpact(change(undefined, intention))) return {};
  // Unlike PUT, this never replaces an intention.
  await write('POST', PATH, intention);
  form.reset();
  return { say: `Created the intention ${nameOf(intention)}.` };
};

const remove = deletion('intention', PATH,
  'The next matching intention or the default policy then decides about these connections.',
  (id, /** @type {Page<Intention[]>} */ page) => change(page.data?.find(i => i.ID === id)));

export const intentions = { show, query: () => PATH, isStandalone: true,
  catalog: () => ({ services: MAX_SUGGESTIONS }),
  isOffered: () => maySome('intention', 'read'),
  actions: { create, update: saving(kind), delete: remove } };
