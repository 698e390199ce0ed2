// The frame around the views: addresses, search, and the line that says what does not work.

import { access as rules } from './access.js';
import {
  access, advice, datacenter, describe, follow, hasNoAnswer, poll, send, withParameters,
} from './api.js';
import * as changes from './changes.js';
import { paintCode } from './code.js';
import { distances, ZONES } from './distances.js';
import { h, update } from './dom.js';
import { history as past, movedAddress } from './history.js';
import { hosts } from './hosts.js';
import { intentions } from './intentions.js';
import * as keys from './keys.js';
import { canLogIn, showLogin, startLogin, whoText } from './login.js';
import { copy, forgetMore, heading, link, showMore } from './parts.js';
import { isAsking, maySome, watchPermissions } from './permissions.js';
import { policies } from './policies.js';
import { followFindings, problemsQuery } from './problems.js';
import { roles } from './roles.js';
import * as sessions from './sessions.js';
import { forgetCatalog, store, want, watch } from './store.js';
import { checkSoon } from './syntax.js';
import * as time from './timeline.js';
import { tokens } from './tokens.js';
import { topology } from './topology.js';
import * as views from './views.js';

const $ = id => document.getElementById(id);
const content = $('content');

const searchQuery = text => `/v1/kv/?keys&containing=${encodeURIComponent(text.trim())}`;
const of = field => name => name && `limit=8&${field}=${encodeURIComponent(name)}`;
const latest = changes.open(() => 'limit=8');
// Begins both, and ends them together.
const both = (a, b) => (...where) => {
  const ends = [a(...where), b(...where)];
  return () => ends.forEach(end => end());
};
// A view gets its data from a blocking `query`, from `poll`, or `once`. `actions` has a function
// for each `data-do`. `isStandalone`: it works without nodes and services. `menu`: its entry there.
// `formatOf` says how to check the text area of a form. `isOffered`: whether the menu has it.
// `catalog` returns the parameters for the nodes and services that it shows.
const VIEWS = {
  '': { show: views.overview, open: both(both(time.openExcerpt, latest), followFindings),
    query: problemsQuery, catalog: () => ({ summary: '' }) },
  services: { show: (name, page) => name ? views.service(name, page) : views.services(),
    query: name => name && `/v1/quorate/connections/${encodeURIComponent(name)}`,
    open: changes.open(of('service')), catalog: views.wants.services },
  nodes: { show: (name, page) => name ? views.node(name, page) : views.nodes(),
    query: sessions.query, actions: sessions.actions, open: changes.open(of('node')),
    catalog: views.wants.nodes },
  checks: { show: views.checks, catalog: views.wants.checks },
  keys: { show: keys.keys, query: keys.query, open: keys.open, actions: keys.actions,
    isVolatile: keys.isVolatile, formatOf: keys.formatOf, isStandalone: true,
    isOffered: () => maySome('key', 'read') },
  distances: { show: distances, query: () => '/v1/coordinate/nodes',
    catalog: () => ({ meta: ZONES.join() }) },
  history: past,
  login: { isStandalone: true },
  access: { show: rules, once: () => '/v1/acl/suggestions', isStandalone: true, menu: 'tokens' },
  search: { show: views.search, once: searchQuery, catalog: views.wants.search },
  hosts, intentions, policies, roles, tokens, topology,
};

// The view that is shown: its name, what it shows, and the answer to its own query.
let page = { name: null, stop: () => {} };

const decode = text => {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
};

const readAddress = () => {
  const [, name = '', rest = ''] = /^#\/([^/]*)\/?(.*)$/s.exec(location.hash) ?? [];
  const decoded = rest.split('/').map(decode).join('/');
  const moved = movedAddress(name, decoded);
  if (moved) {
    history.replaceState(null, '', moved);
    return readAddress();
  }
  return { name: Object.hasOwn(VIEWS, name) ? name : '', rest: decoded };
};

const isOffered = name => VIEWS[VIEWS[name].menu ?? name].isOffered?.() !== false;

// Whether the token allows nothing in this view. Text that is not saved stays visible.
const needsLogin = () => {
  if (access.isUnknown) return !(page.isDirty || page.name === 'keys' && keys.hasDrafts());
  if (!store.isHidden) return false;
  return !VIEWS[page.name].isStandalone || !access.token && !isOffered(page.name);
};

const showsLogin = () => canLogIn() && (page.name === 'login' || needsLogin());

