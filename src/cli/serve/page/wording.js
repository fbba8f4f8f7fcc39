/* Turn numbers, times, states and payloads into the text that an operator reads. */
import {COUNT_LIMIT} from './limits.js';

export const number = value => value === null || value === undefined ? '–' : value.toLocaleString();
export const some = (count, one, many) => `${number(count)} ${count === 1 ? one : many}`;
export const rate = value => value.toLocaleString(undefined, {maximumFractionDigits: value < 10 ? 1 : 0});
export const compact = value => value >= 1e7 ? value.toLocaleString(undefined, {notation: 'compact'}) : number(value);
export const sum = values => values.reduce((a, b) => a + b, 0);
export const plain = name => name.replace(/^public\./, '');
export const errorText = answer => answer.hint ? `${answer.error.trimEnd()}. ${answer.hint}` : answer.error;

export function percent(share) {
	if (share === null)
		return '–';
	if (share === 0)
		return '0';
	return share < 0.0001 ? '< 0.01 %' : `${number(Number((100 * share).toPrecision(2)))} %`;
}

/* Format a count, with "+" if there may be more.  Open and dead tasks have separate limits. */
export function count(row, key) {
	const full = {open: row.ready + row.waiting + row.running >= COUNT_LIMIT, dead: row.dead >= COUNT_LIMIT};
	// If neither is full, the database has stopped counting for another reason.
	const isCapped = row.capped && (full[key === 'dead' ? 'dead' : 'open'] || !(full.open || full.dead));
	return number(row[key]) + (isCapped && key !== 'running' && row[key] !== null ? '+' : '');
}

/* Each unit has its size, and begins where the next smaller one would be rounded to that size. */
const UNITS = [['d', 86400, 84600], ['h', 3600, 3570], ['min', 60, 59.5], ['s', 1, 0.9995]];
const unitOf = seconds => UNITS.find(([, , least]) => seconds >= least) ?? ['ms', 0.001];

export function duration(seconds) {
	const [unit, size] = unitOf(seconds), value = seconds / size;
	return `${number(value < 10 ? Number(value.toPrecision(2)) : Math.round(value))} ${unit}`;
}

export function elapsed(seconds) {
	if (seconds === null)
		return '–';
	return seconds === 0 ? '0' : duration(seconds);
}

export function relativeTime(secondsAgo) {
	const seconds = Math.abs(secondsAgo), [unit, size] = unitOf(seconds);
	if (seconds < 5)
		return 'just now';
	const distance = `${number(Math.round(seconds / size))} ${unit}`;
	return secondsAgo > 0 ? `${distance} ago` : `in ${distance}`;
}

/* Add the time zone to a time without one.  MySQL's times are in UTC. */
export const zoned = text => /(Z|[+-]\d\d(:\d\d)?)$/.test(text) ? text : text.replace(' ', 'T') + 'Z';

/* Spell the keyword of a state as words. */
export const stateName = keyword => keyword === 'no_slot' ? 'no worker slot' : keyword.replaceAll('_', ' ');

/* Return the CSS class for a subscription's state. */
export function health(row) {
	if (!row.healthy)
		return 'ill';
	if (['behind', 'degraded'].includes(row.state))
		return 'late';
	return ['paused', 'copied', 'no_workers'].includes(row.state) ? 'idle' : 'well';
}

/*
 * Decode the escapes of JSON that hide a visible character, such as \u00fc.  The other escapes stay, so the text
 * remains the same JSON value, and an invisible character cannot disguise it.
 */
const unescaped = json => json.replace(/((?:\\u[\da-fA-F]{4})+)|\\./g, (escape, units) => {
	if (!units)
		return escape;
	let end = 0;
	return [...JSON.parse(`"${units}"`)].map(character => {
		const source = units.slice(end, end += 6 * character.length);
		return /["\\\p{Cc}\p{Cf}\p{Cs}\p{Zl}\p{Zp}]/u.test(character) ? source : character;
	}).join('');
});

/* Return a payload as a user reads it.  It may be cut, so only its start can show that it is JSON. */
export const payloadText = payload => /^\s*[[{"]/.test(payload) ? unescaped(payload) : payload;

/* Spell the constants of JSON as Python does, except inside strings.  The last string may be cut. */
export const pythonCall = call => unescaped(call).replace(/^[^(]*|"(?:\\.|[^"\\])*"?|\b(true|false|null)\b(?!=)/g,
	(text, constant) => ({true: 'True', false: 'False', null: 'None'})[constant] ?? text);
