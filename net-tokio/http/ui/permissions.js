// @ts-check
// What the token may do, as the agent says. Views ask while they are drawn, and offer only that.
// The agent checks each change again, so a wrong answer here can only cause an error message.

import { isBlocked, isReadOnly, Refused, send, sleep, visible } from './api.js';

/** @typedef {'acl' | 'intention' | 'key' | 'session'} Resource */
/** @typedef {'read' | 'write'} Access */

const REFRESH_MS = 5000;
// The agent accepts 256 in one request.
const BATCH = 100;

/** By the JSON of each permission. @type {Map<string, boolean>} */
const answers = new Map();
/** Those that views have needed since the last refresh. @type {Set<string>} */
const used = new Set();
/** Those whose first answer has not arrived. @type {Set<string>} */
const pending = new Set();
/** @type {string[]} */
const unsent = [];
let onChange = () => {};

/** Whether the agent refuses all changes from this browser, whatever its token. */
export let isReadOnlyClient = false;

/**
 * Without an answer, everything may be read, and nothing changed.
 * @param {string} permission
 * @param {unknown} error
 */
const guess = (permission, error) => {
  // The agents of another datacenter can be too old for the route.
  const lacksRoute = error instanceof Refused && (error.status === 404 || isBlocked(error.message));
  return lacksRoute || JSON.parse(permission).Access === 'read';
};

/** @param {string[]} all */
const ask = async all => {
  for (let at = 0; at < all.length; at += BATCH) {
    const batch = all.slice(at, at + BATCH);
    try {
      const { data } =
        await send('/v1/quorate/permissions', { method: 'POST', body: `[${batch.join()}]` });
      batch.forEach((permission, i) => answers.set(permission, data[i]));
      isReadOnlyClient = false;
    } catch (error) {
      isReadOnlyClient = error instanceof Refused && isReadOnly(error.message);
      for (const permission of batch) {
        answers.set(permission, answers.get(permission) ?? guess(permission, error));
      }
    }
    for (const permission of batch) pending.delete(permission);
  }
  onChange();
};

/** @param {{Resource: Resource, Access: Access, Name: string, Prefix?: boolean}} wanted */
const answer = wanted => {
  const permission = JSON.stringify(wanted);
  used.add(permission);
  if (!answers.has(permission) && !pending.has(permission)) {
    pending.add(permission);
    // One request has all that a view needs.
    if (unsent.push(permission) === 1) queueMicrotask(() => ask(unsent.splice(0)));
  }
  return answers.get(permission);
};

/**
 * Whether the token has a permission. Undefined: the agent has not answered yet.
 * @type {(resource: Resource, access: Access, name?: string) => boolean | undefined}
 */
export const may = (Resource, Access, Name = '') => answer({ Resource, Access, Name });

/**
 * The same for any name with this prefix.
 * @type {(resource: Resource, access: Access, prefix?: string) => boolean | undefined}
 */
export const maySome = (Resource, Access, Name = '') =>
  answer({ Resource, Access, Name, Prefix: true });

export const isAsking = () => pending.size > 0;

/**
 * Keeps the answers up to date: policies change while somebody is logged in.
 * @param {() => void} changed
 */
export const watchPermissions = async changed => {
  onChange = changed;
  for (;;) {
    await sleep(REFRESH_MS);
    await visible();
    const all = [...used];
    used.clear();
    await ask(all);
  }
};
