/** Wait for the functions of a job that still run after their attempt has failed. Node cannot interrupt them. */
import type { Claim } from "./claim.ts";
import type { Job } from "./job.ts";
import { ignore, type Log } from "./log.ts";

/** The milliseconds for which a function may clean up after its signal, before it counts as stuck. */
const CLEANUP = 1000;

export class StuckFunctions {
    /** Called when a function has become stuck, or a stuck one has returned. */
    onChange: () => void = ignore;
    readonly #job: Job;
    readonly #log: Log;
    readonly #patience: number | undefined;
    /** For the task of each stuck function, a callback that gives up the wait. */
    readonly #waits = new Map<Claim, () => void>();
    #hasGivenUp = false;

    /** With `patience`, wait for a stuck function for only so many milliseconds. */
    constructor(job: Job, log: Log, patience?: number) {
        this.#job = job;
        this.#log = log;
        this.#patience = patience;
    }

    get size() {
        return this.#waits.size;
    }

    has(claim: Claim) {
        return this.#waits.has(claim);
    }

    /** Wait for no stuck function any more, so that a stopping worker can record the failures. */
    giveUp() {
        this.#hasGivenUp = true;
        for (const giveUp of this.#waits.values()) giveUp();
    }

    /** Return when the call has returned, or if `mayGiveUp`, when the wait is given up. */
    async awaitReturn(claim: Claim, call: Promise<unknown>, mayGiveUp: boolean) {
        const { promise, resolve } = Promise.withResolvers<void>();
        const giveUp = mayGiveUp ? resolve : ignore;
        void call.then(ignore, ignore).then(resolve);
        let timer = setTimeout(() => {
            this.#log.add(
                "warn",
                `a function of ${this.#job.name} ignores its signal`,
                `id ${claim.task.id} still runs after its abort, and keeps its slot and its partition key until it ` +
                    "returns. Pass task.signal to the calls that it awaits, and restart the worker if it hangs.",
            );
            this.#waits.set(claim, giveUp);
            this.onChange();
            if (this.#hasGivenUp) giveUp();
            else if (this.#patience !== undefined) timer = setTimeout(giveUp, this.#patience);
        }, CLEANUP);
        await promise;
        clearTimeout(timer);
        if (this.#waits.delete(claim)) this.onChange();
    }
}
