// What is wrong now, as the agent sorts it: services without any healthy instance come first, and
// what somebody has done on purpose last.

import { datacenter, describe, poll, sleep } from './api.js';
import { h } from './dom.js';
import { copyButton, dot, link, linkTo, list, since, wantedRows } from './parts.js';
import { store } from './store.js';
import { clock, count, duration, instanceName } from './words.js';

const ROWS = 10;
// Number of services of a node that are named.
const NAMES = 5;
// An examination contacts every agent. An open page must not do that in a large cluster.
const MAX_EXAMINED_NODES = 1000;

export const problemsQuery = () => `/v1/quorate/problems?limit=${wantedRows('problems', ROWS)}`;

// What DNS says about it.
const state = p => {
  if (p.Kind === 'gone') return 'no instance is left';
  if (p.Kind === 'agent') return 'has no contact with its cluster';
  if (p.Kind === 'datacenter') return 'does not answer';
  if (p.Kind === 'store') return 'read-only';
  if (p.Kind === 'certificate') {
    const rest = p.Expires - Date.now() / 1000;
    return rest > 0 ? `expires in ${duration(rest)}` : 'has expired';
  }
  if (p.LastResort) return 'in DNS only as a last resort';
  if (p.Status !== 'critical') return 'in DNS, unless “only_passing” is set';
  if (p.Service && !p.Node) {
    return p.Instances === 1 ? 'its only instance is not in DNS'
      : `none of ${p.Instances} instances is in DNS`;
  }
  const names = p.Services.slice(0, NAMES).join(', ');
  const more = p.Services.length - NAMES;
  return names ? `not in DNS, with ${names}${more > 0 ? ` and ${more} more` : ''}` : 'not in DNS';
};

const reasons = p => {
  const text = p.Reasons.map(({ Text: reason, Count: n }) =>
    p.Reasons.length > 1 ? `${reason} on ${n} of ${p.Instances}` : reason).join(', ');
  return text.charAt(0).toUpperCase() + text.slice(1);
};

const title = p => {
  if (p.Kind === 'agent') return 'This agent';
  if (p.Kind === 'datacenter') return `Datacenter ${p.Name}`;
  if (p.Kind === 'store') return link(linkTo.key(''), 'KV store, sessions and locks');
  if (!p.Service) return link(linkTo.node(p.Node), p.Node);
  if (p.Kind === 'certificate') {
    return [h('span', {}, 'Certificate of ', link(linkTo.service(p.Service), p.Service)),
      h('span', {}, 'on ', link(linkTo.node(p.Node), p.Node))];
  }
  const name = p.Node ? instanceName(p.Service, p.ServiceID) : p.Service;
  return [link(linkTo.service(p.Service), name),
    p.Node && h('span', {}, 'on ', link(linkTo.node(p.Node), p.Node))];
};

// A name in another datacenter contains it.
const nameOf = p => datacenter ? p.Name.replace(/\.service\./, `$&${datacenter}.`) : p.Name;

const before = ({ Event: event, Since: start }) => event && h('p', { class: 'notes' },
  `${duration(start - event.Time)} before that: `, h('b', {}, event.Text));

const row = p => h('li', { 'data-key': `${p.Kind} ${p.Name} ${p.ServiceID} ${p.Node}` },
  h('div', { class: 'line' }, dot(p.Status), title(p),
    h('span', { class: `badge ${p.Status}` }, state(p)),
    p.Since > 0 && h('span', { class: 'end quiet when' },
      'for ', since(p.Since * 1000), ', since ', h('time', {}, clock(p.Since * 1000)))),
  h('p', { class: 'notes output' }, reasons(p)),
  p.Kind === 'service' && [before(p),
    h('p', { class: 'notes' }, h('code', {}, nameOf(p)), ' ', copyButton(nameOf(p)))]);

const isHidden = p => p.Kind === 'hidden';

// What `quorate doctor` finds. `gap`: why there may be more. Undefined: it is still looking.
let examined;

export const followFindings = (_, renderSoon) => {
  examined = undefined;
  const show = (all, gap, reminders = []) => {
    examined = { all, gap, reminders };
    renderSoon();
  };
  let isOver = false;
  const examine = async get => {
    while (!store.catalog?.summary && !isOver) await sleep(20);
    const { passing, warning, critical } = store.catalog.summary.nodes;
    return passing + warning + critical > MAX_EXAMINED_NODES ? {} : get('/v1/quorate/doctor?cached');
  };
  const stop = poll(examine, ({ data }) => {
    if (!data) {
      return show([], `it has more than ${count(MAX_EXAMINED_NODES, 'node')}; run “quorate doctor”.`);
    }
    const { Findings: all, Reminders: reminders } = data;
    const denied = all.find(f => f.ID === 'permission-denied');
    // Health checks have rows of their own.
    show(all.filter(f => f !== denied && f.ID !== 'check-failing'), denied && `${denied.Fix}.`,
      reminders);
  }, error => show([], error.status === 403 ? 'this needs an operator’s ACL token.' : describe(error)));
  return () => {
    isOver = true;
    stop();
  };
};

const findingRow = f => h('li', { 'data-key': `${f.ID} ${f.Cause}` },
  h('div', { class: 'line' }, dot(f.Severity === 'fault' ? 'critical' : 'warning'), h('b', {}, f.ID),
    f.Nodes.slice(0, NAMES).map(name => link(linkTo.node(name), name)),
    f.Nodes.length > NAMES && h('span', {}, `and ${f.Nodes.length - NAMES} more`)),
  h('p', { class: 'notes output' }, f.Cause),
  h('p', { class: 'notes quiet' }, `Fix: ${f.Fix}`));

const findings = severity => examined?.all.filter(f => f.Severity === severity) ?? [];

export const adviceCard = () => findings('advice').length > 0 &&
  h('section', { class: 'card', 'data-key': 'advice' }, h('h2', {}, 'Advice'),
    list('advice', findings('advice'), findingRow, '', ROWS));

// Advice that counts only after the first day of the cluster.
export const remindersCard = () => examined?.reminders.length > 0 &&
  h('section', { class: 'card', 'data-key': 'reminders' }, h('h2', {}, 'Reminders'),
    list('reminders', examined.reminders, findingRow, '', ROWS));

export const problems = ({ data: all, error, total: listed }) => {
  const first = all?.filter(p => !isHidden(p)) ?? [];
  // An older agent sends all of them.
  const missing = listed ? Number(listed) - first.length : 0;
  const items = missing > 0 ? first : [...first, ...findings('fault')];
  const total = first.length + missing + findings('fault').length;
  const hidden = all?.find(isHidden);
  const fine = hidden ? `No known problems, but ${hidden.Reasons[0].Text}.`
    : findings('advice').length > 0 ? 'No faults, but there is advice below.'
      : 'All nodes and instances are healthy.';
  return h('section', { class: 'card' },
    h('h2', {}, 'Problems', total > 0 && ` (${total.toLocaleString('en')})`),
    all && examined || total > 0
      ? list('problems', { items, total }, p => p.ID ? findingRow(p) : row(p), fine, ROWS)
      : h('p', { class: 'quiet' }, error ?? 'Loading …'),
    examined?.gap && h('p', { class: 'quiet' }, `The cluster was not fully examined: ${examined.gap}`),
    hidden && total > 0 &&
      h('p', { class: 'quiet' }, `There may be more problems: ${hidden.Reasons[0].Text}.`));
};
