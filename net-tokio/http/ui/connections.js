// On the page of a service: who talks to whom, as proxies have seen it.

import { h } from './dom.js';
import { dot, link, linkTo, list } from './parts.js';
import { named } from './store.js';

const ROWS = 10;
const DAY_S = 86_400;
const HOST = /\.node$/;

// The agent knows the day of the last connection, but not its time.
const when = second => {
  const days = Math.floor((Date.now() / 1000 - second) / DAY_S);
  if (days < 1) return 'in the last 24 hours';
  return days < 2 ? 'in the last two days' : `${days} days ago`;
};

// One end of a connection, with its health, unless it is denied. Its name is in lower case.
const end = (name, isDenied) => {
  const isHost = HOST.test(name);
  const plain = name.replace(HOST, '');
  const known = named(name);
  const shown = known?.name ?? plain;
  return [dot(isDenied ? 'denied' : known?.status ?? 'gone'), isHost && h('span', {}, 'programs on'),
    link((isHost ? linkTo.node : linkTo.service)(shown), shown)];
};

const state = p => {
  if (p.IsAllowed) {
    return h('span', { class: 'end quiet' },
      p.Allowed ? `seen ${when(p.Allowed)}` : `denied ${when(p.Refused)}, allowed now`);
  }
  return h('span', { class: 'end badge critical' },
    p.Refused ? `denied ${when(p.Refused)}` : `seen ${when(p.Allowed)}, denied now`);
};

const row = p => h('li', { 'data-key': p.Name },
  h('div', { class: 'line' }, end(p.Name, !p.IsAllowed), state(p)),
  !p.IsAllowed && p.Reason && h('p', { class: 'notes quiet' }, `Because of ${p.Reason}`));

// Those that are refused come first.
const side = (title, id, all, empty) => h('section', { class: 'card' }, h('h2', {}, title),
  list(id, [...all].sort((a, b) => a.IsAllowed - b.IsAllowed), row, empty, ROWS));

export const connections = (name, { Rules: rules, Sources: from, Destinations: to }) => [
  rules !== '' && h('p', { class: 'quiet' }, `Intentions: ${rules}.`),
  from.length + to.length > 0 && h('div', { class: 'columns', 'data-key': 'connections' },
    side(`Downstreams of ${name}`, `sources ${name}`, from, 'No inbound connections observed.'),
    side(`Upstreams of ${name}`, `destinations ${name}`, to, 'No outbound connections observed.')),
];

const dependent = d => h('li', { 'data-key': d.Name }, h('div', { class: 'line' }, end(d.Name),
  h('span', { class: 'end quiet' }, d.Through ? `through ${d.Through}` : 'directly')));

// What a service without a healthy instance takes with it.
export const dependents = (name, { Dependents: all }) => all.length > 0 &&
  h('section', { class: 'card', 'data-key': 'dependents' },
    h('h2', {}, `Dependents of ${name} (${all.length.toLocaleString('en')})`),
    h('p', { class: 'critical' }, `${name} has no healthy instance, so these may fail as well.`),
    list(`dependents ${name}`, all, dependent, '', ROWS));
