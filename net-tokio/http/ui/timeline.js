// The health of services over time, with the events that may be the reason.

import { describe, send, sleep, visible } from './api.js';
import { h } from './dom.js';
import { badge, dot, link, linkTo, rowsOf } from './parts.js';
import { clock, count, duration, gist, time } from './words.js';

const SPANS = { '15m': '15 minutes', '1h': 'hour', '6h': '6 hours', '24h': 'day' };
const USUAL = '1h';
const REFRESH_MS = 10_000;
// Most services in the overview, and in the history.
const [EXCERPT_ROWS, ALL_ROWS] = [8, 200];
// The size of a band. The browser stretches it.
const [WIDTH, HEIGHT] = [1000, 20];
// Short outages must be visible.
const MIN_WIDTH = 3;
// The largest number of marks on the axis, and the possible times between two, in seconds.
const MARKS = 6;
const STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14_400];
// The text of an event takes this share of the axis. Events without space for it are only lines.
const textShare = () => innerWidth > 600 ? 0.2 : 0.45;

// What is loaded: the timeline of some span, and a service at some moment.
let loaded = { span: '', data: null, error: '' };
let moment = { key: '', instances: null, error: '' };

// From the filters of the history. `at` and `of` choose a moment of a service.
const read = ({ since, at, of }) => {
  const span = Object.hasOwn(SPANS, since) ? since : since === '168h' ? '24h' : USUAL;
  return { span, at: Number(at) || 0, name: of ?? '' };
};
const addressOf = (filters, at, name) => linkTo.history({ ...filters, at, of: name });

const loadMoment = async (at, name) => {
  const key = `${at}/${name}`;
  if (moment.key === key) return;
  moment = { key, instances: null, error: '' };
  try {
    const path = `/v1/health/service/${encodeURIComponent(name)}?at=${at}`;
    moment.instances = (await send(path)).data;
  } catch (error) {
    moment.error = describe(error);
  }
};

// Loads what a view needs, and keeps it up to date. Returns a function that ends it.
export const open = (filters, renderSoon, limit = ALL_ROWS) => {
  const { span, at, name } = read(filters);
  let isOver = false;
  const run = async () => {
    while (!isOver) {
      await visible();
      try {
        const { data } = await send(`/v1/quorate/timeline?since=${span}&limit=${limit}`);
        if (!isOver) loaded = { span, error: '', data };
      } catch (error) {
        const data = loaded.span === span ? loaded.data : null;
        loaded = { span, error: describe(error), data };
      }
      if (!isOver) renderSoon();
      await sleep(REFRESH_MS);
    }
  };
  run();
  if (name) loadMoment(at, name).then(renderSoon);
  return () => { isOver = true; };
};

export const openExcerpt = (_, renderSoon) => open({}, renderSoon, EXCERPT_ROWS);

// The states of a service, each with its end.
const statesOf = (steps, until) => steps.map(([at, [passing, warning, critical]], i) => {
  const all = passing + warning + critical;
  return { at, passing, warning, critical, all, end: steps[i + 1]?.[0] ?? until };
});

const isDown = s => s.all > 0 && s.critical === s.all;

const rowOf = ({ Name: name, Steps: steps }, { Until: until }) => {
  const states = statesOf(steps, until);
  const down = states.filter(isDown).reduce((sum, s) => sum + s.end - s.at, 0);
  const isQuiet = states.length === 1 && states[0].critical + states[0].warning === 0;
  return { name, states, down, isQuiet, changes: states.length - 1 };
};

const band = ({ states }, { Since: since, Until: until, Events: events }) => {
  const x = at => (at - since) / Math.max(until - since, 1) * WIDTH;
  const part = (s, status, y, height) => height > 0 && h('rect', { class: status, y, height,
    x: x(s.at), width: Math.max(x(s.end) - x(s.at), s.critical ? MIN_WIDTH : 0) });
  const parts = states.filter(s => s.all > 0).map(s => {
    const [critical, warning] = [s.critical, s.warning].map(n => n / s.all * HEIGHT);
    return [part(s, 'passing', critical + warning, HEIGHT - critical - warning),
      part(s, 'warning', critical, warning), part(s, 'critical', 0, critical)];
  });
  return h('svg', { class: 'band', viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none',
    'aria-hidden': 'true' }, parts,
  events.map(([at]) =>
    h('rect', { class: 'event', x: x(at) - 1, y: 0, width: 2, height: HEIGHT })));
};

// The beginning of the latest outage, which can have several states.
const outage = states => {
  let i = states.findLastIndex(isDown);
  while (i > 0 && isDown(states[i - 1])) i--;
  return states[i];
};

const summary = (row, filters) => {
  const now = row.states.at(-1);
  const changes = row.changes > 0 ? count(row.changes, 'change') : 'degraded';
  const text = row.down > 0 ? `${isDown(now) ? 'not' : 'was not'} in DNS for ${duration(row.down)}`
    : changes;
  return link(addressOf(filters, (outage(row.states) ?? now).at, row.name), text,
    { class: isDown(now) ? 'figure badge critical' : 'figure quiet' });
};

