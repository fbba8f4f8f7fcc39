/*
 * The page of "ruststream serve".
 *
 * Every two seconds, the script fetches new data, builds the whole page, and applies only the
 * differences to the displayed page.  This preserves expanded payloads, the focus and selected
 * text.  Names, payloads and errors are untrusted, so they become text nodes, never markup.
 */
'use strict';

const REFRESH = 2000;
const PAGE = 20; // tasks per page
const STATES = ['ready', 'waiting', 'running', 'dead'];

let overview = null; // the newest answers
let detail = null;
let analysis = null; // the query and sources of the shown view
let why = null; // the answer about one task
let choice = {}; // the listed tasks, as postgres_tasks.sql describes them
let selected = new Set(); // the keys of selected dead letters
let trouble = null; // the last action's error
let offline = false;
let filter = '';

/* -------------------------------------------------------------- elements */

const SVG = 'http://www.w3.org/2000/svg';

/* Make an element.  Children that are null or false are left out. */
function h(name, attributes, ...children) {
	const svg = ['svg', 'path', 'foreignObject'].includes(name);
	const element = svg ? document.createElementNS(SVG, name) : document.createElement(name);
	for (const [key, value] of Object.entries(attributes || {}))
		if (value !== null && value !== false)
			element.setAttribute(key, value === true ? '' : value);
	element.append(...children.flat(2).filter(child => child !== null && child !== false && child !== undefined));
	return element;
}

/* Update a displayed element and its descendants in place, so that they match a new element. */
function morph(shown, wanted) {
	if (shown.nodeName !== wanted.nodeName || (shown.dataset && shown.dataset.key !== wanted.dataset.key))
		return shown.replaceWith(wanted);
	if (shown.nodeType === Node.TEXT_NODE) {
		if (shown.data !== wanted.data)
			shown.data = wanted.data;
		return;
	}
	for (const {name} of [...shown.attributes])
		if (!wanted.hasAttribute(name) && name !== 'open')
			shown.removeAttribute(name);
	for (const {name, value} of wanted.attributes)
		if (shown.getAttribute(name) !== value)
			shown.setAttribute(name, value);
	if (shown.type === 'checkbox')
		shown.checked = wanted.checked;
	const nodes = [...wanted.childNodes];
	const keys = new Set(nodes.map(node => node.dataset && node.dataset.key));
	for (const node of [...shown.childNodes])
		if (node.dataset && node.dataset.key && !keys.has(node.dataset.key))
			node.remove();
	nodes.forEach((node, i) => {
		const old = shown.childNodes[i];
		if (!old)
			shown.append(node);
		else if (node.dataset && node.dataset.key && old.dataset && old.dataset.key !== node.dataset.key)
			old.before(node);
		else
			morph(old, node);
	});
	while (shown.childNodes.length > nodes.length)
		shown.lastChild.remove();
}

/* --------------------------------------------------------------- wording */

const number = value => value === null || value === undefined ? '–' : value.toLocaleString();
const some = (count, one, many) => `${number(count)} ${count === 1 ? one : many}`;

function duration(seconds) {
	const units = [[86400, 'd'], [3600, 'h'], [60, 'min'], [1, 's']];
	const [size, unit] = units.find(([least]) => seconds >= least) || [0.001, 'ms'];
	const value = seconds / size;
	return `${number(value < 10 ? Number(value.toPrecision(2)) : Math.round(value))} ${unit}`;
}

/* Add the time zone to a time without one.  MySQL's times are in UTC. */
const zoned = text => /(Z|[+-]\d\d(:\d\d)?)$/.test(text) ? text : text.replace(' ', 'T') + 'Z';

function relativeTime(secondsAgo) {
	if (Math.abs(secondsAgo) < 5)
		return 'just now';
	const distance = duration(Math.abs(secondsAgo)).replace(/[.,]\d\b/, '');
	return secondsAgo > 0 ? `${distance} ago` : `in ${distance}`;
}

/* Show a time relative to now.  A time such as "infinity" stays as it is. */
function when(text) {
	const time = zoned(text);
	const seconds = (Date.now() - Date.parse(time)) / 1000;
	if (Number.isNaN(seconds))
		return text;
	return h('time', {datetime: time, title: new Date(time).toLocaleString()}, relativeTime(seconds));
}

/* Format a count, with "+" if there may be more.  Counting also has a time limit, so it can stop at any number. */
const count = (row, key) => number(row[key]) + (row.capped && row[key] > 0 ? '+' : '');

const rate = value => value.toLocaleString(undefined, {maximumFractionDigits: value < 10 ? 1 : 0});
const compact = value => value >= 1e7 ? value.toLocaleString(undefined, {notation: 'compact'}) : number(value);
const errorText = answer => answer.error + (answer.hint ? `. ${answer.hint}` : '');
const plain = name => name.replace(/^public\./, '');
const hasKeys = row => row.kind === 'change' || row.kind === 'view';
const viewOf = row => overview.views?.find(view => view.subscription === row.subscription);

function percent(share) {
	if (share === null)
		return '–';
	if (share === 0)
		return '0';
	return share < 0.0001 ? '< 0.01 %' : `${number(Number((100 * share).toPrecision(2)))} %`;
}

