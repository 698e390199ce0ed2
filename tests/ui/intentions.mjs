// Intentions, in two datacenters without ACLs.

import assert from 'node:assert/strict';

import { MARKUP, scenario, server, until } from './support.mjs';

const sources = async one =>
  (await one.api('GET', 'connect/intentions')).map(i => i.SourceName).sort();

const create = async (tab, Source, Destination) => {
  await tab.fill({ Source, Destination });
  await tab.click('Deny');
  await tab.click('Create');
};

await scenario(() => server(10), {
  async 'the ACL views say that ACLs are off'(tab, one) {
    for (const view of ['tokens', 'policies', 'roles', 'access']) {
      await tab.open(one, view);
      await tab.shows('ACLs are disabled');
    }
  },

  async 'the keyboard creates one while others arrive'(tab, one) {
    await tab.open(one, 'intentions');
    await tab.shows('There are no intentions yet.');
    await tab.type('Tab', 'Tab', 'Enter', 'Tab', 'web', 'Tab', 'a');
    await one.api('PUT', 'config', { Kind: 'service-intentions', Name: 'db',
      Sources: [{ Name: '*', Action: 'deny' }, { Name: 'api', Action: 'allow' }] });
    await tab.shows('api → db');
    await tab.type('pi', 'Tab', ' ', 'Tab', 'for the shop', 'Enter');
    await tab.shows('Created the intention web → api (allow).', 'for the shop');
  },

  async 'a duplicate is refused, and names are text'(tab) {
    await tab.resize('phone');
    await create(tab, 'api', 'db');
    await tab.shows('duplicate intention');
    const long = `a/b?#${'x'.repeat(100)}`;
    await create(tab, MARKUP, long);
    await tab.shows(`Created the intention ${MARKUP}`);
    await tab.inspect('intentions');
    await tab.click(`Delete ${MARKUP} → ${long} (deny)`);
    await tab.shows('Deleted the intention');
  },

  async 'one source of a config entry is deleted, after a confirmation'(tab, one) {
    tab.agrees = false;
    await tab.click('Delete * → db (deny)');
    await until(() => assert.match(tab.question, /\* → db/));
    await tab.lacks('Deleted the intention');
    tab.agrees = true;
    await one.api('POST', 'quorate/proxy/counts',
      [{ source: 'api', destination: 'db', is_incoming: true, connections: 1 }]);
    await until(async () => assert.ok((await one.api('GET', 'quorate/connections/db')).Sources[0]));
    await tab.click('Delete api → db (allow)');
    await tab.shows('Deleted the intention api');
    assert.match(tab.question, /denies connections .*: api => db/);
    const entry = await one.api('GET', 'config/service-intentions/db');
    assert.deepEqual(entry.Sources.map(s => s.Name), ['*']);
  },

  async 'changes go to the selected datacenter'(tab, one) {
    const two = await server(11, '-datacenter=dc2', '-retry-join-wan=127.0.0.10');
    await until(() => one.api('GET', 'connect/intentions?dc=dc2'));
    await tab.open({ ui: `${one.ui}?dc=dc2` }, 'intentions');
    await tab.shows('There are no intentions yet.');
    await tab.click('Create an intention');
    await create(tab, 'far', 'consul');
    await tab.shows('Created the intention');
    await tab.inspect('datacenters');
    assert.deepEqual([await sources(one), await sources(two)], [['*', 'web'], ['far']]);
    await two.api('POST', 'quorate/proxy/counts',
      [{ source: 'far', destination: 'consul', refused: 1 }]);
    await tab.click('Topology');
    await tab.shows('1 connection, 1 denied');
  },
});
