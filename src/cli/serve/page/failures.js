/* Errors, the groups of a subscription's failures, and the question why a key waits. */
import {h} from './dom.js';
import {FAILURE_LIMIT} from './limits.js';
import {factsLine, fieldForm, folded, idLink, longText, section, when} from './parts.js';
import {state} from './state.js';
import {number, some, sum} from './wording.js';

const ERRORS = 4; // older groups of failures are hidden

export function detailPart(text) {
	if (!text)
		return null;
	return text.includes('\n') ? folded('Traceback', h('pre', {}, text)) : longText(text);
}

export const errorParts = one => [
	longText(one.message ?? '', 'message'),
	detailPart(one.detail),
	one.hint && longText('Hint: ' + one.hint),
	one.context && folded('Call stack', h('pre', {}, one.context))];

/* Show a group of failures.  All facts except the count are those of the newest failure. */
const failureItem = (one, noun, isOlder) => h('li', {'data-key': 'error ' + one.group, class: isOlder && 'older'},
	errorParts(one),
	factsLine(some(one.count, 'time', 'times'), [one.count > 1 ? 'newest ' : '', when(one.at)], idLink(one.id, noun),
		one.function, one.worker && `worker ${one.worker}`, one.sqlstate && `error code ${one.sqlstate}`));

/*
 * List the groups of failures, newest first.  Hide the older ones, so that the parts below stay within reach.  All are
 * in one list, so a group keeps its open call stack when it becomes older.  The style sheet never hides such a group.
 */
export function failuresPart(failures, noun) {
	const older = failures.length - ERRORS, {showsOlderErrors} = state;
	return failures.length > 0 && section('Failures',
		h('ul', {}, failures.map((one, i) => failureItem(one, noun, i >= ERRORS && !showsOlderErrors))),
		older > 0 && h('button', {class: 'link', 'data-older': true, 'aria-expanded': String(showsOlderErrors)},
			`${showsOlderErrors ? 'Hide' : 'Show'} ${some(older, 'older error', 'older errors')}`),
		sum(failures.map(one => one.count)) >= FAILURE_LIMIT && h('p', {class: 'answer facts'},
			`The database keeps only the newest ${number(FAILURE_LIMIT)} failures, so there may have been more.`));
}

export function whyPart(name) {
	const {why} = state;
	return section('Why is a key waiting?', fieldForm('key', 'A key', 'Ask'),
		why?.name === name && h('div', {class: 'answer', role: 'status', 'data-key': 'why'},
			longText(why.error ?? why.explanation ?? ''),
			why.remedy && h('pre', {}, why.remedy)));
}