const axis = data => {
  const length = Math.max(data.Until - data.Since, 1);
  const step = STEPS.find(s => s >= length / MARKS) ?? STEPS.at(-1);
  // Marks are at whole minutes and hours of the reader's clock.
  const zone = new Date(data.Since * 1000).getTimezoneOffset() * 60;
  const first = Math.ceil((data.Since - zone) / step) * step + zone;
  const marks = Array.from({ length: MARKS + 1 }, (_, i) => first + step * i);
  const share = t => (t - data.Since) / length;
  const left = t => `left: ${(Math.min(share(t), 1) * 100).toFixed(2)}%`;
  // The latest events get their text first. One at the end has it on its other side.
  let free = Infinity;
  const room = textShare();
  const texts = data.Events.toReversed().map(([t, name, payload]) => {
    const isLast = share(t) > 1 - room;
    const [from, to] = isLast ? [share(t) - room, share(t)] : [share(t), share(t) + room];
    if (to > free) return false;
    free = from;
    const side = isLast ? `right: ${((1 - share(t)) * 100).toFixed(2)}%` : left(t);
    const style = `${side}; max-width: ${room * 100}%`;
    return h('span', { class: 'event', style }, gist(payload ? `${name}: ${payload}` : name));
  });
  return h('li', { class: 'axis', 'data-key': 'the axis' }, h('div', {}, texts,
    marks.filter(t => share(t) < 0.95).map(t =>
      h('time', { style: left(t) }, time(t * 1000, step < 60)))));
};

// The rows of all services that have changed or have problems, those without any healthy instance
// for the longest time first.
export const chart = filters => {
  const { span, data, error } = loaded;
  const chosen = read(filters ?? {});
  if (!data || span !== chosen.span) return h('p', { class: 'quiet' }, error || 'Loading …');
  const only = filters?.service?.toLowerCase();
  const all = data.Services.filter(s => !only || s.Name.toLowerCase() === only)
    .map(s => rowOf(s, data));
  const rows = all.filter(r => !r.isQuiet).sort((a, b) => b.down - a.down || b.changes - a.changes);
  const quiet = all.filter(r => r.isQuiet).map(r => r.name);
  const shown = rows.slice(0, filters ? rowsOf('timeline', EXCERPT_ROWS) : EXCERPT_ROWS);
  // An older agent sends all services.
  const [changed, unchanged] = !only && data.Totals || [rows.length, quiet.length];
  const rest = changed - shown.length;
  const more = () => {
    if (!filters) return h('p', {}, link('#/history', `All ${count(changed, 'service')}`));
    const next = Math.min(rows.length - shown.length, 2 * EXCERPT_ROWS);
    return shown.length < rows.length
      ? h('p', {}, h('button', { type: 'button', 'data-do': 'more', 'data-list': 'timeline',
        'data-size': EXCERPT_ROWS }, `Show ${next} more of ${count(rest, 'service')}`))
      : h('p', { class: 'quiet' }, `${count(rest, 'more service')} had shorter outages `,
        'or fewer changes.');
  };
  return [
    rows.length > 0 && h('ul', { class: 'timeline', 'data-key': 'timeline' }, axis(data),
      shown.map(r => h('li', { 'data-key': r.name, 'data-service': r.name },
        link(linkTo.service(r.name), r.name), band(r, data), summary(r, filters),
        r.name === chosen.name && details(chosen)))),
    chosen.name !== '' && !shown.some(r => r.name === chosen.name) && details(chosen),
    rest > 0 && more(),
    all.length === 0 && h('p', { class: 'quiet' }, 'No service to show.'),
    quiet.length > 0 && h('p', { class: 'quiet' }, `No change: ${quiet.slice(0, 30).join(', ')}`,
      unchanged > 30 && ` and ${(unchanged - 30).toLocaleString('en')} more`),
  ];
};

// The address of the moment on which somebody has clicked. `undefined`: it was something else.
export const addressAt = (event, rest) => {
  const drawn = event.target.closest('svg.band');
  if (!drawn || !loaded.data) return undefined;
  const { left, width } = drawn.getBoundingClientRect();
  const { Since: since, Until: until } = loaded.data;
  const second = Math.round(since + (event.clientX - left) / width * (until - since));
  const filters = Object.fromEntries(new URLSearchParams(rest));
  return addressOf(filters, second, drawn.closest('li').dataset.service);
};

const instanceAt = ({ Node: node, Service: service, Checks: checks }) => {
  const bad = checks.filter(c => c.Status !== 'passing');
  const status = ['critical', 'warning'].find(s => bad.some(c => c.Status === s)) ?? 'passing';
  return h('li', { 'data-key': `${node.Node} ${service.ID}` },
    h('div', { class: 'line' }, dot(status), h('b', {}, service.ID),
      h('span', {}, 'on ', link(linkTo.node(node.Node), node.Node)),
      h('code', {}, service.Address || node.Address, service.Port > 0 && `:${service.Port}`),
      h('span', { class: 'end' }, badge(status))),
    bad.length > 0 && h('ul', { class: 'reasons' }, bad.map(c => h('li', { class: c.Status },
      h('b', {}, c.CheckID === 'serfHealth' ? 'The node has failed' : c.Name),
      `: ${gist(c.Output || c.Notes)}`))));
};

const details = ({ at: second, name }) => {
  const { instances, error } = moment;
  return h('section', { class: 'moment', 'data-key': 'moment', 'data-focus': true, tabindex: -1 },
    h('h3', {}, `${name} at ${clock(second * 1000)}`),
    error && h('p', { class: 'critical' }, error),
    !error && !instances && h('p', { class: 'quiet' }, 'Loading …'),
    instances && (instances.length === 0 ? h('p', { class: 'quiet' }, 'It did not exist.')
      : h('ul', { class: 'list' }, instances.map(instanceAt))));
};

export const card = filters => h('section', { class: 'card', 'data-key': 'chart' },
  h('div', { class: 'line title' }, h('h2', {}, `Health in the last ${SPANS[read(filters).span]}`),
    h('span', { class: 'end quiet' }, 'Click a moment to see its instances.')),
  chart(filters));
