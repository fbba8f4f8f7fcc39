/** Start and stop a worker, or run the due tasks once. */
import type { Pool } from "pg";
import { Connections, sqlstate } from "./connections.ts";
import { startHeartbeats } from "./heartbeat.ts";
import { checkJobs, type Job } from "./job.ts";
import { ignore, Log, type Logger } from "./log.ts";
import { BOOLEAN, checkOptions, integer, milliseconds, orInfinity, type Rule } from "./options.ts";
import { Probe } from "./probe.ts";
import { noteWorker } from "./reloads.ts";
import { type Context, Runner } from "./runner.ts";
import { runDueSchedules, serveSchedules } from "./schedules.ts";
import { stopOnSignals } from "./signals.ts";
import { Slots } from "./slots.ts";
import type { Middleware } from "./task.ts";
import { checkVersion } from "./version.ts";
import { Watch } from "./watch.ts";

export interface WorkerOptions {
    /** The worker opens its own connections, with the settings of this pool. */
    pool: Pool;
    jobs: readonly Job[];
    /** How many tasks of all jobs may run at the same time. The jobs share them fairly. The default is Infinity. */
    concurrency?: number;
    /** The default is console. */
    logger?: Logger;
    /** The first one is the outermost. */
    middleware?: readonly Middleware[];
    /** The milliseconds for which a stop lets running tasks finish. The default is 25,000. */
    grace?: number;
    /** Pass false if SIGTERM and SIGINT must not stop the worker. */
    handleSignals?: boolean;
}

export interface Worker extends AsyncDisposable {
    /** Let running tasks finish within the grace. Then abort them, and hand them back. */
    stop(options?: { grace?: number }): Promise<void>;
}

// For the wait, the claim, and the other rounds. With the probe and the two spares of quota.ts, a worker has at most
// six connections more than the pool's max. The guide states that number.
const CONTROL_CONNECTIONS = 3;
const LAST_WAIT = 5000; // milliseconds after the grace, for aborted handlers and for the server

const hasMethods = (value: unknown, ...names: string[]) =>
    names.every((name) => typeof Object(value)[name] === "function");
const RUN_RULES: Record<string, Rule> = {
    pool: ["a Pool of node-postgres", (pool) => hasMethods(pool, "connect") && "options" in Object(pool)],
    jobs: ["an array with at least one job", (jobs) => Array.isArray(jobs) && jobs.length > 0],
    concurrency: orInfinity(integer(1)),
    logger: [
        "an object with the methods info, warn and error",
        (logger) => hasMethods(logger, "info", "warn", "error"),
    ],
    middleware: [
        "an array of functions",
        (list) => Array.isArray(list) && list.every((each) => typeof each === "function"),
    ],
};
const STOP_RULES = { grace: milliseconds(0) };

/** Return true if the promise is fulfilled in time. */
async function within(ms: number, promise: Promise<unknown>) {
    const late = Promise.withResolvers<boolean>();
    const timer = setTimeout(late.resolve, ms, false);
    return Promise.race([promise.then(() => true), late.promise]).finally(() => clearTimeout(timer));
}

/** Check the schema and the subscriptions, and return a runner for each job. */
async function open(options: WorkerOptions, hooks: Pick<Context, "onIdle"> & Partial<Context>) {
    const { pool, jobs, logger = console, middleware = [] } = options;
    const log = new Log(logger);
    const probe = new Probe(pool);
    const control = new Connections(pool, CONTROL_CONNECTIONS, log, { probe, forTasks: false });
    const transactions = new Connections(pool, pool.options.max, log, { probe });
    const slots = new Slots(options.concurrency);
    const context = { log, control, transactions, middleware, slots, mayClaim: true, ...hooks };
    const runners = jobs.map((job) => new Runner(job, context));
    const close = () => [control, transactions].forEach((each) => each.close());
    try {
        await checkVersion(control);
        for (const runner of runners)
            await runner.exchange([]).catch((cause: unknown) => {
                if (sqlstate(cause) !== "42704") throw cause;
                throw new Error(`the database lacks the job ${runner.job.name}: call apply first`, { cause });
            });
    } catch (error) {
        close();
        throw error;
    }
    return { context, runners, close };
}

