// @ts-check
// Logging in and out. Another token reloads every tab, so no data of the previous token remains.
// Only a tab with unsaved text stays after a login in another one, and uses the new token.

import { access, describe, Refused, send, UNKNOWN_TOKEN } from './api.js';
import { h } from './dom.js';
import { beginLogin, endLogin, loadMethods, loginFailure, takeLoginFailure } from './sso.js';
import { tokenName } from './words.js';

const METHODS_RETRY_MS = 5000;

/** @param {string} id */
const element = id => /** @type {HTMLElement} */ (document.getElementById(id));
const input = /** @type {HTMLInputElement} */ (element('token'));

/**
 * The token that is logged in. Only the leader can describe it.
 * @type {import('./tokens.js').Token | undefined}
 */
export let ownToken;
let isLeaving = false;
let hasAskedForMethods = false;

/** @param {boolean} keepsView An address can contain a name that only the old token may read. */
const reload = keepsView => {
  isLeaving = true;
  // The reload waits if the agent does not answer.
  document.body.hidden = true;
  if (!keepsView) history.replaceState(null, '', '#/');
  location.reload();
};

/**
 * Why nobody can log in with this secret. Empty: it works.
 * @param {string} token
 */
const refusal = async token => {
  const unknown = 'The agent does not know this ACL token. Enter its SecretID, not its AccessorID.';
  if (!/^[ -~]+$/.test(token)) return unknown;
  try {
    // This needs no permission and no leader.
    await send('/v1/catalog/service/consul', { token });
    return '';
  } catch (error) {
    return error instanceof Error && error.message === UNKNOWN_TOKEN ? unknown : describe(error);
  }
};

/** Who is logged in. Empty: nobody. */
export const whoText = () => !access.token ? '' : access.isUnknown ? 'Invalid token'
  : ownToken ? tokenName(ownToken) : 'Logged in';

/** Adds a button for each OIDC provider. Only the leader knows them, so this may take retries. */
const offerProviders = async () => {
  hasAskedForMethods = true;
  try {
    const buttons = (await loadMethods()).map(({ Name, DisplayName }) =>
      h('button', { type: 'button', class: 'main', value: Name },
        `Log in with ${DisplayName || Name}`));
    element('providers').replaceChildren(...buttons);
  } catch (error) {
    const isFinal = error instanceof Refused && error.status < 500;
    if (!isFinal) setTimeout(offerProviders, METHODS_RETRY_MS);
  }
};

/** Whether ACLs are on, and no valid token is logged in. */
export const canLogIn = () => access.token ? access.isUnknown : access.isOn;

/** Why the login page is shown. @param {boolean} isRequired */
const reason = isRequired => {
  if (access.isUnknown) return 'Your ACL token has expired or been deleted.';
  return isRequired ? 'This cluster is protected by ACLs.'
    : 'Without a login, you have only the permissions of the anonymous token.';
};

/**
 * Updates the header, and shows the login page in the place of the view, or hides it.
 * @param {{isShown: boolean, isRequired: boolean}} page `isRequired`: the view needs a login.
 */
export const showLogin = ({ isShown, isRequired }) => {
  const isAppearing = isShown && element('login').hidden;
  element('login').hidden = !isShown;
  element('content').hidden = isShown;
  element('reason').textContent = reason(isRequired);
  if (isAppearing) input.focus();
  if (isShown && !hasAskedForMethods) offerProviders();
  element('enter').hidden = isShown || !canLogIn();
  // The address of the login page ends with that of the view to which it leads back.
  element('enter').setAttribute('href', `#/login${location.hash.slice(1)}`);
  element('account').hidden = !access.token;
  element('who').textContent = element('who').title = whoText();
};

/**
 * @param {() => boolean} hasDrafts Whether a reload would lose typed text or a new secret.
 * @param {() => void} onChange
 */
export const startLogin = (hasDrafts, onChange) => {
  const mayLeave = () =>
    !hasDrafts() || confirm('Discard the text that you have not saved or copied?');
  element('access').addEventListener('submit', async event => {
    event.preventDefault();
    const token = input.value.trim();
    const why = await refusal(token);
    element('refusal').textContent = why;
    if (why) input.select();
    if (why || !mayLeave()) return;
    input.value = '';
    localStorage.setItem('token', token);
    reload(true);
  });
  input.addEventListener('input', () => element('refusal').replaceChildren());
  element(access.token ? 'notice' : 'refusal').textContent = takeLoginFailure();
  element('providers').addEventListener('click', async ({ target }) => {
    if (!(target instanceof HTMLButtonElement) || !mayLeave()) return;
    try {
      const address = await beginLogin(target.value);
      isLeaving = true;
      location.assign(address);
    } catch (error) {
      element('refusal').textContent = loginFailure(error);
    }
  });
  element('logout').addEventListener('click', () => {
    if (!mayLeave()) return;
    endLogin();
    localStorage.removeItem('token');
    reload(false);
  });
  const followStorage = () => {
    const token = localStorage.getItem('token') ?? '';
    if (token === access.token) return;
    if (!token || !hasDrafts()) {
      reload(token !== '');
      return;
    }
    access.token = token;
    ownToken = undefined;
    element('notice').textContent = 'Another tab has logged in. Save your text, then reload.';
    onChange();
  };
  addEventListener('storage', followStorage);
  // The back button can revive a page with all of its data, such as the secret of a new token.
  addEventListener('pageshow', event => {
    if (event.persisted && access.isOn) reload(true);
  });
  addEventListener('beforeunload', event => {
    if (!isLeaving && hasDrafts()) event.preventDefault();
  });
  if (!access.token) return;
  send('/v1/acl/token/self').then(({ data }) => {
    ownToken = data;
    onChange();
  }, () => { /* The header then says "Logged in". */ });
};
