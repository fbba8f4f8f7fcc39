/* The page of a task. */
import {subscriptionAddress, taskAddress} from './address.js';
import {actionButton, headerActions} from './buttons.js';
import {h} from './dom.js';
import {detailPart, errorParts} from './failures.js';
import {PAYLOAD_LENGTH, TASK_FAILURE_LIMIT} from './limits.js';
import {taskBadge} from './lists.js';
import {factsLine, folded, longText, section, when} from './parts.js';
import {ENDS, hasEnded, hasTasks, state} from './state.js';
import {duration, number, payloadText, pythonCall, zoned} from './wording.js';

/* The causes of "why" that no visible row has. */
const ABSENT = ['gone', 'uncommitted'];

/* Return true if a failure has a traceback.  A dead task keeps only a part of its last one. */
const hasTraceback = one => Boolean(one?.detail || one?.context);

const exactTime = text => text &&
	factsLine(when(text), Date.parse(zoned(text)) && new Date(zoned(text)).toLocaleString());

const eventItem = (title, at, ...content) => h('li', {'data-key': `${title} ${at}`},
	h('div', {class: 'bar'}, h('b', {}, title), exactTime(at)), content);

const failureEvent = one => eventItem(one.attempt ? `attempt ${one.attempt} failed` : 'failed', one.at, errorParts(one),
	factsLine(one.worker && `worker ${one.worker}`, one.duration && `took ${duration(one.duration)}`));

/* Say why earlier failures of a task are missing, if they are. */
function missingFailures(task, {failures, error}) {
	if (error)
		return `Cannot read the failures: ${error}`;
	if (failures.length >= TASK_FAILURE_LIMIT)
		return `Only the newest ${TASK_FAILURE_LIMIT} failures are shown.`;
	if (failures.at(-1)?.attempt > 1)
		return 'The earlier attempts are not recorded.';
	return failures.length === 0 && task.state === 'dead' && 'No failure of this task is recorded.';
}

/* Show the known events of a task, oldest first. */
function historyPart(task, recorded) {
	const failures = recorded.failures ?? [], [newest] = failures, missing = missingFailures(task, recorded);
	const events = [
		task.published && eventItem('published', task.published),
		missing && h('li', {class: 'facts', 'data-key': 'missing'}, missing),
		...failures.map(failureEvent).reverse(),
		task.state === 'waiting' && eventItem('due', task.due),
		hasEnded(task.state) && eventItem(task.state, task.ended,
			// The reason may be the cut message of the last failure.
			task.reason && !newest?.message?.startsWith(task.reason) && longText(task.reason),
			task.state === 'dead' && !hasTraceback(newest) && detailPart(task.detail))].filter(Boolean);
	return events.length > 0 && section('History', h('ul', {}, events));
}

function payloadPart({call, payload}) {
	const whole = h('pre', {}, payload ? payloadText(payload) : 'no payload');
	const note = payload?.length >= PAYLOAD_LENGTH &&
		factsLine(`Only the first ${number(PAYLOAD_LENGTH)} characters are shown.`);
	if (call)
		return section('Call', h('pre', {}, pythonCall(call)), note, folded('Payload', whole));
	return section('Payload', whole, note);
}

/* Return the state that a cause of "why" implies, for a role that cannot read the row. */
function stateOfCause(cause) {
	if (cause === undefined || ABSENT.includes(cause))
		return undefined;
	if (hasEnded(cause) || cause === 'running')
		return cause;
	return {dead_letter: 'dead', leased: 'running', not_due: 'waiting'}[cause] ?? 'unfinished';
}

function taskButtons(name, id, taskState, cause) {
	const isDead = taskState === 'dead', isDelayed = taskState === 'waiting' || cause === 'not_due';
	return headerActions(
		isDelayed && actionButton('Retry now', 'retry', name, {id}),
		(isDead || isDelayed) && actionButton('Redrive', 'redrive', name, {id, isDisabled: !isDead}),
		actionButton('Cancel task', 'cancel', name, {id, isDead}));
}

const storyBox = (...content) => h('div', {class: 'notice story', role: 'status', 'data-key': 'story'}, content);

const storyPart = ({error, explanation, remedy}) => storyBox(
	longText(error ? `Cannot explain the state of this task: ${error}` : explanation),
	remedy && [h('p', {class: 'answer facts'}, 'Remedy'), h('pre', {}, remedy)]);

export function taskPage(row, id) {
	const name = row.subscription, {detail} = state;
	const page = (heading, ...content) => h('main', {'data-key': taskAddress(id)},
		h('header', {}, h('a', {class: 'back', href: subscriptionAddress(name)}, `← ${name}`),
			h('h1', {}, `Task ${id}`), heading),
		content);
	if (!hasTasks(row))
		return page(null, storyBox(h('p', {}, `${name} does not serve a queue, so it has no tasks.`)));
	if (detail?.name !== name || detail.id !== id)
		return page(null);

	// "why" looks at the whole queue, but the list has only the subscription's own tasks.
	const {task, list, story, recorded} = detail, impliedState = stateOfCause(story.cause);
	if (!task && !list.error && !list.timed_out) {
		if (impliedState)
			return page(null, storyBox(h('p', {},
				`Task ${id} does not belong to ${name}, but to another group or subscription of the same queue.`)));
		return page(null, storyPart(story), historyPart({}, recorded));
	}
	// If the list has failed, "why" may only have seen a lock on the table, which says nothing about the task.
	const taskState = task?.state ?? (list.refused ? impliedState : undefined);
	const hasButtons = taskState && !ENDS.includes(taskState) && (task || list.refused);
	// PostgreSQL also finds a task by another spelling of its id, but an action needs the stored one.
	const exactId = task?.id ?? id;
	const unread = list.error ?? 'The task could not be read in time. The table may be locked.';
	return page([taskState && taskBadge(taskState), hasButtons && taskButtons(name, exactId, taskState, story.cause)],
		task?.is_shared && h('p', {class: 'notice late', 'data-key': 'shared'},
			'This task may belong to another subscription, because several share its dead-letter group. ' +
			`If you redrive it here, it goes to ${name}.`),
		storyPart(story),
		h('div', {class: 'columns even', 'data-key': 'columns'},
			historyPart(task ?? {}, recorded),
			task ? payloadPart(task) : section('Payload', h('p', {}, unread))));
}
