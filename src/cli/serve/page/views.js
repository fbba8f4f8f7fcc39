/* Derived views: their rows in the overview, and their pages. */
import {candidateAddress, subscriptionAddress} from './address.js';
import {disabledIf, subscriptionHeader} from './buttons.js';
import {h} from './dom.js';
import {failuresPart, whyPart} from './failures.js';
import {barChart, metric, progressPart, timeAxis} from './metrics.js';
import {backLink, badge, section, settingsList, when} from './parts.js';
import {state, viewOf} from './state.js';
import {compact, count, duration, elapsed, errorText, health, number, percent, plain, some, stateName}
	from './wording.js';

const METHODS = {
	deltas: 'adds each change to the stored aggregates',
	keys: 'recomputes only the affected keys',
	scan: 'writes only the affected keys, but reads a whole table',
	full: 'recomputes the whole view',
};

export const peak = (view, key) => Math.max(...view[key + '_by_minute']);
const viewExplanation = row => row.state === 'standby' ? 'the primary keeps it fresh' : row.explanation;

const viewMetrics = view => [
	metric('busy', percent(view.busy)),
	metric('lag', elapsed(view.lag)),
	metric('runs', compact(view.runs)),
	metric('full refreshes', number(view.full_refreshes)),
	metric('changes', compact(view.changes)),
	metric('rows written', compact(view.rows_written))];

/* Say why a view does not run, or else how fresh it is kept. */
function viewSubject(row, view) {
	if (row.healthy && row.last_periodic_refresh_at)
		return ['last periodic refresh ', when(row.last_periodic_refresh_at)];
	if (row.state !== 'ok' && viewExplanation(row))
		return viewExplanation(row);
	if (view.target_lag)
		return `target lag ${duration(view.target_lag)}`;
	return view.view === view.target ? 'materialized view' : 'derived table';
}

/* Show a view in the overview.  All charts end at the same busy share "top", so that they can be compared. */
export function viewRow(row, top) {
	const view = viewOf(row), name = row.subscription;
	const label = `Busy time in the last hour: at most ${percent(peak(view, 'busy'))}`;
	return h('a', {class: 'row view ' + health(row), href: subscriptionAddress(name), 'data-key': 'row ' + name},
		h('div', {class: 'name'}, h('b', {}, name),
			h('span', {}, `${stateName(row.state)} · `, viewSubject(row, view))),
		barChart(label, top, ['busy', view.busy_by_minute]),
		viewMetrics(view), progressPart(row));
}

export const candidateRow = name =>
	h('a', {class: 'row candidate idle', href: candidateAddress(name), 'data-key': 'candidate ' + name},
		h('div', {class: 'name'}, h('b', {}, plain(name)), h('span', {}, 'not derived yet')),
		h('span', {}, 'Estimate the cost →'));

const viewChart = (view, key, title, format) => h('figure', {},
	h('figcaption', {}, h('h2', {}, title)),
	barChart(`${title} in the last hour`, peak(view, key), [key, view[key + '_by_minute']]),
	timeAxis(format(peak(view, key))));

export function verdict(answer) {
	if (!answer)
		return 'Comparing the table with its view …';
	if (answer.error)
		return errorText(answer);
	if (answer.count === 0)
		return 'No key differs from the view.';
	return `${some(answer.count, 'key differs', 'keys differ')} from the view.`;
}

const differenceItem = one => h('li', {}, h('p', {class: 'message'}, `key ${one.key ?? 'NULL'}: ${one.difference}`));

/* Show the newest verify, which has no answer while it runs. */
const verificationPart = ({answer, ended}) => section('Verify',
	h('p', {role: 'status'}, verdict(answer)),
	answer?.notices?.map(text => h('p', {}, text)),
	answer?.count > 0 && h('ul', {}, answer.differences.map(differenceItem)),
	answer && h('p', {class: 'facts'},
		answer.count > answer.differences?.length && `These are the first ${answer.differences.length}. `,
		'Ended ', when(new Date(1000 * ended).toISOString()), '.'));

