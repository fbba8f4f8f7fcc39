/** Commit the deferred writes of many tasks together, with their acks. The rules are in src/sql/shared/group.sql. */
import { setImmediate as nextTurn } from "node:timers/promises";
import type { DatabaseError } from "pg";
import type { Claim } from "./claim.ts";
import { type Connections, sqlstate } from "./connections.ts";
import type { Job } from "./job.ts";
import { ignore } from "./log.ts";
import { bytesOf, MAX_BYTES, type Statement, takeFitting } from "./pipeline.ts";
import { Session, TRANSACTION_COMMAND } from "./session.ts";
import type { Task } from "./task.ts";

type Handler = (task: Task) => Promise<unknown>;
type Entry = {
    claim: Claim;
    writes: Statement[];
    bytes: number;
    /** The reason of an abort. */
    reason?: Error;
    resolve(isCommitted: boolean): void;
};

const BEGIN_GROUP = "SELECT ruststream_internal.begin_group($1, $2)";
const NEXT_STATEMENT = { text: "SELECT ruststream_internal.continue_group('statement')" };
const NEXT_REUSED = { text: "SELECT ruststream_internal.continue_group('reuse')" };
const continueGroup = (step: "task" | "ack", { saved }: Session) => ({
    text: `SELECT ruststream_internal.continue_group('${step}', ${saved.settings})`,
});
// A nested comment could hide the first word, so it does not match.
const SPACE = /\s|--[^\n\r]*[\n\r]|\/\*([^*/]|\*(?!\/)|\/(?!\*))*\*\//.source;
const KEEPS_TRANSACTION = new RegExp(`^(${SPACE})*(?!${TRANSACTION_COMMAND})[a-z(]`, "i");
const ONLY_WRITES = new RegExp(`^(?!.*set_config)(${SPACE})*(delete|insert|merge|update|with)\\b`, "is");
const CANNOT_SHARE = "0A000";
const TOO_SLOW = "57014";

/** If this many tasks in a row must commit alone, the next ones probably must too. */
const MISSES_BEFORE_PAUSE = 4;

// In milliseconds:
// The server stops a group earlier, unless a function catches the timeout and continues. With the time that the server
// needs to notice the disconnect, this is still below the default of deadlock_timeout.
const GIVE_UP = 600;
const MAX_PAUSE = 60_000;
const MAX_TIMEOUT = 2 ** 31 - 1; // of the server

/** Return true if the request has its answer before it is time to give up. */
function isInTime(request: Promise<void>) {
    return new Promise<boolean>((resolve) => {
        // After a blocked event loop, the answer may only be unread.
        const timer = setTimeout(() => setImmediate(resolve, false), GIVE_UP);
        void request.catch(ignore).then(() => {
            clearTimeout(timer);
            resolve(true);
        });
    });
}

/**
 * Put the server's check between the statements of a task. Parsing them for each task would double the server's work,
 * so do that only after a statement that is likely to change a setting. The check finds the other changes.
 */
function withChecks(writes: Statement[]) {
    let isFresh = false;
    return writes.flatMap((write, index) => {
        const previous = writes[index - 1];
        if (!previous) return write;
        isFresh ||= !ONLY_WRITES.test(previous.text);
        return isFresh ? [NEXT_STATEMENT, { ...write, isFresh }] : [NEXT_REUSED, write];
    });
}

export class SharedCommits {
    readonly #job: Job;
    readonly #connections: Connections;
    readonly #queue: Entry[] = [];
    #isFlushing = false;
    #lastCommit: Promise<void> | undefined;
    /** The most tasks in a group. It follows the number that fit into the server's time limit. */
    #size = 200;
    /** The number of tasks that have left their groups since the last shared commit. */
    #misses = 0;
    /** Until this time, all tasks commit alone. */
    #pausedUntil = 0;
    #hasLoggedRefusal = false;
    #runningAlone = 0;
    /** The functions that start the tasks which wait to commit alone. */
    readonly #waitingAlone = new Set<() => void>();

    constructor(job: Job, connections: Connections) {
        this.#job = job;
        this.#connections = connections;
    }

