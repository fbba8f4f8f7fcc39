/** The types and outcomes that a handler uses. Durations are milliseconds. */
import type { QueryConfig, QueryResult, QueryResultRow } from "pg";

export interface Task<Payload = unknown> {
    readonly job: string;
    readonly id: string;
    /** The number of this attempt, from 1. */
    readonly attempt: number;
    readonly payload: Payload;
    readonly headers: Readonly<Record<string, unknown>>;
    /** A key for other services, which is the same in all attempts of a task. */
    readonly idempotencyKey: string;
    /** Aborted by the timeout, ruststream.cancel, a lost lease, or a stop after its grace. */
    readonly signal: AbortSignal;
    /** Return the task's transaction, which commits with the ack. The first call begins it. */
    transaction(): Promise<Transaction>;
    /** Run one statement after the handler has returned, and commit it with the ack. */
    defer(sql: string, values?: readonly unknown[]): void;
}

/** It allows savepoints, but no COMMIT or ROLLBACK. It rejects statements after the attempt. */
export interface Transaction {
    query<Row extends QueryResultRow>(query: string | QueryConfig, values?: unknown[]): Promise<QueryResult<Row>>;
}

/**
 * Surrounds each call of a handler. The ack follows when all middleware has returned. If `next` rejects, the task
 * fails, so a middleware can only replace that error, for example with Discard.
 */
export type Middleware = (task: Task, next: () => Promise<void>) => Promise<void>;

/** A handler throws an outcome to undo its writes, and to choose what happens to the task. */
export abstract class Outcome extends Error {
    abstract readonly action: "retry_after" | "snooze" | "discard" | "dead_letter";
    readonly delay: number | undefined;

    constructor(reason = "", delay?: number) {
        // Otherwise new Retry(5000) would silently take the delay for a reason.
        if (typeof reason !== "string") throw new TypeError("the reason of an outcome must be a string");
        if (delay !== undefined && !(Number.isFinite(delay) && delay >= 0))
            throw new TypeError("the delay of an outcome must be a number of milliseconds, 0 or more");
        super(reason);
        this.name = new.target.name;
        this.delay = delay;
    }
}

/** Count a failure, and retry the task after the delay, by default the usual backoff. */
export class Retry extends Outcome {
    readonly action = "retry_after";
}

/** Run the task again after the delay, without counting an attempt. */
export class Snooze extends Outcome {
    readonly action = "snooze";

    constructor(delay: number) {
        super("", delay);
    }
}

/** Finish the task as discarded. */
export class Discard extends Outcome {
    readonly action = "discard";
}

/** Make the task dead. It runs again only if you redrive it. */
export class DeadLetter extends Outcome {
    readonly action = "dead_letter";
}

// A process can have two copies of this package, so let instanceof accept the outcomes of the other copy.
for (const [name, kind] of Object.entries({ Outcome, Retry, Snooze, Discard, DeadLetter })) {
    const brand = Symbol.for(`pg-ruststream.${name}`);
    Object.defineProperty(kind, "name", { value: name }); // A minifier renames the class.
    Object.defineProperty(kind.prototype, brand, { value: brand });
    Object.defineProperty(kind, Symbol.hasInstance, {
        value(this: unknown, value: unknown) {
            // An application's subclass inherits this method, but has no brand of its own.
            if (this !== kind) return Function.prototype[Symbol.hasInstance].call(this, value);
            return Object(value)[brand] === brand;
        },
    });
}