function sourceName({source, method}) {
	if (source !== null)
		return plain(source);
	return method === 'refused' ? 'the view' : 'the clock';
}

const sourceItem = one => h('li', {},
	h('p', {class: 'bar'}, h('b', {}, sourceName(one)), one.method && badge(one.method, one.method)),
	one.relative_cost !== null && h('p', {class: 'facts'}, one.source === null ? 'A periodic refresh' : 'A changed row',
		` costs an estimated ${percent(one.relative_cost)} of a REFRESH.`),
	(one.note ?? METHODS[one.method]) && h('p', {class: 'note'}, one.note ?? `A run ${METHODS[one.method]}.`),
	one.missing_index && [h('p', {class: 'note message'}, 'Missing index'), h('pre', {}, one.missing_index)]);

function analysisParts() {
	const {sources, definition, error} = state.analysis ?? {};
	const statusText = error ? `Cannot analyze the view: ${error}` : 'Analyzing the view …';
	return [
		section('Sources',
			sources ? h('ul', {}, sources.map(sourceItem)) : h('p', {role: 'status'}, statusText),
			sources?.some(one => one.method === null && one.note === null) &&
				h('p', {class: 'answer facts'}, 'Only the owner of the view can see methods and costs.'),
			h('button', {'data-analyze': true, ...disabledIf(!sources && !error)}, 'Analyze again')),
		definition && section('Query', h('pre', {}, definition))];
}

function viewSettings(view, more) {
	const {owner, workers, min_interval, timeout} = more?.settings ?? {};
	const settings = {key: view.key.join(', '), view: view.view === view.target ? null : view.view, owner, workers,
		target_lag: view.target_lag, refresh_interval: view.refresh_interval, min_interval: min_interval || null,
		timeout};
	return section('Settings', settingsList(Object.entries(settings).filter(([, value]) => (value ?? '') !== ''),
		['target_lag', 'refresh_interval', ...more?.times ?? []]));
}

export function viewPage(row, more, error) {
	const view = viewOf(row), name = row.subscription;
	return h('main', {'data-key': name},
		subscriptionHeader(row),
		row.state !== 'ok' && viewExplanation(row) &&
			h('p', {class: 'notice ' + health(row), 'data-key': 'state'}, viewExplanation(row)),
		error && h('p', {class: 'notice ill', 'data-key': 'error'}, `Cannot read the settings and failures: ${error}`),
		h('div', {class: 'metrics'}, viewMetrics(view), metric('total time', elapsed(view.total_time)),
			row.waiting > 0 && metric('failing keys', count(row, 'waiting'), 'bad'),
			row.last_periodic_refresh_at && metric('last periodic refresh', when(row.last_periodic_refresh_at))),
		progressPart(row),
		h('div', {class: 'columns even', 'data-key': 'charts'},
			viewChart(view, 'busy', 'Busy time', percent), viewChart(view, 'lag', 'Lag', elapsed)),
		h('div', {class: 'columns', 'data-key': 'columns'},
			h('div', {},
				more?.verification && verificationPart(more.verification),
				more && failuresPart(more.failures, 'key'),
				view.target && analysisParts()),
			h('div', {},
				section('Last full refresh', h('p', {}, view.last_full_refresh_reason ?? 'none is recorded')),
				viewSettings(view, more),
				more && whyPart(name),
				// This comes last, because a cooldown begins and ends all the time.
				row.state === 'ok' && row.explanation && section('Now', h('p', {}, row.explanation)))));
}

/* Show what derive would do with a materialized view. */
export function candidatePage(name) {
	const {sources, call} = state.analysis ?? {}, key = sources?.[0]?.key_columns;
	return h('main', {'data-key': 'candidate ' + name},
		h('header', {}, backLink(), h('h1', {}, plain(name)), badge('not derived yet', 'idle')),
		h('div', {class: 'columns'}, h('div', {}, analysisParts()),
			sources?.every(one => one.method !== 'refused') && h('div', {}, section('Keep it fresh',
				key?.length > 0 && settingsList([['key', key.join(', ')]]), h('pre', {}, call)))));
}
