/* The numbers and charts of a subscription. */
import {h} from './dom.js';
import {FAILURE_LIMIT} from './limits.js';
import {when} from './parts.js';
import {state} from './state.js';
import {count, duration, number, rate, relativeTime, stateName, sum} from './wording.js';

const MEANINGS = {
	ready: 'Tasks that are due',
	waiting: 'Tasks that are delayed, or wait for a retry',
	'failed, 1 h': 'Failed attempts in the last hour',
	dead: 'Tasks that have failed and will not be retried',
	oldest: 'How long the oldest task has been due, or the age of the oldest unhandled change',
	busy: 'The share of the last minute that workers spent on this view',
	lag: 'The age of the oldest change that is not applied yet',
	'last periodic refresh': 'When the view was last refreshed because its query depends on the current time',
};

/* Draw the last hour with one bar per minute.  A layer has a class, its values, and optionally the values below. */
export function barChart(label, top, ...layers) {
	const bar = (minute, value, below) =>
		`M${minute + 0.1} ${(40 - 40 * below / top).toFixed(2)}h.8v${(-Math.max(1, 40 * value / top)).toFixed(2)}h-.8z`;
	const bars = (values, below) => values.map((value, i) => value === 0 ? '' : bar(i, value, below?.[i] ?? 0));
	const frame = {viewBox: '0 0 60 40', preserveAspectRatio: 'none', role: 'img', 'aria-label': label, class: 'chart'};
	return h('svg', frame,
		h('path', {class: 'axis', d: 'M0 39.5h60v.5h-60z'}),
		layers.map(([name, values, below]) => h('path', {class: name, d: bars(values, below).join('')})));
}

const most = row => Math.max(...row.delivered_by_minute.map((value, i) => value + row.failed_by_minute[i]));
const lastHour = row => `In the last hour: ${number(sum(row.delivered_by_minute))} delivered, ` +
	`${number(sum(row.failed_by_minute))} failed, at most ${number(most(row))} per minute`;

/* Stack the failures on top of the deliveries, with room for the smallest bar of failures. */
export const chart = row => barChart(lastHour(row), 1.03 * most(row),
	['delivered', row.delivered_by_minute], ['failed', row.failed_by_minute, row.delivered_by_minute]);

export const timeAxis = peak =>
	h('p', {class: 'line facts'}, ['60 min ago', `peak: ${peak}`, 'now'].map(text => h('span', {}, text)));

export function hourPart(row) {
	const recorded = state.overview.recorded_seconds;
	const total = key => h('span', {class: 'key ' + key}, `${number(sum(row[key + '_by_minute']))} ${key}`);
	return h('figure', {},
		h('figcaption', {},
			h('h2', {}, 'The last hour',
				recorded < 3540 && h('span', {class: 'facts'}, `recording began ${relativeTime(recorded)}`)),
			total('delivered'), total('failed')),
		chart(row),
		timeAxis(`${number(most(row))} per minute`));
}

/* Draw the bar of a backfill or refresh, or nothing. */
export const progressPart = row => typeof row.progress === 'number' &&
	h('div', {class: 'progress facts', 'data-key': 'progress'},
		h('progress', {value: row.progress, 'aria-label': 'Backfill or refresh'}),
		`${Math.floor(100 * row.progress)} %`, row.time_left !== null && ` · ${duration(row.time_left)} left`);

export function metric(label, value, mark) {
	const classes = ['metric', mark, /^[0–]$/.test(value) && 'none'].filter(Boolean);
	return h('div', {class: classes.join(' '), title: MEANINGS[label]}, h('span', {}, label), h('b', {}, value));
}

/*
 * Show the failures of the last hour.  Both sources can miss some, so take the larger number.  The chart begins when
 * the program starts.  The database keeps only the newest failures, and shows them only to members of the owner.
 */
function failedMetric(row) {
	const charted = sum(row.failed_by_minute), kept = row.failed_in_hour ?? 0;
	const more = kept >= FAILURE_LIMIT && state.overview.recorded_seconds < 3600 ? '+' : '';
	return metric('failed, 1 h', number(Math.max(charted, kept)) + more, row.state === 'failing' && 'bad');
}

/* Show the times and the last run of a schedule.  Only PostgreSQL records runs. */
export const scheduleMetrics = row => [
	metric(`schedule (${row.time_zone ?? 'UTC'})`, row.schedule, 'times'),
	failedMetric(row),
	'last_time' in row && metric(['last run ', row.last_time && when(row.last_time)],
		stateName(row.last_result ?? '–'), row.last_result === 'failed' ? 'run bad' : 'run')];

export const metrics = row => [
	metric('per second', rate(row.rate)),
	metric('ready', count(row, 'ready')),
	metric('waiting', count(row, 'waiting')),
	metric('running', number(row.running)),
	failedMetric(row),
	metric('dead', count(row, 'dead'), row.dead > 0 && 'bad'),
	metric('oldest', row.oldest === null ? '–' : duration(row.oldest), {behind: 'late', stalled: 'bad'}[row.state])];
