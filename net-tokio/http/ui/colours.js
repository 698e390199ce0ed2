// @ts-check
// A web worker that splits a text into coloured runs. Grammars are regular expressions, which can
// take very long for a text that somebody else has stored. Here, that does not freeze the page.

import { languages, tokenizeText } from './vendor.js';

/** @typedef {[text: string, kind: string]} Run */
/** @typedef {string | {type: string, content: string | Token[]}} Token */

/** @type {(tokens: Token[], kind: string, lines: Run[][]) => void} */
const collect = (tokens, kind, lines) => {
  for (const token of tokens) {
    if (typeof token !== 'string') {
      collect([token.content].flat(), token.type, lines);
      continue;
    }
    token.split('\n').forEach((text, i) => {
      if (i > 0) lines.push([]);
      if (text) lines[lines.length - 1].push([text, kind]);
    });
  }
};

addEventListener('message', ({ data: { text, language } }) => {
  /** @type {Run[][]} */
  const lines = [[]];
  collect(tokenizeText(text, Reflect.get(languages, language)), '', lines);
  postMessage(lines);
});