// Says that a view may be incomplete.
const hiddenText = () => {
  if (!access.isOn) return '';
  if (!access.token) return 'You are not logged in. ACLs may hide entries.';
  const isFiltered = page.isFiltered || store.isFiltered && !VIEWS[page.name].isStandalone;
  return isFiltered ? 'Your ACL token may not read everything, so entries may be missing.' : '';
};

// The entries of the menu in which the token may see something.
const offered = () => [...$('menu').children].filter(a => {
  const name = a.hash.split('/')[1];
  if (access.isUnknown) return false;
  return VIEWS[name].isStandalone ? isOffered(name) : !store.isHidden;
});

const noAccess = () => {
  const others = offered().map((a, i) => [i > 0 && ', ', link(a.hash, a.textContent)]);
  return ['No access', h('section', { class: 'card empty' }, heading('No access'),
    h('p', {}, 'Your ACL token may not read nodes or services. To use another one, log out.'),
    others.length > 0 && h('p', {}, 'It has access to: ', others, '.'))];
};

const viewContent = () => {
  if (needsLogin()) return noAccess();
  const [title, parts] = VIEWS[page.name].show(page.rest, page);
  return [title, [parts, h('p', { id: 'hidden', class: 'quiet' }, hiddenText())]];
};

const stateText = () => {
  if (needsLogin()) return '';
  if (access.isUnknown) return store.problem;
  if (store.problem && !store.isHidden) return `${store.problem} Trying again …`;
  if (store.isLoaded && store.isAlone) {
    const keys = store.hasServers && !store.leader ? ', and the KV store is read-only' : '';
    return `No other agent answers${keys}. Nodes and services may have changed since.`;
  }
  if (store.isLoaded && store.hasServers && !store.leader) {
    return 'No Raft leader: the KV store is read-only. Nodes and services are up to date.';
  }
  if (page.data !== undefined && page.error) return `${page.error} Trying again …`;
  return store.self?.warning ? `${store.self.name}: ${store.self.warning}` : '';
};

const draw = () => {
  const state = stateText();
  if ($('state').textContent !== state) $('state').textContent = state;
  showLogin({ isShown: showsLogin(), isRequired: store.isHidden });
  if (store.self) showPlace(store.self);
  $('footer').textContent = [$('where').textContent, whoText()].filter(Boolean).join(' · ');
  $('find').hidden = access.isUnknown || store.isHidden;
  const entries = offered();
  for (const a of $('menu').children) a.hidden = !entries.includes(a);
  const hasAnswer = store.isLoaded || store.problem !== '';
  $('menu').hidden = entries.length === 0;
  if (hasAnswer && $('menu').classList.contains('waiting')) {
    $('menu').classList.remove('waiting');
    markMenu();
  }
  if (showsLogin()) {
    document.title = 'Log in – quorate';
    update(content, h('main', {}, h('div')));
    return;
  }
  if (page.name === 'login') {
    // Only an answer tells whether ACLs are on, and whether the token is valid.
    if (hasAnswer) location.replace(`#${location.hash.slice('#/login'.length) || '/'}`);
    return;
  }
  if (!store.isLoaded && !VIEWS[page.name].isStandalone && !needsLogin()) {
    update(content, h('main', {}, h('p', { class: 'quiet' }, 'Loading …')));
    return;
  }
  const [title, parts] = viewContent();
  const key = `${page.name}/${page.rest}`;
  // Buttons would appear a moment after their rows.
  if (isAsking() && content.firstElementChild.dataset.key === key) return;
  document.title = `${title} – quorate`;
  const focused = document.activeElement;
  update(content, h('main', {}, h('div', { 'data-key': key }, parts)));
  // An element loses the focus when it moves.
  if (focused !== document.activeElement && focused.isConnected) {
    focused.focus({ preventScroll: true });
  }
  if (!focused.isConnected) content.querySelector('h1')?.focus({ preventScroll: true });
  keys.showSaved(page.rest, $('value'));
  paintCode();
  const hasRows = !VIEWS[page.name].catalog || store.catalog;
  if (page.top !== undefined && hasRows && (!page.query || page.data !== undefined)) {
    scrollTo(0, page.top);
    page.top = undefined;
  }
};

const render = () => {
  draw();
  const { catalog, isStandalone } = VIEWS[page.name];
  // A standalone view leaves connections to the agent for other windows.
  want(catalog?.(page.rest) ?? {}, !isStandalone);
};

