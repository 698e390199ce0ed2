// Requests to the agent. A browser allows six connections to a host, for all of its tabs together.
// So at most two requests wait for changes, one in the views of keys, and none while its tab is hidden.

const WAIT_S = 30;
// A blocking query can take a sixteenth longer than its waiting time.
const SPARE_MS = 10_000;
// Time for a change. The servers may have to elect a leader first.
export const CHANGE_MS = 20_000;
const POLL_MS = 5000;
const RETRY_MS = [500, 1000, 2000, 5000];
// After a large answer, the next query waits one second for each of these characters.
const CHARS_PER_S = 500_000;
// After an answer that takes the agent long, the next query waits so many times as long.
const [PAUSE_FACTOR, MAX_PAUSE_MS] = [10, 20_000];
// Lists without a blocking query are loaded again after one second for each of these characters.
const LIST_CHARS_PER_S = 100_000;

export const sleep = ms => new Promise(done => setTimeout(done, ms));

// Waits until the tab is visible.
export const visible = () => new Promise(done => {
  if (!document.hidden) return done();
  const check = () => {
    if (document.hidden) return;
    document.removeEventListener('visibilitychange', check);
    done();
  };
  document.addEventListener('visibilitychange', check);
});

export const access = {
  // The token that somebody has entered. This browser keeps it.
  token: localStorage.getItem('token') ?? '',
  // Whether ACLs are known to be enabled.
  isOn: false,
  // Whether the token has expired or was deleted.
  isUnknown: false,
};

// How far the agent's clock is ahead of the browser's, to a second.
let clockOffset = 0;
export const agentNow = () => Date.now() + clockOffset;

export const withParameters = (path, text) => `${path}${path.includes('?') ? '&' : '?'}${text}`;

// The datacenter that the page shows. Empty: that of the agent.
export const datacenter = new URLSearchParams(location.search).get('dc') ?? '';
// An agent answers about itself only.
const inDatacenter = path => !datacenter || path.startsWith('/v1/agent/') ? path
  : withParameters(path, `dc=${encodeURIComponent(datacenter)}`);

export class Refused extends Error {
  constructor(status, text) {
    super(text.trim() || `status ${status}`);
    this.status = status;
  }
}

// Whether the text of an error comes from `http_config`, and not from ACLs.
export const isReadOnly = text => text.startsWith('Access is restricted');
export const isBlocked = text => text.startsWith('Endpoint is blocked');

// Whether the request was sent in vain, or its answer was lost.
export const hasNoAnswer = error => error.name === 'AbortError' || error instanceof TypeError;

// The message of an error that the page makes itself, if the agent hides all nodes and services.
export const NOTHING_TO_READ = 'nothing to read';
export const UNKNOWN_TOKEN = 'ACL not found';
const MEANINGS = new Map([
  [UNKNOWN_TOKEN, 'The agent does not know your ACL token. It may have expired or been deleted. ' +
    'Log in with another one, or log out.'],
  ['ACL support disabled', 'ACLs are disabled, so there are no tokens, policies or roles. ' +
    'To enable them, set acl { enabled = true } on the servers.'],
  [NOTHING_TO_READ, 'Log in with an ACL token that may read nodes and services.'],
]);

// What to do about an error of the agent, if that is known.
export const advice = ({ message }) => {
  if (message.startsWith('Permission denied')) {
    return `${message}. Log in with an ACL token that has this permission.`;
  }
  if (message.startsWith('No cluster leader')) return `${message}. This needs a quorum of servers.`;
  return MEANINGS.get(message);
};

// What a failed request means for the reader.
export const describe = error => {
  if (!(error instanceof Refused)) return 'No answer from the agent.';
  return advice(error) ?? `The agent reports an error: ${error.message}.`;
};

// Sends a request. Its result has the parsed JSON, the index for a blocking query, the size, and how
// many elements the whole list has if the answer is only a part of it.
export const send = async (path, options = {}) => {
  const { method = 'GET', body, signal, limit = SPARE_MS, token = access.token } = options;
  signal?.throwIfAborted();
  const request = new AbortController();
  const abort = () => request.abort();
  const timer = setTimeout(abort, limit);
  signal?.addEventListener('abort', abort);
  let answer, text;
  try {
    const headers = token ? { 'X-Consul-Token': token } : {};
    // It tells the agent that no foreign page sends this, also behind a reverse proxy.
    headers['X-Requested-With'] = 'quorate';
    const how = { method, body, headers, signal: request.signal, cache: 'no-store' };
    answer = await fetch(inDatacenter(path), how);
    text = await answer.text();
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener('abort', abort);
  }
  access.isOn ||= answer.status === 403 && !isReadOnly(text) && !isBlocked(text);
  clockOffset = Date.parse(answer.headers.get('Date')) - Date.now() || 0;
  const isFiltered = answer.headers.has('X-Consul-Results-Filtered-By-ACLs');
  const index = answer.headers.get('X-Consul-Index');
  // Keys that do not exist have this status and an index.
  if (answer.status === 404 && index) return { data: null, index, size: 0, isFiltered };
  if (!answer.ok) throw new Refused(answer.status, text);
  const total = answer.headers.get('X-Quorate-Total');
  return { data: JSON.parse(text), text, index, size: text.length, total, isFiltered };
};

