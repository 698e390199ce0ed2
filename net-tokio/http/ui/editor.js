// @ts-check
// Edits a token, policy, role or intention. Their routes replace the whole record, and have no
// check-and-set. So saving reads the record again, stops if the reader has not seen that version,
// and writes it back with only the fields that the reader has changed.

import { CHANGE_MS, send } from './api.js';
import { h } from './dom.js';
import { acceptsImpact, aclChange, loading, readOnly, result, write } from './forms.js';
import { heading, link } from './parts.js';

/** @import { Get, Outcome, Page, View } from './forms.js' */
/**
 * @template T
 * @typedef {object} Kind
 * @property {string} name Such as `policy`.
 * @property {string} path The route without the ID.
 * @property {(id: string) => string} address Where the editor leads back to.
 * @property {(record: T) => string} nameOf
 * @property {(get: Get, id: string) => Promise<T | undefined>} read
 * @property {(form: HTMLFormElement, old?: T) => Partial<T>} values What its form says.
 * @property {(record: T) => Record<string, string>} facts Its fields in words, by their labels.
 * @property {(form: HTMLFormElement, old: T) => boolean | Promise<boolean>} [approves] Whether
 *   to save.
 * @property {(old: T, record: T) => object} [change] The update, unless it is one of ACLs.
 */
/**
 * `base`: the record when the editor opened. `values`: what the form said then.
 * @template T
 * @typedef {Page<unknown> & {rest?: string, edit?: {base: T, values: Partial<T>}}} EditPage
 */

/** The ID in an address such as `ID/edit`. @param {string} rest */
export const idIn = rest => rest.split('/')[0];
/** @param {string} rest */
export const isEdit = rest => rest.endsWith('/edit');

/** @type {<T>(kind: Kind<T>, base: T, now: T | undefined) => Element} */
const conflict = (kind, base, now) => {
  const before = kind.facts(base);
  const changed = Object.entries(now ? kind.facts(now) : {}).filter(([l, t]) => before[l] !== t);
  return h('div', { class: 'conflict', role: 'alert', 'data-key': 'conflict' },
    h('p', { class: 'critical' }, `Somebody else has ${now ? 'changed' : 'deleted'} this `,
      `${kind.name}.`, now && ' Saving overwrites only the fields that you have changed.'),
    changed.map(([label, text]) => [h('b', {}, `${label}, now:`), h('pre', {}, text || '(none)')]));
};

/**
 * @template {{Hash: string}} T
 * @param {Kind<T>} kind
 * @param {EditPage<T>} page
 * @param {T | undefined} now The latest version that the view has loaded.
 * @param {{fields: (record: T) => unknown[], mayWrite?: boolean, obstacle?: string}} how
 *   `obstacle`: why nobody can edit it here.
 * @returns {View}
 */
export const editor = (kind, page, now, { fields, mayWrite, obstacle }) => {
  const back = kind.address(idIn(page.rest ?? ''));
  /** @type {(...content: unknown[]) => View} */
  const view = (...content) => {
    const record = page.edit?.base ?? now;
    const title = `Edit the ${kind.name} ${record ? kind.nameOf(record) : ''}`.trim();
    return [title, [link(back, 'Back', { class: 'back', 'data-key': 'back' }), heading(title),
      result(page), content]];
  };
  if (!page.isDirty) {
    if (page.data === undefined) return view(loading(page));
    if (!now) return view(h('p', { class: 'quiet' }, `This ${kind.name} does not exist.`));
    if (obstacle) return view(h('p', {}, obstacle));
    if (!mayWrite) return view(readOnly(`this ${kind.name}`, mayWrite));
    // Until the reader types, the form follows what others change.
    if (page.edit?.base.Hash !== now.Hash) {
      page.edit = { base: now, values: kind.values(h('form', {}, fields(now)), now) };
    }
  }
  if (!page.edit) return view();
  const { base } = page.edit;
  const isChanged = now?.Hash !== base.Hash && !page.isSaving;
  return view(h('form', { class: 'card', 'data-do': 'update', 'data-key': `edit ${base.Hash}`,
    'data-seen': now?.Hash, autocomplete: 'off' },
  fields(base),
  isChanged && conflict(kind, base, now),
  h('div', { class: 'buttons', 'data-key': 'buttons' },
    now && h('button', { class: 'main' },
      page.isSaving ? 'Saving …' : isChanged ? 'Save anyway' : 'Save'),
    link(back, 'Cancel', { class: 'button' }))));
};

/** @type {Get} */
const get = path => send(path, { limit: CHANGE_MS });

/**
 * The action of an editor's form.
 * @template {{Hash: string}} T
 * @param {Kind<T>} kind
 * @returns {(form: HTMLFormElement, page: EditPage<T>) => Promise<Outcome>}
 */
export const saving = kind => async (form, { rest = '', edit }) => {
  if (!edit) return {};
  const [id, { seen }, { base, values }] = [idIn(rest), form.dataset, edit];
  const changes = Object.entries(kind.values(form, base)).filter(([name, value]) =>
    JSON.stringify(value) !== JSON.stringify(values[/** @type {keyof typeof base} */ (name)]));
  if (changes.length === 0) return { go: kind.address(id), say: 'Nothing was changed.' };
  // The conflict may have appeared only just before the click.
  const question = `Somebody else has changed this ${kind.name}. Save your changes anyway?`;
  if (seen && seen !== base.Hash && !confirm(question)) return {};
  if (await kind.approves?.(form, base) === false) return {};
  const planned = { ...base, ...Object.fromEntries(changes) };
  const change = kind.change?.(base, planned) ?? aclChange(kind.name, id, planned);
  if (!await acceptsImpact(change)) return {};
  const now = await kind.read(get, id);
  if (!now || now.Hash !== seen) {
    throw new Error(`somebody else has just ${now ? 'changed' : 'deleted'} this ${kind.name}.`);
  }
  const record = { ...now, ...Object.fromEntries(changes) };
  await write('PUT', `${kind.path}/${encodeURIComponent(id)}`, record);
  return { go: kind.address(id), say: `Saved the ${kind.name} ${kind.nameOf(record)}.` };
};
