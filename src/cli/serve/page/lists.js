/* The lists of tasks: those of a subscription, and the search in all queues. */
import {subscriptionAddress, taskAddress} from './address.js';
import {actionButton, chooser, disabledIf} from './buttons.js';
import {h} from './dom.js';
import {PAGE} from './limits.js';
import {NOT_FOUND, SEARCH_LIMIT, emptyNote, gapsOf, limitNote, sharedNote} from './notes.js';
import {badge, factsLine, fieldForm, longText, section, when} from './parts.js';
import {ENDS, STATES, hasEnded, state} from './state.js';
import {count, number, payloadText, pythonCall, some} from './wording.js';
import {workerOf} from './workers.js';

const TASK_CLASSES = new Map([['dead', 'ill'], ['completed', 'well']]);
export const taskBadge = taskState => badge(taskState, TASK_CLASSES.get(taskState) ?? 'idle');

function taskTime(one) {
	if (hasEnded(one.state))
		return one.ended && ['ended ', when(one.ended)];
	if (one.state === 'waiting' || !one.published)
		return one.due && ['due ', when(one.due)];
	return ['published ', when(one.published)];
}

/* Show a task in a list.  "before" and "after" are its controls. */
function taskItem(one, name, before, after) {
	const preview = one.call ? pythonCall(one.call) : payloadText(one.payload ?? '').slice(0, 200);
	const attempts = one.attempts > 0 && some(one.attempts, 'attempt', 'attempts');
	return h('li', {class: 'line task', 'data-key': 'task ' + one.id},
		before,
		h('a', {href: taskAddress(one.id, name)},
			one.reason && h('p', {class: 'message'}, one.reason),
			h('p', {class: one.call ? 'preview call' : 'preview'}, preview),
			factsLine(h('span', {class: 'link'}, `task ${one.id}`), taskTime(one), one.origin && `from ${one.origin}`,
				one.state === 'running' ? workerOf(name, one.id) : attempts,
				one.is_shared && h('span', {class: 'shared'}, 'may belong to another subscription'))),
		after);
}

function listedTask(one, name) {
	const {choice, selected, overview} = state;
	if (choice.state !== 'dead')
		return taskItem(one, name, null, choice.text !== undefined && taskBadge(one.state));
	const box = {type: 'checkbox', value: one.id, checked: selected.has(one.id), 'aria-label': `Select task ${one.id}`};
	const same = {state: 'dead', error: one.reason, function: choice.function};
	return taskItem(one, name,
		overview.allows_actions && h('input', box),
		one.reason && choice.error === undefined &&
			chooser('Same error', same, {class: 'link', title: 'List all dead tasks with this error'}));
}

/* Offer the actions on the selected dead tasks, and apart from them, the actions on the whole list. */
function deadActions(list, name) {
	const {choice, selected} = state, listed = list?.ids?.length ?? 0;
	const pair = (scope, size, words) => [['Redrive', 'redrive'], ['Cancel', 'cancel']].map(([verb, action]) =>
		actionButton(`${verb} ${words}`, action, name, {scope, isDead: true, isDisabled: size === 0}));
	const isFiltered = choice.error !== undefined || choice.function !== undefined;
	return h('div', {class: 'bar answer', 'data-key': 'actions'},
		h('div', {class: 'tabs'}, pair('selected', selected.size, `${number(selected.size)} selected`),
			h('button', {class: 'link', 'data-unselect': true, ...disabledIf(selected.size === 0)}, 'Select none')),
		h('div', {class: 'tabs whole'}, isFiltered ? pair('listed', listed, `these ${number(listed)}`) :
			actionButton('Redrive all', 'redrive', name, {scope: 'all', isDisabled: !list?.tasks})));
}

/* Explain a count of dead tasks that is larger than their complete list. */
function foreignNote(list, row, more) {
	const {choice} = state;
	const isWhole = choice.state === 'dead' && choice.error === undefined && choice.function === undefined &&
		!list.hasMore && gapsOf(list, choice).length === 0;
	return isWhole && more.settings.dead_letter && row.dead > (choice.skip ?? 0) + list.tasks.length &&
		'The count of dead tasks includes those of other subscriptions in the same dead-letter group.';
}

function listNote(list, row, more) {
	const note = (kind, ...sentences) => sentences.some(Boolean) &&
		h('p', {class: 'answer ' + kind, role: 'status', 'data-key': 'note'}, sentences.filter(Boolean).join(' '));
	if (!list)
		return note('facts', 'Searching …');
	if (list.error)
		return note('notice ill', list.error);
	const {choice} = state, gaps = gapsOf(list, choice);
	return note(gaps.length > 0 || list.shared > 0 ? 'notice late' : 'facts',
		list.tasks.length === 0 && emptyNote(list, choice), ...gaps, sharedNote(list), limitNote(choice),
		foreignNote(list, row, more));
}

