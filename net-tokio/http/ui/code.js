// @ts-check
// Line numbers and colours for a <textarea> or <pre>. That element keeps the text, so forms, undo
// and screen readers work as usual. Its letters are transparent, and a coloured copy lies behind
// it. The copy is in a shadow tree, which `update` in dom.js does not touch.

import { h } from './dom.js';
import { languageOf } from './syntax.js';

/** @import { Run } from './colours.js' */

// Typing in a larger text would be slow, so it stays plain.
const MAX_LINES = 5000;
const MAX_CHARS = 200_000;

class CodeText extends HTMLElement {
  #copy = h('div', { part: 'copy', inert: true });
  #frame = h('div', {}, this.#copy, h('slot'));
  /** What the copy shows. */
  #shown = { text: '', language: '' };
  /** The runs of each line of the copy, in JSON. @type {WeakMap<Element, string>} */
  #runs = new WeakMap();
  /** @type {Worker | undefined} */
  #worker;
  #isWorking = false;

  constructor() {
    super();
    this.attachShadow({ mode: 'open' }).append(this.#frame);
    this.addEventListener('input', () => this.paint());
    this.addEventListener('scroll', () => this.#align(), { capture: true });
  }

  get #source() { return /** @type {HTMLElement} */ (this.firstElementChild); }

  disconnectedCallback() {
    this.#worker?.terminate();
    this.#worker = undefined;
    this.#isWorking = false;
    this.#shown = { text: '', language: '' };
  }

  /** Brings the copy up to date. New lines get their colours a moment later. */
  paint() {
    const source = this.#source;
    // A <pre> shows no empty line after its final line break.
    const text = source instanceof HTMLTextAreaElement ? source.value
      : source.textContent.replace(/\n$/, '');
    const language = languageOf(this.dataset.name ?? '', text);
    if (text === this.#shown.text && language === this.#shown.language) return;
    this.#shown = { text, language };
    const lines = text.split('\n', MAX_LINES + 1);
    const fits = lines.length <= MAX_LINES && text.length <= MAX_CHARS;
    this.#frame.part.toggle('painted', fits);
    this.#setLines(fits ? lines : []);
    this.#align();
    this.#colour();
  }

  /** Replaces the lines between the unchanged beginning and end. @param {string[]} lines */
  #setLines(lines) {
    const old = [...this.#copy.children];
    const most = Math.min(old.length, lines.length);
    let head = 0;
    while (head < most && old[head].textContent === lines[head]) head++;
    let tail = 0;
    while (head + tail < most && old.at(-1 - tail).textContent === lines.at(-1 - tail)) tail++;
    for (const line of old.slice(head, old.length - tail)) line.remove();
    for (const text of lines.slice(head, lines.length - tail)) {
      this.#copy.insertBefore(h('div', { part: 'line' }, text), old[old.length - tail] ?? null);
    }
  }

  #align() { this.#copy.scrollTop = this.#source.scrollTop; }

  #colour() {
    const asked = this.#shown;
    const needsNone = asked.language === 'plain' && !this.#worker || !asked.text;
    if (this.#isWorking || needsNone || !this.#copy.hasChildNodes()) return;
    this.#isWorking = true;
    this.#worker ??= new Worker('colours.js', { type: 'module' });
    this.#worker.onmessage = ({ data }) => {
      this.#isWorking = false;
      if (asked === this.#shown) this.#setRuns(data);
      else this.#colour();
    };
    this.#worker.postMessage(asked);
  }

  /** @param {Run[][]} lines */
  #setRuns(lines) {
    [...this.#copy.children].forEach((line, i) => {
      const json = JSON.stringify(lines[i]);
      if (this.#runs.get(line) === json) return;
      this.#runs.set(line, json);
      line.replaceChildren();
      for (const [text, part] of lines[i]) line.append(part ? h('span', { part }, text) : text);
    });
  }
}

customElements.define('code-text', CodeText);

/**
 * @param {string} name The name of a key or file, whose ending can say what the language is.
 * @param {Element} source A <textarea> or <pre>.
 */
export const code = (name, source) => h('code-text', { 'data-name': name }, source);

/** Follows the texts that a script has changed, which causes no event. */
export const paintCode = () => {
  for (const element of document.querySelectorAll('code-text')) {
    if (element instanceof CodeText) element.paint();
  }
};
