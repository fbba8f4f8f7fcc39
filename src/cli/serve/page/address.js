/*
 * The addresses of the pages.  That of a subscription ends with "#NAME", that of a task with "#NAME/ID", and that of a
 * view that is not derived with "#/NAME".
 */

export function addressPart(number, hash = location.hash) {
	const part = hash.slice(1).split('/')[number];
	try {
		return part && decodeURIComponent(part);
	} catch {
		return part;
	}
}

export const isCandidate = () => /^#\/[^/]/.test(location.hash);
export const chosen = () => addressPart(isCandidate() ? 1 : 0);
export const chosenTask = () => addressPart(1) || undefined;

export const subscriptionAddress = name => '#' + encodeURIComponent(name);
export const candidateAddress = name => '#/' + encodeURIComponent(name);
export const taskAddress = (id, name = chosen()) => `${subscriptionAddress(name)}/${encodeURIComponent(id)}`;
