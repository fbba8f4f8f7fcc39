/* Say why a list of tasks is empty, or may be incomplete. */
import {ENDS, hasEnded} from './state.js';
import {some} from './wording.js';

export const SEARCH_LIMIT = 'A text search covers only the newest 100,000 tasks of a table.';
export const NOT_FOUND = 'No task was found. An ended task may have been deleted.';

function cappedNote(choice) {
	if (choice.error !== undefined)
		return 'Only the newest dead tasks were compared, so more may have this error.';
	return 'Only a part of this large table was read, so this list may be incomplete.';
}

/* Return a sentence for each reason why matching tasks may be missing from a list. */
export const gapsOf = (list, choice) => [
	list.timed_out && 'The search stopped at its time limit, so this list may be incomplete. ' +
		'The table may be large or locked.',
	list.capped && cappedNote(choice),
	list.unknown_errors > 0 && `This list may be incomplete: ${some(list.unknown_errors, 'dead task has',
		'dead tasks have')} no recorded error to compare. The list of all dead tasks includes them.`,
].filter(Boolean);

/* Say how many matching tasks an action on a whole list skips. */
export const sharedNote = list => list.shared > 0 &&
	`${some(list.shared, 'task is', 'tasks are')} left out, because another subscription shares the dead-letter ` +
	'group and may be the owner. To change such a task, select it and use a button for selected tasks.';

/* Name the limit that applies to a kind of list, whether or not it was reached. */
export function limitNote(choice) {
	if (choice.function !== undefined)
		return `The filter by function covers only the ${hasEnded(choice.state) ? 'newest' : 'first'} 10,000 ` +
			`${choice.state} tasks.`;
	return choice.text !== undefined && SEARCH_LIMIT;
}

/* Describe an empty list.  Only a complete list shows that no such task exists. */
export function emptyNote(list, choice) {
	if (choice.skip > 0)
		return 'This page is empty, but earlier pages may have tasks.';
	if (gapsOf(list, choice).length > 0 || choice.function !== undefined)
		return 'No tasks were found.';
	if (choice.text !== undefined)
		return NOT_FOUND;
	if (choice.error !== undefined)
		return 'No dead tasks have this error.';
	const among = ENDS.includes(choice.state) ? ' among the newest 100,000' : '';
	return `There are no ${choice.state} tasks${among}.`;
}