function elapsed(seconds) {
	if (seconds === null)
		return '–';
	return seconds === 0 ? '0' : duration(seconds);
}

/* Return the CSS class for a subscription's state. */
function health(row) {
	if (!row.healthy)
		return 'ill';
	return ['paused', 'copied', 'no_workers'].includes(row.state) ? 'idle' : 'well';
}

/* ----------------------------------------------------------------- parts */

const most = row => Math.max(...row.delivered_by_minute.map((value, i) => value + row.failed_by_minute[i]));
const sum = values => values.reduce((a, b) => a + b);
const lastHour = row => `In the last hour: ${number(sum(row.delivered_by_minute))} delivered, ` +
	`${number(sum(row.failed_by_minute))} failed, at most ${number(most(row))} per minute`;

/* Draw the last hour with one bar per minute.  A layer has a class, its values, and optionally the values below them. */
function barChart(label, top, ...layers) {
	const bars = (values, below) => values.map((value, i) => value === 0 ? '' :
		`M${i + 0.1} ${(40 - 40 * (below?.[i] ?? 0) / top).toFixed(2)}h.8v${(-Math.max(1, 40 * value / top)).toFixed(2)}h-.8z`).join('');
	return h('svg', {viewBox: '0 0 60 40', preserveAspectRatio: 'none', role: 'img', 'aria-label': label, class: 'chart'},
		h('path', {class: 'axis', d: 'M0 39.5h60v.5h-60z'}),
		layers.map(([name, values, below]) => h('path', {class: name, d: bars(values, below)})));
}

/* Stack the failures on top of the deliveries, with room for the smallest bar of failures. */
const chart = row => barChart(lastHour(row), 1.03 * most(row),
	['delivered', row.delivered_by_minute], ['failed', row.failed_by_minute, row.delivered_by_minute]);

const timeAxis = peak => h('p', {class: 'line facts'}, h('span', {}, '60 min ago'), h('span', {}, `peak: ${peak}`), h('span', {}, 'now'));

const hourPart = row => h('figure', {},
	h('figcaption', {}, h('h2', {}, 'The last hour'),
		['delivered', 'failed'].map(key => h('span', {class: 'key ' + key}, `${number(sum(row[key + '_by_minute']))} ${key}`))),
	chart(row),
	timeAxis(`${number(most(row))} per minute`));

/* Draw the bar of a backfill or refresh, or nothing. */
const progressPart = row => typeof row.progress === 'number' && h('div', {class: 'progress facts', 'data-key': 'progress'},
	h('progress', {value: row.progress, 'aria-label': 'Backfill or refresh'}),
	`${Math.floor(100 * row.progress)} %`, row.time_left !== null && ` · ${duration(row.time_left)} left`);

const MEANINGS = {ready: 'Tasks that are due', waiting: 'Tasks that are delayed, or wait for a retry',
	failed: 'Failed deliveries since the counters were reset', dead: 'Dead letters', oldest: 'How long the oldest task has been due, or the age of the oldest unhandled change',
	busy: 'The share of the last minute that its runs took', lag: 'The age of the oldest change that is not applied yet',
	'last periodic refresh': 'When the passing of time was last applied'};

const metric = (label, value, mark) =>
	h('div', {class: 'metric' + (mark ? ' ' + mark : '') + (/^[0–]$/.test(value) ? ' none' : ''), title: MEANINGS[label] ?? null},
		h('span', {}, label), h('b', {}, value));

const metrics = row => [
	metric('per second', rate(row.rate)),
	metric('ready', count(row, 'ready')),
	metric('waiting', count(row, 'waiting')),
	metric('running', number(row.running)),
	metric('failed', number(row.failed)),
	metric('dead', count(row, 'dead'), row.dead > 0 && 'bad'),
	metric('oldest', row.oldest === null ? '–' : duration(row.oldest))];

const button = (label, action, name, id) => overview.allows_actions &&
	h('button', {'data-action': action, 'data-name': name, 'data-id': id === undefined ? null : id}, label);

const section = (title, ...content) => h('section', {'data-key': title}, h('h2', {}, title), ...content);

/* Show a task's id, or a key, as a button that asks why it waits. */
const task = (id, noun = 'task') => id !== null && h('button', {class: 'link', 'data-why': id, title: 'Why does it wait?'}, `${noun} ${id}`);

/* -------------------------------------------------------- derived tables */

/* Return the sources and targets, each with its inputs, its column, and its subscription if it is a target. */
function derivedTables() {
	const tables = new Map();
	const table = name => tables.get(name) ?? tables.set(name, {name, inputs: []}).get(name);
	for (const {subscription, source, target} of overview.derived) {
		table(target).row = overview.subscriptions.find(row => row.subscription === subscription);
		table(target).inputs.push(table(source));
	}
	// A target is as far behind as its slowest input, even if none of its own changes wait.
	function visit(one) {
		if (one.column !== undefined)
			return;
		one.column = 0;
		one.inputs.forEach(visit);
		one.column = Math.max(0, ...one.inputs.map(input => input.column + 1));
		one.lag = Math.max(one.row?.oldest ?? 0, ...one.inputs.map(input => input.lag ?? 0));
		one.isCurrent = one.inputs.every(input => input.isCurrent) &&
			(!one.row || (one.row.healthy && one.row.ready === 0 && one.row.waiting === 0 && one.row.running === 0));
	}
	tables.forEach(visit);
	return [...tables.values()];
}

