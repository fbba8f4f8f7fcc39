/* Keep the state up to date: ask the server every two seconds, and whenever the operator chooses something. */
import {chosen, chosenTask, isCandidate, subscriptionAddress} from './address.js';
import {ask, askPage, askTask} from './api.js';
import {show} from './show.js';
import {firstState, hasTasks, state, viewOf} from './state.js';

const REFRESH = 2000;
const LATE = 10000; // the page is not "live" if an update takes longer
const LONGEST_REUSE = 60000;

let listing = null; // the newest list, with its choice and the time until which it is reused
let refreshes = 0;
let timer = null;
let lateTimer = null;

/* Reuse an answer for ten times its duration, so that an open page does not scan a table all the time. */
const reuseUntil = start => start + Math.min(10 * (performance.now() - start), LONGEST_REUSE);

async function askList(name, choice) {
	if (listing?.choice === choice && performance.now() < listing.until)
		return listing.list;
	const start = performance.now();
	const mine = listing = {choice, until: Infinity, list: askPage(name, choice)};
	const list = await mine.list;
	mine.until = list.error ? 0 : reuseUntil(start);
	return list;
}

/* Return the details of the shown task, or of the shown subscription with the chosen tasks. */
async function askDetail(row) {
	const name = row.subscription;
	if (chosenTask() !== undefined)
		return hasTasks(row) ? askTask(row, chosenTask()) : null;
	const one = {...await ask('subscription', {name}), name};
	if (!one.has_tasks || name !== chosen())
		return one;
	if (state.choice.state === undefined && state.choice.text === undefined)
		state.choice = {state: firstState(row) ?? (one.keeps_ended ? 'completed' : 'ready')};
	one.choice = state.choice;
	one.list = await askList(name, one.choice);
	if (one.list.refused)
		one.letters = await ask('dead_letters', {name});
	return one;
}

async function explainKey(row) {
	const {name, id} = state.why;
	const answer = await ask('why', {name: row.address ?? name, id});
	if (state.why?.name === name && state.why.id === id)
		state.why = {...answer, name, id};
}

/* Ask for the query and sources of the shown view.  This is expensive, so it happens once per visit. */
export async function analyze() {
	const name = isCandidate() ? chosen() : viewOf({subscription: chosen()})?.target;
	if (!name || state.analysis?.name === name)
		return;
	const started = state.analysis = {name};
	Object.assign(started, await ask('view', {name}));
	show();
}

/*
 * Search all queues, unless the last result is recent enough.  Ask for one subscription after the other, so that other
 * requests get the connection in between.  The first search shows its lists as they arrive.
 */
export async function searchEverywhere() {
	const {search} = state, start = performance.now(), readAt = new Date().toISOString();
	if (!search || start < search.until)
		return;
	search.until = Infinity;
	const lists = search.readAt ? [] : search.lists;
	for (const {subscription: name} of state.overview.subscriptions.filter(hasTasks)) {
		if (state.search !== search)
			return;
		show();
		lists.push({...await askPage(name, {text: search.text}), name});
	}
	Object.assign(search, {lists, readAt, until: reuseUntil(start)});
	show();
}

/* Discard the reused lists, because an action may have changed their tasks. */
export function expireLists() {
	listing = null;
	if (state.search)
		state.search = {text: state.search.text, lists: []};
}

function markLate() {
	state.isLate = true;
	show();
}

async function refresh(number) {
	const name = chosen();
	lateTimer ??= setTimeout(markLate, LATE);
	const overview = await ask('overview');
	const row = !isCandidate() && overview.subscriptions?.find(one => one.subscription === name);
	const detail = row && number === refreshes ? await askDetail(row) : null;
	if (row && state.why?.name === name)
		await explainKey(row);
	if (number !== refreshes)
		return; // a newer refresh has begun
	clearTimeout(lateTimer);
	lateTimer = null;
	state.isLate = false;
	if (overview.error) {
		state.trouble = `This page cannot be updated, and keeps trying. Cause: ${overview.error}`;
		return show();
	}
	Object.assign(state, {overview, detail, trouble: null});
	const derived = isCandidate() && overview.views?.find(view => view.target === name && view.subscription);
	if (derived)
		return location.replace(subscriptionAddress(derived.subscription));
	analyze();
	if (!name)
		searchEverywhere();
	show();
}

/* Update the page now, and then regularly while it is visible. */
export async function loop() {
	const number = ++refreshes;
	clearTimeout(timer);
	try {
		if (!document.hidden)
			await refresh(number);
	} finally {
		// The timer of an older refresh would replace a slow newer one before it has shown its answers.
		if (number === refreshes)
			timer = setTimeout(loop, REFRESH);
	}
}
