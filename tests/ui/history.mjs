// The history has the changes of the catalog and the writes of the journal in one list.

import assert from 'node:assert/strict';
import { setTimeout as sleep } from 'node:timers/promises';

import { agent, MARKUP, scenario, server, until } from './support.mjs';

const ROWS = '[...document.querySelectorAll(".past .line > :last-child")].map(e => e.textContent)';

const setup = async () => {
  const leader = await server(10);
  const one = await agent(11, '-retry-join=127.0.0.10');
  // An agent's history omits the state at its start.
  await until(async () => {
    await one.api('PUT', 'event/fire/start');
    assert((await one.api('GET', 'quorate/history')).some(change => change.Kind === 'event'));
  });
  return { ...one, leader };
};

// The catalog's history has whole seconds, so only another second gives a change its place.
const nextSecond = () => sleep(1100);

// The rows of this page and of all older ones.
const allPages = async tab => {
  const rows = [];
  for (;;) {
    await tab.lacks('Loading');
    await until(() => tab.value(`{
      const more = document.querySelector('[data-list^=history]');
      more?.click();
      if (more) throw 'there are more rows';
    }`));
    rows.push(...await tab.value(ROWS));
    const older = await tab.value('document.querySelector("[data-key=older]")?.hash');
    if (!older) return rows;
    await tab.click('Older entries');
    await tab.has('document.querySelector("main > div").dataset.key',
      decodeURIComponent(older.slice('#/'.length)));
  }
};

await scenario(setup, {
  async 'a write, an event and a failure are in their order'(tab, one) {
    await one.api('PUT', 'agent/service/register',
      { Name: 'web', Check: { CheckID: 'http', TTL: '1h', Status: 'passing' } });
    await nextSecond();
    await one.api('PUT', 'event/fire/deploy', Buffer.from(MARKUP));
    await nextSecond();
    await one.api('PUT', 'kv/web/threads', 0);
    await nextSecond();
    await one.api('PUT', 'agent/check/fail/http?note=overload');
    await tab.open(one, 'history');
    await tab.has(`${ROWS}.map(text => /overload|threads|deploy/.exec(text)?.[0]).filter(Boolean)`,
      ['overload', 'threads', 'deploy']);
    await tab.shows('Health in the last hour', 'not in DNS for', 'Today');
    await tab.inspect('history');
  },

  async 'the keyboard opens the beginning of an outage'(tab) {
    await tab.value('document.querySelector("[data-service=web] > a").focus()');
    await tab.type('Tab', 'Enter');
    await tab.shows('web at ', 'Not in DNS');
    await tab.has('document.activeElement.className', 'moment');
    await tab.inspect('history-moment');
  },

  async 'the addresses of Timeline, Events and Journal still work'(tab, one) {
    const now = Math.floor(Date.now() / 1000);
    for (const [old, moved, shown, absent] of [
      ['events', 'kind=catalog', 'event deploy', 'threads'],
      ['journal', 'kind=journal', 'web/threads', 'deploy'],
      ['journal/kind=kv&prefix=web%252F', 'kind=kv&prefix=web%252F', 'web/threads', 'deploy'],
      ['timeline', '', 'Health in the last hour'],
      [`timeline/15m/${now}/web`, `since=15m&at=${now}&of=web`, 'Not in DNS'],
    ]) {
      await tab.open(one, old);
      await tab.has('location.hash', `#/history/${moved}`);
      await tab.shows(shown);
      if (absent) await tab.lacks(absent);
    }
  },

  async 'the pages of a long history have each change once'(tab, one) {
    // More than one request returns of each source. The transactions take turns with the seconds.
    const names = Array.from({ length: 640 }, (_, n) => `item-${n}`);
    for (let at = 0; at < names.length; at += 40) {
      const some = names.slice(at, at + 40);
      await Promise.all(some.map(Name => one.api('PUT', 'agent/service/register', { Name })));
      if (at >= 160) continue;
      await one.api('PUT', 'txn', some.map(Key => ({ KV: { Verb: 'set', Key } })));
      await nextSecond();
    }
    await until(async () => {
      const all = await one.api('GET', 'quorate/history');
      assert.equal(all.filter(change => change.Service.startsWith('item-')).length, names.length);
    });
    await tab.open(one, 'history');
    await tab.shows('Show 16 more of');
    await tab.inspect('history-long');
    const found = (await allPages(tab)).map(text => /^(key )?item-\d+/.exec(text)?.[0]);
    assert.deepEqual(found.filter(Boolean).sort(),
      [...names, ...names.slice(0, 160).map(name => `key ${name}`)].sort());
  },

  async 'without a leader, the changes of the catalog remain'(tab, one) {
    await one.leader.kill();
    await tab.open(one, 'history/since=24h');
    await tab.shows('node-10 has failed', 'Writes of keys, ACLs and intentions may be missing.');
    await tab.inspect('history-no-leader');
  },
});
