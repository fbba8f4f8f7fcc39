/*
 * The page of "ruststream serve".  This module starts it, and handles the operator's input.
 *
 * updates.js and the listeners change the state of state.js.  show.js then builds the whole page, and dom.js applies
 * the differences.  Controls describe themselves in data attributes, so they need no listeners of their own.
 */
import {act} from './actions.js';
import {addressPart, chosen, taskAddress} from './address.js';
import {show} from './show.js';
import {functionChoice, restoreChoices, savedChoices, state} from './state.js';
import {analyze, loop, searchEverywhere} from './updates.js';

function setField(name, value) {
	const field = document.querySelector(`input[name=${name}]`);
	if (field)
		field.value = value ?? '';
}

/* List other tasks.  Another page of the same list keeps the selection, and is shown from its top. */
async function choose(wanted) {
	const isPaging = wanted.skip !== undefined;
	state.choice = wanted;
	if (!isPaging)
		state.selected = new Set();
	setField('id', wanted.text);
	setField('function', wanted.function);
	show();
	await loop();
	if (isPaging && state.choice === wanted)
		document.querySelector('section[data-key=Tasks]')?.scrollIntoView();
}

async function askWhy(id) {
	state.why = {name: chosen(), id};
	setField('id', id);
	await loop();
	document.querySelector('[data-key=why]')?.scrollIntoView({block: 'nearest'});
}

function press(button) {
	if (button.action)
		return act(button);
	if (button.choice)
		return choose(JSON.parse(button.choice));
	if ('why' in button)
		return askWhy(button.why);
	if ('analyze' in button) {
		state.analysis = null;
		analyze();
	} else if ('dismiss' in button)
		state.result = null;
	else if ('unselect' in button)
		state.selected = new Set();
	else if ('older' in button)
		state.showsOlderErrors = !state.showsOlderErrors;
	return show();
}

addEventListener('click', event => {
	const button = event.target.closest('button');
	// The second half of a double click may hit a button that the first half has brought there.
	if (button && !button.form && button.getAttribute('aria-disabled') === null && event.detail <= 1)
		press({...button.dataset});
});

/* Enter starts an action when it is released, as Space does.  A held key would repeat it, or accept its question. */
let pressedButton = null;
addEventListener('keydown', event => {
	if (event.key !== 'Enter' || !event.target.dataset.action)
		return;
	event.preventDefault();
	if (!event.repeat)
		pressedButton = event.target;
});
addEventListener('keyup', event => {
	if (event.key !== 'Enter')
		return;
	const isSame = event.target === pressedButton;
	pressedButton = null;
	if (isSame)
		event.target.click();
});

addEventListener('submit', event => {
	event.preventDefault();
	const {purpose} = event.target.dataset, text = event.target.elements[0].value.trim();
	if (purpose === 'search')
		choose({text});
	else if (purpose === 'function')
		choose(functionChoice(chosen(), text));
	else if (purpose === 'everywhere') {
		state.search = {text, lists: []};
		searchEverywhere();
	} else if (purpose === 'task')
		location.hash = taskAddress(text);
	else
		askWhy(text);
});

addEventListener('input', ({target}) => {
	if (target.type === 'search')
		state.filter = target.value;
	else if (target.type === 'checkbox')
		state.selected[target.checked ? 'add' : 'delete'](target.value);
	else
		return;
	show();
});

addEventListener('hashchange', event => {
	// Keep the list and its selection for an operator who returns from one of its tasks.
	if (addressPart(0, new URL(event.oldURL).hash) !== chosen())
		Object.assign(state, {choice: savedChoices().choice, selected: new Set(), showsOlderErrors: false});
	Object.assign(state, {detail: null, analysis: null, why: null});
	scrollTo(0, 0);
	show();
	loop();
});

addEventListener('visibilitychange', loop);
restoreChoices();
loop();