/** Start a worker. Reject if the database is unreachable, or does not fit the jobs or this package. */
export async function startWorker(options: WorkerOptions): Promise<Worker> {
    checkOptions("startWorker", options, { ...RUN_RULES, ...STOP_RULES, handleSignals: BOOLEAN }, ["pool", "jobs"]);
    checkJobs("startWorker", options.jobs);
    const { grace: defaultGrace = 25_000, handleSignals = true } = options;
    const watch = new Watch();
    const { context, runners, close } = await open(options, { onIdle: () => watch.wake() });
    const { log, control } = context;
    const forgetWorker = noteWorker(options.pool, options.jobs, log);
    const signOff = await startHeartbeats(control, runners, (fits) => (context.mayClaim = fits));
    const finished = Promise.all(runners.map((runner) => runner.run()));
    void watch.run(control, runners);
    void serveSchedules(control, runners);

    const graceOver = Promise.withResolvers<void>();
    let stopped: Promise<boolean> | undefined;
    /** Return true if all tasks were settled or handed back. */
    async function shutDown() {
        log.add("info", "stopping", "running tasks may finish");
        forgetWorker();
        for (const runner of runners) runner.stop();
        await graceOver.promise;
        for (const runner of runners) runner.interrupt();
        const isSettled = await within(LAST_WAIT, finished);
        if (!isSettled)
            log.add("error", "giving up", "a handler or the server does not respond, so leases will expire");
        await within(1000, signOff());
        close();
        ignoreSignals();
        return isSettled;
    }

    /** A later call can shorten the grace. */
    function stop(grace = defaultGrace) {
        void within(grace, Promise.race([finished, graceOver.promise])).then(() => graceOver.resolve());
        return (stopped ??= shutDown());
    }

    const ignoreSignals = handleSignals ? stopOnSignals(stop) : ignore;
    return {
        async stop(options = {}) {
            checkOptions("stop", options, STOP_RULES);
            await stop(options.grace);
        },
        [Symbol.asyncDispose]: async () => void (await stop()),
    };
}

export interface RunResult {
    completed: number;
    /** One entry per failed call of a handler. */
    failures: { job: string; id: string; error: unknown }[];
}

/** Run tasks until none is due, including those that handlers enqueue. This is meant for tests. */
export async function runDueTasks(options: Omit<WorkerOptions, "grace" | "handleSignals">): Promise<RunResult> {
    checkOptions("runDueTasks", options, RUN_RULES, ["pool", "jobs"]);
    checkJobs("runDueTasks", options.jobs);
    const result: RunResult = { completed: 0, failures: [] };
    const drained = Promise.withResolvers<void>();
    const emptyAt = new Map<Runner, number>();
    let settledAt = 0;
    const { context, runners, close } = await open(options, {
        patience: 10_000, // A test may have a function that never returns.
        onError: drained.reject,
        onSettled: () => (settledAt = performance.now()),
        onCompleted: () => result.completed++,
        onFailed: (failure) => result.failures.push(failure),
        // A handler may enqueue for any job, so each job needs an empty claim after the last handler.
        onIdle(runner, sentAt) {
            emptyAt.set(runner, sentAt);
            if (runners.some((each) => each.claims.size > 0)) return;
            const unsure = runners.filter((each) => (emptyAt.get(each) ?? 0) <= settledAt);
            if (unsure.length === 0) drained.resolve();
            for (const each of unsure) each.poll();
        },
    });
    let finished: Promise<unknown> = Promise.resolve();
    try {
        await runDueSchedules(context.control, options.jobs);
        finished = Promise.all(runners.map((runner) => runner.run()));
        await drained.promise;
        return result;
    } finally {
        for (const runner of runners) runner.stop();
        for (const runner of runners) runner.interrupt();
        await within(LAST_WAIT, finished);
        close();
    }
}
