// Create or update the tables, subscriptions and schedules of jobs.
import pg from "pg";
import { toJson } from "./enqueue.ts";
import { install } from "./install.ts";
import { checkJobs, type Job, SCHEMA } from "./job.ts";

/** Return a number of milliseconds as an interval, or null for Infinity. */
const interval = (ms: number) => (ms === Infinity ? null : `${ms.toFixed(3)} ms`);

async function applyQueue(client: pg.ClientBase, job: Job): Promise<void> {
    await client.query(
        "SELECT ruststream.create_queue($1, form => 'lease', unique_key => true, partition_key => $2, retention => $3)",
        [job.table, job.partitioned, interval(job.retention)],
    );
    await client.query(
        "SELECT ruststream.subscribe($1, $2::text::regclass, NULL, max_attempts => $3, retry_delay => $4, lease => $5, rate_limit => $6)",
        [job.name, job.table, job.maxAttempts, interval(job.retryDelay), interval(job.lease), job.rateLimit === Infinity ? null : job.rateLimit],
    );
}

/** The schedule's handler is a function with the name of the table, which enqueues the task. */
async function applyCron(client: pg.ClientBase, job: Job): Promise<void> {
    const handler = `${job.table}(timestamptz)`;
    if (!job.cron) {
        await client.query("SELECT ruststream.unschedule(name) FROM ruststream.schedules WHERE name = $1", [job.scheduleName]);
        await client.query(`DROP FUNCTION IF EXISTS ${handler}`);
        return;
    }
    const body = `SELECT ruststream.publish('${job.table}', ${pg.escapeLiteral(toJson(job.name, job.cron.payload))}::jsonb)`;
    await client.query(`CREATE OR REPLACE FUNCTION ${handler} RETURNS void
        LANGUAGE sql SET search_path = pg_catalog, pg_temp AS ${pg.escapeLiteral(body)}`);
    await client.query("SELECT ruststream.schedule($1, $2, $3, time_zone => $4)", [job.scheduleName, job.cron.schedule, handler, job.cron.timeZone]);
}

/**
 * Create or update the jobs in one transaction.  If the database lacks the extension, install or update the plain SQL
 * edition first.  Repeated and concurrent calls are safe.  Jobs that the list omits stay unchanged.
 */
export async function apply(pool: pg.Pool, jobs: readonly Job[]): Promise<void> {
    checkJobs("apply", jobs);
    const client = await pool.connect();
    try {
        // The lock is that of the Python package, because both may install the plain edition.
        await client.query(`BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL search_path = pg_catalog, pg_temp;
            SELECT pg_advisory_xact_lock(hashtext('ruststream_tasks.task'))`);
        await install(client);
        await client.query(`CREATE SCHEMA IF NOT EXISTS ${SCHEMA}`);
        for (const job of jobs) {
            await applyQueue(client, job);
            await applyCron(client, job);
        }
        await client.query("COMMIT");
    } finally {
        // Disconnecting rolls back after an error, and leaves no setting of the script in the pool.
        client.release(true);
    }
}