// Which datacenter the page shows, and which agent answers.
const showPlace = ({ dc, name }) => {
  // A bookmark of Consul's page names the datacenter of this agent, too.
  if (datacenter.toLowerCase() === dc.toLowerCase()) {
    location.replace(location.pathname + location.hash);
  }
  const [select, all] = [$('datacenter'), store.datacenters];
  select.hidden = all.length < 2;
  $('where').textContent = select.hidden ? `${dc} · ${name}` : `from ${name}`;
  if ([...select.options].map(o => o.value).join() === all.join()) return;
  const shown = (datacenter || dc).toLowerCase();
  select.replaceChildren(...all.map(n => new Option(n, n, false, n.toLowerCase() === shown)));
};
$('datacenter').addEventListener('change', event => {
  const { value } = event.target;
  // Everything on the page belongs to the other one, also if the reader chooses to stay.
  event.target.replaceChildren();
  showPlace(store.self);
  location.search = value === store.self.dc ? '' : `?dc=${encodeURIComponent(value)}`;
});

let frame = 0;
const renderSoon = () => {
  if (frame) return;
  frame = requestAnimationFrame(() => {
    frame = 0;
    render();
  });
};

const markMenu = () => {
  for (const a of $('menu').children) {
    const isHere = a.hash.split('/')[1] === (VIEWS[page.name].menu ?? page.name);
    if (isHere) a.setAttribute('aria-current', 'page');
    else a.removeAttribute('aria-current');
    // On a phone, the menu scrolls sideways.
    if (isHere) $('menu').scrollLeft = a.offsetLeft - ($('menu').clientWidth - a.offsetWidth) / 2;
  }
};

// Loads and follows what a view needs in addition to the store. Returns a function that ends it.
const load = (view, path) => {
  return follow(path, (data, { isFiltered, total }) => {
    // The message is about another value.
    const isOther = view.data?.[0]?.ModifyIndex !== data?.[0]?.ModifyIndex;
    if (view.name === 'keys' && isOther) view.result = '';
    view.isFiltered = isFiltered;
    view.total = total;
    view.data = data;
    view.error = undefined;
    renderSoon();
  }, async error => {
    view.error = describe(error);
    renderSoon();
    if (view.data !== undefined || !error.status) return;
    // Without a leader, a single server can still read keys.
    const answer = await send(withParameters(path, 'stale')).catch(() => undefined);
    view.data ??= answer?.data;
    renderSoon();
  }, () => VIEWS[view.name].isVolatile?.(view.data));
};

// Follows the query of a view. It changes when the reader asks for more rows.
const startQuery = view => {
  view.stopQuery?.();
  view.query = VIEWS[view.name].query?.(view.rest);
  view.stopQuery = view.query ? load(view, view.query) : undefined;
};

// Loads a view now, and every few seconds. An answer that is still on its way is dropped.
const startPolling = view => {
  view.stopPolling?.();
  view.stopPolling = poll(get => VIEWS[view.name].poll(get, view.rest, view.data), data => {
    view.data = data;
    view.error = undefined;
    renderSoon();
  }, error => {
    view.error = describe(error);
    renderSoon();
  });
};

const hasSecret = () => page.created?.length > 0;

// Whether the reader agrees to lose what only this view has.
const mayLeave = () => hasSecret()
  ? confirm('The SecretID of the new token is not shown again. Leave anyway?')
  : !page.isDirty || confirm('Discard the changes that you have not saved?');

const open = () => {
  const { name, rest } = readAddress();
  if (name === page.name && rest === page.rest) return false;
  if (!mayLeave()) {
    history.pushState(null, '', page.hash);
    showSearch();
    return false;
  }
  page.stop();
  page.stopPolling?.();
  page.stopQuery?.();
  forgetCatalog();
  const { once, open: begin } = VIEWS[name];
  const next = { name, rest, hash: location.hash, result: page.farewell };
  page = next;
  if (VIEWS[name].poll) startPolling(next);
  startQuery(next);
  next.stop = begin?.(rest, renderSoon) ?? (() => {});
  if (once) loadOnce(next, once(rest));
  markMenu();
  render();
  return true;
};

// The same for what does not change while somebody reads it.
const loadOnce = async (view, path) => {
  try {
    ({ data: view.data, isFiltered: view.isFiltered } = await send(path));
  } catch (error) {
    view.error = describe(error);
  }
  renderSoon();
};

