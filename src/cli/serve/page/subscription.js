/* The page of a subscription to a queue, of a schedule, or of on_change. */
import {actionButton, chooser, subscriptionHeader} from './buttons.js';
import {h} from './dom.js';
import {failuresPart, whyPart} from './failures.js';
import {RUN_LIMIT} from './limits.js';
import {tasksPart, unlistedParts} from './lists.js';
import {hourPart, metrics, progressPart} from './metrics.js';
import {badge, factsLine, folded, idLink, longText, section, settingsList, when} from './parts.js';
import {functionChoice, hasKeys, state} from './state.js';
import {duration, health, number, stateName, zoned} from './wording.js';
import {workerOf, workersPart} from './workers.js';

const RUNS = 10; // earlier runs of a schedule are folded
const RUN_CLASSES = {succeeded: 'well', failed: 'ill'};

/* The display order of settings, most important first.  Unlisted settings follow. */
const ORDER = ['queue', 'owner', 'handler', 'program', 'group_name', 'transactional', 'workers', 'batch_size',
	'max_attempts', 'dead_letter', 'on_error', 'on_decode_error', 'retry_delay', 'backoff', 'max_retry_delay',
	'timeout'];
const place = ([name]) => ORDER.includes(name) ? ORDER.indexOf(name) : ORDER.length;

function settingsPart({settings, times}) {
	const shown = Object.entries(settings).filter(([key, value]) => value !== null && key !== 'name');
	return section('Settings', settingsList(shown.sort((a, b) => place(a) - place(b)), times));
}

/* After a failure, the button names the run's time, because a retry can succeed before the click. */
const runButton = (name, time) => time ? actionButton('Repeat failed run', 'run', name, {id: time, scope: 'failed'}) :
	actionButton('Run now', 'run', name);

const schedulePart = (one, name) => section('Schedule',
	h('p', {class: 'message'}, `${one.schedule} (${one.time_zone || 'UTC'})`),
	one.command && h('pre', {}, one.command),
	one.result && h('p', {}, `Last run: ${stateName(one.result)} `, one.last_time && when(one.last_time)),
	one.next_time && h('p', {}, `Next ${one.is_retry ? 'attempt' : 'run'}: `,
		`${new Date(zoned(one.next_time)).toLocaleString()}, `, when(one.next_time)),
	runButton(name, one.failed_run));

const runItem = run => h('li', {'data-key': `run ${run.run_at} ${run.started_at}`},
	h('div', {class: 'line'},
		factsLine(h('b', {}, new Date(run.run_at).toLocaleString()),
			run.started_at && ['started ', when(run.started_at)],
			run.seconds !== null && `took ${duration(run.seconds)}`, run.attempts > 1 && `${run.attempts} attempts`,
			run.result === 'failed' && !run.is_final && 'waits for a retry'),
		run.result && badge(run.result, RUN_CLASSES[run.result] ?? 'idle')),
	run.error && longText(run.error));

const runsPart = runs => section('Runs', h('ul', {}, runs.slice(0, RUNS).map(runItem)),
	runs.length > RUNS && folded('Earlier runs', [h('ul', {}, runs.slice(RUNS).map(runItem)),
		runs.length >= RUN_LIMIT && h('p', {class: 'answer facts'}, `Only the last ${RUN_LIMIT} runs are kept.`)]));

function timesPart(row) {
	const kinds = ['waiting', 'running'].filter(key => row[key + '_p50']);
	return kinds.length > 0 && section('Recent waiting and running times', h('table', {},
		h('tr', {}, ['', 'median', '95 %', '99 %'].map(text => h('th', {}, text))),
		kinds.map(key => h('tr', {}, h('th', {}, key),
			[50, 95, 99].map(p => h('td', {}, duration(row[`${key}_p${p}`])))))));
}

/* Count the tasks of each Python function.  If the page has lists, a function's name filters them. */
function functionsPart(row, hasLists) {
	const name = row.subscription, keys = ['ready', 'waiting', 'running', 'failing', 'dead'];
	const link = text => chooser(text, functionChoice(name, text), {class: 'link', title: 'List its tasks'});
	const functions = (state.overview.functions ?? []).filter(one => one.subscription === name);
	return functions.length > 0 && section('Functions',
		h('table', {},
			h('tr', {}, ['', ...keys].map(text => h('th', {}, text))),
			functions.map(one => h('tr', {'data-key': 'function ' + one.function},
				h('th', {}, hasLists ? link(one.function) : one.function),
				keys.map(key => h('td', {}, number(one[key])))))),
		row.capped && h('p', {class: 'answer facts'}, 'Only some of the tasks are counted, so there may be more.'));
}

function runningItem(one, name, noun) {
	const facts = [one.seconds && duration(one.seconds), one.attempt && `attempt ${one.attempt}`,
		one.id === null ? one.pid && `process ${one.pid}` : workerOf(name, one.id)];
	const canInterrupt = noun !== 'task' && one.can_cancel && one.id !== null;
	return h('li', {class: 'line', 'data-key': one.id},
		factsLine(idLink(one.id, noun), ...facts),
		canInterrupt && actionButton('Interrupt', 'interrupt', name, {id: one.id, scope: noun}));
}

/* Return the word for the things that a subscription handles. */
function nounOf(row, more) {
	if (hasKeys(row))
		return 'key';
	return more.schedule ? 'run' : 'task';
}

function columns(row, more) {
	const name = row.subscription, hasLists = more.list && !more.letters, noun = nounOf(row, more);
	return h('div', {class: 'columns', 'data-key': 'columns'},
		h('div', {},
			more.schedule && schedulePart(more.schedule, name),
			// In an outage, the errors must not hide below a long list.
			failuresPart(more.failures, noun),
			functionsPart(row, hasLists),
			hasLists && tasksPart(row, more),
			more.letters && unlistedParts(row, more),
			hasKeys(row) && whyPart(name),
			more.runs?.length > 0 && runsPart(more.runs),
			// This list comes last, because its length changes all the time.
			!hasLists && more.running.length > 0 &&
				section('Running', h('ul', {}, more.running.map(one => runningItem(one, name, noun))))),
		h('div', {}, workersPart(name), timesPart(row), settingsPart(more)));
}

export const subscriptionPage = (row, more, error) => h('main', {'data-key': row.subscription},
	subscriptionHeader(row),
	row.explanation && h('div', {class: 'notice ' + health(row), 'data-key': 'state'}, longText(row.explanation)),
	error && h('p', {class: 'notice ill', 'data-key': 'error'}, `Cannot read the tasks and failures: ${error}`),
	h('div', {class: 'metrics'}, metrics(row)),
	progressPart(row),
	hourPart(row),
	more && columns(row, more));
