/* The small parts that several pages use. */
import {taskAddress} from './address.js';
import {h} from './dom.js';
import {duration, relativeTime, stateName, zoned} from './wording.js';

/* A text is shortened if it has more characters or lines than this. */
const LONG_TEXT = 400;
const LONG_LINES = 4;

export const section = (title, ...content) => h('section', {'data-key': title}, h('h2', {}, title), ...content);
export const folded = (title, content) => h('details', {'data-key': title}, h('summary', {}, title), content);
export const badge = (keyword, kind) => h('span', {class: 'state ' + kind}, stateName(keyword));
export const backLink = () => h('a', {class: 'back', href: '#', 'aria-label': 'Overview'}, '←');
export const emptyPage = (key, text) => h('main', {'data-key': key}, h('p', {class: 'empty'}, text));

/* Show a line of small facts, and omit the unknown ones. */
export const factsLine = (...facts) =>
	h('p', {class: 'facts'}, facts.filter(Boolean).map((fact, i) => [i > 0 && ' · ', fact]));

/* Show a time relative to now.  A time such as "infinity" stays as it is. */
export function when(text) {
	const time = zoned(text);
	const seconds = (Date.now() - Date.parse(time)) / 1000;
	if (Number.isNaN(seconds))
		return text;
	return h('time', {datetime: time, title: new Date(time).toLocaleString()}, relativeTime(seconds));
}

/* Show a paragraph.  Of a long text, show only the start until the operator asks for all of it. */
export function longText(text, kind) {
	const start = text.slice(0, LONG_TEXT).split('\n', LONG_LINES).join('\n').replace(/\p{Cs}$/u, '');
	if (start.length >= text.trimEnd().length)
		return h('p', {class: kind}, text);
	return h('details', {class: 'long', 'data-key': 'long'},
		h('summary', {class: kind}, h('span', {class: 'start'}, start, '… '),
			h('span', {class: 'link start'}, 'Show all'), h('span', {class: 'link less'}, 'Show less')),
		h('pre', {}, text));
}

/* Show a task's id as a link to its page, or a key as a button that asks why it waits.  A run has neither. */
export function idLink(id, noun) {
	if (id === null || noun === 'run')
		return null;
	if (noun === 'task')
		return h('a', {class: 'link', href: taskAddress(id)}, `task ${id}`);
	return h('button', {class: 'link', 'data-why': id, title: 'Why is this key waiting?'}, `key ${id}`);
}

/* Make a form with one field.  The listener of "submit" knows the purposes. */
export function fieldForm(purpose, label, verb, value) {
	const name = {everywhere: 'text', function: 'function'}[purpose] ?? 'id';
	return h('form', {'data-purpose': purpose, 'data-key': 'form ' + purpose},
		h('input',
			{name, value, placeholder: label.toLowerCase(), 'aria-label': label, autocomplete: 'off', required: true}),
		h('button', {}, verb));
}

function settingText(value) {
	if (typeof value === 'boolean')
		return value ? 'on' : 'off';
	const text = String(value);
	return /^\S+\(\S*\)$/.test(text) ? text.replaceAll('pg_catalog.', '').replaceAll(',', ', ') : text;
}

/* Show pairs of a name and a value.  times names the settings whose numbers are seconds. */
export const settingsList = (settings, times = []) => h('dl', {}, settings.map(([name, value]) =>
	[h('dt', {}, name), h('dd', {}, times.includes(name) ? duration(value) : settingText(value))]));