function lagText({row, lag, isCurrent}) {
	const behind = lag > 0 ? `${duration(lag)} behind` : 'behind';
	const parts = [health(row) !== 'well' && row.state, row.waiting > 0 && some(row.waiting, 'key fails', 'keys fail'),
		isCurrent ? 'up to date' : behind];
	return parts.filter(Boolean).join(' · ');
}

/* Draw the tables from left to right.  An arrow gets a free place in each column that it crosses. */
function graphPart() {
	const WIDTH = 200, HEIGHT = 52, STEP_X = 270, STEP_Y = 64;
	const tables = derivedTables().sort((a, b) => a.column - b.column), used = [];
	function take(column, wanted) {
		const y = Math.max(used[column] ?? 0, wanted);
		used[column] = y + STEP_Y;
		return y;
	}
	const arrows = tables.flatMap(one => {
		const ways = one.inputs.map(input => [input.y, ...Array.from({length: one.column - input.column - 1}, (_, i) => take(input.column + i + 1, input.y))]);
		one.y = take(one.column, ways.length > 0 ? sum(ways.map(way => way.at(-1))) / ways.length : 0);
		return ways.map((way, i) => {
			const left = one.inputs[i].column * STEP_X, bend = (STEP_X - WIDTH) / 2;
			const curves = [...way.slice(1), one.y].map((y, n) => `H${left + n * STEP_X + WIDTH}c${bend} 0 ${bend} ${y - way[n]} ${2 * bend} ${y - way[n]}`);
			return h('path', {class: 'arrow', d: `M${left + WIDTH} ${way[0] + HEIGHT / 2}${curves.join('')}m-6 -4l6 4l-6 4`});
		});
	});
	const box = one => h('foreignObject', {x: one.column * STEP_X, y: one.y, width: WIDTH, height: HEIGHT},
		h(one.row ? 'a' : 'div', {class: 'table ' + (one.row ? 'target ' + health(one.row) : 'source'), href: one.row ? '#' + encodeURIComponent(one.row.subscription) : null,
			title: one.name + (one.row ? ', from ' + one.inputs.map(input => input.name).join(', ') : '')},
			h('b', {}, plain(one.name)), h('span', {}, one.row ? lagText(one) : 'source')));
	return section('Dependencies', h('div', {class: 'graph'},
		h('svg', {width: (used.length - 1) * STEP_X + WIDTH, height: Math.max(...used) - STEP_Y + HEIGHT}, arrows, tables.map(box))));
}

function verdict(answer) {
	if (!answer)
		return 'Comparing the table with its view …';
	if (answer.error)
		return errorText(answer);
	if (answer.count === 0)
		return 'No key differs from the view.';
	return `${some(answer.count, 'key differs', 'keys differ')} from the view.`;
}

/* Show the newest verify, which has no answer while it runs. */
function verificationPart({answer, ended}) {
	return section('Verify',
		h('p', {role: 'status'}, verdict(answer)),
		answer?.notices?.map(text => h('p', {}, text)),
		answer?.count > 0 && h('ul', {}, answer.differences.map(one => h('li', {}, h('p', {class: 'message'}, `key ${one.key ?? 'NULL'}: ${one.difference}`)))),
		answer && h('p', {class: 'facts'}, answer.count > answer.differences?.length && `These are the first ${answer.differences.length}. `,
			'Ended ', when(new Date(1000 * ended).toISOString()), '.'));
}

/* ---------------------------------------------------------------- views */

const METHODS = {deltas: 'adds each change to the stored aggregates', keys: 'recomputes only the affected keys',
	scan: 'writes only the affected keys, but reads a whole table', full: 'recomputes the whole view'};

const peak = (view, key) => Math.max(...view[key + '_by_minute']);
const byLoad = (a, b) => viewOf(b).busy - viewOf(a).busy || viewOf(b).total_time - viewOf(a).total_time;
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
	if (row.state !== 'running' && viewExplanation(row))
		return viewExplanation(row);
	if (view.target_lag)
		return `target lag ${duration(view.target_lag)}`;
	return view.view === view.target ? 'materialized view' : 'derived table';
}

/* Show a view in the overview.  All charts end at the same busy share "top", so that they can be compared. */
function viewRow(row, top) {
	const view = viewOf(row);
	return h('a', {class: 'row view ' + health(row), href: '#' + encodeURIComponent(row.subscription), 'data-key': 'row ' + row.subscription},
		h('div', {class: 'name'}, h('b', {}, row.subscription), h('span', {}, `${row.state} · `, viewSubject(row, view))),
		barChart(`Busy time in the last hour: at most ${percent(peak(view, 'busy'))}`, top, ['busy', view.busy_by_minute]),
		viewMetrics(view), progressPart(row));
}

const candidateRow = name => h('a', {class: 'row candidate idle', href: '#/' + encodeURIComponent(name), 'data-key': 'candidate ' + name},
	h('div', {class: 'name'}, h('b', {}, plain(name)), h('span', {}, 'not derived yet')), h('span', {}, 'What would it cost? →'));

