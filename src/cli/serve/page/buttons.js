/*
 * The buttons, and the headers that have them.
 *
 * A place on the page belongs to one action.  The buttons of a header are aligned to the right, so only the first one
 * may vanish.  The others are disabled if they do not apply.
 */
import {h} from './dom.js';
import {backLink, badge} from './parts.js';
import {hasKeys, hasTasks, state, viewOf} from './state.js';
import {health} from './wording.js';

/* Return the attribute that disables a button.  "disabled" would take the keyboard's focus away. */
export const disabledIf = condition => ({'aria-disabled': condition ? 'true' : null});

/* Make a button that lists other tasks. */
export const chooser = (label, wanted, attributes) =>
	h('button', {'data-choice': JSON.stringify(wanted), ...attributes}, label);

/*
 * Make the button of an action, unless the console is read-only.  An action on tasks has the "id" of one task, or a
 * "scope": the "selected" tasks, the "listed" ones, or "all".  isDead says that the tasks were chosen as dead ones.
 */
export function actionButton(label, action, name, {id, scope, isDead, isDisabled, title} = {}) {
	return state.overview.allows_actions && h('button', {
		'data-key': [action, scope ?? id ?? label].join(' '),
		'data-action': action, 'data-name': name, 'data-id': id, 'data-scope': scope, 'data-dead': isDead,
		title, ...disabledIf(isDisabled || state.isActing),
	}, label);
}

/* Show the buttons of a header, or say how to get them. */
export function headerActions(...buttons) {
	if (state.overview.allows_actions)
		return h('div', {class: 'actions'}, buttons);
	return h('p', {class: 'actions facts', 'data-key': 'read-only'},
		'Read-only. To get the buttons, start "ruststream serve" with --allow-actions.');
}

const isPaused = row => ['paused', 'copied'].includes(row.state);

/* Offer "resume" under the name of its effect in this state.  The next run of a failing schedule comes anyway. */
function resumeButton(row) {
	const offer = (label, scope, title) => actionButton(label, 'resume', row.subscription, {scope, title});
	if (isPaused(row))
		return offer('Resume');
	if (row.state === 'quarantined')
		return offer('Release rows', 'quarantined', 'Call resume, which lets the quarantined rows run again');
	if (row.state === 'failing' && hasKeys(row))
		return offer('Try again', 'keys', 'Call resume, after you have fixed the cause');
	if (row.state === 'failing' && hasTasks(row))
		return offer('Clear failing state', 'failing', 'Call resume, which resets the state and reruns no dead task');
	return null;
}

export function subscriptionHeader(row) {
	const name = row.subscription;
	return h('header', {}, backLink(), h('h1', {}, name), badge(row.state, health(row)),
		headerActions(
			resumeButton(row),
			actionButton('Pause', 'pause', name, {isDisabled: isPaused(row)}),
			hasKeys(row) && actionButton('Refresh', 'refresh', name),
			viewOf(row) && actionButton('Verify', 'verify', name)));
}
