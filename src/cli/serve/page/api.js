/* The requests to the server. */
import {PAGE} from './limits.js';
import {errorText} from './wording.js';

/* The server has shorter limits for each request except verify, so only a lost connection reaches this one. */
const PATIENCE = 90000;

/*
 * Send a request, and return its answer.  A failure has the member "error", and if the server has not answered, also
 * "unanswered".
 */
async function request(word, parameters, options) {
	// A relative URL would inherit a token from the page's URL, which fetch refuses.
	const url = new URL(`api/${word}?${new URLSearchParams(parameters)}`, location.origin + location.pathname);
	const signal = word === 'verify' ? null : AbortSignal.timeout(PATIENCE);
	try {
		const response = await fetch(url, {headers: {'X-Ruststream': 'page'}, signal, ...options});
		const answer = await response.json();
		return answer.error ? {...answer, error: errorText(answer), hint: undefined} : answer;
	} catch {
		return {error: '"ruststream serve" does not answer', unanswered: true};
	}
}

export const ask = (question, parameters = {}) => request(question, parameters);
export const post = (action, parameters, body) =>
	request(action, parameters, {method: 'POST', body: JSON.stringify(body)});
export const askTasks = (name, wanted) => ask('tasks', {name, choice: JSON.stringify(wanted)});

/* Return a page of tasks, and the time of the question.  A search begins with the task whose id is the text. */
export async function askPage(name, wanted) {
	const readAt = new Date().toISOString();
	const list = await askTasks(name, wanted);
	if (list.error)
		return list;
	const exact = wanted.text === undefined || wanted.skip > 0 ? {tasks: []} : await askTasks(name, {id: wanted.text});
	if (exact.error)
		return exact;
	const others = list.tasks.slice(0, PAGE).filter(one => one.id !== exact.tasks[0]?.id);
	return {...list, tasks: [...exact.tasks, ...others], timed_out: list.timed_out || exact.timed_out,
		hasMore: list.tasks.length > PAGE, readAt};
}

/* Return all that is known about a task.  Each part can fail separately. */
export async function askTask(row, id) {
	const name = row.subscription;
	const list = await askTasks(name, {id});
	const letters = list.refused && await ask('dead_letters', {name});
	const story = await ask('why', {name: row.queue, id});
	const recorded = await ask('failures', {name, id});
	const task = list.tasks?.[0] ?? letters?.dead_letters?.find(one => one.id === id);
	return {name, id, task, list, story, recorded};
}
