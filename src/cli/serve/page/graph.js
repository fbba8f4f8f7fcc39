/* The graph of derived tables and their sources. */
import {subscriptionAddress} from './address.js';
import {h} from './dom.js';
import {section} from './parts.js';
import {rowOf, state} from './state.js';
import {duration, health, plain, some, stateName, sum} from './wording.js';

const WIDTH = 200, HEIGHT = 52, STEP_X = 270, STEP_Y = 64;

/* Return the sources and targets, each with its inputs, its column, and its subscription if it is a target. */
function derivedTables() {
	const tables = new Map();
	const table = name => tables.get(name) ?? tables.set(name, {name, inputs: []}).get(name);
	for (const {subscription, source, target} of state.overview.derived) {
		table(target).row = rowOf(subscription);
		table(target).inputs.push(table(source));
	}
	// A target is as far behind as its slowest input, even if none of its own changes wait.
	function visit(one) {
		if (one.column !== undefined)
			return;
		one.column = 0;
		one.inputs.forEach(visit);
		one.column = Math.max(0, ...one.inputs.map(input => input.column + 1));
		one.lag = Math.max(one.row?.oldest ?? 0, ...one.inputs.map(input => input.lag ?? 0));
		one.isCurrent = one.inputs.every(input => input.isCurrent) &&
			(!one.row || (one.row.healthy && one.row.ready === 0 && one.row.waiting === 0 && one.row.running === 0));
	}
	tables.forEach(visit);
	return [...tables.values()];
}

function lagText({row, lag, isCurrent}) {
	const behind = lag > 0 ? `${duration(lag)} behind` : 'behind';
	return [
		health(row) !== 'well' && stateName(row.state),
		row.waiting > 0 && some(row.waiting, 'key fails', 'keys fail'),
		isCurrent ? 'up to date' : behind].filter(Boolean).join(' · ');
}

function box(one) {
	const content = [h('b', {}, plain(one.name)), h('span', {}, one.row ? lagText(one) : 'source')];
	const frame = {x: one.column * STEP_X, y: one.y, width: WIDTH, height: HEIGHT, 'data-key': 'table ' + one.name};
	if (!one.row)
		return h('foreignObject', frame, h('div', {class: 'table source', title: one.name}, content));
	return h('foreignObject', frame, h('a', {
		class: 'table target ' + health(one.row),
		href: subscriptionAddress(one.row.subscription),
		title: `${one.name}, from ${one.inputs.map(input => input.name).join(', ')}`,
	}, content));
}

/* Draw an arrow that begins in a column, and has one of these heights in that column and in each later one. */
function arrow(column, heights) {
	const left = column * STEP_X + WIDTH, bend = (STEP_X - WIDTH) / 2;
	const curves = heights.slice(1).map((y, n) =>
		`H${left + n * STEP_X}c${bend} 0 ${bend} ${y - heights[n]} ${2 * bend} ${y - heights[n]}`);
	return h('path', {class: 'arrow', d: `M${left} ${heights[0] + HEIGHT / 2}${curves.join('')}m-6 -4l6 4l-6 4`});
}

/* Draw the tables from left to right.  An arrow gets a free place in each column that it crosses. */
export function graphPart() {
	const tables = derivedTables().sort((a, b) => a.column - b.column), used = [];
	function take(column, wanted) {
		const y = Math.max(used[column] ?? 0, wanted);
		used[column] = y + STEP_Y;
		return y;
	}
	const arrows = tables.flatMap(one => {
		const ways = one.inputs.map(input => [input.y,
			...Array.from({length: one.column - input.column - 1}, (_, i) => take(input.column + i + 1, input.y))]);
		one.y = take(one.column, ways.length > 0 ? sum(ways.map(way => way.at(-1))) / ways.length : 0);
		return ways.map((way, i) => arrow(one.inputs[i].column, [...way, one.y]));
	});
	const size = {width: (used.length - 1) * STEP_X + WIDTH, height: Math.max(...used) - STEP_Y + HEIGHT};
	return section('Dependencies', h('div', {class: 'graph'}, h('svg', size, arrows, tables.map(box))));
}
