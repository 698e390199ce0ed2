// Logging in and out, tokens and policies.

import assert from 'node:assert/strict';

import { ACLS, agent, MARKUP, ROOT, scenario, server } from './support.mjs';

const setup = async () => {
  const leader = await server(10, ACLS);
  return { ...await agent(11, '-retry-join=127.0.0.10'), leader };
};

const administer = size => async (tab, one) => {
  await tab.resize(size);
  await tab.open(one, 'policies');
  await tab.click('Create a policy');
  await tab.fill({ Name: size, Description: MARKUP, Rules: 'acl = "maybe"' });
  await tab.click('Create');
  await tab.shows('That did not work: The rules are not valid: line 1');
  await tab.fill({ Rules: 'acl = "read"' });
  await tab.click('Create');
  await tab.shows(`Created the policy ${size}.`, MARKUP);
  await tab.inspect('policies');

  await tab.click('Tokens');
  await tab.click('Create a token');
  await tab.click(size);
  await tab.fill({ 'Service identities': 'web, db', 'Node identities': 'n:dc1', TTL: '90m',
    Description: 'my ' });
  // A live update keeps the fields, the choices and the cursor.
  await one.token(`a-${size}`, '');
  await tab.shows(`a-${size}`);
  await tab.inspect('token-form');
  await tab.type(MARKUP, 'Enter');
  await tab.shows('Copy it now.', 'service db', 'node n', 'Expires in 1 h');
  await tab.inspect('tokens');
  const { AccessorID: id } =
    (await one.api('GET', 'acl/tokens')).find(t => t.Description === `my ${MARKUP}`);
  const { SecretID: secret, Policies: policies } = await one.api('GET', `acl/token/${id}`);
  assert.deepEqual(policies.map(p => p.Name), [size]);
  await tab.shows(secret);
  if (size === 'desktop') {
    await tab.type('Tab', 'Tab', 'Enter');
    await tab.lacks(secret);
  } else {
    tab.agrees = false;
    await tab.value(`new Promise(done => {
      addEventListener('hashchange', () => done());
      location.hash = '#/policies';
    })`);
    assert.match(tab.question, /not shown again/);
    await tab.shows(secret);
    tab.agrees = true;
  }
  await tab.click(size);
  await tab.shows('acl = "read"', 'Used by', id);
  await tab.click(`Delete ${size}`);
  await tab.shows('Deleted the policy', 'This policy does not exist.');
  await tab.value('history.back()');
  await tab.shows('Create a token', id);
  await tab.lacks(secret);
  await tab.click(`Delete “my ${MARKUP}” (${id.slice(0, 8)})`);
  await tab.shows('Deleted the token');
  await tab.lacks(id);
  assert.match(tab.question, /loses access/);
  assert(!tab.requests.some(url => url.includes(secret)));
};

await scenario(setup, {
  async 'a wrong secret is refused'(tab, one) {
    await tab.open(one, 'tokens');
    await tab.shows('Log in to quorate', 'This cluster is protected by ACLs.');
    await tab.has('document.activeElement.id', 'token');
    await tab.has('document.getElementById("menu").checkVisibility()', false);
    for (const wrong of ['wrong', '“quoted”']) {
      // The refused secret is selected, so the next one replaces it.
      await tab.type(wrong, 'Enter');
      await tab.shows('does not know this ACL token');
      await tab.has('document.activeElement.value', wrong);
    }
    assert.equal(await tab.value('localStorage.length'), 0);
    await tab.inspect('login');
    await tab.type(ROOT, 'Enter');
    await tab.shows('your token');
  },

  async 'a reader without a token logs in from the header, and returns to the view'(tab) {
    const open = await server(12, ACLS.replace('deny', 'allow'));
    await tab.open(open, 'services/consul');
    await tab.shows('1 instance', 'You are not logged in.');
    await tab.click('Log in');
    await tab.shows('only the permissions of the anonymous token');
    await tab.type(ROOT, 'Enter');
    await tab.shows('Log out', '1 instance');
    assert.equal(await tab.value('location.hash'), '#/services/consul');
    await open.kill();
  },
  'policies and tokens on a desktop': administer('desktop'),
  'policies and tokens on a phone': administer('phone'),

  async 'a draft outlives its token, and a login in another tab'(tab, one) {
    const first = await one.token('first', 'acl = "write"');
    await tab.open(one, 'policies');
    await tab.logIn(first.SecretID);
    await tab.click('Create a policy');
    await tab.fill({ Rules: '# draft' });
    await one.api('DELETE', `acl/token/${first.AccessorID}`);
    await tab.shows('expired or been deleted');
    await tab.inspect('token-gone');
    const other = await tab.another();
    await other.open(one, 'tokens');
    await other.shows('Log in to quorate', 'expired or been deleted');
    await other.logIn((await one.token('second', 'acl = "write"')).SecretID);
    await other.call('Page.navigate', { url: 'about:blank' });
    await tab.call('Page.bringToFront');
    await tab.shows('Another tab has logged in.');
    assert.equal(await tab.value('document.getElementById("field-rules").value'), '# draft');
  },

  async 'logging out clears all tabs'(tab, one) {
    const other = await tab.another();
    await other.open(one, 'tokens');
    await other.shows('a-phone');
    await other.click('Log out');
    for (const each of [other, tab]) {
      await each.call('Page.bringToFront');
      await each.shows('Log in to quorate');
      for (const text of [ROOT, 'a-phone']) await each.lacks(text);
    }
  },

  async 'a token lacks a permission, and is deleted'(tab, one) {
    const auditor = await one.token('auditor', 'acl = "read"');
    await tab.open(one, 'policies');
    await tab.logIn(auditor.SecretID);
    await tab.shows('a-phone', 'Your ACL token may not change policies.');
    await tab.resize('desktop');
    await one.api('DELETE', `acl/token/${auditor.AccessorID}`);
    await tab.shows('expired or been deleted', 'Invalid token');
    await tab.lacks('a-phone');
  },

  async 'without a leader, a form keeps its text, and a login works'(tab, one) {
    const rules = 'acl = "write" service_prefix "" { policy = "read" }';
    const { SecretID: secret } = await one.token('admin', rules);
    await one.api('PUT', 'connect/intentions/exact?source=web&destination=db', { Action: 'deny' });
    await tab.logIn(secret);
    await tab.click('Create a policy');
    await tab.fill({ Name: 'later' });
    await one.leader.kill();
    await tab.shows('No cluster leader');
    await tab.type('Enter');
    await tab.shows('That did not work: No cluster leader');
    assert.equal(await tab.value('document.activeElement.value'), 'later');
    await tab.open(one, 'intentions');
    await tab.logIn(secret);
    await tab.shows('web → db');
  },
});