const viewChart = (view, key, title, format) => h('figure', {},
	h('figcaption', {}, h('h2', {}, title)),
	barChart(`${title} in the last hour`, peak(view, key), [key, view[key + '_by_minute']]),
	timeAxis(format(peak(view, key))));

function sourceName({source, method}) {
	if (source !== null)
		return plain(source);
	return method === 'refused' ? 'the view' : 'the clock';
}

const sourceItem = one => h('li', {},
	h('p', {class: 'bar'},
		h('b', {}, sourceName(one)),
		one.method && h('span', {class: 'state ' + one.method}, one.method)),
	one.relative_cost !== null && h('p', {class: 'facts'},
		`${one.source === null ? 'A periodic refresh' : 'A changed row'} costs an estimated ${percent(one.relative_cost)} of a REFRESH.`),
	(one.note ?? METHODS[one.method]) && h('p', {class: 'note'}, one.note ?? `A run ${METHODS[one.method]}.`),
	one.missing_index && [h('p', {class: 'note message'}, 'Missing index'), h('pre', {}, one.missing_index)]);

function analysisParts() {
	const {sources, definition, error} = analysis ?? {};
	const statusText = error ? `Cannot analyze the view: ${error}` : 'Analyzing the view …';
	return [
		section('Sources',
			sources ? h('ul', {}, sources.map(sourceItem)) : h('p', {role: 'status'}, statusText),
			sources?.some(one => one.method === null && one.note === null) && h('p', {class: 'answer facts'}, 'Only the owner of the view can see methods and costs.'),
			(sources || error) && h('button', {'data-analyze': true}, 'Analyze again')),
		definition && section('Query', h('pre', {}, definition))];
}

function viewPage(row, more, error) {
	const view = viewOf(row), name = row.subscription;
	const {owner, workers, min_interval, timeout} = more?.settings ?? {};
	const settings = {key: view.key.join(', '), view: view.view === view.target ? null : view.view, owner, workers,
		target_lag: view.target_lag, refresh_interval: view.refresh_interval, min_interval: min_interval || null, timeout};
	return h('main', {'data-key': name},
		pageHeader(row),
		row.state !== 'running' && viewExplanation(row) && h('p', {class: 'notice ' + health(row), 'data-key': 'state'}, viewExplanation(row)),
		error && h('p', {class: 'notice ill', 'data-key': 'error'}, `Cannot read the settings and failures: ${error}`),
		h('div', {class: 'metrics'}, viewMetrics(view), metric('total time', elapsed(view.total_time)),
			row.waiting > 0 && metric('failing keys', count(row, 'waiting'), 'bad'),
			row.last_periodic_refresh_at && metric('last periodic refresh', when(row.last_periodic_refresh_at))),
		progressPart(row),
		h('div', {class: 'columns even', 'data-key': 'charts'}, viewChart(view, 'busy', 'Busy time', percent), viewChart(view, 'lag', 'Lag', elapsed)),
		h('div', {class: 'columns', 'data-key': 'columns'},
			h('div', {},
				more?.verification && verificationPart(more.verification),
				more?.failures.length > 0 && section('Failures', h('ul', {}, more.failures.map(one => failure(one, 'key')))),
				view.target && analysisParts()),
			h('div', {},
				section('Last full refresh', h('p', {}, view.last_full_refresh_reason ?? 'none is recorded')),
				section('Settings', h('dl', {}, Object.entries(settings).filter(([, value]) => (value ?? '') !== '')
					.map(one => setting(one, ['target_lag', 'refresh_interval', ...more?.times ?? []])))),
				more && whyPart(row, name),
				// This comes last, because a cooldown begins and ends all the time.
				row.state === 'running' && row.explanation && section('Now', h('p', {}, row.explanation)))));
}

/* Show what derive would do with a materialized view. */
function candidatePage(name) {
	const key = analysis?.sources?.[0]?.key_columns;
	return h('main', {'data-key': 'candidate ' + name},
		h('header', {}, backLink(), h('h1', {}, plain(name)), h('span', {class: 'state idle'}, 'not derived yet')),
		h('div', {class: 'columns'}, h('div', {}, analysisParts()),
			analysis?.sources?.every(one => one.method !== 'refused') && h('div', {}, section('Keep it fresh',
				key?.length > 0 && h('dl', {}, setting(['key', key.join(', ')])), h('pre', {}, analysis.call)))));
}

/* ---------------------------------------------------------------- pages */

const backLink = () => h('a', {class: 'back', href: '#', 'aria-label': 'Overview'}, '←');

function pageHeader(row) {
	const name = row.subscription;
	return h('header', {}, backLink(), h('h1', {}, name), h('span', {class: 'state ' + health(row)}, row.state),
		h('div', {class: 'actions'}, viewOf(row) && button('Verify', 'verify', name), hasKeys(row) && button('Refresh', 'refresh', name),
			row.state === 'failing' && button('Resume', 'resume', name),
			['paused', 'copied', 'quarantined'].includes(row.state) ? button('Resume', 'resume', name) : button('Pause', 'pause', name)));
}

