// @ts-check
// On the page of a node: its sessions, which hold the locks of KV keys.

import { h } from './dom.js';
import { deleteButton, entry, write } from './forms.js';
import { list, shortId } from './parts.js';
import { may } from './permissions.js';
import { store } from './store.js';

/** @import { Outcome, Page } from './forms.js' */
/**
 * @typedef {{ID: string, Name: string, Node: string, TTL: string, LockDelay: number,
 *   Behavior: string, Checks?: string[], NodeChecks?: string[],
 *   ServiceChecks?: {ID: string}[]}} Session
 */

const NANOSECONDS = 1e9;

/** @param {string} node */
export const query = node => node && `/v1/session/node/${encodeURIComponent(node)}`;

/** @param {Session} s */
const nameOf = s => s.Name ? `“${s.Name}” (${s.ID.slice(0, 8)})` : s.ID;

/** @param {Session} s */
const traits = s => [
  s.TTL ? `TTL ${s.TTL}` : 'no TTL',
  `lock delay ${s.LockDelay / NANOSECONDS}s`,
  `behavior ${s.Behavior}`,
  ...[...s.Checks ?? [], ...s.NodeChecks ?? [], ...(s.ServiceChecks ?? []).map(c => c.ID)]
    .map(id => `check ${id}`),
];

/** @param {Session} s */
const row = s => entry(s.ID,
  may('session', 'write', s.Node) && deleteButton(s.ID, nameOf(s), 'Destroy'),
  h('div', { class: 'line' }, h('b', {}, s.Name || 'Session without a name')),
  h('div', { class: 'line' }, shortId(s.ID),
    traits(s).map(text => h('span', { class: 'tag' }, text))));

/** @type {(node: string, page: Page<Session[] | null>) => unknown} */
const content = (node, { data, error }) => {
  /** @param {string} text */
  const note = text => h('p', { class: 'quiet' }, text);
  if (may('session', 'read', node) === false) {
    return note('To see them, you need an ACL token with the permission “session:read”.');
  }
  if (data !== undefined) return list(`sessions ${node}`, data ?? [], row, 'No sessions.');
  if (!error) return note('Loading …');
  return note(store.leader ? error : 'Sessions need a server.');
};

/** @type {(node: string, page: Page<Session[] | null>) => Element} */
export const sessions = (node, page) =>
  h('section', { 'data-key': 'sessions' }, h('h2', {}, 'Sessions'), content(node, page));

export const actions = {
  /** @type {(button: HTMLElement, page: Page<Session[] | null>) => Promise<Outcome>} */
  delete: async ({ dataset: { id, name } }, { data }) => {
    const deletes = data?.find(s => s.ID === id)?.Behavior === 'delete';
    const effect = deletes ? 'The KV keys that it has locked are deleted.'
      : 'Its locks are released.';
    if (!confirm(`Destroy the session ${name}?\n\n${effect}`)) return {};
    await write('PUT', `/v1/session/destroy/${id}`);
    return { say: `Destroyed the session ${name}.` };
  },
};