const showSearch = () => {
  $('search').value = page.name === 'search' ? page.rest : '';
};

// A link leads to the top of a view. The back button leads to where the reader was.
let isLink = false;
const positions = new Map();
// The timer that starts a search when the reader pauses.
let typing;
const followAddress = () => {
  if (!open()) return;
  clearTimeout(typing);
  showSearch();
  content.querySelector('h1')?.focus({ preventScroll: true });
  if (isLink) scrollTo(0, 0);
  else page.top = positions.get(location.hash);
  isLink = false;
  content.querySelector('[data-focus]')?.focus();
};

const say = (text, isBad) => {
  page.result = text;
  page.isBad = isBad;
  render();
};

const act = async element => {
  const at = page;
  if (at.isSaving) return;
  const view = VIEWS[at.name];
  // The action reads its form before the page changes.
  const running = view.actions[element.dataset.do](element, at);
  at.isSaving = true;
  if (element.matches('form')) say('', false);
  let result = {};
  try {
    result = await running;
    // The change is done, also if this fails.
    const answer = result.say !== undefined && at.query && await send(at.query).catch(() => null);
    if (answer) at.data = answer.data;
  } catch (error) {
    result = { isBad: true, say: hasNoAnswer(error)
      ? 'No answer from the agent. The change may still have been applied.'
      : `That did not work: ${advice(error) ?? error.message}` };
  }
  at.isSaving = false;
  if (page !== at) {
    if (result.isBad) alert(result.say);
    return;
  }
  if (view.poll) startPolling(at);
  if (element.matches('form') && !result.isBad && (result.say || result.go)) at.isDirty = false;
  if (!result.go) say(result.say ?? '', result.isBad);
  if (element.matches('form') && !result.isBad) content.querySelector('[data-focus]')?.focus();
  if (result.go) {
    isLink = true;
    at.farewell = result.say;
    location.hash = result.go;
    renderSoon();
  }
};

addEventListener('hashchange', followAddress);

document.addEventListener('click', event => {
  const target = event.target.closest('a, button');
  if (target?.id === 'skip') {
    event.preventDefault();
    document.querySelector('main:not([hidden])').focus();
  } else if (target?.matches('a[href^="#"]')) {
    isLink = true;
    positions.set(location.hash, scrollY);
  } else if (target?.dataset.do === 'more') {
    showMore(target.dataset);
    if (VIEWS[page.name].query?.(page.rest) !== page.query) startQuery(page);
    render();
  } else if (target?.dataset.do === 'copy') {
    copy(target);
  } else if (target?.matches('button[data-do]')) {
    act(target);
  }
  const moment = time.addressAt(event, page.name === 'history' ? page.rest : '');
  if (moment) location.hash = moment;
});

content.addEventListener('submit', event => {
  event.preventDefault();
  act(event.target);
});

content.addEventListener('input', event => {
  const form = event.target.closest('form[data-do]:not([role=search])');
  if (event.target.id === 'filter') {
    page.filter = event.target.value;
    renderSoon();
  } else if (form) {
    // The drafts of keys outlive their view.
    if (page.name === 'keys') keys.typed(form);
    else page.isDirty = true;
    if (event.target.matches('textarea')) page.syntax = undefined;
    checkSoon(page, form, VIEWS[page.name].formatOf, renderSoon);
    page.result = '';
    renderSoon();
  }
});

addEventListener('resize', () => {
  markMenu();
  renderSoon();
});

const find = () => {
  clearTimeout(typing);
  const text = $('search').value;
  if (!text.trim() && page.name !== 'search') return;
  const address = text.trim() ? `#/search/${encodeURIComponent(text)}` : '#/';
  forgetMore();
  // Only the first letter adds an entry to the history.
  if (page.name === 'search') history.replaceState(null, '', address);
  else history.pushState(null, '', address);
  open();
};
$('search').addEventListener('input', () => {
  clearTimeout(typing);
  typing = setTimeout(find, 200);
});
$('find').addEventListener('submit', event => {
  event.preventDefault();
  find();
  content.querySelector('h1')?.focus();
});

document.addEventListener('keydown', event => {
  const isTyping = event.target.matches('input, textarea');
  if (event.key !== '/' || isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  $('search').focus();
});

startLogin(() => keys.hasDrafts() || hasSecret() || Boolean(page.isDirty), renderSoon);
watchPermissions(renderSoon);
open();
showSearch();
watch(renderSoon);