/* Say what a subscription serves. */
function subject(row) {
	if (row.next_time)
		return ['next run ', when(row.next_time)];
	return hasKeys(row) ? 'on_change' : plain(row.queue);
}

function subscriptionRow(row) {
	return h('a', {class: 'row ' + health(row), href: '#' + encodeURIComponent(row.subscription), 'data-key': 'row ' + row.subscription},
		h('div', {class: 'name'}, h('b', {}, row.subscription), h('span', {}, `${row.state} · `, row.next_time && row.healthy ? subject(row) : row.explanation ?? subject(row))),
		chart(row), ...metrics(row), progressPart(row));
}

/* Say in one line whether something needs attention. */
function headline(views, others) {
	const problems = [
		[others.filter(row => !row.healthy), 'subscription', 'subscriptions', 'cannot deliver'],
		[views.filter(row => !row.healthy), 'view needs', 'views need', 'attention'],
		[others.filter(row => row.dead > 0), 'subscription has', 'subscriptions have', 'dead letters'],
		[others.filter(row => health(row) === 'idle'), 'subscription is', 'subscriptions are', 'not running'],
		[views.filter(row => health(row) === 'idle'), 'view is', 'views are', 'not kept fresh']];
	for (const [rows, one, many, problem] of problems)
		if (rows.length > 0)
			return `${some(rows.length, one, many)} ${problem}`;
	return views.length + others.length > 0 ? 'All is well' : 'No view is derived yet';
}

function overviewPage() {
	const views = overview.subscriptions.filter(viewOf).sort(byLoad), others = overview.subscriptions.filter(row => !viewOf(row));
	const candidates = overview.not_derived ?? [], all = overview.subscriptions.length + candidates.length;
	const matches = text => text.toLowerCase().includes(filter.toLowerCase());
	const total = key => others[0][key].map((_, i) => sum(others.map(row => row[key][i])));
	const top = Math.max(...views.map(row => peak(viewOf(row), 'busy')));
	const viewRows = [...views.filter(row => matches(row.subscription)).map(row => viewRow(row, top)), ...candidates.filter(matches).map(candidateRow)];
	const otherRows = others.filter(row => matches(row.subscription + ' ' + (row.queue ?? ''))).map(subscriptionRow);
	if (all === 0)
		return h('main', {'data-key': 'all'}, h('p', {class: 'empty'}, 'There is no view or subscription that you may see.'));
	return h('main', {'data-key': 'all'},
		h('header', {}, h('h1', {}, headline(views, others)),
			(all > 8 || filter !== '') && h('input', {type: 'search', value: filter, placeholder: 'Find by name', 'aria-label': 'Find by name'})),
		viewRows.length > 0 && h('div', {class: 'group', 'data-key': 'views'},
			h('h2', {}, 'Views', h('span', {class: 'facts'}, 'busiest first')), h('div', {class: 'rows'}, viewRows)),
		otherRows.length > 0 && h('div', {class: 'group', 'data-key': 'others'},
			h('h2', {}, 'Queues and schedules'), h('div', {class: 'rows'}, otherRows),
			hourPart({delivered_by_minute: total('delivered_by_minute'), failed_by_minute: total('failed_by_minute')})),
		overview.derived?.length > 0 && graphPart());
}

function failure(one, noun) {
	return h('li', {},
		h('p', {class: 'message'}, one.message),
		one.detail && (one.detail.includes('\n') ? h('details', {}, h('summary', {}, 'Traceback'), h('pre', {}, one.detail)) : h('p', {}, one.detail)),
		one.hint && h('p', {}, 'Hint: ' + one.hint),
		h('p', {class: 'facts'}, some(one.count, 'time', 'times'), ' · ', when(one.at), one.id && ' · ', one.id && task(one.id, noun),
			one.sqlstate && ` · ${one.sqlstate}`));
}

/* Show a task that expands to its payload and its last traceback.  "before" and "after" are its controls. */
function taskItem(one, before, after) {
	const isDead = (one.state ?? 'dead') === 'dead';
	const facts = [`task ${one.id}`, choice.id !== undefined && one.state, one.at && [isDead ? '' : 'due ', when(one.at)], one.origin && `from ${plain(one.origin)}`,
		one.attempt !== null && `attempt ${one.attempt}`, one.sqlstate];
	return h('li', {class: 'line task', 'data-key': one.key ?? one.id},
		before,
		h('details', {},
			h('summary', {}, one.reason || isDead ? h('span', {class: 'message'}, one.reason || 'no reason is known') : h('span', {class: 'preview'}, one.payload?.slice(0, 200)),
				h('span', {class: 'facts'}, ...facts.filter(Boolean).map((fact, i) => [i > 0 && ' · ', fact]))),
			h('pre', {}, one.payload || 'no payload'),
			one.detail && h('pre', {class: 'detail'}, one.detail)),
		after);
}

/* Make a button that lists other tasks. */
const chooser = (label, wanted, attributes) => h('button', {'data-choice': JSON.stringify(wanted), ...attributes}, label);

