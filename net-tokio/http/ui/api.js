// Requests to the agent. A browser allows six connections to a host, for all of its tabs together.
// So at most two requests wait for changes, one in the views of keys, and none while its tab is hidden.

const WAIT_S = 30;
// A blocking query can take a sixteenth longer than its waiting time.
const SPARE_MS = 10_000;
const RETRY_MS = [500, 1000, 2000, 5000];
// After a large answer, the next query waits one second for each of these characters.
const CHARS_PER_S = 500_000;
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

// The token that somebody has entered. This browser keeps it.
export const access = {
  get token() { return localStorage.getItem('token') ?? ''; },
  set token(text) { localStorage.setItem('token', text); },
  // Whether the agent has refused something.
  isDenied: false,
};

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

// Whether the request was sent in vain, or its answer was lost.
export const hasNoAnswer = error => error.name === 'AbortError' || error instanceof TypeError;

// The message of an error that the page makes itself, if the agent hides all nodes and services.
export const NOTHING_TO_READ = 'nothing to read';
const MEANINGS = new Map([
  ['ACL not found', 'The agent does not know your ACL token: enter another one.'],
  [NOTHING_TO_READ, 'Enter an ACL token that may read nodes and services.'],
]);

// What a failed request means for the reader.
export const describe = error => {
  if (!(error instanceof Refused)) return 'No answer from the agent.';
  return MEANINGS.get(error.message) ?? `The agent reports an error: ${error.message}.`;
};

// Sends a request. Its result has the parsed JSON, the index for a blocking query, the size, and how
// many elements the whole list has if the answer is only a part of it.
export const send = async (path, { method = 'GET', body, signal, limit = SPARE_MS } = {}) => {
  const request = new AbortController();
  const abort = () => request.abort();
  const timer = setTimeout(abort, limit);
  signal?.addEventListener('abort', abort);
  let answer, text;
  try {
    const headers = access.token ? { 'X-Consul-Token': access.token } : {};
    // It tells the agent that no foreign page sends this, also behind a reverse proxy.
    headers['X-Requested-With'] = 'quorate';
    const how = { method, body, headers, signal: request.signal, cache: 'no-store' };
    answer = await fetch(inDatacenter(path), how);
    text = await answer.text();
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener('abort', abort);
  }
  access.isDenied ||= answer.status === 403;
  const index = answer.headers.get('X-Consul-Index');
  // Keys that do not exist have this status and an index.
  if (answer.status === 404 && index) return { data: null, index, size: 0 };
  if (!answer.ok) throw new Refused(answer.status, text);
  const total = answer.headers.get('X-Quorate-Total');
  return { data: JSON.parse(text), index, size: text.length, total };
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
  take({ data, index, size, total }) {
    const isPart = total !== null && this.#index > 0;
    if (!isPart) this.#byId.clear();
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
// a function. Returns a function that ends it.
export const follow = (path, onData, onError) => {
  let isOver = false;
  let request = new AbortController();
  const hide = () => document.hidden && request.abort();
  document.addEventListener('visibilitychange', hide);
  const run = async () => {
    let index;
    let failures = 0;
    while (!isOver) {
      await visible();
      request = new AbortController();
      const now = typeof path === 'function' ? path() : path;
      const url = index ? withParameters(now, `index=${index}&wait=${WAIT_S}s`) : now;
      const limit = WAIT_S * 1100 + SPARE_MS;
      try {
        const answer = await send(url, { signal: request.signal, limit });
        if (isOver) return;
        failures = 0;
        const isDone = answer.index === index || onData(answer.data, answer) !== false;
        index = isDone ? answer.index : undefined;
        await sleep(Math.max(200, answer.size / CHARS_PER_S * 1000));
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
