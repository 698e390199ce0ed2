// @ts-check
// Checks JSON, HCL and the rules of policies with the agent's own parsers.

import { send } from './api.js';
import { h } from './dom.js';

/** @import { Page } from './forms.js' */
/** @typedef {'json' | 'hcl' | 'rules' | undefined} Format Undefined: any text is right. */
/** @typedef {{text: string, isBad: boolean, line?: number}} Verdict */

const TYPING_PAUSE_MS = 400;
const VALID = { json: 'Valid JSON.', hcl: 'Valid HCL.', rules: 'The rules are valid.' };
const INVALID = { json: 'Not valid JSON', hcl: 'Not valid HCL', rules: 'The rules are not valid' };

// Not `{{`, which begins a template, and not the `[section]` of an INI file.
const JSON_START = /^\s*(\{\s*["}]|\[\s*[[{"])/;
const HCL_SETTING = /^[ \t]*[\w-]+ += /m;
const HCL_BLOCK = /^[\w-]+( "[^"\n]*")* \{/m;
const YAML_START = /^(---|[\w.-]+:)(\s|$)/m;
const GUESSED_CHARS = 2000;

/**
 * The language for colouring a text. Unlike a format, a wrong guess causes no warning.
 * @type {(name: string, text: string) => string}
 */
export const languageOf = (name, text) => {
  const ending = /\.(json|hcl|ya?ml)$/i.exec(name);
  if (ending) return ending[1].toLowerCase();
  const start = text.slice(0, GUESSED_CHARS);
  if (JSON_START.test(start)) return 'json';
  if (YAML_START.test(start)) return 'yaml';
  return HCL_SETTING.test(start) || HCL_BLOCK.test(start) ? 'hcl' : 'plain';
};

/** @param {string} text */
const isJson = text => {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
};

/**
 * Undefined: there is nothing to check, or the agent cannot do it.
 * @type {(format: Format, text: string) => Promise<Verdict | undefined>}
 */
export const check = async (format, text) => {
  if (!format) return undefined;
  const valid = { text: VALID[format], isBad: false };
  if (format === 'json' && isJson(text)) return valid;
  try {
    const { data } = await send(`/v1/quorate/syntax/${format}`, { method: 'POST', body: text });
    return data.Valid ? valid : { isBad: true, line: data.Line,
      text: `${INVALID[format]}: line ${data.Line}: ${data.Error}` };
  } catch {
    return format === 'json' ? { text: `${INVALID.json}.`, isBad: true } : undefined;
  }
};

/**
 * The format of a KV value. The name of its key decides, then its saved value, and without one the
 * new text.
 * @type {(key: string, saved: string, text: string) => Promise<Format>}
 */
export const formatOfValue = async (key, saved, text) => {
  if (/\.json$/i.test(key)) return 'json';
  if (/\.hcl$/i.test(key)) return 'hcl';
  if (!saved) {
    if (JSON_START.test(text)) return 'json';
    return HCL_BLOCK.test(text) && text.includes(' = ') ? 'hcl' : undefined;
  }
  // A number or a word in quotes is JSON by chance.
  if (/^\s*[[{]/.test(saved)) return isJson(saved) ? 'json' : undefined;
  const isHcl = HCL_SETTING.test(saved) || HCL_BLOCK.test(saved);
  return isHcl && (await check('hcl', saved))?.isBad === false ? 'hcl' : undefined;
};

let timer = 0;

/**
 * Checks the text area of a form when the reader pauses.
 * @param {Page<unknown>} page
 * @param {HTMLFormElement} form
 * @param {((form: HTMLFormElement) => Format | Promise<Format>) | undefined} formatOf
 * @param {() => void} onChange
 */
export const checkSoon = (page, form, formatOf, onChange) => {
  clearTimeout(timer);
  const area = form.querySelector('textarea');
  if (!area || !formatOf) return;
  timer = setTimeout(async () => {
    const text = area.value;
    const verdict = text ? await check(await formatOf(form), text) : undefined;
    if (area.value !== text) return;
    page.syntax = verdict;
    onChange();
  }, TYPING_PAUSE_MS);
};

/**
 * The line below a text area.
 * @param {Page<unknown>} page
 * @param {boolean} isTyped Whether the verdict is about the text that is there now.
 */
export const syntaxNote = ({ syntax }, isTyped = true) => h('p',
  { role: 'status', 'data-key': 'syntax',
    class: `syntax ${syntax?.isBad ? 'critical' : 'passing'}` },
  isTyped && syntax?.text);

/** @type {(area: HTMLTextAreaElement, line: number) => void} */
export const selectLine = (area, line) => {
  const lines = area.value.split('\n');
  const start = lines.slice(0, line - 1).reduce((sum, text) => sum + text.length + 1, 0);
  area.setSelectionRange(start, start + (lines[line - 1]?.length ?? 0));
  area.focus();
};
