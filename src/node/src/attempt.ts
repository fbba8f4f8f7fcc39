/** One call of a handler, with its timeout and its transaction. */
import type { Claim } from "./claim.ts";
import type { Connections } from "./connections.ts";
import type { Job } from "./job.ts";
import { ignore } from "./log.ts";
import { type Statement, statement } from "./pipeline.ts";
import { Session } from "./session.ts";
import type { Task, Transaction } from "./task.ts";

export const STOPPED = new Error("the worker was stopped");

const MAX_TIMER = 2 ** 31 - 1; // A longer timer would fire immediately.
const CONTROLS_TRANSACTION = /^\s*(abort|begin|commit|end|prepare|release|rollback|savepoint|start)\b/i;

/**
 * Run a handler. If it has begun a transaction, commit that with the ack. Otherwise return its
 * deferred writes. Throw the handler's error, or the reason of an abort.
 */
export async function attempt(
    job: Job,
    claim: Claim,
    connections: Connections,
    handler: (task: Task) => unknown,
): Promise<Statement[] | "committed"> {
    // Parse for each call, so that a repeated handler does not see its earlier changes.
    const payload: unknown = JSON.parse(claim.task.payload ?? "null");
    const headers: Task["headers"] = JSON.parse(claim.task.headers ?? "null") ?? {};
    const controller = new AbortController();
    const aborted = Promise.withResolvers<never>();
    const writes: Statement[] = [];
    let reason: Error | undefined;
    let hasReturned = false;
    let isConnecting = false;
    let begun: Promise<Transaction> | undefined;
    let session: Session | undefined;
    let hasFailed = false;

    const abort = (claim.abort = (error: Error) => {
        reason ??= error;
        controller.abort(reason);
        aborted.reject(reason);
    });
    // The wait for a connection is not the handler's fault, so the timeout starts again after it.
    const timer = setTimeout(
        () => isConnecting || abort(new DOMException(`the handler timed out after ${job.timeout} ms`, "TimeoutError")),
        Math.min(job.timeout, MAX_TIMER),
    );
    const checkRunning = () => {
        if (reason || hasReturned) throw reason ?? new Error("the task has finished: await each of its statements");
    };
    const begin = async (): Promise<Transaction> => {
        isConnecting = true;
        const opened = await Session.begin(connections, job, controller.signal).finally(() => {
            isConnecting = false;
            timer.refresh();
        });
        session = opened;
        if (hasFailed) await opened.rollBack(reason);
        return {
            async query(query, values) {
                checkRunning();
                return opened.query(query, values);
            },
        };
    };

    const { id, attempt, idempotency_key: idempotencyKey } = claim.task;
    const task: Task = {
        job: job.name,
        id,
        attempt,
        payload,
        headers,
        idempotencyKey,
        // Node creates the signal on first use, which is expensive.
        get signal() {
            return controller.signal;
        },
        async transaction() {
            checkRunning();
            return (begun ??= begin());
        },
        defer(sql, values = []) {
            checkRunning();
            if (typeof sql !== "string" || sql.includes("\0") || !Array.isArray(values) || values.length > 65_535)
                throw new TypeError("defer takes the text of one statement, and an array of at most 65,535 values");
            if (CONTROLS_TRANSACTION.test(sql))
                throw new TypeError("a deferred statement must not control the transaction, which other tasks share");
            writes.push(statement(sql, values));
        },
    };

    const handled = Promise.try(handler, task).finally(() => (hasReturned = true));
    try {
        await Promise.race([aborted.promise, handled]);
        if (!begun) return writes;
        await Promise.race([aborted.promise, begun]);
        await Promise.race([aborted.promise, session?.commitWith(job.name, claim, writes)]);
        return "committed";
    } catch (error) {
        hasFailed = true;
        await session?.rollBack(error);
        // After a hand-back, another worker starts the task immediately, so this handler must have returned.
        if (reason === STOPPED) await handled.catch(ignore);
        throw reason ?? error;
    } finally {
        clearTimeout(timer);
        claim.abort = undefined;
    }
}
