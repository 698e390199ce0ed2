// Access control: how old the copy of this agent is, and policies for what programs do without one.

import { h } from './dom.js';
import { loading } from './forms.js';
import { heading, link, list } from './parts.js';
import { store } from './store.js';
import { tokenName } from './words.js';

// The token of those who have none.
export const ANONYMOUS = '00000000-0000-0000-0000-000000000002';

const TABS = { tokens: 'Tokens', policies: 'Policies', roles: 'Roles', access: 'Suggestions' };

export const aclHeading = current => [
  heading('Access control (ACLs)'),
  h('nav', { class: 'tabs', 'aria-label': 'ACLs' }, Object.entries(TABS).map(([name, text]) =>
    link(`#/${name}`, text, { 'aria-current': name === current && 'page' }))),
];

const row = s => h('li', { 'data-key': s.AccessorID },
  h('div', { class: 'line' }, h('b', {}, s.Name), h('span', { class: 'end quiet' },
    s.AccessorID === ANONYMOUS ? 'anonymous token' : tokenName(s))),
  h('pre', {}, s.Rules));

export const access = (_, page) => ['ACLs', [
  aclHeading('access'),
  store.self?.copyAge && h('p', { class: 'quiet' },
    `This agent enforces ACLs from its local replica (age: ${store.self.copyAge}).`),
  h('section', { class: 'card' }, h('h2', {}, 'Suggested ACL policies'),
    h('p', { class: 'quiet' }, 'They allow the requests that no ACL rule covered while ',
      'acl.default_policy is “allow”. The command “quorate acl suggest” writes them to files.'),
    page.data === undefined ? loading(page)
      : list('policies', page.data, row, 'No request without an ACL rule was observed.')),
]];
