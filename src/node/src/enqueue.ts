// Turn payloads and options into a call of ruststream.publish or ruststream.publish_many.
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

// The only parameter is text, because each ORM converts other types in its own way.  Each payload is a string
// inside that JSON, because the server would take null for no payload, and an array for a further dimension.
const PUBLISH = `
    SELECT ruststream.publish(t.queue::pg_catalog.regclass, t.payload::pg_catalog.jsonb, NULL, t.priority, t.delay,
        t.headers, t.partition_key, t.run_at, t.unique_key) AS id
    FROM pg_catalog.json_to_recordset(`;
const AFTER_PUBLISH = `::pg_catalog.text::pg_catalog.json) AS t (queue pg_catalog.text, payload pg_catalog.text,
        priority integer, delay interval, headers pg_catalog.jsonb, partition_key pg_catalog.text,
        run_at pg_catalog.timestamptz, unique_key pg_catalog.text)`;
const PUBLISH_MANY = `
    SELECT pg_catalog.unnest(ruststream.publish_many(t.queue::pg_catalog.regclass, t.payloads::pg_catalog.jsonb[],
        options => t.options)) AS id
    FROM pg_catalog.json_to_record(`;
const AFTER_PUBLISH_MANY = `::pg_catalog.text::pg_catalog.json)
    AS t (queue pg_catalog.text, payloads pg_catalog.text[], options pg_catalog.jsonb[])`;

/** Fewer tasks would not make up for the round trip of hasPublishMany. */
const MANY = 20;

/** Enqueueing must work before the schema is updated, and an error would abort the caller's transaction. */
async function hasPublishMany(db: Database): Promise<boolean> {
    const before = "SELECT '' AS id WHERE pg_catalog.has_function_privilege(pg_catalog.to_regproc(";
    const after = "::pg_catalog.text)::pg_catalog.oid, 'EXECUTE')";
    return (await selectIds(db, before, "ruststream.publish_many", after)).length > 0;
}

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

    const ownOptions = Array.from(payloads, (payload: Payload, index) => {
        const own = typeof options === "function" ? options(payload, index) : options;
        checkOptions(subject, own, RULES);
        if (own.delay !== undefined && own.runAt) throw new TypeError(`${subject}: pass delay or runAt, but not both`);
        if (own.partitionKey !== undefined && !job.partitioned) {
            throw new TypeError(`${subject}: partitionKey needs "partitioned: true" in the job's definition`);
        }
        const { priority, delay, runAt: run_at, headers, partitionKey: partition_key, uniqueKey: unique_key } = own;
        return { priority, delay: interval(delay), run_at, headers, partition_key, unique_key };
    });
    const texts = Array.from(payloads, (payload) => toJson(job.name, payload));
    const queue = job.table;
    const [before, tasks, after] =
        texts.length >= MANY && (await hasPublishMany(db))
            ? [PUBLISH_MANY, { queue, payloads: texts, options: ownOptions }, AFTER_PUBLISH_MANY]
            : [PUBLISH, texts.map((payload, index) => ({ queue, payload, ...ownOptions[index] })), AFTER_PUBLISH];
    return selectIds(db, before, JSON.stringify(tasks), after).catch((error) => {
        // Drizzle wraps the server's error.  These codes mean that a schema or a table does not exist.
        if (!["3F000", "42P01"].includes(error?.cause?.code ?? error?.code)) throw error;
        throw new Error(`${subject} is not in this database. Pass it to apply first.`, { cause: error });
    });
}
