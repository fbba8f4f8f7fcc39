/** One call of a handler, with its timeout and its transaction. */
import { AsyncResource } from "node:async_hooks";
import { setImmediate as nextTurn } from "node:timers/promises";
import type { Claim } from "./claim.ts";
import { type Connections, sqlstate } from "./connections.ts";
import type { Job } from "./job.ts";
import { ignore } from "./log.ts";
import { parseColumn } from "./payload.ts";
import type { Statement } from "./pipeline.ts";
import { Session, TRANSACTION_COMMAND } from "./session.ts";
import type { Task, Transaction } from "./task.ts";

export const STOPPED = new Error("the worker was stopped");

const MAX_TIMER = 2 ** 31 - 1; // A longer timer would fire immediately.
const IS_ABORTED = "25P02";
const CONTROLS_TRANSACTION = new RegExp(`^\\s*${TRANSACTION_COMMAND}`, "i");

/**
 * Run a handler. If it has begun a transaction, commit that with the ack. Otherwise return its
 * deferred writes. Throw the handler's error, or the reason of an abort. After an abort, the handler may still run.
 */
export async function attempt(
    job: Job,
    claim: Claim,
    connections: Connections,
    handler: (task: Task) => unknown,
): Promise<Statement[] | "committed"> {
    // Parse for each call, so that a repeated handler does not see its earlier changes.
    const payload = parseColumn("payload", claim.task.payload);
    const headers = (parseColumn("headers", claim.task.headers) ?? {}) as Task["headers"];
    const controller = new AbortController();
    const aborted = Promise.withResolvers<never>();
    const writes: Statement[] = [];
    let reason: Error | undefined;
    let hasEnded = false;
    let isConnecting = false;
    let begun: Promise<Transaction> | undefined;
    let session: Session | undefined;
    /** Fulfilled after the handler's last request to the server. Undefined if all have their answers. */
    let answered: Promise<void> | undefined;
    /** The error that has aborted the transaction. Later statements do not name it. */
    let aborting: unknown;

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
        if (reason || hasEnded) throw reason ?? new Error("the task has finished: await each of its statements");
    };
    const track = <T>(request: Promise<T>) => {
        const onAnswer = () => void (answered === own && (answered = undefined));
        const own: Promise<void> = (answered = request.then(onAnswer, onAnswer));
        return request;
    };
    const begin = async (): Promise<Transaction> => {
        isConnecting = true;
        const opened = await Session.begin(connections, job, controller.signal).finally(() => {
            isConnecting = false;
            timer.refresh();
        });
        session = opened;
        if (hasEnded) await opened.rollBack(reason);
        return {
            query(query, values) {
                const request = Promise.try(() => (checkRunning(), track(opened.query(query, values))));
                const isAccepted = !reason && !hasEnded;
                const result = request.catch((error: unknown) => {
                    const code = sqlstate(error);
                    if (code && code !== IS_ABORTED) aborting = error;
                    // The task's failure reports this error, so a missing await must not end the process.
                    if (isAccepted && (code || hasEnded)) result.catch(ignore);
                    throw error;
                });
                return result;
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
        signal: controller.signal, // A getter would keep the attempt in memory until a full garbage collection.
        async transaction() {
            checkRunning();
            // A handler keeps its slot until it returns, so it must not wait for a connection after an abort.
            return (begun ??= track(Promise.race([aborted.promise, begin()])));
        },
        defer(sql, values = []) {
            checkRunning();
            if (typeof sql !== "string" || sql.includes("\0") || !Array.isArray(values) || values.length > 65_535)
                throw new TypeError("defer takes the text of one statement, and an array of at most 65,535 values");
            if (CONTROLS_TRANSACTION.test(sql))
                throw new TypeError("a deferred statement must not control the transaction, which other tasks share");
            writes.push(connections.statement(sql, values));
        },
    };

    // Without a scope of its own, AsyncLocalStorage.enterWith would reach the tasks that start next.
    const handled = new AsyncResource("ruststream").runInAsyncScope(() => Promise.try(handler, task));
    try {
        await Promise.race([aborted.promise, handled]);
        // If the handler lacks an await, its statements may lead to further ones. Do not commit only the first.
        while (answered) await Promise.race([aborted.promise, answered.then(() => nextTurn())]);
        hasEnded = true;
        if (!begun) return writes;
        await Promise.race([aborted.promise, begun]);
        await Promise.race([aborted.promise, session?.commitWith(job, claim, writes)]);
        return "committed";
    } catch (error) {
        hasEnded = true;
        await session?.rollBack(error);
        throw reason ?? (sqlstate(error) === IS_ABORTED && aborting ? aborting : error);
    } finally {
        clearTimeout(timer);
        claim.abort = undefined;
    }
}
