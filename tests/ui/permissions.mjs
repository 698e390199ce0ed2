// A cluster from `quorate init`: each token is offered what it may do, and hosts are set apart.

import assert from 'node:assert/strict';

import { agent, host, MARKUP, scenario, until } from './support.mjs';

const READ = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }';
const TEAM = `${READ} service "db" { policy = "read" intentions = "write" }
  key_prefix "" { policy = "read" } key_prefix "app/db/" { policy = "write" }
  session_prefix "" { policy = "read" }`;

const menu = (tab, wanted) => until(async () => assert.deepEqual(await tab.value(
  `[...document.querySelectorAll('#menu a:not([hidden])')].map(a => a.textContent)
    .filter(name => ['Nodes', 'Intentions', 'KV', 'Hosts', 'ACLs'].includes(name))`), wanted));
const label = ({ Description, Name, AccessorID, ID }) =>
  `“${Description ?? Name}” (${(AccessorID ?? ID).slice(0, 8)})`;

const setup = async () => {
  const one = await host(10, ['init']);
  const invitation = await until(() => one.run('invite', '-format=token', '-service=db'));
  const two = await host(11, ['join', invitation], one.secret);
  for (const DestinationName of ['db', 'api']) {
    await one.api('POST', 'connect/intentions',
      { SourceName: 'web', DestinationName, Action: 'allow' });
  }
  for (const key of ['app/db/port', 'app/web/port']) await one.api('PUT', `kv/${key}`, 5432);
  return { ...two, leader: one };
};

await scenario(setup, {
  async 'the tokens and policies of hosts are set apart'(tab, two) {
    await tab.open(two, 'tokens');
    await tab.shows('Log in');
    await tab.inspect('init-login');
    const clone = await two.api('PUT',
      `acl/token/${(await two.api('GET', 'acl/token/self')).AccessorID}/clone`, {});
    await tab.logIn(two.secret);
    await tab.click('Tokens of hosts (3)');
    await tab.shows('Host token of node-10', 'Host token of node-11', 'your token');
    await tab.offers('Create a token', 'Tokens of hosts (3)', `Edit ${label(clone)}`,
      `Delete ${label(clone)}`, 'Edit “Anonymous Token” (00000000)');
    await tab.inspect('init-tokens');
    await tab.click('Create a token');
    assert(!(await tab.value('document.querySelector("main form").innerText')).includes('host-'));

    await tab.click('Policies');
    await tab.click('Policies of hosts (2)');
    const all = (await two.api('GET', 'acl/policies')).filter(p => p.Name.startsWith('host-'));
    await tab.offers('Create a policy', 'Policies of hosts (2)', ...all.map(p => `Edit ${p.Name}`));
    await tab.inspect('init-policies');
    const { ID, Name } = all.find(p => p.Name.includes('node-11'));
    const { Rules } = await two.api('GET', `acl/policy/${ID}`);
    await tab.click(`Edit ${Name}`);
    await tab.fill({ Rules: `${Rules}service "cache" { policy = "write" }\n` });
    await tab.click('Save');
    await tab.shows('Saved the policy');
    await two.run('services', 'register', '-name=cache', '-port=6379');
  },

  async 'the page of a node has its sessions'(tab, two) {
    await tab.open(two, 'nodes/node-11');
    await tab.shows('No sessions.');
    const create = async session =>
      ({ ...session, ...await two.api('PUT', 'session/create', session) });
    await create({ Name: 'elsewhere', Node: 'node-10' });
    await create({ Name: 'backup' });
    const cron = await create({ Name: MARKUP, TTL: '10m', Behavior: 'delete' });
    await tab.shows('backup', MARKUP, cron.ID, 'TTL 10m', 'lock delay 15s', 'check serfHealth');
    await tab.lacks('elsewhere');
    await tab.inspect('sessions');
    await tab.click(`Destroy ${label(cron)}`);
    await tab.shows('Destroyed the session');
    assert.match(tab.question, /keys .* are deleted/);
    assert.deepEqual((await two.api('GET', 'session/node/node-11')).map(s => s.Name), ['backup']);
  },

  async 'a team changes only what is its own'(tab, two) {
    const team = await two.token('team', TEAM);
    await tab.logIn(team.SecretID);
    await menu(tab, ['Nodes', 'Intentions', 'KV']);
    await tab.shows('backup');
    assert(!(await tab.value('document.body.innerText')).includes('Destroy'));
    await tab.click('Intentions');
    await tab.offers('Create an intention', 'Edit web → db (allow)', 'Delete web → db (allow)');
    await tab.inspect('team-intentions');
    for (const [key, ...wanted] of [
      ['app/', 'Create a key'], ['app/db/port', 'Save', 'Download', 'Delete'], ['app/web/'],
      ['app/web/new'], ['app/web/port', 'Download'],
    ]) {
      await tab.open(two, `keys/${key}`);
      await tab.shows(key);
      await tab.lacks('Loading');
      await tab.offers(...wanted);
    }
    await tab.shows('Your ACL token may not change this key.', '5432');
    await tab.inspect('team-key');
    // The page follows a changed policy without a reload.
    await two.api('PUT', `acl/policy/${team.Policies[0].ID}`,
      { Name: 'team', Rules: `${READ} key_prefix "" { policy = "write" } acl = "read"` });
    await tab.offers('Save', 'Download', 'Delete');
    await tab.click('ACLs');
    await tab.shows('Your ACL token may not change tokens.');
    await tab.offers('Tokens of hosts (3)');
    await tab.open(two, `policies/${team.Policies[0].ID}/edit`);
    await tab.shows('Your ACL token may not change this policy.');
  },

  async 'tokens with few permissions get a short menu'(tab, two) {
    await tab.open(two, 'nodes/node-10');
    await tab.logIn(two.hostToken);
    await tab.shows('session:read');
    await menu(tab, ['Nodes', 'Intentions']);
    await tab.logIn((await two.token('keys', 'key_prefix "app/" { policy = "read" }')).SecretID);
    await tab.shows('may not read nodes or services', 'It has access to: KV, History.');
    await menu(tab, ['KV']);
    await tab.inspect('no-access');
  },

  async 'a read-only client is offered no change'(tab) {
    const open = await agent(12, '-server', '-bootstrap-expect=1',
      '-allow-write-http-from=192.0.2.0/24');
    await tab.open(open, 'intentions');
    await tab.shows('This agent accepts no changes from your address.');
    await tab.offers();
    assert(!await tab.value('document.getElementById("access").checkVisibility()'));
  },
});
