// How far nodes are from this agent and from each other, in milliseconds. Agents estimate that from
// the answers to their probes.

import { datacenter } from './api.js';
import { h } from './dom.js';
import { link, linkTo, list } from './parts.js';
import { store } from './store.js';
import { count } from './words.js';

// The names under which people keep the zone of a node in its metadata.
export const ZONES = ['zone', 'availability_zone', 'availability-zone', 'az', 'failure_domain', 'rack'];
// An estimate with a larger error says nothing yet.
const ERROR = 1;
// Number of nodes that are compared for a median, and of those that are drawn.
const [SAMPLE, DRAWN] = [30, 500];
// A node is unusually far if its distance is so many times that of the others, and so much longer.
const [TIMES, MORE_MS] = [3, 1];
// The table shows the distances between zones if there are not more of them.
const COLUMNS = 8;
const RINGS_MS = [0.1, 0.3, 1, 3, 10, 30, 100, 300, 1000];
const RADIUS = 100;

const distance = ({ Coord: a }, { Coord: b }) => {
  const raw = Math.hypot(...a.Vec.map((x, i) => x - b.Vec[i])) + a.Height + b.Height;
  const adjusted = raw + a.Adjustment + b.Adjustment;
  return (adjusted > 0 ? adjusted : raw) * 1000;
};

const median = numbers => {
  const sorted = numbers.toSorted((a, b) => a - b);
  return sorted[Math.floor(sorted.length / 2)];
};

const sample = all => all.filter((_, i) => i % Math.ceil(all.length / SAMPLE) === 0);
const between = (node, others) =>
  median(others.filter(other => other !== node).map(other => distance(node, other)));

const ms = d => d === undefined ? '–' : `${d.toFixed(d < 10 ? 1 : 0)} ms`;

// The nodes by their zone, and the name of the field that has it.
const zonesOf = nodes => {
  const metaOf = new Map(Object.entries(store.catalog.meta));
  const field = ZONES.find(name => nodes.some(n => metaOf.get(n.Node)?.[name]));
  const zones = Map.groupBy(nodes, n => metaOf.get(n.Node)?.[field] ?? '');
  return [field, new Map([...zones].sort(([a], [b]) => a.localeCompare(b)))];
};

const zoneName = name => name || '(none)';

const table = (zones, self) => {
  const names = [...zones.keys()];
  const columns = names.length <= COLUMNS ? names : [];
  const samples = new Map([...zones].map(([name, nodes]) => [name, sample(nodes)]));
  const medianOf = (a, b) => median(samples.get(a).map(n => between(n, samples.get(b)))
    .filter(d => d !== undefined));
  return h('div', { class: 'wide' }, h('table', {},
    h('thead', {}, h('tr', {}, h('th', {}, 'Zone'), h('th', {}, 'Nodes'),
      self && h('th', {}, 'From here'), columns.length === 0 && h('th', {}, 'Inside'),
      columns.map(name => h('th', {}, `To ${zoneName(name)}`)))),
    h('tbody', {}, names.map(name => h('tr', { 'data-key': name }, h('th', {}, zoneName(name)),
      h('td', {}, zones.get(name).length.toLocaleString('en')),
      self && h('td', {}, ms(between(self, samples.get(name)))),
      columns.length === 0 && h('td', {}, ms(medianOf(name, name))),
      columns.map(other => h('td', {}, ms(medianOf(name, other)))))))));
};

// The nodes that are much farther from their own zone than the others there.
const strays = zones => [...zones].flatMap(([zone, nodes]) => {
  if (nodes.length < 3) return [];
  const others = sample(nodes);
  const all = nodes.map(node => ({ node, zone, far: between(node, others) }));
  const usual = median(all.map(one => one.far));
  return all.filter(({ far }) => far > TIMES * usual && far > usual + MORE_MS)
    .map(one => ({ ...one, usual }));
}).sort((a, b) => b.far - a.far);

// Rings around this agent. Each zone has a part of the circle.
const rings = (zones, self) => {
  const nodes = [...zones.values()].flat().filter(n => n !== self).slice(0, DRAWN)
    .map(node => ({ node, far: distance(self, node) }));
  const farthest = Math.max(...nodes.map(n => n.far), RINGS_MS[0]);
  const last = Math.max(RINGS_MS.findIndex(r => r >= farthest), 1);
  const shown = RINGS_MS.slice(0, last + 1);
  const scale = d => Math.min(
    Math.max(Math.log(d / RINGS_MS[0]) / Math.log(shown.at(-1) / RINGS_MS[0]), 0) * 0.85 + 0.15, 1);
  const place = ({ far }, i) => {
    const angle = (i + 0.5) / nodes.length * 2 * Math.PI;
    return { cx: Math.sin(angle) * scale(far) * RADIUS, cy: -Math.cos(angle) * scale(far) * RADIUS };
  };
  return h('svg', { class: 'rings', viewBox: '-104 -108 208 212', role: 'img',
    'aria-label': 'The round-trip times from this agent to the other nodes' },
  shown.map(r => [h('circle', { class: 'ring', r: scale(r) * RADIUS }),
    h('text', { y: -scale(r) * RADIUS - 1 }, `${r} ms`)]),
  h('circle', { class: 'passing', r: 3 }),
  nodes.map((n, i) => h('circle', { class: 'node', r: 2, ...place(n, i) },
    h('title', {}, `${n.node.Node}: ${ms(n.far)}`))));
};

const strayRow = ({ node, zone, far, usual }) => h('li', { 'data-key': node.Node },
  h('div', { class: 'line' }, link(linkTo.node(node.Node), node.Node),
    h('span', {}, `${ms(far)} from ${zone ? `the others in ${zone}` : 'the others'}`),
    h('span', { class: 'end quiet' }, `usual are ${ms(usual)}`)));

const content = all => {
  const nodes = all.filter(n => n.Coord.Error < ERROR);
  if (nodes.length < 2) {
    return h('p', { class: 'quiet' }, 'There are no estimates yet. They take about a minute.');
  }
  const [field, zones] = zonesOf(nodes);
  const self = datacenter ? undefined : nodes.find(n => n.Node === store.self?.name);
  const far = strays(zones);
  return [
    far.length > 0 && h('section', { class: 'card' }, h('h2', {}, 'Unusually far from their zone'),
      list('strays', far, strayRow, '')),
    h('div', { class: 'columns' },
      self && h('section', { class: 'card' }, h('h2', {}, `Around ${self.Node}`), rings(zones, self)),
      h('section', { class: 'card' }, h('h2', {}, 'Zone by zone'), table(zones, self),
        h('p', { class: 'quiet' }, field ? `A zone is what nodes have as “${field}” in node_meta.`
          : 'To see zones, give nodes one: node_meta { zone = "a" }'))),
  ];
};

export const distances = (_, page) => ['Round-trip times', [
  link('#/nodes', 'Nodes', { class: 'back' }),
  h('h1', { tabindex: -1 }, 'Round-trip times'),
  page.data && store.catalog ? [h('p', { class: 'quiet' }, 'Estimated from the network coordinates of ',
    `${count(page.data.length, 'node')}. The table has the median.`), content(page.data)]
    : h('p', { class: 'quiet' }, page.error ?? 'Loading …'),
]];
