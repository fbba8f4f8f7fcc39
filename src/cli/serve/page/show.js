/* Build the whole page from the state, and display it. */
import {chosen, chosenTask, isCandidate} from './address.js';
import {disabledIf} from './buttons.js';
import {h, update} from './dom.js';
import {overviewPage} from './overview.js';
import {emptyPage, longText} from './parts.js';
import {rowOf, saveChoices, state, viewOf} from './state.js';
import {subscriptionPage} from './subscription.js';
import {taskPage} from './task.js';
import {candidatePage, viewPage} from './views.js';

function chosenPage(name) {
	if (isCandidate())
		return candidatePage(name);
	if (!name)
		return overviewPage();
	const row = rowOf(name), {detail} = state;
	if (!row)
		return emptyPage(name, `There is no subscription "${name}", or this database user may not see it.`);
	if (chosenTask() !== undefined)
		return taskPage(row, chosenTask());
	const isLoaded = detail?.name === name && detail.id === undefined;
	const error = isLoaded && detail.error, more = isLoaded && !error ? detail : null;
	return viewOf(row) ? viewPage(row, more, error) : subscriptionPage(row, more, error);
}

function connectionMark() {
	const mark = (kind, text) => h('span', {class: kind, role: 'status', 'data-key': 'connection'}, text);
	if (state.trouble)
		return mark('live off', 'not connected');
	return state.isLate || !state.overview ? mark('live late', 'waiting for data') : mark('live', 'live');
}

/* Show the state of the connection and the last action's result.  They float, so that no button moves. */
function messages({trouble, result, isActing}) {
	return h('div', {class: 'messages', role: 'alert', 'data-key': 'messages'},
		trouble && h('div', {class: 'notice ill', 'data-key': 'trouble'}, longText(trouble)),
		result && h('div', {class: 'notice line ' + result.kind, 'data-key': 'result'}, longText(result.text),
			h('button', {'data-dismiss': true, ...disabledIf(isActing)}, 'Dismiss')));
}

export function show() {
	const name = chosen(), {overview} = state;
	document.title = (name ? name + ' · ' : '') + 'ruststream';
	saveChoices();
	update(document.getElementById('page'), h('div', {id: 'page'},
		h('nav', {}, h('a', {href: '#'}, h('img', {src: 'page.svg', alt: ''}), 'ruststream'),
			overview && h('span', {}, `${overview.database} · ${overview.server}`), connectionMark()),
		overview && chosenPage(name),
		messages(state)));
}
