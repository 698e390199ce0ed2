// Times and counts as text.

// An index of the agent contains the time of the change: hundredths of a second since 2026.
const INDEX_STEP = 1024;
export const timeOf = index => Date.UTC(2026) + Math.floor(index / INDEX_STEP) * 10;

const UNITS = [[86_400, 'd'], [3600, 'h'], [60, 'min'], [1, 's']];

// `5 min`, for the time since then. The page is not drawn again every second.
export const age = at => {
  const seconds = Math.floor((Date.now() - at) / 1000);
  if (seconds < 10) return 'a few seconds';
  const [length, unit] = UNITS.find(([s]) => seconds >= s);
  return `${Math.floor(seconds / length)} ${unit}`;
};

// Times are those of the reader's clock, and written as `quorate why -at` reads them.
const digits = n => String(n).padStart(2, '0');
const day = t => `${t.getFullYear()}-${digits(t.getMonth() + 1)}-${digits(t.getDate())}`;
export const time = (at, hasSeconds = true) => {
  const t = new Date(at);
  const parts = [t.getHours(), t.getMinutes(), t.getSeconds()];
  return parts.slice(0, hasSeconds ? 3 : 2).map(digits).join(':');
};
export const date = at => `${day(new Date(at))} ${time(at)}`;
// The time of day, with the date if that was not today.
export const clock = at => day(new Date(at)) === day(new Date()) ? time(at) : date(at);

// `Today`, or a date.
export const dayName = at => day(new Date(at)) === day(new Date()) ? 'Today' : day(new Date(at));

// What people call a token: its owner, its description, or the beginning of its ID.
export const tokenName = t => t.Name || t.Description || `token ${t.AccessorID.slice(0, 8)}`;

// `1 node`, `2 nodes`, `1,000 nodes`.
export const count = (n, one, many = `${one}s`) =>
  `${n.toLocaleString('en')} ${n === 1 ? one : many}`;

// What an instance is called: its ID, with the service if the ID does not contain it.
export const instanceName = (service, id) => id.includes(service) ? id : `${service} (${id})`;

// The line of an output that says most, as the agent chooses it: an error, or the first one. A failed
// program in Python has the reason in the last one.
export const gist = text => {
  const lines = text.trim().split('\n').map(line => line.trim());
  if (lines[0].includes(' Output: ')) return lines[0];
  if (lines[0].startsWith('Traceback ')) return lines.at(-1);
  return lines.find(line => /^(error|critical|fatal)/i.test(line)) ?? lines[0];
};

// `1 h 5 min`, for a number of seconds.
export const duration = seconds => {
  const [hours, min, s] = [seconds / 3600, seconds / 60 % 60, seconds % 60].map(Math.floor);
  const parts = [hours && `${hours} h`, min && `${min} min`, !hours && s && `${s} s`];
  return (parts.filter(Boolean).join(' ') || '0 s').replaceAll(' ', '\u00a0');
};