function listedTask(one, more, name) {
	if (one.state === 'dead')
		return taskItem(one,
			overview.allows_actions && h('input', {type: 'checkbox', value: one.key, checked: selected.has(one.key), 'aria-label': `Select task ${one.id}`}),
			one.reason && choice.error === undefined ? chooser('Same error', {state: 'dead', error: one.reason}, {class: 'link', title: 'List all dead letters with this error'}) : null);
	const running = more.running.find(other => other.id === one.id);
	return taskItem(one, null, running?.can_cancel ? button('Cancel', 'cancel', name, one.id) :
		choice.id === undefined && h('button', {class: 'link', 'data-why': one.id, title: 'Why does it wait?'}, 'Why?'));
}

/* Offer to redrive or delete the selected dead letters, or else all with the chosen error. */
function deadActions(list, name) {
	const keys = list.tasks.slice(0, PAGE).map(one => one.key).filter(key => selected.has(key));
	const [wanted, total, words] = keys.length > 0 ? [{keys}, keys.length, `${keys.length} selected`] : [{error: choice.error}, list.matches, `all ${number(list.matches)}`];
	if (!total)
		return choice.state === 'dead' && list.tasks.length > 0 && button('Redrive all', 'redrive', name);
	return overview.allows_actions && [['Redrive', 'redrive_chosen'], ['Delete', 'delete_chosen']].map(([verb, action]) =>
		h('button', {'data-action': action, 'data-name': name, 'data-chosen': JSON.stringify(wanted), 'data-total': total}, `${verb} ${words}`));
}

function tasksPart(row, more, name) {
	const list = more.choice === choice ? more.list : null, skip = choice.skip ?? 0;
	const tasks = list?.tasks?.slice(0, PAGE);
	return section('Tasks',
		h('div', {class: 'bar'},
			h('div', {class: 'tabs'}, STATES.map(state => chooser(`${state} ${count(row, state)}`, {state}, {'aria-pressed': String(choice.state === state)}))),
			idForm(name, 'Id of a task', 'Find')),
		whyAnswer(name),
		list?.error && h('p', {class: 'answer facts', 'data-key': 'error'}, list.error),
		choice.error !== undefined && h('p', {class: 'answer facts', 'data-key': 'same'}, `Only dead letters with an error like: ${choice.error}`),
		tasks && h('ul', {class: 'tasks', 'data-key': 'tasks'}, tasks.map(one => listedTask(one, more, name))),
		tasks?.length === 0 && choice.state !== undefined && h('p', {class: 'facts', 'data-key': 'none'}, `There are no ${skip > 0 ? 'more ' : ''}${choice.state} tasks.`),
		tasks && h('div', {class: 'bar', 'data-key': 'actions'},
			h('div', {class: 'tabs'}, deadActions(list, name)),
			(skip > 0 || list.tasks.length > PAGE) && h('div', {class: 'tabs pages'},
				chooser('Previous', {...choice, skip: skip - PAGE}, {disabled: skip === 0}),
				h('span', {class: 'facts'}, `page ${skip / PAGE + 1}`),
				chooser('Next', {...choice, skip: skip + PAGE}, {disabled: list.tasks.length <= PAGE}))));
}

function deadLetters(row, more, name) {
	const letters = more.letters.dead_letters;
	return section('Dead letters',
		letters ? h('ul', {}, letters.map(one => taskItem(one, null, button('Redrive', 'redrive', name, one.id)))) : h('p', {}, more.letters.error),
		letters && row.dead > letters.length && h('p', {class: 'facts'}, `These are ${letters.length} of ${count(row, 'dead')}.`),
		letters && letters.length > 1 && button('Redrive all', 'redrive', name));
}

/* The display order of settings, most important first.  Unlisted settings follow. */
const ORDER = ['queue', 'owner', 'handler', 'program', 'group_name', 'transactional', 'workers', 'batch_size',
	'max_attempts', 'dead_letter', 'on_error', 'on_decode_error', 'retry_delay', 'backoff', 'max_retry_delay', 'timeout'];
const place = ([name]) => ORDER.includes(name) ? ORDER.indexOf(name) : ORDER.length;

function settingText(value) {
	if (typeof value === 'boolean')
		return value ? 'on' : 'off';
	return String(value);
}

/* Show a setting.  times names the settings whose numbers are seconds. */
function setting([name, value], times = []) {
	const text = times.includes(name) ? duration(value) : settingText(value);
	return [h('dt', {}, name), h('dd', {}, /^\S+\(\S*\)$/.test(text) ? text.replaceAll('pg_catalog.', '').replaceAll(',', ', ') : text)];
}

function schedule(one, name) {
	return section('Schedule',
		h('p', {}, `${one.schedule} (${one.time_zone})`, one.next_time && [` · next ${new Date(zoned(one.next_time)).toLocaleString()}, `, when(one.next_time)],
			one.result && ` · ${one.result} `, one.last_time && when(one.last_time)),
		button('Run now', 'run', name));
}

const idForm = (name, label, verb) => h('form', {'data-name': name},
	h('input', {name: 'id', placeholder: label.toLowerCase(), 'aria-label': label, autocomplete: 'off', required: true}),
	h('button', {}, verb));

const whyAnswer = name => why && why.name === name && h('div', {class: 'answer', role: 'status', 'data-key': 'why'},
	h('p', {}, why.error || why.explanation),
	why.remedy && h('pre', {}, why.remedy),
	why.cause === 'not_due' && button('Retry now', 'retry', name, why.id));