// A list of which only the changes are loaded after the first time. `idOf` tells its elements apart.
export class List {
  #byId = new Map();
  #index = 0;
  #dueAt = 0;

  constructor(path, idOf) {
    this.path = path;
    this.idOf = idOf;
  }

  get all() { return [...this.#byId.values()]; }

  // The path for what has changed since the last answer.
  get next() { return withParameters(this.path, `after=${this.#index}`); }

  // The next answer has the whole list, and is loaded at once.
  forget() { [this.#index, this.#dueAt] = [0, 0]; }

  // Takes an answer. Returns false if elements were removed. Then the next one has the whole list.
  take({ data, index, size, total, isFiltered }) {
    const isPart = total !== null && this.#index > 0;
    if (!isPart) this.#byId.clear();
    this.isFiltered = isFiltered || isPart && this.isFiltered;
    for (const element of data) this.#byId.set(this.idOf(element), element);
    // Some lists, and older agents, always send everything.
    if (total === null) this.#dueAt = Date.now() + size / LIST_CHARS_PER_S * 1000;
    const isWhole = !isPart || this.#byId.size === Number(total);
    this.#index = isWhole ? Number(index) : 0;
    return isWhole;
  }

  // Loads what has changed. Returns whether there was something.
  async load(options) {
    if (Date.now() < this.#dueAt) return false;
    const answer = await send(this.next, options);
    if (this.take(answer)) return answer.data.length > 0;
    this.take(await send(this.next, options));
    return true;
  }
}

// Repeats a blocking query. `onData` is called at the start and after each change. If it returns
// false, the next query does not wait for one. `onError` is called after each failure. `path` may be
// a function. `isVolatile` says whether an answer can change without a new index. Returns a function
// that ends it.
export const follow = (path, onData, onError, isVolatile = () => false) => {
  let isOver = false;
  let request = new AbortController();
  const hide = () => document.hidden && request.abort();
  document.addEventListener('visibilitychange', hide);
  const run = async () => {
    let index, text;
    let [failures, quickestMs] = [0, Infinity];
    while (!isOver) {
      await visible();
      request = new AbortController();
      const now = typeof path === 'function' ? path() : path;
      const wait = isVolatile() ? POLL_MS / 1000 : WAIT_S;
      const url = index ? withParameters(now, `index=${index}&wait=${wait}s`) : now;
      const limit = WAIT_S * 1100 + SPARE_MS;
      try {
        const began = performance.now();
        const answer = await send(url, { signal: request.signal, limit });
        if (isOver) return;
        quickestMs = Math.min(quickestMs, performance.now() - began);
        failures = 0;
        const isSame = answer.index === index && answer.text === text;
        text = answer.text;
        const isDone = isSame || onData(answer.data, answer) !== false;
        index = isDone ? answer.index : undefined;
        const spareMs = Math.min(quickestMs * PAUSE_FACTOR, MAX_PAUSE_MS);
        await sleep(Math.max(200, answer.size / CHARS_PER_S * 1000, spareMs));
      } catch (error) {
        if (isOver) return;
        if (request.signal.aborted) continue;
        // The agent may have restarted.
        index = undefined;
        onError(error);
        await sleep(RETRY_MS[Math.min(failures++, RETRY_MS.length - 1)]);
      }
    }
  };
  run();
  return () => {
    isOver = true;
    request.abort();
    document.removeEventListener('visibilitychange', hide);
  };
};

// The same for routes without blocking queries. `load` gets a function that sends a request.
export const poll = (load, onData, onError) => {
  const requests = new AbortController();
  const { signal } = requests;
  const run = async () => {
    while (!signal.aborted) {
      await visible();
      try {
        const data = await load(path => send(path, { signal, limit: CHANGE_MS }));
        if (!signal.aborted) onData(data);
      } catch (error) {
        if (!signal.aborted) onError(error);
      }
      await sleep(POLL_MS);
    }
  };
  run();
  return () => requests.abort();
};
