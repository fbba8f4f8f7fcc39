/* The workers outside the server, and the worker of a task. */
import {subscriptionAddress} from './address.js';
import {h} from './dom.js';
import {badge, factsLine, section, when} from './parts.js';
import {state} from './state.js';
import {number, some} from './wording.js';

/* Name the worker of a running task, if it is known. */
export function workerOf(name, id) {
	const {overview, detail} = state;
	const outside = overview.external_workers?.find(one => one.subscription === name && one.tasks?.includes(id));
	if (outside)
		return `process ${outside.pid} on ${outside.host}`;
	const {worker, pid} = (detail?.name === name && detail.running?.find(one => one.id === id)) || {};
	return worker ? `worker ${worker}` : pid && `process ${pid}`;
}

const workerItem = (one, hasLink) => h('li', {'data-key': `worker ${one.host} ${one.pid} ${one.subscription}`},
	h('div', {class: 'bar worker'}, h('p', {class: 'message'}, one.host),
		one.failed > 0 && badge(`${number(one.failed)} failed in 5 min`, 'ill'),
		one.free_slots > 0 ? badge(`${number(one.free_slots)} free`, 'well') : badge('full', 'late')),
	factsLine(hasLink && h('a', {class: 'link', href: subscriptionAddress(one.subscription)}, one.subscription),
		`process ${one.pid}`, some(one.slots, 'slot', 'slots'), `${number(one.running)} running`,
		['started ', when(one.started_at)], ['seen ', when(one.seen_at)]));

/* List the workers outside the server that serve this subscription, or any.  Other queues can fill their slots. */
export function workersPart(name) {
	const isOverview = name === undefined;
	const workers = (state.overview.external_workers ?? []).filter(one => isOverview || one.subscription === name);
	return workers.length > 0 &&
		section('Workers outside the server', h('ul', {}, workers.map(one => workerItem(one, isOverview))));
}
