// Turn payloads and options into one call of ruststream.publish for each task.
import { inspect, types } from "node:util";
import type { Job } from "./job.ts";
import { checkOptions, integer, interval, isRecord, isText, milliseconds, type Rule, TEXT } from "./options.ts";
import { type Database, selectIds } from "./orm.ts";

export interface EnqueueOptions {
    /** A smaller number runs first.  The default is 0. */
    priority?: number;
    /** The milliseconds until the task is due. */
    delay?: number;
    /** The time at which the task is due. */
    runAt?: Date;
    headers?: Record<string, string>;
    /** Tasks with the same key run one at a time.  The job needs "partitioned", or "ordered" to keep their order. */
    partitionKey?: string;
    /** Add nothing if the job has a task with this key, even a finished one within the retention. */
    uniqueKey?: string;
}

const RULES: Record<keyof EnqueueOptions, Rule> = {
    priority: integer(-(2 ** 31)),
    delay: milliseconds(0, 1e13),
    runAt: [
        "a valid Date",
        (date) => types.isDate(date) && date.getUTCFullYear() > 0 && date.getUTCFullYear() < 10_000,
    ],
    headers: ["an object of strings", (headers) => isRecord(headers) && Object.entries(headers).flat().every(isText)],
    partitionKey: TEXT,
    uniqueKey: TEXT,
};

// The only parameter is text, because each ORM converts other types in its own way.  The payload is a string inside
// that JSON, so that a payload of null stays distinct from an omitted field.
const BEFORE_TASKS = `
    SELECT ruststream.publish(t.queue::pg_catalog.regclass, t.payload::pg_catalog.jsonb, priority => t.priority,
        delay => t.delay, run_at => t."runAt", headers => t.headers, partition_key => t."partitionKey",
        unique_key => t."uniqueKey") AS id
    FROM pg_catalog.json_to_recordset(`;
const AFTER_TASKS = `::pg_catalog.text::pg_catalog.json) AS t (queue pg_catalog.text, payload pg_catalog.text,
        priority integer, delay interval, "runAt" pg_catalog.timestamptz, headers pg_catalog.jsonb,
        "partitionKey" pg_catalog.text, "uniqueKey" pg_catalog.text)`;

// TypeScript 6 does not declare this function.
const { isRawJSON } = JSON as unknown as { isRawJSON(value: unknown): boolean };

/**
 * Return true if a value survives JSON, apart from its members.  A Date would become a string, NaN null, and the result
 * of JSON.rawJSON a number that JavaScript may be unable to hold.
 */
function fitsJson(value: unknown): boolean {
    if (value === null || Array.isArray(value)) return true;
    if (typeof value === "object") return isRecord(value) && !isRawJSON(value);
    return typeof value === "boolean" || Number.isFinite(value) || isText(value);
}

/** Return a payload as JSON.  Throw a TypeError if the task would not receive the same data. */
export function toJson(jobName: string, payload: unknown): string {
    function check(this: Record<string, unknown>, key: string, value: unknown): unknown {
        // The argument is the result of toJSON, so read the original from its holder.
        const isOmitted = this[key] === undefined && !Array.isArray(this);
        if (isText(key) && (isOmitted || (fitsJson(this[key]) && fitsJson(value)))) return value;
        throw new TypeError(
            `job "${jobName}": the payload has ${inspect(this[key], { depth: -1 })}${key && ` at ${inspect(key)}`}, ` +
                "which PostgreSQL's JSON cannot hold. Use strings, finite numbers, arrays and plain objects.",
        );
    }
    return JSON.stringify(payload ?? null, check);
}

/** Add tasks with one statement.  Check the input first, because a server's error aborts the caller's transaction. */
export async function publish<Payload>(
    job: Job<Payload>,
    db: Database,
    payloads: readonly Payload[],
    options: EnqueueOptions | ((payload: Payload, index: number) => EnqueueOptions) = {},
): Promise<(string | null)[]> {
    const subject = `job "${job.name}"`;
    if (!Array.isArray(payloads)) throw new TypeError(`${subject}: enqueueMany needs an array of payloads`);
    if (typeof options === "object" && options?.uniqueKey !== undefined) {
        throw new TypeError(
            `${subject}: with one uniqueKey, enqueueMany would add only the first task. ` +
                "Pass a function that returns the options of each task.",
        );
    }

    const tasks = Array.from(payloads, (payload: Payload, index) => {
        const own = typeof options === "function" ? options(payload, index) : options;
        checkOptions(subject, own, RULES);
        if (own.delay !== undefined && own.runAt) throw new TypeError(`${subject}: pass delay or runAt, but not both`);
        if (own.partitionKey !== undefined && !job.partitioned) {
            throw new TypeError(`${subject}: partitionKey needs "partitioned: true" in the job's definition`);
        }
        return { ...own, delay: interval(own.delay), queue: job.table, payload: toJson(job.name, payload) };
    });
    return selectIds(db, BEFORE_TASKS, JSON.stringify(tasks), AFTER_TASKS).catch((error) => {
        // Drizzle wraps the server's error.  These codes mean that a schema or a table does not exist.
        if (!["3F000", "42P01"].includes(error?.cause?.code ?? error?.code)) throw error;
        throw new Error(`${subject} is not in this database. Pass it to apply first.`, { cause: error });
    });
}
