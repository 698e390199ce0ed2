// Saving a key loses nothing, and no view claims that what ACLs hide does not exist.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { ACLS, directory, ROOT, scenario, server, until } from './support.mjs';

const FLAGS = '18446744073709551615';
const read = async (one, key) => (await one.api('GET', `kv/${key}?ttl`))[0];
const save = async (tab, fields) => {
  await tab.fill(fields);
  await tab.click('Save');
  await tab.shows('Saved.');
};

await scenario(() => server(10, ACLS), {
  async 'hidden entries are not called missing'(tab, one) {
    await one.api('PUT', 'kv/config/a', 1);
    await one.api('PUT', 'kv/open/a', 1);
    await tab.open(one, 'keys/config/');
    await tab.shows('Log in to quorate');
    // If the anonymous token may read some keys, their view needs no login.
    const { Policies } = await one.token('public', 'key_prefix "open/" { policy = "read" }');
    await one.api('PUT', 'acl/token/00000000-0000-0000-0000-000000000002', { Policies });
    await tab.shows('No keys are visible here without an ACL token.');
    await tab.open(one, 'keys/');
    const rules = 'key_prefix "open/" { policy = "read" } node_prefix "" { policy = "read" }';
    await tab.logIn((await one.token('reader', rules)).SecretID);
    await tab.shows('open/', 'entries may be missing');
    for (const view of ['keys/config/', 'services', 'services/consul', 'search/config',
      'intentions', 'topology']) {
      await tab.open(one, view);
      await tab.shows('here that your ACL token may read.');
    }
    await tab.open(one, 'keys/config/a');
    await tab.shows('key:read', 'Log in with an ACL token that has this permission.');
  },

  async 'saving keeps the flags and a refreshed expiry, also with a wrong clock'(tab, one) {
    await tab.call('Page.addScriptToEvaluateOnNewDocument',
      { source: '{ const now = Date.now; Date.now = () => now() + 86_400_000; }' });
    await tab.logIn(ROOT);
    const put = ttl => one.api('PUT', `kv/freeze?ttl=${ttl}&flags=${FLAGS}`, 1);
    await put('90m');
    await tab.open(one, 'keys/freeze');
    await tab.shows('Expires in 1 h');
    await put('150m');
    await tab.shows('Expires in 2 h');
    await put('210m');
    const before = await read(one, 'freeze');
    await save(tab, { 'Value (1 byte)': '2' });
    const after = await read(one, 'freeze');
    assert.deepEqual([atob(after.Value), after.Flags], ['2', FLAGS]);
    assert(Math.abs(Date.parse(after.ExpirationTime) - Date.parse(before.ExpirationTime)) < 30_000);
    await tab.inspect('key');
  },

  async 'a TTL is set, refused and removed'(tab, one) {
    await tab.resize('phone');
    await tab.open(one, 'keys/');
    await tab.click('Create a key');
    await tab.fill({ Key: 'result', Value: 'x', TTL: 'soon' });
    await tab.click('Create');
    await tab.shows('That did not work', 'soon');
    await tab.fill({ TTL: '90m' });
    await tab.click('Create');
    await tab.shows('Expires in 1 h');
    await save(tab, { 'New TTL': '0' });
    assert.equal((await read(one, 'result')).ExpirationTime, undefined);
  },

  async 'a binary value gets a TTL, and is downloaded with the token'(tab, one) {
    const bytes = Buffer.from([255, 0, 10]);
    await one.api('PUT', 'kv/logo', bytes);
    await tab.open(one, 'keys/logo');
    await save(tab, { 'New TTL': '90m' });
    await tab.shows('Expires in 1 h');
    await tab.call('Page.setDownloadBehavior', { behavior: 'allow', downloadPath: directory });
    await tab.click('Download');
    await until(() => assert.deepEqual(readFileSync(join(directory, 'logo')), bytes));
  },

  async 'a new TTL leaves mixed line ends alone'(tab, one) {
    await one.api('PUT', 'kv/mixed', Buffer.from('a\r\nb\nc\r'));
    await tab.open(one, 'keys/mixed');
    await save(tab, { 'New TTL': '90m' });
    assert.equal(atob((await read(one, 'mixed')).Value), 'a\r\nb\nc\r');
  },

  async 'the form of a missing key keeps a corrected name'(tab, one) {
    await tab.open(one, 'keys/typo');
    await tab.fill({ Key: 'corrected', Value: 'x', TTL: '90m' });
    await tab.resize('desktop');
    await tab.click('Create');
    await tab.shows('corrected', 'Expires in 1 h');
  },

  async 'JSON and HCL are checked, and saved only after a confirmation'(tab, one) {
    for (const [key, saved, broken, format] of [
      ['by-name.json', 'x', '{\n"a": 1,\n}', 'JSON: line 3'],
      ['by-value', '{"a": 1}', '{"a": 1', 'JSON: line 1'],
      ['by-name.hcl', 'x', 'a = 1\nb = two', 'HCL: line 2'],
      ['job', 'job "a" {\n  count = 1\n}', 'job "a" {\n  count = 2\n', 'HCL: line 1'],
    ]) {
      await one.api('PUT', `kv/${key}`, Buffer.from(saved));
      await tab.open(one, `keys/${key}`);
      await tab.shows(key);
      await tab.fill({ [`Value (${saved.length} byte${saved.length > 1 ? 's' : ''})`]: broken });
      tab.agrees = false;
      await tab.click('Save');
      await until(() => assert(tab.question.startsWith(`Not valid ${format}`), tab.question));
      await tab.offers('Save', 'Discard my text', 'Download', 'Delete');
      assert.equal(atob((await read(one, key)).Value), saved);
      tab.agrees = true;
    }
    await tab.shows('Not valid HCL: line 1');
    await tab.inspect('key-syntax');
    await save(tab, {});
    await tab.open(one, 'keys/');
    await tab.click('Create a key');
    await tab.fill({ Key: 'new', Value: '{"a": }' });
    await tab.shows('Not valid JSON: line 1');
    await tab.fill({ Value: '{"a": 1}' });
    await tab.shows('Valid JSON.');
    await tab.click('Create');
    await tab.shows('Value (8 bytes)');
  },

  async 'other formats are saved without a question'(tab, one) {
    tab.question = '';
    for (const [key, text] of Object.entries({
      nginx: 'server {\n  listen 80;\n}', ini: '[a]\nb = c', template: '{{ key "a" }}',
    })) {
      await one.api('PUT', `kv/${key}`, Buffer.from(text));
      await tab.open(one, `keys/${key}`);
      await save(tab, { [`Value (${text.length} bytes)`]: `${text}\n}` });
    }
    assert.equal(tab.question, '');
  },

  async 'logging out asks before it discards text'(tab, one) {
    await tab.open(one, 'keys/freeze');
    await tab.fill({ 'Value (1 byte)': 'my draft' });
    await tab.click('Log out');
    await tab.shows('Log in to quorate');
    assert.match(tab.question, /Discard/);
    for (const text of ['my draft', 'freeze', ROOT]) await tab.lacks(text);
  },
});
