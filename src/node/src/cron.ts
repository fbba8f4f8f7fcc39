/**
 * Define the cron of a job in the database.
 *
 * A cron is a schedule whose SQL handler enqueues a task, unless an earlier one is unfinished.  So runs do not pile up.
 * If that task waits for its retry, a run of run_now makes the retry due.  If run_now repeats a time that has had its
 * task, the run redrives that task if it is dead, and adds no other.
 * All these tasks have one partition key, so they also run one at a time after a redrive, and with several workers.
 */
import pg from "pg";
import { toJson } from "./enqueue.ts";
import type { Job } from "./job.ts";

/** This constraint marks a column partition_key that only the cron uses, because the job is not partitioned. */
export const ONLY_CRON = "only_cron_has_key";

/** Return the cron's partition key as a literal of SQL. */
const keyOf = (job: Job) => pg.escapeLiteral(job.scheduleName);

// Enqueues would queue behind a long wait for the lock, for example during a dump, so wait in short tries.  They end
// before the server looks for a deadlock, so they need a deadline.  The first lock outlasts a vacuum.
const lockInTries = (table: string) => `DO $$
    DECLARE
        callers_timeout text := current_setting('lock_timeout');
        deadline timestamptz := clock_timestamp() + coalesce(nullif(callers_timeout::interval, '0'), '1 min');
    BEGIN
        LOCK ${table} IN SHARE UPDATE EXCLUSIVE MODE;
        PERFORM set_config('lock_timeout', '200 ms', true);
        LOOP
            BEGIN
                LOCK ${table};
                EXIT;
            EXCEPTION WHEN lock_not_available THEN
                IF clock_timestamp() > deadline THEN
                    RAISE lock_not_available USING
                        MESSAGE = 'could not lock its table, which needs a new column for the cron',
                        HINT = 'End the transactions that use the table, and call apply again.';
                END IF;
                PERFORM pg_sleep(0.3);
            END;
        END LOOP;
        PERFORM set_config('lock_timeout', callers_timeout, true);
    END $$`;

/** Add the column for the cron's key to the table of a job that is not partitioned. */
export async function addCronKey(client: pg.ClientBase, job: Job): Promise<void> {
    await client.query(lockInTries(job.table));
    await client.query(`ALTER TABLE ${job.table} ADD COLUMN IF NOT EXISTS partition_key text,
        ADD CONSTRAINT ${ONLY_CRON} CHECK (partition_key = ${keyOf(job)}) NOT VALID`);
}

/** Return the body of the schedule's handler.  It never waits, because other crons may need its worker. */
const handlerBody = (job: Job) => `
    DECLARE
        is_extra boolean := (ruststream.delivery()).id <> ${keyOf(job)};
        scheduled_at text := to_char($1 AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"');
        earlier record;
        was_unfinished boolean := false;
        task record;
    BEGIN
        BEGIN
            LOCK ${job.table} IN ROW EXCLUSIVE MODE NOWAIT;
        EXCEPTION WHEN lock_not_available THEN
            RETURN ruststream.snooze('1 s');
        END;
        IF is_extra THEN
            SELECT id, outcome INTO earlier FROM ${job.table}
            WHERE partition_key = ${keyOf(job)} AND headers ->> 'scheduled-at' = scheduled_at ORDER BY id DESC LIMIT 1;
            IF earlier.outcome = 'dead' THEN
                PERFORM ruststream.redrive('${job.table}', earlier.id);
                RETURN ruststream.ack();
            -- The retention deletes no dead task.
            ELSIF earlier.outcome = 'completed' OR NOT FOUND AND EXISTS (SELECT FROM ruststream.schedule_runs
                WHERE name = ${keyOf(job)} AND run_at = $1 AND result = 'succeeded')
            THEN
                RETURN ruststream.discard('the task for this time has finished');
            END IF;
            was_unfinished := earlier.id IS NOT NULL AND earlier.outcome IS NULL;
        END IF;
        -- A claim has already counted the attempt that is running.
        SELECT id, attempt > CASE WHEN locked_until > now() THEN 2 ELSE 1 END AS has_failed,
            (headers ->> 'scheduled-at')::timestamptz AS at INTO task
        FROM ${job.table} WHERE partition_key = ${keyOf(job)} AND processed_at IS NULL ORDER BY attempt DESC LIMIT 1;
        -- This statement has a later snapshot than the one above.
        IF NOT FOUND AND was_unfinished THEN
            RETURN ruststream.discard('the task for this time has finished');
        ELSIF NOT FOUND THEN
            PERFORM ruststream.publish('${job.table}', ${pg.escapeLiteral(toJson(job.name, job.cron?.payload))}::jsonb,
                partition_key => ${keyOf(job)}::text, headers => jsonb_build_object('scheduled-at', scheduled_at));
        ELSIF is_extra AND task.has_failed AND task.at <= $1 THEN
            PERFORM ruststream.retry_now('${job.table}', task.id); -- A discard would undo this.
        ELSIF EXISTS (SELECT FROM ruststream.schedules WHERE name = ${keyOf(job)} AND catch_up) THEN
            RETURN ruststream.snooze('1 s');
        ELSE
            RETURN ruststream.discard(format('task %s is unfinished', task.id));
        END IF;
        RETURN ruststream.ack();
    END`;

/** Create, change or delete the schedule.  Its handler has the name of the job's table. */
export async function applyCron(client: pg.ClientBase, job: Job): Promise<void> {
    const { table, scheduleName, cron } = job;
    const handler = `${table}(timestamptz)`;
    if (!cron) {
        await client.query("SELECT ruststream.unschedule(name) FROM ruststream.schedules WHERE name = $1", [
            scheduleName,
        ]);
        await client.query(`DROP FUNCTION IF EXISTS ${handler}`);
        return;
    }
    // The handler of version 0.4 has another result, and its tasks have no key.
    const isOld = "SELECT FROM pg_proc WHERE oid = to_regprocedure($1) AND prorettype = 'void'::regtype";
    if ((await client.query(isOld, [handler])).rows.length > 0) {
        await client.query(`DROP FUNCTION ${handler}`);
        await client.query(`UPDATE ${table} SET partition_key = ${keyOf(job)}
            WHERE partition_key IS NULL AND headers ? 'scheduled-at' AND outcome IS DISTINCT FROM 'completed'`);
    }
    await client.query(`CREATE OR REPLACE FUNCTION ${handler} RETURNS ruststream.outcome
        LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS ${pg.escapeLiteral(handlerBody(job))}`);
    await client.query(
        `SELECT ruststream_internal.schedule($1, $2, $3, $4, options => '{}', command => NULL,
            catch_up => EXISTS (SELECT FROM ruststream.schedules WHERE name = $1 AND catch_up))`,
        [scheduleName, cron.schedule, handler, cron.timeZone],
    );
}
