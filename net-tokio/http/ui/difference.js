// @ts-check
// Shows the lines in which two texts differ.

import { h } from './dom.js';
import { diffArrays } from './vendor.js';
import { count } from './words.js';

/** @typedef {{tag: 'del' | 'ins' | 'span', text: string, old?: number, now?: number}} Line */
/** @typedef {{value: string[], added?: boolean, removed?: boolean}} Part */

const CONTEXT_LINES = 3;
const MAX_SHOWN_LINES = 1000;
// Finding the shortest difference can take very long. After that time, all lines count as changed.
const SEARCH_MS = 500;
const SIGNS = { del: '−', ins: '+', span: '' };

/** Names the characters that are invisible, or reorder others. @param {string} text */
export const visibly = text => text.replace(/(?!\t)[\p{Cc}\p{Cf}\u2028\u2029]/gu,
  c => `⟨U+${c.codePointAt(0)?.toString(16).toUpperCase().padStart(4, '0')}⟩`);

/** @type {(before: string, after: string) => Line[]} */
const compare = (before, after) => {
  const [from, to] = [before, after].map(text => text ? text.split('\n') : []);
  // A final line break gets a line of its own only if just one of the texts has it.
  if (!from.at(-1) && !to.at(-1)) {
    from.pop();
    to.pop();
  }
  /** @type {Part[]} */
  const parts = diffArrays(from, to, { timeout: SEARCH_MS }) ??
    [{ value: from, removed: true }, { value: to, added: true }];
  let old = 0;
  let now = 0;
  return parts.flatMap(({ value, added, removed }) => value.map(/** @returns {Line} */ text => {
    if (added) return { tag: 'ins', text, now: ++now };
    if (removed) return { tag: 'del', text, old: ++old };
    return { tag: 'span', text, old: ++old, now: ++now };
  }));
};

/** @param {Line} line */
const isChanged = line => line.tag !== 'span';

/** @param {Line} line */
const row = ({ tag, text, old, now }) => h('div', { class: tag },
  h('i', {}, old), h('i', {}, now), h('i', {}, SIGNS[tag]), h(tag, {}, visibly(text)));

/** @param {string} text */
const gap = text => h('p', { class: 'quiet' }, text);

/** @type {(before: string, after: string) => Element} */
export const difference = (before, after) => {
  if (before === after) return gap(before ? 'The text is the same.' : 'The text is empty.');
  const lines = compare(before, after);
  const rows = [];
  let next = 0;
  for (let i = 0; i < lines.length && rows.length < MAX_SHOWN_LINES; i++) {
    const near = lines.slice(Math.max(i - CONTEXT_LINES, 0), i + CONTEXT_LINES + 1);
    if (!near.some(isChanged)) continue;
    if (i > next) rows.push(gap(count(i - next, 'unchanged line')));
    rows.push(row(lines[i]));
    next = i + 1;
  }
  const unseen = lines.slice(next).filter(isChanged).length;
  return h('div', {},
    h('div', { class: 'difference', role: 'group', 'aria-label': 'Differences' }, rows),
    unseen > 0 && h('p', { class: 'warning' }, `Not shown: ${count(unseen, 'changed line')}.`));
};

/**
 * What saving a form would do to a text. A text area changes line ends, so they do not count.
 * @type {(saved: string, typed: string) => Element}
 */
export const unsavedChanges = (saved, typed) => h('section', { 'data-key': 'unsaved' },
  h('h2', {}, 'Your changes'), difference(saved.replace(/\r\n?/g, '\n'), typed));
