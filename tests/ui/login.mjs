// People log in at a real OIDC provider, through a client agent: in the web UI and with the CLI.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { existsSync, readFileSync, statSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { ISSUER, SECRET, startProvider } from './provider.mjs';
import {
  ACLS, agent, binary, directory, MARKUP, scenario, server, stops, until,
} from './support.mjs';

const AGENT = 'http://127.0.0.11:8500';
const REDIRECTS = [`${AGENT}/ui/oidc/callback`, 'http://localhost:8550/oidc/callback'];
const BUTTON = `Log in with Example ${MARKUP}`;

const setup = async () => {
  const provider = await startProvider(REDIRECTS);
  await server(10, ACLS);
  const two = await agent(11, '-retry-join=127.0.0.10');
  const Rules = 'key_prefix "" { policy = "write" }';
  await until(() => two.api('PUT', 'acl/policy', { Name: 'keys', Rules }));
  await two.api('PUT', 'acl/role', { Name: 'ops', Policies: [{ Name: 'keys' }] });
  await two.api('PUT', 'acl/auth-method', { Name: 'sso', Type: 'oidc',
    DisplayName: `Example ${MARKUP}`,
    Config: { OIDCDiscoveryURL: ISSUER, OIDCClientID: 'quorate', OIDCClientSecret: SECRET,
      OIDCScopes: ['email', 'groups'], OIDCDeviceFlow: true, AllowedRedirectURIs: REDIRECTS,
      ListClaimMappings: { groups: 'groups' } } });
  await two.api('PUT', 'acl/binding-rule',
    { AuthMethod: 'sso', Selector: 'ops in list.groups', BindType: 'role', BindName: 'ops' });
  return { ...two, provider, tokens: () => two.api('GET', 'acl/tokens?authmethod=sso') };
};

// Fills in the provider's forms.
const signIn = async (tab, name) => {
  await until(() => tab.value(`{
    const { login, password } = document.forms[0];
    login.value = password.value = '${name}';
  }`));
  await tab.click('Sign-in');
  await tab.click('Continue');
};

// Opens an address as somebody whom the provider does not know yet.
const visit = async (tab, url) => {
  await tab.call('Network.clearBrowserCookies');
  await tab.call('Page.navigate', { url });
};

const login = (name, env, ...flags) => {
  const sink = join(directory, name);
  const child = spawn(binary(),
    ['login', `-http-addr=${AGENT}`, '-method=sso', `-token-sink-file=${sink}`, ...flags], { env });
  stops.push(() => child.kill());
  let output = '';
  for (const stream of [child.stdout, child.stderr]) stream.on('data', text => { output += text; });
  return {
    sink,
    prints: pattern => until(() => pattern.exec(output) ?? assert.fail(output)),
    exits: code => until(() => assert.equal(child.exitCode, code, output)),
  };
};

const tokenIn = (two, sink) => two.api('GET', `acl/token/self?token=${readFileSync(sink)}`);

const enterCode = async (tab, command) => {
  const [, url, code] = await command.prints(/Open (\S+) .* the code (\S+)\n/);
  await visit(tab, url);
  await until(() => tab.value(`document.forms[0].user_code.value = '${code}'`));
  await tab.click('Continue');
  await tab.shows('Confirm Device');
};

