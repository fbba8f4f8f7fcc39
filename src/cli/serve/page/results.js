/* Say how an action has ended.  A result has a text, and the CSS class of its notice. */
import {verdict} from './views.js';
import {number, some} from './wording.js';

/* For each action on tasks: its participle, and the reasons why it skips a task. */
const TASK_ACTIONS = {
	redrive: ['redriven', 'is no longer dead, is locked, belongs to another subscription, ' +
		'or has no header that names its original group'],
	cancel: ['cancelled', 'has finished or was redriven meanwhile, is locked, belongs to another subscription, ' +
		'or is in a queue that has neither an outcome column nor delete_finished'],
	retry: ['made due', 'is no longer delayed, is locked, or belongs to another subscription'],
};

/* For each other action: its object, and what happens to it.  The key may include the scope. */
const OTHER_ACTIONS = {
	pause: name => [name, 'paused'],
	resume: name => [name, 'resumed'],
	'resume failing': name => [`the failing state of ${name}`, 'cleared'],
	'resume quarantined': name => [`the quarantine of ${name}`, 'lifted'],
	run: name => [`an extra run of ${name}`, 'requested'],
	'run failed': name => [`a repetition of the failed run of ${name}`, 'requested'],
	refresh: name => [`a refresh of ${name}`, 'requested'],
	interrupt: name => [`the run of ${name}`, 'interrupted'],
	verify: name => [name, 'verified'],
};

/* The results of run_now that mean that it has done nothing. */
const NEEDLESS_RUNS = {running: 'is already running', succeeded: 'has succeeded meanwhile'};

const isUnknown = answer => answer.in_doubt || answer.unanswered;
const causeOf = answer => `Cause: ${answer.error.trim().replace(/\.?$/, '.')}`;
const were = count => some(count, 'task was', 'tasks were');

export const pendingResult = name => ({kind: 'pending', text: `${name}: waiting for the result of the action …`});

/* Report an action on tasks.  total is the number of chosen tasks, or undefined for all dead ones. */
export function tasksResult({action, name}, total, answer) {
	const [done, reasons] = TASK_ACTIONS[action];
	const result = (kind, text) => ({kind, text: `${name}: ${text}`});
	if (isUnknown(answer))
		return result('late', `it is unknown whether ${total === undefined ? 'the dead tasks were' : were(total)} ` +
			`${done}. The action took effect either completely or not at all, so check before you repeat it. ` +
			causeOf(answer));
	const changed = answer.changed ?? 0, unchanged = total === undefined ? 0 : total - changed;
	const counts = `${were(changed)} ${done}` +
		(unchanged > 0 ? `, and ${number(unchanged)} ${unchanged === 1 ? 'was' : 'were'} not.` : '.');
	if (answer.error)
		return result('ill', `${counts} ${causeOf(answer)}`);
	if (unchanged > 0)
		return result('late', `${counts} This happens if a task ${reasons}.`);
	return result(changed > 0 ? 'well' : 'late', counts);
}

/* Report an action on a subscription, or on its run. */
export function otherResult({action, name, scope}, answer) {
	const [object, done] = (OTHER_ACTIONS[`${action} ${scope}`] ?? OTHER_ACTIONS[action])(name);
	const subject = object === name ? name : object[0].toUpperCase() + object.slice(1);
	if (isUnknown(answer))
		return {kind: 'late',
			text: `It is unknown whether ${object} was ${done}, so check before you repeat it. ${causeOf(answer)}`};
	if (answer.error)
		return {kind: 'ill', text: `${subject} was not ${done}. ${causeOf(answer)}`};
	if (answer.changed === 0)
		return {kind: 'late', text: `${subject} was not ${done}, because it had already finished.`};
	if (answer.result in NEEDLESS_RUNS)
		return {kind: 'late', text: `${subject} was not needed, because that run ${NEEDLESS_RUNS[answer.result]}.`};
	if (action === 'verify')
		return {kind: answer.count > 0 ? 'late' : 'well', text: `${subject} was ${done}. ${verdict(answer)}`};
	return {kind: 'well', text: `${subject} was ${done}.`};
}
