/** Commit the deferred writes of many tasks together, with their acks. */
import { setImmediate as nextTurn } from "node:timers/promises";
import type { Claim } from "./claim.ts";
import type { Connections } from "./connections.ts";
import type { Job } from "./job.ts";
import type { Statement } from "./pipeline.ts";
import { CHECK_CONSTRAINTS, CHECK_GUARD, Session } from "./session.ts";

type Entry = { claim: Claim; writes: Statement[]; resolve(isCommitted: boolean): void };

// A slow or blocked write must not hold up the other tasks, so it fails here and then runs alone.
// The tasks together lock rows in no order. So give way long before the application would detect a deadlock.
const LIMIT_TIME = `pg_catalog.set_config('statement_timeout', '1 s', true),
  pg_catalog.set_config('lock_timeout', '100 ms', true)`;
const DEFER_CONSTRAINTS = { text: "SET CONSTRAINTS ALL DEFERRED" };

export class SharedCommits {
    readonly #job: Job;
    readonly #connections: Connections;
    #queue: Entry[] = [];
    #isFlushing = false;
    #lastCommit: Promise<void> | undefined;

    constructor(job: Job, connections: Connections) {
        this.#job = job;
        this.#connections = connections;
    }

    /** Return true after the commit. Return false if the task needs a transaction of its own. */
    add(claim: Claim, writes: Statement[]) {
        if (!this.#isFlushing) void this.#flush();
        return new Promise<boolean>((resolve) => this.#queue.push({ claim, writes, resolve }));
    }

    /**
     * Start the writes of a group while the previous group acks and commits. The writes of two groups do not overlap,
     * because they could deadlock.
     */
    async #flush() {
        this.#isFlushing = true;
        await nextTurn();
        while (this.#queue.length > 0) {
            const written = Promise.withResolvers<void>();
            const previous = this.#lastCommit;
            this.#lastCommit = this.#commit(this.#queue.splice(0), written.resolve).finally(written.resolve);
            await Promise.all([previous, written.promise]);
        }
        this.#isFlushing = false;
    }

    /** Commit these tasks. After an error, separate the failed one, or else halve them. */
    async #commit(entries: Entry[], onWritten?: () => void) {
        if (entries.length === 0) return;
        const claims = entries.map((each) => each.claim);
        let session: Session | undefined;
        let culprit = entries.length === 1 ? 0 : -1;
        try {
            session = await Session.begin(this.#connections, this);
            const reset = {
                text: `SELECT ruststream_internal.restore_settings(${session.saved.settings}), ${LIMIT_TIME}`,
            };
            const groups = entries.map(({ writes }) => [
                DEFER_CONSTRAINTS,
                ...writes,
                CHECK_GUARD, // After a rollback, the later writes would commit without acks.
                CHECK_CONSTRAINTS,
                reset,
            ]);
            // The acks take a second round trip, so that leases are renewed during the writes.
            await session.connection.send([{ text: `SELECT ${LIMIT_TIME}` }, ...groups.flat()], (index) => {
                culprit = Math.max(
                    culprit,
                    groups.findIndex((group) => (index -= group.length) <= 0),
                );
            });
            onWritten?.();
            await session.commit(this.#job, claims);
            for (const entry of entries) entry.resolve(true);
        } catch (error) {
            await session?.rollBack(error);
            for (const claim of claims) claim.isRenewable = true;
            if (culprit >= 0) entries.splice(culprit, 1)[0]?.resolve(false);
            const rest = entries.splice(culprit >= 0 ? culprit : entries.length >> 1);
            await this.#commit(entries);
            await this.#commit(rest);
        }
    }
}