const whyPart = (row, name) => section(`Why does a ${hasKeys(row) ? 'key' : 'task'} wait?`,
	idForm(name, hasKeys(row) ? 'A key' : 'Id of a task', 'Ask'), whyAnswer(name),
	detail.list?.error && h('p', {class: 'answer facts'}, detail.list.error));

function timesPart(row) {
	const kinds = ['waiting', 'running'].filter(key => row[key + '_p50']);
	return kinds.length > 0 && section('Times of the last minutes', h('table', {},
		h('tr', {}, ['', 'median', '95 %', '99 %'].map(text => h('th', {}, text))),
		kinds.map(key => h('tr', {}, h('th', {}, key), [50, 95, 99].map(p => h('td', {}, duration(row[`${key}_p${p}`])))))));
}

function functionsPart(name) {
	const keys = ['ready', 'waiting', 'running', 'failing', 'dead'];
	const functions = (overview.functions ?? []).filter(one => one.subscription === name);
	return functions.length > 0 && section('Functions', h('table', {},
		h('tr', {}, ['', ...keys].map(text => h('th', {}, text))),
		functions.map(one => h('tr', {}, h('th', {}, one.function), keys.map(key => h('td', {}, number(one[key])))))));
}

function runningTask(one, name) {
	const facts = [one.seconds && duration(one.seconds), one.attempt && `attempt ${one.attempt}`, one.pid && `process ${one.pid}`,
		one.worker && `worker ${one.worker}`];
	return h('li', {class: 'line', 'data-key': one.id},
		h('p', {}, task(one.id), h('span', {class: 'facts'}, facts.filter(Boolean).map(fact => ` · ${fact}`))),
		one.can_cancel && one.id !== null && button('Cancel', 'cancel', name, one.id));
}

function subscriptionPage(name) {
	const row = overview.subscriptions.find(other => other.subscription === name);
	if (!row)
		return h('main', {'data-key': name}, h('p', {class: 'empty'}, `There is no subscription "${name}" that you may see.`));
	const error = detail?.name === name && detail.error;
	const more = detail?.name === name && !error ? detail : null;
	if (viewOf(row))
		return viewPage(row, more, error);
	const lists = more && !more.letters;
	const settings = more && Object.entries(more.settings).filter(([key, value]) => value !== null && key !== 'name')
		.sort((a, b) => place(a) - place(b));
	return h('main', {'data-key': name},
		pageHeader(row),
		row.explanation !== null && h('p', {class: 'notice ' + health(row), 'data-key': 'state'}, row.explanation),
		error && h('p', {class: 'notice ill', 'data-key': 'error'}, `Cannot read the tasks and failures: ${error}`),
		h('div', {class: 'metrics'}, metrics(row)),
		progressPart(row),
		hourPart(row),
		more && h('div', {class: 'columns', 'data-key': 'columns'},
			h('div', {},
				more.schedule && schedule(more.schedule, name),
				functionsPart(name),
				lists ? tasksPart(row, more, name) : whyPart(row, name),
				more.failures.length > 0 && section('Failures', h('ul', {}, more.failures.map(one => failure(one, hasKeys(row) ? 'key' : 'task')))),
				!lists && row.dead > 0 && deadLetters(row, more, name),
				// This list comes last, because its length changes all the time.
				!lists && more.running.length > 0 && section('Running', h('ul', {}, more.running.map(one => runningTask(one, name))))),
			h('div', {}, timesPart(row), section('Settings', h('dl', {}, settings.map(one => setting(one, more.times)))))));
}

/* ---------------------------------------------------------------- updates */

/* The address of a subscription ends with "#NAME", and that of a view that is not derived with "#/NAME". */
const isCandidate = () => location.hash.startsWith('#/');

function chosen() {
	const name = location.hash.slice(isCandidate() ? 2 : 1);
	try {
		return decodeURIComponent(name);
	} catch {
		return name;
	}
}

function chosenPage(name) {
	if (isCandidate())
		return candidatePage(name);
	return name ? subscriptionPage(name) : overviewPage();
}

function show() {
	const name = chosen();
	document.title = (name ? name + ' · ' : '') + 'ruststream';
	const page = h('div', {id: 'page'},
		h('nav', {}, h('a', {href: '#'}, h('img', {src: 'page.svg', alt: ''}), 'ruststream'),
			overview && h('span', {}, `${overview.database} · ${overview.server}`),
			h('span', {class: offline ? 'live off' : 'live', role: 'status'}, offline ? 'not connected' : 'live')),
		trouble && h('p', {class: 'notice ill', role: 'alert', 'data-key': 'trouble'}, trouble),
		overview && chosenPage(name));
	morph(document.getElementById('page'), page);
}

/* Send a request to the server.  Throw if the answer is an error. */
async function ask(question, parameters, method = 'GET') {
	// A relative URL would inherit a token from the page's URL, which fetch refuses.
	const url = new URL(`api/${question}?${new URLSearchParams(parameters)}`, location.origin + location.pathname);
	const response = await fetch(url, {method, headers: {'X-Ruststream': 'page'}});
	const answer = await response.json();
	if (answer.error)
		throw Object.assign(new Error(errorText(answer)), {known: true, refused: answer.refused});
	return answer;
}

