// Real agents, and Chromium through its debugging pipe. Both exit when this process does.

import assert from 'node:assert/strict';
import { execFile, spawn } from 'node:child_process';
import { once } from 'node:events';
import { existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';

export const MARKUP = '<img src=x onerror=alert(1)>';
export const ROOT = '11111111-2222-4333-8444-555555555555';
export const ACLS = '-hcl=acl { enabled = true, default_policy = "deny", ' +
  `tokens { initial_management = "${ROOT}" } }`;
const TIMEOUT_MS = 60_000;
const SIZES = { desktop: [1280, 900, 'light'], phone: [375, 812, 'dark'] };
const MEDIA_TYPES = { html: 'text/html', css: 'text/css', js: 'text/javascript',
  svg: 'image/svg+xml' };
const BROWSERS = ['chromium', 'chromium-browser', 'google-chrome', 'chrome'];
const FLAGS = ['--headless', '--disable-gpu', '--no-first-run', '--remote-debugging-pipe',
  '--disable-background-networking', '--disable-component-update', '--disable-sync',
  '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.*', '--no-proxy-server',
  '--disable-quic', '--disable-dev-shm-usage', ...process.getuid() === 0 ? ['--no-sandbox'] : []];

// A row of the header begins with each element that is below all those before it.
const HEADER_ROWS = `[...document.querySelectorAll('header :is(a, button, input, select, span, p)')]
  .filter(e => e.checkVisibility()).map(e => e.getBoundingClientRect()).filter(box => box.height)
  .filter((box, i, all) => all.slice(0, i).every(other => other.bottom <= box.top)).length`;

// Figures and times whose text is on more than one line.
const WRAPPED = `[...document.querySelectorAll('time, .figure, .tally > span, .number strong')]
  .filter(e => {
    const range = new Range();
    range.selectNodeContents(e);
    const boxes = [...range.getClientRects()];
    return boxes.some(box => box.top >= boxes[0].bottom);
  }).map(e => e.textContent)`;

export const directory = mkdtempSync(join(tmpdir(), 'quorate-ui-'));
export const stops = [];

// Repeats a function until it does not throw.
export const until = async attempt => {
  for (const deadline = Date.now() + TIMEOUT_MS; ; await sleep(150)) {
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
};

export const binary = () =>
  process.env.QUORATE_BIN ?? assert.fail('set QUORATE_BIN to the path of quorate');
const identity = n =>
  [`-node=node-${n}`, `-bind=127.0.0.${n}`, `-data-dir=${join(directory, `data-${n}`)}`];

// Starts an agent on 127.0.0.N, and waits for a leader. `secret`: the token of `api`.
const start = async (n, flags, secret) => {
  const ip = `127.0.0.${n}`;
  const child = spawn(binary(), ['agent', `-client=${ip}`, '-until-stdin-ends', ...flags],
    { stdio: ['pipe', 'ignore', 'inherit'] });
  const exit = once(child, 'exit');
  const kill = () => child.kill('SIGKILL') && exit;
  stops.push(kill);
  const api = async (method, path, body) => {
    const answer = await fetch(`http://${ip}:8500/v1/${path}`, { method,
      body: body instanceof Buffer ? body : JSON.stringify(body),
      headers: { 'X-Consul-Token': secret, 'X-Requested-With': 'test' } });
    const text = await answer.text();
    assert(answer.ok, `${path}: ${answer.status} ${text}`);
    // Flags have more digits than a number.
    return text && JSON.parse(text.replace(/("Flags":\s*)(\d+)/, '$1"$2"'));
  };
  const token = async (Name, Rules) => {
    await api('PUT', 'acl/policy', { Name, Rules });
    return api('PUT', 'acl/token', { Description: Name, Policies: [{ Name }] });
  };
  await until(() => api('GET', 'kv/?keys'));
  return { api, token, kill, secret, ui: `http://${ip}:8500/ui/` };
};

export const agent = (n, ...flags) => start(n, ['-ui', ...identity(n), ...flags], ROOT);

// What root has on the host N: `run` is its CLI, and `read` reads a secret from its settings.
const rootOf = n => {
  const etc = join(directory, `etc-${n}`);
  const env = { ...process.env, QUORATE_CONFIG_DIR: etc, QUORATE_HTTP_ADDR: `127.0.0.${n}:8500` };
  const run = async (...words) =>
    (await promisify(execFile)(binary(), words, { env })).stdout.trim();
  const read = name => readFileSync(join(etc, 'cluster', name), 'utf8').trim();
  return { etc, run, read };
};

// Sets a host up with `quorate init` or `join`, and starts its agent.
export const host = async (n, command, secret) => {
  const { etc, run, read } = rootOf(n);
  await run(...command, '-start=false', ...identity(n));
  const started = await start(n, [`-config-dir=${etc}`], secret ?? read('management-token'));
  return { ...started, run, read, hostToken: read('host-token') };
};

// Starts an agent without any security, whose settings are in a file, so that it can be adopted.
export const openHost = async (n, settings) => {
  const { etc, run, read } = rootOf(n);
  mkdirSync(etc);
  writeFileSync(join(etc, 'agent.json'), JSON.stringify({ node_name: `node-${n}`, ui: true,
    bind_addr: `127.0.0.${n}`, data_dir: join(directory, `data-${n}`), ...settings }));
  return { ...await start(n, [`-config-dir=${etc}`], ''), run, read };
};

export const server = (n, ...flags) => agent(n, '-server', '-bootstrap-expect=1', ...flags);

const startBrowser = () => {
  const path = process.env.QUORATE_BROWSER ?? process.env.PATH.split(':')
    .flatMap(dir => BROWSERS.map(name => join(dir, name))).find(existsSync);
  assert(path, 'Chromium is not in PATH; run scripts/setup, or set QUORATE_BROWSER');
  const child = spawn(path, [...FLAGS, `--user-data-dir=${join(directory, 'browser')}`],
    { stdio: ['ignore', 'ignore', 'ignore', 'pipe', 'pipe'] });
  const exit = once(child, 'exit');
  stops.push(() => child.kill() && exit);
  child.setMaxListeners(0);
  let [sent, rest] = [0, ''];
  child.stdio[4].setEncoding('utf8').on('data', text => {
    const messages = (rest + text).split('\0');
    rest = messages.pop();
    for (const m of messages.map(json => JSON.parse(json))) child.emit(`${m.id ?? m.sessionId}`, m);
  });
  const call = async (method, params, sessionId) => {
    child.stdio[3].write(`${JSON.stringify({ id: ++sent, method, params, sessionId })}\0`);
    const [answer] = await once(child, `${sent}`, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    assert(!answer.error, `${method}: ${answer.error?.message}`);
    return answer.result;
  };
  return { call, events: child };
};

class Tab {
  requests = [];
  errors = [];
  // The text of the last confirmation, and the answer to the next ones.
  question = '';
  agrees = true;

  static async create(browser) {
    const { targetId } = await browser.call('Target.createTarget', { url: 'about:blank' });
    const { sessionId } = await browser.call('Target.attachToTarget', { targetId, flatten: true });
    const tab = new Tab();
    tab.call = (method, params) => browser.call(method, params, sessionId);
    tab.another = () => Tab.create(browser);
    browser.events.on(sessionId, event => tab.#note(event));
    for (const domain of ['Page', 'Runtime', 'Network', 'Log']) await tab.call(`${domain}.enable`);
    if (process.env.QUORATE_UI_DIR) {
      await tab.call('Fetch.enable', { patterns: [{ urlPattern: 'http://*:8500/ui/*' }] });
    }
    await tab.resize('desktop');
    return tab;
  }

  // Answers with a file from QUORATE_UI_DIR, so that a change of the web UI needs no new binary.
  #serve({ requestId, request }) {
    const name = new URL(request.url).pathname.slice('/ui/'.length) || 'index.html';
    const value = MEDIA_TYPES[name.split('.')[1]];
    if (!value) return this.call('Fetch.continueRequest', { requestId });
    const body = readFileSync(join(process.env.QUORATE_UI_DIR, name), 'base64');
    return this.call('Fetch.fulfillRequest',
      { requestId, responseCode: 200, responseHeaders: [{ name: 'Content-Type', value }], body });
  }

  #note({ method, params }) {
    if (method === 'Fetch.requestPaused') this.#serve(params).catch(() => { /* It has left. */ });
    if (method === 'Network.requestWillBeSent') this.requests.push(params.request.url);
    if (method === 'Runtime.exceptionThrown' || /security|rendering/.test(params.entry?.source)) {
      this.errors.push(JSON.stringify(params));
    }
    if (method === 'Page.javascriptDialogOpening') {
      this.question = params.message;
      this.call('Page.handleJavaScriptDialog', { accept: this.agrees });
    }
  }

  async resize(size) {
    const [width, height, value] = SIZES[size];
    this.size = size;
    await this.call('Emulation.setDeviceMetricsOverride',
      { width, height, deviceScaleFactor: 1, mobile: size === 'phone' });
    await this.call('Emulation.setEmulatedMedia',
      { features: [{ name: 'prefers-color-scheme', value }] });
    await this.#drawn();
  }

  #drawn() {
    return until(() => this.value('new Promise(f => requestAnimationFrame(() => setTimeout(f)))'));
  }

  async open({ ui }, view) {
    await this.call('Page.navigate', { url: `${ui}#/${view}` });
    await this.#drawn();
  }

  async value(expression) {
    const { result, exceptionDetails } = await this.call('Runtime.evaluate',
      { expression, returnByValue: true, awaitPromise: true, userGesture: true });
    assert(!exceptionDetails, `${expression}: ${result.description}`);
    return result.value;
  }

  // Waits until the page shows all of these texts.
  shows(...wanted) {
    return until(async () => {
      const text = (await this.value('document.body.hidden ? "" : document.body.innerText'))
        .replace(/\s+/g, ' ');
      assert(wanted.every(w => text.includes(w)), `${JSON.stringify(wanted)} is not in: ${text}`);
    });
  }

  // Waits until a text is not in the document, its address, its fields or its storage.
  lacks(text) {
    const all = `JSON.stringify([document.documentElement.outerHTML, location.href, localStorage,
      sessionStorage, [...document.querySelectorAll('input, textarea')].map(e => e.value)])`;
    return until(async () => assert(!(await this.value(all)).includes(text), `${text} remains`));
  }

  // Waits until the differences on the page have exactly these removed and added lines.
  differs(removed, added) {
    const all = `['del', 'ins'].map(tag =>
      [...document.querySelectorAll(tag)].map(e => e.textContent))`;
    return until(async () => assert.deepEqual(await this.value(all), [removed, added]));
  }

  // Waits until an expression has this value.
  has(expression, wanted) {
    return until(async () => assert.deepEqual(await this.value(expression), wanted));
  }

  // Waits until the view has exactly these buttons and forms.
  offers(...wanted) {
    const all = `[...document.querySelectorAll('main :is(button, .button, summary)')]
      .filter(e => e.checkVisibility()).map(e => e.ariaLabel ?? e.textContent)`;
    return until(async () => assert.deepEqual((await this.value(all)).sort(), wanted.sort()));
  }

  // Clicks the visible control with this text or label, if nothing covers it. That is one step in
  // the page, because a live update can move the control.
  async click(name) {
    await until(() => this.value(`{
      const e = [...document.querySelectorAll('a, button, summary, input, textarea')].find(e =>
        e.checkVisibility() &&
        (e.ariaLabel ?? (e.labels?.[0] ?? e).textContent) === ${JSON.stringify(name)});
      e.scrollIntoView({ block: 'center' });
      const { x, y, width, height } = e.getBoundingClientRect();
      if (!e.contains(document.elementFromPoint(x + width / 2, y + height / 2))) throw 'covered';
      e.focus();
      e.click();
    }`));
  }

  // Types texts, and presses the keys that are named.
  async type(...texts) {
    const keys = { Tab: ['', 9], Enter: ['\r', 13], ' ': [' ', 32] };
    for (const key of texts) {
      if (!keys[key]) {
        await this.call('Input.insertText', { text: key });
        continue;
      }
      const [text, windowsVirtualKeyCode] = keys[key];
      for (const type of ['keyDown', 'keyUp']) {
        await this.call('Input.dispatchKeyEvent', { type, key, text, windowsVirtualKeyCode });
      }
    }
  }

  async fill(fields) {
    for (const [label, text] of Object.entries(fields)) {
      await this.click(label);
      await this.value('document.activeElement.select()');
      await this.type(text);
    }
  }

  async #reloadsAfter(button) {
    await this.value('window.isOld = true');
    await this.click(button);
    await until(async () => assert(!await this.value('window.isOld')));
  }

  // Logs out first, if a valid token is logged in, and returns to the same view.
  async logIn(secret) {
    const visible = `['access', 'enter', 'account']
      .find(id => document.getElementById(id).checkVisibility())`;
    const control = () => until(async () => await this.value(visible) ?? assert.fail('no login'));
    const first = await control();
    const hash = await this.value('location.hash');
    if (first === 'account') await this.#reloadsAfter('Log out');
    // Until the agent has answered, the page does not know whether the view needs a login.
    await this.value(`location.replace(${JSON.stringify(`#/login${hash.slice(1)}`)})`);
    await this.fill({ 'ACL token': secret });
    await this.#reloadsAfter('Log in');
    await this.shows('Log out');
    await until(async () => assert.doesNotMatch(await this.value('location.hash'), /^#\/login/));
    assert.equal(await control(), 'account');
  }

  // Checks at both sizes that the page fits the screen, that the header has at most two rows, that
  // no figure wraps, and that no name became markup.
  async inspect(name) {
    const before = this.size;
    for (const [size, [width]] of Object.entries(SIZES)) {
      await this.resize(size);
      await until(async () => assert(
        await this.value('document.documentElement.scrollWidth') <= width, `${name} is too wide`));
      assert.equal(await this.value('document.querySelectorAll("img").length'), 0);
      assert(await this.value(HEADER_ROWS) <= 2, `the header of ${name} is too high on a ${size}`);
      assert.deepEqual(await this.value(WRAPPED), [], `figures of ${name} wrap on a ${size}`);
      if (!process.env.QUORATE_SCREENSHOTS) continue;
      const { data } = await this.call('Page.captureScreenshot');
      writeFileSync(join(process.env.QUORATE_SCREENSHOTS, `${name}-${size}.png`), data, 'base64');
    }
    await this.resize(before);
  }
}

// Runs the steps in order, in one tab. Each also gets what `setup` returns.
export const scenario = async (setup, steps) => {
  try {
    const cluster = await setup();
    const tab = await Tab.create(startBrowser());
    for (const [name, step] of Object.entries(steps)) {
      console.log(name);
      await step(tab, cluster);
      assert.deepEqual(tab.errors, []);
      assert.deepEqual(tab.requests.filter(url => url.includes(ROOT)), []);
    }
  } finally {
    await Promise.all(stops.map(stop => stop()));
    await until(() => rmSync(directory, { recursive: true, force: true }));
  }
};
