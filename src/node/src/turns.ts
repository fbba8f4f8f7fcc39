/**
 * Let the jobs of this process claim one at a time, in the order of their requests.
 *
 * The server marks a task that follows a crash as alone. The process then starts no other task, so
 * that a second crash costs the others no attempt. Any claim may return such a task.
 */
import type { Claim } from "./claim.ts";

type Claimer = { wake(): void };

const waiting = new Set<Claimer>();
const suspects = new Set<Claim>();
let isClaiming = false;
let alone: { claim: Claim; timer: NodeJS.Timeout } | undefined;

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

export const mayStart = (claim: Claim) => !alone || alone.claim === claim;

function resume() {
    clearTimeout(alone?.timer);
    alone = undefined;
    next()?.wake();
}

/**
 * Pause for at most one lease, because the task may run for hours. Each earlier suspect that still
 * runs halves that time, so many long ones together take less than two leases.
 */
export function runAlone(claim: Claim, leaseMs: number) {
    alone = { claim, timer: setTimeout(resume, leaseMs / 2 ** suspects.size).unref() };
    suspects.add(claim);
}

export function noteSettled(claim: Claim) {
    if (suspects.delete(claim) && alone?.claim === claim) resume();
}
