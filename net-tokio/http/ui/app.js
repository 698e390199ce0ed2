// The frame around the views: addresses, search, and the line that says what does not work.

import { access as rules } from './access.js';
import { access, datacenter, describe, follow, hasNoAnswer, send, withParameters } from './api.js';
import * as changes from './changes.js';
import { distances } from './distances.js';
import { h, update } from './dom.js';
import * as keys from './keys.js';
import { copy, forgetMore, showMore } from './parts.js';
import { followChecks, store, watch } from './store.js';
import * as time from './timeline.js';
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
const VIEWS = {
  '': { show: views.overview, open: both(time.open, latest), query: () => '/v1/quorate/problems' },
  services: { show: (name, page) => name ? views.service(name, page) : views.services(),
    query: name => name && `/v1/quorate/connections/${encodeURIComponent(name)}`,
    open: changes.open(of('service')) },
  nodes: { show: name => name ? views.node(name) : views.nodes(), open: changes.open(of('node')) },
  checks: { show: views.checks },
  keys: { show: keys.keys, query: keys.query, open: keys.open },
  events: { show: views.events, open: changes.open(() => 'limit=500') },
  distances: { show: distances, query: () => '/v1/coordinate/nodes' },
  timeline: { show: time.timeline, open: time.open },
  access: { show: rules, once: () => '/v1/acl/suggestions' },
  search: { show: views.search, once: searchQuery },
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
  const known = Object.hasOwn(VIEWS, name) ? name : '';
  return { name: known, rest: rest.split('/').map(decode).join('/') };
};

const stateText = () => {
  if (store.problem) return `${store.problem} Trying again …`;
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

const render = () => {
  const state = stateText();
  if ($('state').textContent !== state) $('state').textContent = state;
  $('access').hidden = !access.isDenied && !access.token;
  $('rules').hidden = !store.self?.copyAge && page.name !== 'access';
  if (store.self) showPlace(store.self);
  if (!store.isLoaded && page.name !== 'keys') {
    update(content, h('main', {}, h('p', { class: 'quiet' }, 'Loading …')));
    return;
  }
  const [title, parts] = VIEWS[page.name].show(page.rest, page);
  document.title = `${title} – quorate`;
  const focused = document.activeElement;
  update(content, h('main', {}, h('div', { 'data-key': `${page.name}/${page.rest}` }, parts)));
  // An element loses the focus when it moves.
  if (focused !== document.activeElement && focused.isConnected) {
    focused.focus({ preventScroll: true });
  }
  keys.showSaved(page.rest, $('value'));
  if (page.top !== undefined && (!page.query || page.data !== undefined)) {
    scrollTo(0, page.top);
    page.top = undefined;
  }
};

// Which datacenter the page shows, and which agent answers.
const showPlace = ({ dc, name }) => {
  // A bookmark of Consul's page names the datacenter of this agent, too.
  if (datacenter.toLowerCase() === dc.toLowerCase()) location.replace(location.pathname + location.hash);
  const [select, all] = [$('datacenter'), store.datacenters];
  select.hidden = all.length < 2;
  $('where').textContent = select.hidden ? `${dc} · ${name}` : `from ${name}`;
  if ([...select.options].map(o => o.value).join() === all.join()) return;
  const shown = (datacenter || dc).toLowerCase();
  select.replaceChildren(...all.map(n => new Option(n, n, false, n.toLowerCase() === shown)));
};
$('datacenter').addEventListener('change', event => {
  const { value } = event.target;
  // Everything on the page belongs to the other one.
  location.search = value === store.self.dc ? '' : `?dc=${encodeURIComponent(value)}`;
});

$('token').value = access.token;
$('access').addEventListener('submit', event => {
  event.preventDefault();
  access.token = $('token').value.trim();
  // Everything on the page belongs to the old token.
  location.reload();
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
    const isHere = a.hash.split('/')[1] === page.name;
    if (isHere) a.setAttribute('aria-current', 'page');
    else a.removeAttribute('aria-current');
  }
};

// Loads and follows what a view needs in addition to the store. Returns a function that ends it.
const load = (view, path) => {
  return follow(path, data => {
    // The message is about another value.
    if (view.data?.[0]?.ModifyIndex !== data?.[0]?.ModifyIndex) view.result = '';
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
  });
};

const open = () => {
  const { name, rest } = readAddress();
  if (name === page.name && rest === page.rest) return false;
  page.stop();
  const { query, once, open: begin } = VIEWS[name];
  const next = { name, rest, query: query?.(rest), stop: () => {} };
  page = next;
  // The keys need nothing else. That leaves connections to the agent for other windows.
  followChecks(name !== 'keys');
  const ends = [next.query && load(next, next.query), begin?.(rest, renderSoon)].filter(Boolean);
  next.stop = () => ends.forEach(end => end());
  if (once) loadOnce(next, once(rest));
  markMenu();
  render();
  return true;
};

// The same for what does not change while somebody reads it.
const loadOnce = async (view, path) => {
  try {
    view.data = (await send(path)).data;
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
};

const say = (text, isBad) => {
  page.result = text;
  page.isBad = isBad;
  render();
};

const act = async element => {
  const at = page;
  if (at.isSaving) return;
  at.isSaving = element.dataset.do === 'save';
  if (at.isSaving) say('', false);
  let result = {};
  try {
    result = await keys.actions[element.dataset.do](element);
    if (result.say !== undefined) at.data = (await send(keys.query(at.rest))).data;
  } catch (error) {
    result = { isBad: true, say: hasNoAnswer(error)
      ? 'No answer from the agent. The change may still have been applied.'
      : `That did not work: ${error.message}` };
  }
  at.isSaving = false;
  if (page !== at) return;
  if (result.say !== undefined) say(result.say, result.isBad);
  if (result.go) {
    isLink = true;
    location.hash = result.go;
  }
};

addEventListener('hashchange', followAddress);

document.addEventListener('click', event => {
  const target = event.target.closest('a, button');
  if (target?.id === 'skip') {
    event.preventDefault();
    content.focus();
  } else if (target?.matches('a[href^="#"]')) {
    isLink = true;
    positions.set(location.hash, scrollY);
  } else if (target?.dataset.do === 'more') {
    showMore(target.dataset);
    render();
  } else if (target?.dataset.do === 'copy') {
    copy(target);
  } else if (target?.matches('button[data-do]')) {
    act(target);
  }
  const moment = time.addressAt(event);
  if (moment) location.hash = moment;
});

content.addEventListener('submit', event => {
  event.preventDefault();
  act(event.target);
});

content.addEventListener('input', event => {
  const form = event.target.closest('form[data-do]');
  if (form && (keys.typed(form) || page.result)) {
    page.result = '';
    renderSoon();
  }
});

addEventListener('beforeunload', event => {
  if (keys.hasDrafts()) event.preventDefault();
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

open();
showSearch();
watch(renderSoon);
