/**
 * Let the jobs of this process claim one at a time, in the order of their requests.
 *
 * The server marks a task that may have caused crashes as alone. The process then starts no other task, so
 * that a further crash costs the others no attempt. Any claim may return such a task.
 */
import type { Claim } from "./claim.ts";

type Claimer = { wake(): void };

/** A crash hits all copies of this package in the process, so they share this. Other versions must understand it. */
type State = {
    readonly waiting: Set<Claimer>;
    isClaiming: boolean;
    /** The unsettled task that the server has marked. It may have outlasted its time alone. */
    suspect?: object | undefined;
    /** Set while the suspect runs alone. */
    alone?: NodeJS.Timeout | undefined;
};

const SHARED = Symbol.for("pg-ruststream.turns");
const state = ((globalThis as { [SHARED]?: State })[SHARED] ??= { waiting: new Set(), isClaiming: false });

const next = () => state.waiting.values().next().value;

/** Return true if the caller may claim now, and must then call endTurn. Otherwise wake it later. */
export function takeTurn(claimer: Claimer) {
    state.waiting.add(claimer);
    if (state.isClaiming || state.alone || next() !== claimer) return false;
    state.waiting.delete(claimer);
    return (state.isClaiming = true);
}

export function skipTurn(claimer: Claimer) {
    if (state.waiting.delete(claimer)) next()?.wake();
}

export function endTurn() {
    state.isClaiming = false;
    next()?.wake();
}

export const mayStart = (claim: Claim) => !state.alone || state.suspect === claim;

function resume() {
    clearTimeout(state.alone);
    state.alone = undefined;
    next()?.wake();
}

/**
 * Pause for at most one lease, because the task may run for hours. Return false if an earlier suspect
 * still runs. The task must not start then, because either one could crash the other again.
 */
export function runAlone(claim: Claim, leaseMs: number) {
    if (state.suspect) return false;
    state.suspect = claim;
    state.alone = setTimeout(resume, leaseMs).unref();
    return true;
}

export function noteSettled(claim: Claim) {
    if (state.suspect !== claim) return;
    state.suspect = undefined;
    resume();
}
