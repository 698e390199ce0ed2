// @ts-check
// A running adoption or rekeying: its phase, whom it waits for, and the next command.

import { h } from './dom.js';
import { command } from './parts.js';
import { count } from './words.js';

/**
 * @typedef {object} Adoption
 * @property {'servers' | 'clients' | 'closing' | 'done'} Phase
 * @property {boolean} [IsRekeying]
 * @property {string[]} Joined The node IDs of the servers that have joined in the first phase.
 * @property {string[]} Servers The names of all servers that the first phase needs.
 * @property {string[]} Missing The names of the hosts that the second phase waits for.
 * @property {string | null} Obstacle
 */

const PHASES = ['servers', 'clients', 'closing'];
// The list of hosts below has the others.
const MAX_NAMES = 12;

/**
 * The names of the hosts that have yet to join in this phase. `Servers` is empty until the leader
 * itself has joined, so the servers of the catalog count, too.
 * @param {Adoption} adoption
 * @param {Map<string, string>} servers The node ID of each server in the catalog, by its name.
 * @param {boolean} isFiltered Whether ACLs hide nodes. Such a server may have joined.
 */
export const awaited = ({ Phase, Servers, Joined, Missing }, servers, isFiltered) => {
  if (Phase !== 'servers') return Missing;
  const forgotten = isFiltered ? [] : Servers.filter(name => !servers.has(name));
  const late = [...servers].filter(([, id]) => !Joined.includes(id)).map(([name]) => name);
  return [...late, ...forgotten].sort();
};

/** @type {(adoption: Adoption, missing: number) => unknown[]} */
const nextStep = ({ Phase, IsRekeying }, missing) => {
  const verb = IsRekeying ? 'rekey' : 'adopt';
  if (Phase === 'servers') {
    return [command(verb), ' on a server that has joined prints the command for the others.'];
  }
  return [command(`invite -uses=${missing}`), ' prints the command to run on each. If the rest ',
    'are off or gone for good, ', command(`${verb} -finish`), ' locks them out and ends the wait.'];
};

/** @type {(adoption: Adoption, missing: string[]) => Element} */
export const adoptionCard = (adoption, missing) => {
  const { Phase, IsRekeying, Obstacle } = adoption;
  const now = PHASES.indexOf(Phase);
  const steps = ['The servers join', 'The clients join',
    `The leader replaces the gossip key${IsRekeying ? ' and the service CA' : ''}`];
  const unnamed = missing.length - MAX_NAMES;
  return h('section', { class: 'card', 'data-key': 'adoption' },
    h('h2', {}, `${IsRekeying ? 'Rekeying' : 'Adoption'}, phase ${now + 1} of ${steps.length}`),
    h('ol', { class: 'steps' }, steps.map((text, i) =>
      h('li', { class: i < now && 'done', 'aria-current': i === now && 'step' }, text,
        i < now && h('span', { class: 'unseen' }, ' (done)')))),
    missing.length > 0 && [
      h('p', {}, h('b', {}, `It waits for ${count(missing.length, 'host')}: `),
        missing.slice(0, MAX_NAMES).join(', '),
        unnamed > 0 && ` and ${unnamed.toLocaleString('en')} more`),
      h('p', { class: 'quiet' }, nextStep(adoption, missing.length)),
    ],
    Obstacle && h('p', { class: 'warning' }, `It waits: ${Obstacle}`));
};
