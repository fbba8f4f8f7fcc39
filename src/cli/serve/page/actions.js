/*
 * Perform the action of a button: find its tasks, ask for a confirmation, send one request, and report the result.
 *
 * Only one action runs at a time, and the buttons rest for a moment afterwards.  So an impatient second click neither
 * repeats the action, nor hits a button that has moved there.
 */
import {askTasks, post} from './api.js';
import {gapsOf, sharedNote} from './notes.js';
import {otherResult, pendingResult, tasksResult} from './results.js';
import {show} from './show.js';
import {rowOf, state} from './state.js';
import {expireLists, loop} from './updates.js';
import {count, number, some} from './wording.js';

const REST = 1500;

const rest = () => new Promise(resolve => setTimeout(resolve, REST));
const sentences = (...parts) => parts.flat().filter(Boolean).join(' ');

/* Send an action, and show its result.  "report" turns the answer into that result. */
async function send(action, parameters, body, report) {
	const pending = state.result = pendingResult(parameters.name);
	show();
	const answer = await post(action, parameters, body);
	// Another action may have begun during a verify.
	if (state.result === pending)
		state.result = report(answer);
	expireLists();
	show();
	loop();
	return answer;
}

async function changeTasks(button, ids) {
	const {action, name} = button;
	const answer = await send(action, {name}, {ids, only_dead: 'dead' in button},
		one => tasksResult(button, ids.length, one));
	if (!answer.error)
		state.selected = state.selected.difference(new Set(ids));
}

/* Redrive dead tasks that cannot be named, because there are too many or the queue allows no list. */
async function redriveUnlisted(button, list) {
	const {name} = button;
	const size = list.refused ? `It has ${count(rowOf(name), 'dead')} now.` :
		`It has at least ${number(list.ids.length)}.`;
	const question = sentences(`Redrive all dead tasks of ${name}?`, size,
		'They cannot all be listed, so this includes any task that becomes dead before you confirm.');
	if (!confirm(question))
		return false;
	if (!(await send('redrive_all', {name}, undefined, one => tasksResult(button, undefined, one))).error)
		state.selected = new Set();
	return true;
}

/* Redrive exactly the tasks that are dead when the operator is asked. */
async function redriveAll(button) {
	const choice = {state: 'dead', ids: true}, list = await askTasks(button.name, choice);
	if (list.refused || list.capped)
		return redriveUnlisted(button, list);
	const notes = [gapsOf(list, choice), sharedNote(list)];
	if (list.error || list.ids.length === 0) {
		const cause = list.error ?? sentences(!list.shared && 'no dead task was found.', ...notes);
		state.result = tasksResult(button, 0, {error: cause});
		return true;
	}
	const tasks = some(list.ids.length, 'dead task', 'dead tasks');
	if (!confirm(sentences(`Redrive ${list.timed_out ? 'these' : 'all'} ${tasks} of ${button.name}?`, ...notes)))
		return false;
	await changeTasks(button, list.ids);
	return true;
}

/* Act on the tasks that the page shows as the button's: one task, the selected ones, or those of the list. */
async function actOnShown(button) {
	const {action, name, id, scope} = button, list = scope === 'listed' && state.detail.list;
	const ids = {selected: [...state.selected], listed: list.ids}[scope] ?? [id];
	const tasks = id === undefined ? some(ids.length, `${scope} task`, `${scope} tasks`) : `task ${id}`;
	const question = sentences(`${action === 'cancel' ? 'Cancel' : 'Redrive'} ${tasks} of ${name}?`,
		action === 'cancel' && 'A cancelled task cannot be redriven.',
		list && gapsOf(list, state.choice), sharedNote(list));
	if ((action === 'cancel' || list) && !confirm(question))
		return false;
	await changeTasks(button, ids);
	return true;
}

function questionOf({action, name, id, scope}) {
	if (action === 'refresh')
		return `Refresh all of ${name}? This reads its source tables completely, which can take a long time.`;
	if (action === 'interrupt')
		return scope === 'key' ? `Interrupt and restart the run of ${name} for key ${id}?` :
			`Interrupt and discard the current run of ${name}?`;
	return null;
}

async function actOnSubscription(button) {
	const {action, name, id} = button, question = questionOf(button);
	if (question && !confirm(question))
		return false;
	const sent = send(action, id === undefined ? {name} : {name, id}, undefined, one => otherResult(button, one));
	// A verify can take an hour, and changes nothing.
	if (action !== 'verify')
		await sent;
	return true;
}

/* Return false if the operator has declined. */
function perform(button) {
	if (!['redrive', 'cancel', 'retry'].includes(button.action))
		return actOnSubscription(button);
	return button.scope === 'all' ? redriveAll(button) : actOnShown(button);
}

/* Perform an action.  "button" has the data attributes that actionButton has set. */
export async function act(button) {
	state.isActing = true;
	show();
	try {
		if (await perform(button)) {
			show();
			await rest();
		}
	} finally {
		state.isActing = false;
		show();
	}
}
