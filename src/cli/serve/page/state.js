/* The data that the page shows: the newest answers of the server, and the operator's choices. */

export const state = {
	overview: null,
	detail: null, // the answers about the shown subscription or task
	analysis: null, // the query and sources of the shown view
	why: null, // the answer about one key
	trouble: null, // the reason why the last update has failed
	isLate: false, // an update takes unusually long

	filter: '', // a part of the names in the overview
	search: null, // the search in all queues: its text, and a list for each subscription that has answered
	choice: {}, // the listed tasks, as tasks.c describes them
	selected: new Set(), // the ids of the selected dead tasks, on any page of the list
	showsOlderErrors: false,

	result: null, // the text and the CSS class that report the last action
	isActing: false, // no further action may begin
};

export const rowOf = name => state.overview.subscriptions.find(row => row.subscription === name);
export const viewOf = row => state.overview.views?.find(view => view.subscription === row.subscription);
export const hasKeys = row => row.kind === 'change' || row.kind === 'view';

/* Return true for a subscription to a queue.  Only PostgreSQL has kinds. */
export const hasTasks = row => row.kind ? row.kind === 'queue' : row.queue !== 'ruststream_schedule';

export const STATES = ['ready', 'waiting', 'running', 'dead']; // the overview counts these
export const ENDS = ['completed', 'discarded', 'cancelled'];
export const hasEnded = taskState => taskState === 'dead' || ENDS.includes(taskState);

/* Return the first state that has tasks according to these counts.  Dead tasks matter most. */
export const firstState = counts => ['dead', ...STATES].find(key => counts?.[key] > 0);

/* Return the choice that lists a subscription's tasks of one function. */
export function functionChoice(subscription, name) {
	const counts = state.overview.functions?.find(one => one.subscription === subscription && one.function === name);
	return {state: firstState(counts) ?? 'completed', function: name};
}

/* Store the operator's choices in the browser's history entry, which survives a reload. */
export function saveChoices() {
	const choices = JSON.stringify({filter: state.filter, text: state.search?.text, choice: state.choice});
	if (history.state !== choices)
		history.replaceState(choices, '');
}

export const savedChoices = () => ({filter: '', choice: {}, ...JSON.parse(history.state)});

export function restoreChoices() {
	const {filter, text, choice} = savedChoices();
	Object.assign(state, {filter, choice, search: text === undefined ? null : {text, lists: []}});
}
