// A job is a kind of task.  In the database, it has a queue table, a subscription, and optionally a schedule.
import { type EnqueueOptions, publish, toJson } from "./enqueue.ts";
import {
    BOOLEAN,
    checkOptions,
    FUNCTION,
    integer,
    isRecord,
    milliseconds,
    orInfinity,
    type Rule,
    TEXT,
} from "./options.ts";
import type { Database } from "./orm.ts";
import type { Task } from "./task.ts";

/** The schema of the jobs' tables. */
export const SCHEMA = "ruststream_jobs";

/** All durations are in milliseconds. */
export interface JobSettings {
    /** The attempts before a task is dead.  The default is 20, which last about 7 hours, or 10 with cron. */
    maxAttempts: number;
    /** When an attempt fails, and its signal aborts.  The default is 15 minutes.  Infinity is allowed. */
    timeout: number;
    /** How many tasks of this job one worker runs at the same time.  The default is 8. */
    concurrency: number;
    /** The delay after the first failure, which doubles up to an hour.  The default is 1 second. */
    retryDelay: number;
    /** How long the tasks of a crashed worker wait for another one.  The default is 30 seconds. */
    lease: number;
    /** How long a finished task keeps its row and its unique key.  The default is 1 day.  Infinity is allowed. */
    retention: number;
    /** How many tasks may start per second, over all workers.  The default is Infinity. */
    rateLimit: number;
    /** Allow partitionKey in enqueue.  The tasks of one key then run one at a time.  It cannot change after apply. */
    partitioned: boolean;
    /**
     * Like partitioned, but no task overtakes a failed task of its key.  The key waits until that task has succeeded or
     * is dead.  If this is omitted, apply keeps the stored choice.
     */
    ordered?: boolean;
}

export interface Cron<Payload> {
    /** A cron expression such as "0 3 * * *", or an interval such as "10 seconds". */
    schedule: string;
    /** A name such as "Europe/Berlin".  The default is UTC. */
    timeZone?: string;
    payload?: Payload;
}

export interface JobDefinition<Payload> extends Partial<JobSettings> {
    name: string;
    /**
     * Enqueue a task at these times, unless the previous one is unfinished.  Only a job without a payload may omit the
     * payload, or pass a string alone.
     */
    cron?: undefined extends Payload ? Cron<Payload> | string : Cron<Payload> & { payload: Payload };
    run(task: Task<Payload>): unknown;
}

export interface Job<Payload = unknown> extends Readonly<JobSettings> {
    /** The name of the job, and of its subscription. */
    readonly name: string;
    /** The qualified and quoted name of the queue table. */
    readonly table: string;
    /** The name that the job's schedule has in the database, if cron is set. */
    readonly scheduleName: string;
    readonly cron: Cron<Payload> | undefined;
    run(task: Task<Payload>): unknown;
    /** Add a task in the transaction of db, if it is one.  Return the id, or null if the uniqueKey is taken. */
    enqueue(db: Database, payload: Payload, options?: EnqueueOptions): Promise<string | null>;
    /** Add all tasks with one statement, and return their ids in order.  A function gives each task its own options. */
    enqueueMany(
        db: Database,
        payloads: readonly Payload[],
        options?: Omit<EnqueueOptions, "uniqueKey"> | ((payload: Payload, index: number) => EnqueueOptions),
    ): Promise<(string | null)[]>;
}

const DEFAULTS: JobSettings = {
    maxAttempts: 20,
    timeout: 15 * 60_000,
    concurrency: 8,
    retryDelay: 1000,
    lease: 30_000,
    retention: 24 * 3_600_000,
    rateLimit: Infinity,
    partitioned: false,
};

// A cron skips its times while a run waits for a retry.  Ten attempts last less than ten minutes.
const CRON_DEFAULTS: JobSettings = { ...DEFAULTS, maxAttempts: 10 };

// A name has room for the suffixes of indexes and of the schedule, within PostgreSQL's 63 bytes.  It needs no escaping.
const NAME = /^[A-Za-z][\w.:/-]{0,47}$/;

const RULES: Record<keyof JobDefinition<unknown>, Rule> = {
    name: ["a letter and up to 47 letters, digits or _ . : / -", (name) => typeof name === "string" && NAME.test(name)],
    run: FUNCTION,
    maxAttempts: integer(1),
    timeout: orInfinity(milliseconds(1)),
    concurrency: integer(1, 10_000),
    cron: ["a string or { schedule, timeZone, payload }", (cron) => typeof cron === "string" || isRecord(cron)],
    retryDelay: milliseconds(0, 3_600_000),
    lease: milliseconds(1000, 24 * 3_600_000),
    retention: orInfinity(milliseconds(0, 1e13)),
    rateLimit: orInfinity(integer(1, 1_000_000)),
    partitioned: BOOLEAN,
    ordered: BOOLEAN,
};

const CRON_RULES: Record<keyof Cron<unknown>, Rule> = { schedule: TEXT, timeZone: TEXT, payload: ["JSON", () => true] };

/** Define a job.  This does not touch the database, so pass the job to apply before you enqueue a task. */
export function defineJob<Payload = void>(definition: JobDefinition<Payload>): Job<Payload> {
    const subject = typeof definition?.name === "string" ? `job "${definition.name}"` : "defineJob";
    checkOptions(subject, definition, RULES, ["name", "run"]);

    const { name, run, ordered = false, partitioned = ordered, cron: times } = definition;
    if (ordered && !partitioned) throw new TypeError(`${subject}: ordered needs partition keys. Omit partitioned.`);
    const cron: Cron<Payload> | undefined = typeof times === "string" ? { schedule: times } : times;
    if (cron) {
        checkOptions(`cron of ${subject}`, cron, CRON_RULES, ["schedule"]);
        toJson(name, cron.payload);
    }
    const job: Job<Payload> = Object.freeze({
        ...(cron ? CRON_DEFAULTS : DEFAULTS),
        ...Object.fromEntries(Object.entries(definition).filter(([, value]) => value !== undefined)),
        name,
        run,
        partitioned,
        cron,
        table: `${SCHEMA}."${name}"`,
        scheduleName: `${name} cron`,
        enqueue: async (db, payload, options = {}) => (await publish(job, db, [payload], () => options))[0] ?? null,
        enqueueMany: (db, payloads, options) => publish(job, db, payloads, options),
    } satisfies Job<Payload>);
    return job;
}

/** Throw a TypeError unless jobs is an array of results of defineJob, with different names. */
export function checkJobs(subject: string, jobs: readonly Job[]): void {
    if (!Array.isArray(jobs) || !jobs.every((job) => typeof job?.enqueue === "function")) {
        throw new TypeError(`${subject}: jobs must be an array of results of defineJob`);
    }
    for (const [name, namesakes] of Map.groupBy(jobs, (job) => job.name)) {
        if (namesakes.length > 1) throw new TypeError(`${subject}: two jobs have the name "${name}". Rename one.`);
    }
}
