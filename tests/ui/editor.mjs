// The editor has line numbers and colours that follow the text, and shows what saving would change.

import assert from 'node:assert/strict';

import { ACLS, MARKUP, ROOT, scenario, server, until } from './support.mjs';

const COPY = 'document.querySelector("code-text").shadowRoot.querySelector("[part=copy]")';
const AREA = 'document.querySelector("textarea")';
const CONFIG = JSON.stringify({ name: MARKUP, hosts: ['a', 'b', 'c'], tls: true, port: 80,
  motto: 'a long line '.repeat(20) }, null, 2);

const parts = (tab, part, wanted) => until(async () => assert.deepEqual(await tab.value(
  `[...${COPY}.querySelectorAll('[part=${part}]')].map(e => e.textContent)`), wanted));
const openKey = async (tab, one, key, text) => {
  await one.api('PUT', `kv/${key}`, Buffer.from(text));
  await tab.open(one, `keys/${key}`);
  await until(async () => assert.equal(await tab.value(`${AREA}.value`), text));
};
const replace = async (tab, old, text) => {
  await tab.value(`{
    const start = ${AREA}.value.indexOf(${JSON.stringify(old)});
    ${AREA}.focus();
    ${AREA}.setSelectionRange(start, start + ${old.length});
  }`);
  await tab.type(text);
};

await scenario(() => server(10, ACLS), {
  async 'colours and differences follow typing, discarding and other writers'(tab, one) {
    await tab.open(one, 'keys/');
    await tab.logIn(ROOT);
    await openKey(tab, one, 'shop', CONFIG);
    await parts(tab, 'line', CONFIG.split('\n'));
    await parts(tab, 'number', ['80']);
    await replace(tab, '80', '443,\n  "workers": 4');
    await parts(tab, 'number', ['443', '4']);
    await tab.differs(['  "port": 80,'], ['  "port": 443,', '  "workers": 4,']);
    await tab.inspect('editor');
    await tab.click('Discard my text');
    await parts(tab, 'line', CONFIG.split('\n'));
    await tab.differs([], []);
    await one.api('PUT', 'kv/shop', Buffer.from('port: 81\n# why\n'));
    await parts(tab, 'key', ['port']);
    await parts(tab, 'comment', ['# why']);
  },

  async 'the colours wrap and scroll with the text'(tab, one) {
    const line = n => `\tk${n} = "${'x'.repeat(n * 3)} ${'wörd 語 '.repeat(n % 23)}"  \n\n`;
    await openKey(tab, one, 'long.hcl', Array.from({ length: 60 }, (_, n) => line(n)).join(''));
    await parts(tab, 'property', Array.from({ length: 60 }, (_, n) => `k${n}`));
    for (const size of ['phone', 'desktop']) {
      await tab.resize(size);
      await tab.value(`${AREA}.scrollTop = 1e6`);
      await until(async () => assert.deepEqual(...await tab.value(
        `[${AREA}, ${COPY}].map(e => [e.clientWidth, e.scrollHeight, e.scrollTop])`)));
    }
  },

  async 'a large or hostile value stays editable'(tab, one) {
    await openKey(tab, one, 'large', `${'a = 1\n'.repeat(6000)}end`);
    await parts(tab, 'line', []);
    assert.match(await tab.value(`getComputedStyle(${AREA}).color`), /^rgb\(/);
    // The grammar backtracks at each of these hyphens.
    await openKey(tab, one, 'slow.yaml', `end\n${'a-'.repeat(90_000)}`);
    await replace(tab, 'end', 'a\u202eb');
    await tab.differs(['end'], ['a⟨U+202E⟩b']);
    await tab.click('Discard my text');
  },

  async 'rules have colours and differences'(tab, one) {
    const Rules = '/* acl = "write"\n*/\nkey_prefix "shop/" {\n  policy = "read"\n}\n';
    const { ID } = await one.api('PUT', 'acl/policy', { Name: 'shop', Rules });
    await tab.open(one, `policies/${ID}`);
    await parts(tab, 'comment', ['/* acl = "write"', '*/']);
    await tab.inspect('rules');
    await tab.click('Edit shop');
    await until(() => replace(tab, 'read', 'list'));
    await tab.differs(['  policy = "read"'], ['  policy = "list"']);
    await tab.click('Save');
    await tab.shows('Saved the policy shop.');
    assert.equal((await one.api('GET', `acl/policy/${ID}`)).Rules, Rules.replace('read', 'list'));
  },
});
