// Editing tokens, policies, roles and intentions loses no field, and nobody's newer change.

import assert from 'node:assert/strict';

import { ACLS, MARKUP, ROOT, scenario, server, until } from './support.mjs';

const HIDDEN = {
  ServiceIdentities: [{ ServiceName: 'db', Datacenters: ['dc1', 'dc2'] }],
  NodeIdentities: [{ NodeName: 'n', Datacenter: 'dc1' }],
  TemplatedPolicies: [{ TemplateName: 'builtin/service', TemplateVariables: { name: 'api' } }],
};
const RULES = '# from Windows\r\nacl = "read"\r\n';

// Without what each write changes.
const content = record => ({ ...record, Hash: '', ModifyIndex: 0, UpdatedAt: '' });
const names = links => links.map(l => l.Name).sort();
const typed = (tab, name) => tab.value(`document.getElementById('field-${name}').value`);

const setup = async () => {
  const one = await server(10, ACLS);
  const policy = await one.api('PUT', 'acl/policy', { Name: 'audit', Rules: RULES });
  return { ...one, policy, path: `acl/policy/${policy.ID}` };
};

await scenario(setup, {
  async 'a role is created, edited and deleted'(tab, one) {
    await tab.open(one, 'roles');
    await tab.logIn(ROOT);
    await tab.click('Create a role');
    await tab.fill({ Name: 'ops', Description: MARKUP });
    await tab.click('audit');
    await tab.click('Create');
    await tab.shows('Created the role ops.', MARKUP);
    const made = await one.api('GET', 'acl/role/name/ops');
    const before = await one.api('PUT', `acl/role/${made.ID}`, { ...made, ...HIDDEN });
    await tab.click('Edit ops');
    await tab.shows('service db in dc1, dc2', 'builtin/service api');
    await tab.fill({ Name: 'operators', 'Service identities': 'db, web' });
    await tab.inspect('role-form');
    await tab.click('Save');
    await tab.shows('Saved the role operators.', 'service web', 'Used by');
    await tab.inspect('role');
    assert.deepEqual(content(await one.api('GET', `acl/role/${made.ID}`)), content({ ...before,
      Name: 'operators',
      ServiceIdentities: [...HIDDEN.ServiceIdentities, { ServiceName: 'web' }] }));
    await one.api('PUT', 'acl/role', { Name: 'old' });
    await tab.click('Roles');
    await tab.click('Delete old');
    await tab.shows('Deleted the role old.');
    assert.deepEqual(names(await one.api('GET', 'acl/roles')), ['operators']);
    await tab.inspect('roles');
  },

  async 'a token keeps its secret, its expiry and what the form lacks'(tab, one) {
    const before = await one.api('PUT', 'acl/token', { ...HIDDEN, Description: 'ci',
      ExpirationTTL: '1h', Policies: [{ Name: 'builtin/global-read-only' }] });
    const { AccessorID: id } = before;
    await tab.click('Tokens');
    await tab.click(`Edit “ci” (${id.slice(0, 8)})`);
    await tab.shows('Edit the token');
    for (const name of ['audit', 'operators']) await tab.click(name);
    await tab.inspect('token-edit');
    await tab.click('Save');
    await tab.shows('Saved the token', 'role operators');
    await tab.lacks(before.SecretID);
    const { Policies, Roles, ...rest } = await one.api('GET', `acl/token/${id}`);
    assert.deepEqual([names(Policies), names(Roles)],
      [['audit', 'builtin/global-read-only'], ['operators']]);
    assert.deepEqual(content({ ...rest, Policies: before.Policies }), content(before));
  },

  async 'a token for metrics gets a policy only after a warning'(tab, one) {
    const { AccessorID: id } = await one.api('PUT', 'acl/token',
      { TemplatedPolicies: [{ TemplateName: 'builtin/metrics' }] });
    await tab.open(one, `tokens/${id}/edit`);
    await tab.shows('works only if it has nothing else');
    await tab.click('audit');
    await tab.click('Save');
    await tab.shows('Saved the token');
    assert.match(tab.question, /Prometheus gets no metrics/);
  },

  async 'a legacy token, whose rules an update deletes, has no form'(tab, one) {
    await one.api('PUT', 'acl/create', { Name: 'old', Rules: 'key "" { policy = "read" }' });
    const { AccessorID: id } = (await one.api('GET', 'acl/tokens')).find(t => t.Legacy);
    await tab.open(one, `tokens/${id}/edit`);
    await tab.shows('-upgrade-legacy');
    await tab.offers();
  },

  async 'rules are checked, and untouched ones keep their line ends'(tab, one) {
    await tab.open(one, 'policies');
    await tab.click('Edit audit');
    await tab.shows('Edit the policy audit');
    await tab.fill({ Description: 'For auditors' });
    await tab.click('Save');
    await tab.shows('Saved the policy audit.', 'For auditors', 'operators');
    await tab.inspect('policy');
    assert.equal((await one.api('GET', one.path)).Rules, RULES);
    await tab.click('Edit audit');
    await tab.fill({ Rules: 'acl = "read"\nservices "web" { policy = "read" }' });
    await tab.shows('The rules are not valid: line 2: \'services\' is no rule');
    await tab.click('Save');
    await tab.shows('That did not work');
    assert.equal(await tab.value('String(getSelection())'), 'services "web" { policy = "read" }');
    await tab.inspect('policy-syntax');
    tab.agrees = false;
    await tab.click('Cancel');
    await until(() => assert.match(tab.question, /Discard/));
    tab.agrees = true;
  },

  async 'a newer change is shown before it is overwritten'(tab, one) {
    await tab.fill({ Rules: 'acl = "write"' });
    const theirs = { ...one.policy, Description: 'theirs', Rules: 'operator = "read"' };
    await one.api('PUT', one.path, theirs);
    // The page has most likely not loaded that yet. If it has, it asks.
    tab.agrees = false;
    await tab.value('document.querySelector("main form").requestSubmit()');
    await tab.shows('Somebody else has changed this policy.', 'Rules, now: operator = "read"');
    assert.equal((await one.api('GET', one.path)).Rules, theirs.Rules);
    assert.equal(await typed(tab, 'rules'), 'acl = "write"');
    await tab.inspect('policy-conflict');
    tab.agrees = true;
    await tab.click('Save anyway');
    await tab.shows('Saved the policy audit.');
    const { Description, Rules } = await one.api('GET', one.path);
    assert.deepEqual([Description, Rules], ['theirs', 'acl = "write"']);
  },

  async 'an intention keeps its ID, its metadata and its port'(tab, one) {
    const { ID } = await one.api('POST', 'connect/intentions', { SourceName: 'web',
      DestinationName: 'db', Action: 'deny', Meta: { team: 'shop' }, DefaultPort: 5432 });
    const path = `connect/intentions/${ID}`;
    const before = await one.api('GET', path);
    await tab.click('Intentions');
    await tab.click('Edit web → db (deny)');
    await tab.click('Allow');
    await tab.fill({ Source: 'shop' });
    await tab.inspect('intention-form');
    await tab.click('Save');
    await tab.shows('Saved the intention shop → db (allow).');
    assert.deepEqual(content(await one.api('GET', path)),
      content({ ...before, SourceName: 'shop', Action: 'allow' }));

    await tab.click('Edit shop → db (allow)');
    await tab.fill({ Description: 'mine' });
    await one.api('DELETE', path);
    await tab.shows('Somebody else has deleted this intention.');
    await tab.offers('Cancel');
    assert.equal(await typed(tab, 'description'), 'mine');
  },
});
