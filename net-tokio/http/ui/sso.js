// @ts-check
// Single sign-on with OIDC. The tab leaves for the provider, and comes back with a code. Meanwhile
// it keeps a secret without which the code is useless, so a link from somebody else's login does
// nothing here.

import { CHANGE_MS, describe, Refused, send, sleep } from './api.js';

/** @typedef {{ Name: string, DisplayName: string }} Method */
/** @typedef {{ method: string, nonce: string, state: string, page: string }} Begun */

const BEGUN = 'login';
const FAILURE = 'login-failure';
const ISSUED = 'login-token';
const RETRY_MS = 500;
const MAX_ATTEMPTS = 120;

/**
 * Repeats a step while the leader's rate limit refuses it, which leaves the login valid.
 * @param {string} path
 * @param {object} body
 */
const post = async (path, body) => {
  const how = { method: 'POST', body: JSON.stringify(body), token: '', limit: CHANGE_MS };
  for (let attempt = 1; ; attempt++) {
    try {
      return (await send(`/v1/acl/oidc/${path}`, how)).data;
    } catch (error) {
      const isLimited = error instanceof Refused && error.status === 429;
      if (!isLimited || attempt === MAX_ATTEMPTS) throw error;
    }
    await sleep(RETRY_MS);
  }
};

/** @param {unknown} error */
export const loginFailure = error =>
  `The login has failed: ${error instanceof Refused ? error.message : describe(error)}`;

/** @returns {Promise<Method[]>} */
export const loadMethods = async () => (await send('/v1/acl/oidc/methods', { token: '' })).data;

/**
 * Returns the address at which the person logs in.
 * @param {string} method
 * @returns {Promise<string>}
 */
export const beginLogin = async method => {
  const nonce = crypto.getRandomValues(new Uint32Array(4)).join('-');
  const { AuthURL } = await post('auth-url',
    { AuthMethod: method, ClientNonce: nonce, RedirectURI: `${location.origin}/ui/oidc/callback` });
  const state = new URL(AuthURL).searchParams.get('state');
  sessionStorage.setItem(BEGUN, JSON.stringify({ method, nonce, state, page: location.href }));
  return AuthURL;
};

/**
 * Exchanges the provider's answer for an ACL token. Returns why that has failed, or an empty text.
 * @param {Begun} begun
 * @param {URLSearchParams} answer
 */
const redeem = async ({ method, nonce, state, page }, answer) => {
  const code = answer.get('code');
  if (!code) {
    const why = answer.get('error_description') ?? answer.get('error') ?? 'it has sent no code';
    const isScope = answer.get('error') === 'invalid_scope';
    const advice = isScope ? '; check OIDCScopes of the auth method' : '';
    return `The provider has refused the login: ${why}${advice}`;
  }
  const datacenter = new URL(page).searchParams.get('dc');
  const query = datacenter ? `?dc=${encodeURIComponent(datacenter)}` : '';
  const issuer = answer.get('iss') ?? '';
  try {
    const { SecretID } = await post(`callback${query}`,
      { AuthMethod: method, ClientNonce: nonce, State: state, Code: code, Iss: issuer });
    localStorage.setItem(ISSUED, JSON.stringify({ secret: SecretID, query }));
    localStorage.setItem('token', SecretID);
    return '';
  } catch (error) {
    return loginFailure(error);
  }
};

/** Handles the provider's redirect. Returns the address of the view to show next. */
export const finishLogin = async () => {
  const answer = new URLSearchParams(location.search);
  /** @type {Begun | null} */
  const begun = JSON.parse(sessionStorage.getItem(BEGUN) ?? 'null');
  if (!begun || begun.state !== answer.get('state')) {
    sessionStorage.setItem(FAILURE, 'This login has not begun in this tab. Log in again.');
    return '/ui/#/login';
  }
  sessionStorage.removeItem(BEGUN);
  sessionStorage.setItem(FAILURE, await redeem(begun, answer));
  return begun.page;
};

/** Why the login that has just led to this page has failed, or an empty text. */
export const takeLoginFailure = () => {
  const failure = sessionStorage.getItem(FAILURE) ?? '';
  sessionStorage.removeItem(FAILURE);
  return failure;
};

/** Deletes the token that this browser has got by a login. A pasted token may have other users. */
export const endLogin = () => {
  const issued = JSON.parse(localStorage.getItem(ISSUED) ?? 'null');
  if (!issued) return;
  localStorage.removeItem(ISSUED);
  const headers = { 'X-Consul-Token': issued.secret, 'X-Requested-With': 'quorate' };
  // The request outlives the page, so that logging out does not wait for a leader.
  fetch(`/v1/acl/logout${issued.query}`, { method: 'POST', headers, keepalive: true })
    .catch(() => { /* The token then expires. */ });
};