await scenario(setup, {
  async 'a group becomes a role, and the journal names the person'(tab, two) {
    // The first attempt at each callback meets the rate limit.
    await tab.call('Page.addScriptToEvaluateOnNewDocument', { source: `{
      const real = fetch;
      let attempts = 0;
      fetch = (path, how) => path.includes('oidc/callback') && attempts++ === 0
        ? new Response('', { status: 429 }) : real(path, how);
    }` });
    await tab.open(two, '');
    await tab.shows('Log in to quorate', BUTTON);
    await tab.inspect('single-sign-on');
    await tab.open(two, 'keys/motto');
    await tab.click(BUTTON);
    await signIn(tab, 'ann');
    await tab.shows('ann@example.com', 'This key does not exist');
    await tab.lacks('code=');
    const [token] = await two.tokens();
    assert.deepEqual(token.Roles.map(role => role.Name), ['ops']);
    assert.equal(Date.parse(token.ExpirationTime) - Date.parse(token.CreateTime), 8 * 3600_000);
    await tab.fill({ Value: 'hello' });
    await tab.click('Create');
    await tab.shows('Value (5 bytes)');
    await tab.click('Changes of this key');
    await tab.shows('created by ann@example.com');
  },

  async 'logging out deletes the token, and the redirect works only once'(tab, two) {
    const secret = await tab.value('localStorage.token');
    await tab.click('Log out');
    await tab.shows(BUTTON);
    await tab.lacks(secret);
    await until(async () => assert.deepEqual(await two.tokens(), []));
    await visit(tab, tab.requests.find(url => url.startsWith(`${REDIRECTS[0]}?code=`)));
    await tab.shows('This login has not begun in this tab.');
  },

  async 'a cancelled login, and one without a matching group, say why'(tab, two) {
    await tab.click(BUTTON);
    await tab.click('[ Cancel ]');
    await tab.shows('The provider has refused the login', 'aborted');
    await tab.click(BUTTON);
    await signIn(tab, 'eve');
    await tab.shows('The login has failed', 'no binding rule');
    assert.deepEqual(await two.tokens(), []);
  },

  async 'unsafe settings, other redirects and bearer tokens are refused'(_, two) {
    const post = (path, body) => two.api('POST', `acl/${path}`, { AuthMethod: 'sso', ...body });
    const RedirectURI = 'http://localhost:1234/oidc/callback';
    await post('oidc/auth-url', { RedirectURI, ClientNonce: 'mine' });
    await assert.rejects(post('oidc/auth-url', { RedirectURI }), /400 missing ClientNonce/);
    for (const other of ['', `${RedirectURI}/`, `${RedirectURI}?a`, REDIRECTS[0].replace('85', ''),
      ...['.invalid', ':1@a.invalid'].map(end => `http://localhost${end}/oidc/callback`)]) {
      await assert.rejects(post('oidc/auth-url', { RedirectURI: other }), /400 unauthorized/);
    }
    await assert.rejects(post('oidc/auth-url', { Meta: { a: 'a'.repeat(505) } }), /400 .*Meta/);
    await assert.rejects(post('oidc/callback', { Code: 'a'.repeat(16_384) }), /400 .*request/);
    await assert.rejects(post('login', { BearerToken: 'a.b.c' }), /takes no bearer token/);
    const method = await two.api('GET', 'acl/auth-method/sso');
    const { Config } = await two.api('PUT', 'acl/auth-method/sso', method);
    // The later logins show that the update has kept the secret.
    for (const shown of [method.Config, Config]) assert.equal(shown.OIDCClientSecret, '<hidden>');
    const write = changes => two.api('PUT', 'acl/auth-method',
      { Name: 'other', Type: 'oidc', Config: { ...Config, OIDCClientSecret: 'a', ...changes } });
    await assert.rejects(write(Config), /send the real secret/);
    await assert.rejects(write({ OIDCClientID: '' }), /'OIDCClientID' must be set/);
    await assert.rejects(write({ OIDCDiscoveryURL: AGENT }), /must begin with https/);
    await assert.rejects(write({ OIDCClientSecret: '', OIDCClientUsePKCE: false }), /Secret' must/);
    await assert.rejects(write({ AllowedRedirectURIs: [`${AGENT}/*`] }), /wildcard/);
    await write({ OIDCDeviceFlow: false });
    await assert.rejects(post('oidc/device-code', { AuthMethod: 'other' }), /set OIDCDeviceFlow/);
  },

  async 'the command opens a browser, and ignores other requests'(tab, two) {
    const BROWSER = join(directory, 'open');
    writeFileSync(BROWSER, '#!/bin/sh\necho "$1" >"$0.url"\n', { mode: 0o755 });
    const command = login('desktop', { BROWSER }, '-meta=ticket=7');
    const [url] = await command.prints(/http:\S+(?=\n)/);
    await until(() => assert.equal(readFileSync(`${BROWSER}.url`, 'utf8').trim(), url));
    assert.equal((await fetch('http://127.0.0.1:8550/oidc/callback?state=a&code=b')).status, 404);
    await visit(tab, url);
    await signIn(tab, 'bob');
    await tab.shows('You can close this tab.');
    await command.exits(0);
    await command.prints(/Logged in as bob@example.com until /);
    assert.equal(statSync(command.sink).mode & 0o777, 0o600);
    assert.match((await tokenIn(two, command.sink)).Description, /subject bob: {"ticket":"7"}/);
  },

  async 'a flood from the same address only delays a login'(tab, two) {
    const post = (path, body) =>
      two.api('POST', `acl/oidc/${path}`, { AuthMethod: 'sso', ClientNonce: 'a', ...body });
    const errors = [];
    let isOver = false;
    const flood = Array.from({ length: 60 }, async () => {
      while (!isOver) {
        const { AuthURL } = await post('auth-url', { RedirectURI: REDIRECTS[1] });
        const State = new URL(AuthURL).searchParams.get('state');
        await post('callback', { State, Code: 'wrong' }).catch(error => errors.push(error.message));
      }
    });
    try {
      const command = login('flooded', { BROWSER: 'true' });
      await visit(tab, (await command.prints(/http:\S+(?=\n)/))[0]);
      await signIn(tab, 'bob');
      await command.exits(0);
    } finally {
      isOver = true;
      await Promise.all(flood);
    }
    // On a busy machine, the provider does not answer the whole flood in time.
    assert.deepEqual(errors.filter(error => !/invalid_grant|no answer within/.test(error)), []);
  },

  async 'over SSH, the command shows a code, and waits'(tab, two) {
    const isPolled = once(two.provider, 'grant.error', { signal: AbortSignal.timeout(120_000) });
    const confirmed = login('ssh', { SSH_CONNECTION: 'yes', DISPLAY: ':0' });
    await enterCode(tab, confirmed);
    assert.equal((await isPolled)[1].error, 'authorization_pending');
    const denied = login('denied', {}, '-device');
    await tab.click('Continue');
    await signIn(tab, 'ann');
    await tab.shows('Sign-in Success');
    await enterCode(tab, denied);
    await tab.click('[ Abort ]');
    await confirmed.exits(0);
    assert.equal((await tokenIn(two, confirmed.sink)).Name, 'ann@example.com');
    await denied.exits(1);
    await denied.prints(/access_denied/);
    assert(!existsSync(denied.sink) && !existsSync(`${denied.sink}.new`));
  },
});
