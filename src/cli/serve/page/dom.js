/*
 * Build elements, and apply them to the displayed page.
 *
 * Names, payloads and errors are untrusted, so they become text nodes, never markup.
 */

const SVG = 'http://www.w3.org/2000/svg';

/* These attributes record what the operator has done, so an update keeps them. */
const KEPT = ['open', 'tabindex'];

/* Make an element.  Attributes and children that are null, undefined or false are left out. */
export function h(name, attributes, ...children) {
	const isSvg = ['svg', 'path', 'foreignObject'].includes(name);
	const element = isSvg ? document.createElementNS(SVG, name) : document.createElement(name);
	const isGiven = value => value !== null && value !== undefined && value !== false;
	for (const [key, value] of Object.entries(attributes))
		if (isGiven(value))
			element.setAttribute(key, value === true ? '' : value);
	element.append(...children.flat(Infinity).filter(isGiven));
	return element;
}

/* An element is reused only for one with the same identity, so a focused button cannot turn into another button. */
const identity = node => `${node.nodeName} ${node.dataset?.key ?? ''}`;

function morphChildren(shown, wanted) {
	const unused = Map.groupBy(shown.childNodes, identity);
	const nodes = [...wanted.childNodes].map(node => {
		const old = unused.get(identity(node))?.shift();
		return old ? morph(old, node) : node;
	});
	for (const node of [...unused.values()].flat())
		node.remove();
	let next = shown.firstChild;
	for (const node of nodes) {
		if (node === next)
			next = next.nextSibling;
		else if (node.isConnected && shown.moveBefore)
			shown.moveBefore(node, next);
		else
			shown.insertBefore(node, next);
	}
}

/* Update a displayed node and its descendants in place, so that they match a new node.  Return the displayed one. */
function morph(shown, wanted) {
	if (shown.nodeType === Node.TEXT_NODE) {
		if (shown.data !== wanted.data)
			shown.data = wanted.data;
		return shown;
	}
	for (const {name} of [...shown.attributes])
		if (!wanted.hasAttribute(name) && !KEPT.includes(name))
			shown.removeAttribute(name);
	for (const {name, value} of wanted.attributes)
		if (shown.getAttribute(name) !== value)
			shown.setAttribute(name, value);
	if (shown.type === 'checkbox')
		shown.checked = wanted.checked;
	morphChildren(shown, wanted);
	return shown;
}

/*
 * Apply only the differences to a displayed element, which preserves open folds, selected text and the focus.  If the
 * focused element vanishes, its closest ancestor gets the focus, because a neighbor could be another action.
 */
export function update(shown, wanted) {
	const path = [];
	for (let element = document.activeElement; shown.contains(element); element = element.parentElement)
		path.push(element);
	morph(shown, wanted);
	const heir = path.find(element => element.isConnected);
	if (!heir || heir === document.activeElement)
		return;
	if (heir.tabIndex < 0)
		heir.tabIndex = -1;
	heir.focus({preventScroll: true});
}