/* Return the details of a subscription with the chosen tasks.  If the program cannot list tasks, add the newest dead letters. */
async function askDetail(name) {
	const row = overview.subscriptions.find(other => other.subscription === name);
	const failed = error => ({error: error.message, refused: error.refused});
	const one = row && await ask('subscription', {name}).catch(failed);
	if (!one || name !== chosen())
		return null;
	if (one.error || viewOf(row))
		return {...one, name};
	if (choice.state === undefined && choice.id === undefined)
		choice = {state: ['dead', ...STATES].find(state => row[state] > 0) ?? 'ready'};
	Object.assign(one, {name, choice});
	one.list = one.has_tasks && await ask('tasks', {name, choice: JSON.stringify(choice)}).catch(failed);
	if (!one.list || one.list.refused)
		one.letters = await ask('dead_letters', {name}).catch(failed);
	return one;
}

/* Ask for the query and sources of the shown view.  This is expensive, so it happens once per visit. */
async function analyze() {
	const name = isCandidate() ? chosen() : viewOf({subscription: chosen()})?.target;
	if (!name || analysis?.name === name)
		return;
	const started = analysis = {name};
	Object.assign(started, await ask('view', {name}).catch(error => ({error: error.message})));
	show();
}

let refreshes = 0;
async function refresh() {
	const name = chosen(), number = ++refreshes;
	try {
		overview = await ask('overview', {});
		const one = await askDetail(name);
		if (why && why.name === name)
			await explain(name, why.id);
		if (number !== refreshes)
			return; // a newer refresh has begun
		const derived = isCandidate() && overview.views?.find(view => view.target === name && view.subscription);
		if (derived)
			return location.replace('#' + encodeURIComponent(derived.subscription));
		detail = one;
		analyze();
		if (offline)
			trouble = null;
		offline = false;
	} catch (error) {
		offline = true;
		trouble = error.known ? error.message : 'The server does not answer. This page will try again.';
	}
	show();
}

let timer = null;
async function loop() {
	clearTimeout(timer);
	if (!document.hidden)
		await refresh();
	clearTimeout(timer);
	timer = setTimeout(loop, REFRESH);
}

async function explain(name, id) {
	const row = overview.subscriptions.find(other => other.subscription === name);
	const answer = row && await ask('why', {name: hasKeys(row) ? row.address ?? name : row.queue, id}).catch(error => ({error: error.message}));
	if (why?.name === name && why.id === id)
		why = {...answer, name, id};
}

async function choose(wanted) {
	choice = wanted;
	selected = new Set();
	if (wanted.id === undefined) {
		why = null;
		document.querySelector('input[name=id]').value = '';
	}
	await loop();
}

async function askWhy(name, id) {
	why = {name, id};
	document.querySelector('input[name=id]').value = id;
	await choose({id});
	document.querySelector('.answer')?.scrollIntoView({block: 'nearest'});
}

/* Redrive or delete dead letters.  A request handles only some of them.  Stop at the total, because redriven tasks can fail again. */
async function actOnChosen({action, name, chosen, total}) {
	for (let left = Number(total); left > 0;) {
		const {count} = await ask(action, {name, choice: JSON.stringify({...JSON.parse(chosen), total: left})}, 'POST');
		if (count === 0)
			throw new Error(`Skipped ${some(left, 'dead letter that is', 'dead letters that are')} in use or gone.`);
		left -= count;
	}
}

async function act(button) {
	const {action, name, id, total} = button.dataset;
	if (action === 'delete_chosen' && !confirm(`Delete ${some(Number(total), 'dead letter', 'dead letters')}? This cannot be undone.`))
		return;
	if (action === 'refresh' && !confirm(`Handle all keys of ${name} again? This reads all of its sources.`))
		return;
	button.disabled = true;
	trouble = null;
	try {
		await (total ? actOnChosen(button.dataset) : ask(action, id === undefined ? {name} : {name, id}, 'POST'));
	} catch (error) {
		// A verify continues if a proxy has ended its request.
		if (action !== 'verify' || error.known)
			trouble = error.message;
	}
	button.disabled = false;
	await loop();
}

addEventListener('click', event => {
	const button = event.target.closest('button');
	if (button && button.dataset.action)
		act(button);
	else if (button && button.dataset.why)
		askWhy(chosen(), button.dataset.why);
	else if (button && button.dataset.choice)
		choose(JSON.parse(button.dataset.choice));
	else if (button && 'analyze' in button.dataset) {
		analysis = null;
		analyze();
		show();
	}
});
addEventListener('submit', event => {
	event.preventDefault();
	askWhy(event.target.dataset.name, event.target.elements.id.value.trim());
});
addEventListener('input', event => {
	if (event.target.type === 'search') {
		filter = event.target.value;
		show();
	} else if (event.target.type === 'checkbox') {
		selected[event.target.checked ? 'add' : 'delete'](event.target.value);
		show();
	}
});
addEventListener('hashchange', () => {
	analysis = null;
	choice = {};
	selected = new Set();
	why = null;
	trouble = null;
	scrollTo(0, 0);
	show();
	loop();
});
addEventListener('visibilitychange', loop);
loop();
