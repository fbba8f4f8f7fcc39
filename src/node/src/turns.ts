/**
 * Let the jobs of this process claim one at a time, in the order of their requests.
 *
 * The server marks a task that follows a crash as alone. The process then starts no other task, so
 * that a second crash costs the others no attempt. Any claim may return such a task.
 */
import type { Claim } from "./claim.ts";

type Claimer = { wake(): void };

const waiting = new Set<Claimer>();
/** The unsettled task that has followed a crash. It may have outlasted its time alone. */
let suspect: Claim | undefined;
let isClaiming = false;
/** Set while the suspect runs alone. */
let alone: NodeJS.Timeout | undefined;

const next = () => waiting.values().next().value;

/** Return true if the caller may claim now, and must then call endTurn. Otherwise wake it later. */
export function takeTurn(claimer: Claimer) {
    waiting.add(claimer);
    if (isClaiming || alone || next() !== claimer) return false;
    waiting.delete(claimer);
    return (isClaiming = true);
}

export function skipTurn(claimer: Claimer) {
    if (waiting.delete(claimer)) next()?.wake();
}

export function endTurn() {
    isClaiming = false;
    next()?.wake();
}

export const mayStart = (claim: Claim) => !alone || suspect === claim;

function resume() {
    clearTimeout(alone);
    alone = undefined;
    next()?.wake();
}

/**
 * Pause for at most one lease, because the task may run for hours. Return false if an earlier suspect
 * still runs. The task must not start then, because either one could crash the other again.
 */
export function runAlone(claim: Claim, leaseMs: number) {
    if (suspect) return false;
    suspect = claim;
    alone = setTimeout(resume, leaseMs).unref();
    return true;
}

export function noteSettled(claim: Claim) {
    if (suspect !== claim) return;
    suspect = undefined;
    resume();
}