/* Make a section whose heading has the age of its tasks, because a slow list is not read at each update. */
const datedSection = (title, readAt, ...content) => h('section', {'data-key': title},
	h('h2', {}, title, readAt && h('span', {class: 'facts'}, 'read ', when(readAt))), content);

/* Offer the other pages.  The buttons stay while a page is loading, so that they keep the focus. */
function pager(list) {
	const {choice} = state, skip = choice.skip ?? 0;
	return (choice.skip !== undefined || list?.hasMore) && h('div', {class: 'tabs pages', 'data-key': 'pages'},
		chooser('Previous', {...choice, skip: skip - PAGE}, disabledIf(skip === 0)),
		h('span', {class: 'facts'}, `page ${skip / PAGE + 1}`),
		chooser('Next', {...choice, skip: skip + PAGE}, disabledIf(!list?.hasMore)));
}

export function tasksPart(row, more) {
	const {choice, selected, overview} = state, name = row.subscription;
	const list = more.choice === choice ? more.list : null;
	const tab = (label, wanted) =>
		chooser(label, {state: wanted, function: choice.function}, {'aria-pressed': String(choice.state === wanted)});
	const counted = key => choice.function === undefined ? `${key} ${count(row, key)}` : key;
	const ends = ENDS.filter(key => key === 'completed' ? more.keeps_ended : more.has_outcome);
	return datedSection('Tasks', list?.readAt,
		fieldForm('search', 'An id, or text in the payload', 'Find', choice.text),
		more.has_functions && fieldForm('function', 'The full name of a function', 'Filter', choice.function),
		h('div', {class: 'tabs states'}, STATES.map(key => tab(counted(key), key)), ends.map(key => tab(key, key))),
		choice.function !== undefined && h('p', {class: 'answer facts', 'data-key': 'function'},
			`Only tasks of ${choice.function} · `,
			chooser('Show all functions', {state: choice.state}, {class: 'link'})),
		choice.error !== undefined && h('div', {class: 'answer facts', 'data-key': 'same'},
			longText(`Only dead tasks with an error like: ${choice.error}`)),
		listNote(list, row, more),
		overview.allows_actions && choice.state === 'dead' && (list?.tasks?.length > 0 || selected.size > 0) &&
			deadActions(list, name),
		list?.tasks && h('ul', {class: 'tasks', 'data-key': 'tasks'}, list.tasks.map(one => listedTask(one, name))),
		pager(list));
}

/* Replace tasksPart if the role or the queue allows no lists. */
export function unlistedParts(row, more) {
	const letters = more.letters.dead_letters, name = row.subscription;
	return [
		section('Tasks', fieldForm('task', 'Id of a task', 'Find'), h('p', {class: 'answer facts'}, more.list.error)),
		row.dead > 0 && !more.letters.refused && section('Dead tasks',
			letters ? h('ul', {}, letters.map(one => taskItem(one, name))) : h('p', {}, more.letters.error),
			letters && row.dead > letters.length &&
				h('p', {class: 'facts'}, `These are ${letters.length} of ${count(row, 'dead')}.`),
			letters && actionButton('Redrive all', 'redrive', name, {scope: 'all'}))];
}

const foundPart = list => h('div', {class: 'found', 'data-key': 'found ' + list.name},
	h('h2', {}, h('a', {href: subscriptionAddress(list.name)}, list.name)),
	h('ul', {}, list.tasks?.map(one => taskItem(one, list.name, null, taskBadge(one.state)))),
	factsLine(list.error, ...gapsOf(list, {}),
		list.hasMore && 'There are more matches. Open this subscription, and search there.'));

/* Show the search in all queues.  Omit the subscriptions that certainly have no match. */
export function searchPart() {
	const {search} = state;
	const lists = search?.lists.filter(list => list.error || list.tasks.length + gapsOf(list, {}).length > 0) ?? [];
	const isFound = lists.some(list => list.tasks?.length > 0);
	return datedSection('Find a task in all queues', search?.readAt,
		fieldForm('everywhere', 'An id, or text in the payload', 'Find', search?.text),
		lists.map(foundPart),
		search && h('p', {class: 'answer facts', role: 'status', 'data-key': 'note'},
			search.readAt ? [!isFound && NOT_FOUND + ' ', SEARCH_LIMIT] : 'Searching …'));
}