    /**
     * Return true after a shared commit. If the task needs a transaction of its own, or is aborted, pass a handler that
     * repeats only the writes to `attempt`, and return false.
     */
    async commit(claim: Claim, writes: Statement[], attempt: (handler: Handler) => Promise<unknown>) {
        const { promise: isCommitted, resolve } = Promise.withResolvers<boolean>();
        const entry: Entry = { claim, writes, resolve, bytes: writes.reduce((sum, each) => sum + bytesOf(each), 0) };
        // A running group finishes soon, so an abort only prevents the next try.
        claim.abort = (reason) => (entry.reason ??= reason);
        const mayShare = entry.bytes <= MAX_BYTES && writes.every(({ text }) => KEEPS_TRANSACTION.test(text));
        if (mayShare) this.#queue.push(entry);
        else resolve(false);
        if (!this.#isFlushing) void this.#flush();
        if (await isCommitted) return true;

        await this.#awaitTurnAlone(entry);
        await attempt(async (task) => {
            if (entry.reason) throw entry.reason;
            await task.transaction();
            for (const { text, values } of writes) task.defer(text, values);
        });
        this.#runningAlone--;
        if (this.#runningAlone < this.#job.concurrency) this.#waitingAlone.values().next().value?.();
        return false;
    }

    /** Let no more tasks commit alone at one time than the job's concurrency. An aborted task does not wait. */
    #awaitTurnAlone(entry: Entry) {
        return new Promise<void>((resolve) => {
            const start = () => {
                this.#waitingAlone.delete(start);
                this.#runningAlone++;
                entry.claim.abort = (reason) => (entry.reason ??= reason);
                resolve();
            };
            if (entry.reason || this.#runningAlone < this.#job.concurrency) return start();
            this.#waitingAlone.add(start);
            entry.claim.abort = (reason) => {
                entry.reason = reason;
                start();
            };
        });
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
            const group = this.#takeGroup(this.#queue);
            this.#lastCommit = this.#commitGroup(group, written.resolve).finally(written.resolve);
            await Promise.all([previous, written.promise]);
        }
        this.#isFlushing = false;
    }

    /** Remove the next group from a list, and return those of its tasks that may share a commit. */
    #takeGroup(entries: Entry[]) {
        const isPaused = performance.now() < this.#pausedUntil;
        const { alone = [], group = [] } = Object.groupBy(
            takeFitting(entries, (each) => each.bytes, this.#size),
            (each) => (isPaused || each.reason ? "alone" : "group"),
        );
        for (const entry of alone) entry.resolve(false);
        return group;
    }

    /** Commit these tasks. After an error, separate the failed one, or else halve them. */
    async #commitGroup(entries: Entry[], onWritten?: () => void) {
        if (entries.length === 0) return;
        const claims = entries.map((each) => each.claim);
        let session: Session | undefined;
        let culprit = entries.length === 1 ? 0 : -1;
        let hasGivenUp = false;
        try {
            session = await Session.begin(this.#connections, this);
            const written = this.#write(session, entries, (index) => (culprit = index));
            if (!(await isInTime(written))) {
                hasGivenUp = true;
                session.connection.destroy();
            }
            await written;
            if (entries.length >= this.#size) this.#size = Math.ceil(this.#size * 1.1);
            onWritten?.();
            // The acks take a second round trip, so that leases are renewed during the writes.
            await session.commit(this.#job, claims, [continueGroup("ack", session)]);
            this.#misses = 0;
            for (const entry of entries) entry.resolve(true);
        } catch (error) {
            await session?.rollBack(error);
            for (const claim of claims) claim.isRenewable = true;
            const isTooSlow = sqlstate(error) === TOO_SLOW;
            // The server holds back its answers, so a disconnect does not show the culprit. Late acks have none.
            if (hasGivenUp || (isTooSlow && culprit < 0)) return this.#separate(entries);
            if (isTooSlow) this.#size = Math.max(culprit >> 1, 1);
            if (culprit >= 0) this.#separate(entries.splice(culprit, 1));
            const rest = entries.splice(culprit >= 0 ? culprit : entries.length >> 1);
            for (const part of [entries, rest]) while (part.length > 0) await this.#commitGroup(this.#takeGroup(part));
        }
    }

    /** Run the writes of a group. On an error, first pass the index of the failed task. */
    async #write(session: Session, entries: Entry[], onError: (index: number) => void) {
        const timeout = Math.ceil(Math.min(this.#job.timeout, MAX_TIMEOUT));
        const begin = { text: BEGIN_GROUP, values: [`${entries.length}`, `${timeout}`] };
        const nextTask = continueGroup("task", session);
        const tasks = entries.map(({ writes }) => [...withChecks(writes), nextTask]);
        await session.connection.send([begin, ...tasks.flat()], (failed, error) => {
            if (failed === 0 && sqlstate(error) === CANNOT_SHARE) this.#noteRefusal(error as DatabaseError);
            onError(tasks.findIndex((statements) => (failed -= statements.length) <= 0));
        });
    }

    /** Let these tasks commit alone. If that keeps happening, try sharing ever more rarely. */
    #separate(entries: Entry[]) {
        for (const entry of entries) entry.resolve(false);
        if (++this.#misses >= MISSES_BEFORE_PAUSE) this.#pause(Math.min(2 ** this.#misses, MAX_PAUSE));
    }

    #noteRefusal({ detail, hint }: DatabaseError) {
        this.#pause(MAX_PAUSE);
        if (this.#hasLoggedRefusal) return;
        this.#hasLoggedRefusal = true;
        this.#connections.log.add("info", `each task of ${this.#job.name} commits alone`, `${detail} ${hint}`);
    }

    #pause(duration: number) {
        this.#pausedUntil = Math.max(this.#pausedUntil, performance.now() + duration);
    }
}
