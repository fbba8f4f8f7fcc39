/* The overview of all subscriptions and views. */
import {subscriptionAddress} from './address.js';
import {h} from './dom.js';
import {graphPart} from './graph.js';
import {searchPart} from './lists.js';
import {chart, hourPart, metrics, progressPart, scheduleMetrics} from './metrics.js';
import {emptyPage, when} from './parts.js';
import {hasKeys, hasTasks, state, viewOf} from './state.js';
import {candidateRow, peak, viewRow} from './views.js';
import {duration, health, plain, some, stateName, sum} from './wording.js';
import {workersPart} from './workers.js';

/* Say what a subscription serves. */
function subject(row) {
	if (row.next_time)
		return ['next run ', when(row.next_time)];
	return hasKeys(row) ? 'on_change' : plain(row.queue ?? '');
}

/* Show a subscription.  The explanation of a problem is long, so it gets a line of its own. */
function subscriptionRow(row) {
	const name = row.subscription, hasProblem = ['ill', 'late'].includes(health(row));
	const error = ['failing', 'stalled', 'degraded'].includes(row.state) && row.last_error &&
		`last error: ${row.last_error}`;
	const about = row.next_time || hasProblem ? subject(row) : row.explanation ?? subject(row);
	return h('a', {class: 'row ' + health(row), href: subscriptionAddress(name), 'data-key': 'row ' + name},
		h('div', {class: 'name'}, h('b', {}, name), h('span', {}, `${stateName(row.state)} · `, about)),
		chart(row), row.schedule ? scheduleMetrics(row) : metrics(row),
		hasProblem && [row.explanation, error].filter(Boolean).map(text => h('p', {class: 'problem'}, text)),
		progressPart(row));
}

/* Warn of a queue that has no subscription, or of its groups that have none.  No row counts these tasks. */
function unsubscribedNotice({queue, groups, ready, waiting, capped, oldest}) {
	const notice = (...parts) => h('p', {class: 'notice late', 'data-key': 'unsubscribed ' + queue}, ...parts);
	const advice = 'Add a subscription, or cancel these tasks.';
	if (ready === undefined)
		return notice(`${plain(queue)} has due tasks in ${groups.length === 1 ? 'a group' : 'groups'} `,
			'without a subscription: ', h('b', {}, groups.join(', ')), `. ${advice}`);
	if (ready === null)
		return notice(h('b', {}, plain(queue)), ' has no subscription, and its tasks cannot be counted.');
	return notice(h('b', {}, plain(queue)),
		` has ${capped ? 'at least ' : ''}${some(ready + waiting, 'task', 'tasks')}, but no subscription. `,
		oldest !== null && `The oldest has been due for ${duration(oldest)}. `,
		groups?.length > 0 && `Groups: ${groups.join(', ')}. `, advice);
}

/* Say in one line whether something needs attention. */
function headline(views, others, unsubscribed) {
	const problems = [
		[others.filter(row => !row.healthy), 'subscription needs', 'subscriptions need', 'attention'],
		[views.filter(row => !row.healthy), 'view needs', 'views need', 'attention'],
		[unsubscribed.filter(row => row.ready !== null), 'queue has', 'queues have', 'tasks without a subscription'],
		[others.filter(row => row.state === 'behind'), 'subscription is', 'subscriptions are', 'behind'],
		[views.filter(row => health(row) === 'late'), 'view is', 'views are', 'behind'],
		[others.filter(row => row.dead > 0), 'subscription has', 'subscriptions have', 'dead tasks'],
		[others.filter(row => row.state === 'degraded'), 'subscription is', 'subscriptions are', 'degraded'],
		[unsubscribed, 'queue has', 'queues have', 'no subscription'],
		[others.filter(row => health(row) === 'idle'), 'subscription is', 'subscriptions are', 'not running'],
		[views.filter(row => health(row) === 'idle'), 'view is', 'views are', 'not kept fresh']];
	for (const [rows, one, many, problem] of problems)
		if (rows.length > 0)
			return `${some(rows.length, one, many)} ${problem}`;
	return views.length + others.length > 0 ? 'All is well' : 'No view is derived yet';
}

const urgency = row => ['late', 'ill'].indexOf(health(row));
const byUrgency = (a, b) => urgency(b) - urgency(a) || b.behind - a.behind;
const byLoad = (a, b) => viewOf(b).busy - viewOf(a).busy || viewOf(b).total_time - viewOf(a).total_time;
const matches = text => text.toLowerCase().includes(state.filter.toLowerCase());

function queuesGroup(others) {
	const rows = others.filter(row => matches(`${row.subscription} ${row.queue ?? ''}`)).map(subscriptionRow);
	const total = key => others[0][key].map((_, i) => sum(others.map(row => row[key][i])));
	return rows.length > 0 && h('div', {class: 'group', 'data-key': 'others'},
		h('h2', {}, 'Queues and schedules'), h('div', {class: 'rows'}, rows),
		hourPart({delivered_by_minute: total('delivered_by_minute'), failed_by_minute: total('failed_by_minute')}));
}

function viewsGroup(views, candidates) {
	const top = Math.max(...views.map(row => peak(viewOf(row), 'busy')));
	const rows = [
		...views.filter(row => matches(row.subscription)).map(row => viewRow(row, top)),
		...candidates.filter(matches).map(candidateRow)];
	return rows.length > 0 && h('div', {class: 'group', 'data-key': 'views'},
		h('h2', {}, 'Views', h('span', {class: 'facts'}, 'busiest first')), h('div', {class: 'rows'}, rows));
}

export function overviewPage() {
	const {overview, filter} = state;
	const views = overview.subscriptions.filter(viewOf).sort(byLoad);
	const others = overview.subscriptions.filter(row => !viewOf(row)).sort(byUrgency);
	const candidates = overview.not_derived ?? [], unsubscribed = overview.unsubscribed ?? [];
	const all = overview.subscriptions.length + candidates.length;
	if (all === 0 && unsubscribed.length === 0)
		return emptyPage('all', 'There are no subscriptions or views, or this database user may not see them.');
	return h('main', {'data-key': 'all'},
		h('header', {}, h('h1', {}, headline(views, others, unsubscribed)),
			(all > 8 || filter !== '') &&
				h('input', {type: 'search', value: filter, placeholder: 'Find by name', 'aria-label': 'Find by name'})),
		unsubscribed.map(unsubscribedNotice),
		queuesGroup(others),
		others.some(hasTasks) && searchPart(),
		workersPart(),
		viewsGroup(views, candidates),
		overview.derived?.length > 0 && graphPart());
}
