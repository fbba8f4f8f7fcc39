// Create or update the tables, subscriptions and schedules of jobs.
import type pg from "pg";
import { takeOver } from "./clients.ts";
import { addCronKey, applyCron, ONLY_CRON } from "./cron.ts";
import { install } from "./install.ts";
import { checkJobs, type Job, SCHEMA } from "./job.ts";
import { interval } from "./options.ts";

// Take the lock of the Python package, because its apply may install the plain edition too.  At a higher isolation
// level, the transaction would not see the objects that the previous holder has created.  An installation takes
// seconds, so lift a statement_timeout that is meant for the application's queries.  A lock_timeout stays.
const BEGIN = `BEGIN ISOLATION LEVEL READ COMMITTED;
    SET LOCAL statement_timeout = 0;
    SET LOCAL search_path = pg_catalog, pg_temp;
    SELECT pg_advisory_xact_lock(hashtext('ruststream_tasks.task'))`;

const SCHEMA_STATE = `
    SELECT (SELECT quote_ident(pg_get_userbyid(nspowner)) FROM pg_namespace WHERE nspname = '${SCHEMA}') AS owner,
        quote_ident(current_user) AS role, has_database_privilege(current_database(), 'CREATE') AS "mayCreate"`;

// A table cannot have the name of another job's index or sequence, such as invoice_pkey.
const TABLE_STATE = `
    SELECT relkind IN ('i', 'I', 'S') AS "isTaken",
        EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attname = 'partition_key') AS "hasKeys",
        EXISTS (SELECT FROM pg_constraint WHERE conrelid = c.oid AND conname = '${ONLY_CRON}') AS "onlyCronHasKey",
        EXISTS (SELECT FROM ruststream.subscriptions WHERE queue = c.oid) AS "isSubscribed"
    FROM pg_class AS c WHERE c.oid = to_regclass($1)`;

/** Create the schema, or check that the caller owns it.  Otherwise the jobs' role could not use the new tables. */
async function applySchema(client: pg.ClientBase): Promise<void> {
    const [{ owner, role, mayCreate }] = (await client.query(SCHEMA_STATE)).rows;
    if (owner === role) return;
    if (owner) throw new Error(`apply: the schema ${SCHEMA} belongs to the role ${owner}. Connect as that role.`);
    const create = `CREATE SCHEMA ${SCHEMA} AUTHORIZATION ${role}`;
    if (!mayCreate) throw new Error(`apply: the role may not create schemas. Let an administrator run ${create}.`);
    await client.query(create);
}

async function applyQueue(client: pg.ClientBase, job: Job): Promise<void> {
    const [existing] = (await client.query(TABLE_STATE, [job.table])).rows;
    if (existing?.isTaken) throw new Error("an index or a sequence has this name already. Give the job another name.");
    if (existing && (existing.hasKeys && !existing.onlyCronHasKey) !== job.partitioned)
        throw new Error("partitioned cannot change. Give the job a new name.");

    // null keeps the stored level.  But a table outlives its settings if the edition is installed again.
    const isolation = existing?.isSubscribed ? null : "read committed";
    const retention = interval(job.retention);
    const create = (hasKeys: boolean) =>
        client.query(
            `SELECT ruststream.create_queue($1, form => 'lease', unique_key => true, partition_key => $2,
                retention => $3, isolation => $4)`,
            [job.table, hasKeys, retention, isolation],
        );
    // The column stays if the cron is removed, because unfinished runs may need it.
    const hasKeys = job.partitioned || existing?.hasKeys === true;
    const needsCronKey = job.cron !== undefined && !hasKeys;
    if (!existing) await create(hasKeys || needsCronKey);
    if (needsCronKey) await addCronKey(client, job);
    if (existing) await create(hasKeys || needsCronKey);
    // Unlike the public functions, the internal ones keep each option that the object lacks.  null means the default.
    const options = {
        max_attempts: job.maxAttempts,
        retry_delay: interval(job.retryDelay),
        lease: interval(job.lease),
        ...(job.rateLimit === Infinity ? { rate_limit: null } : { rate_limit: job.rateLimit, rate_period: "1 s" }),
        ...(job.ordered && { on_error: "retry", coalescing: false, workers_per_key: 1 }),
        ...(job.ordered === false && { on_error: null }),
    };
    await client.query("SELECT ruststream_internal.subscribe($1, $2, NULL, $3)", [job.name, job.table, options]);
    await client.query("SELECT ruststream_internal.set_retention($1, $2)", [job.table, retention]);
}

/**
 * Create or update the jobs in one transaction.  If the database lacks the extension, install or update the plain SQL
 * edition first.  Repeated and concurrent calls are safe.  Jobs that the list omits stay unchanged.
 */
export async function apply(pool: pg.Pool, jobs: readonly Job[]): Promise<void> {
    if (typeof pool?.totalCount !== "number") throw new TypeError("apply: the first argument must be a Pool of pg");
    checkJobs("apply", jobs);
    const client = await pool.connect();
    // If the connection is lost, the statement fails too.  Without a listener, the event would end the process.
    client.on("error", () => {});
    try {
        takeOver(client);
        await client.query(BEGIN);
        await install(client);
        await applySchema(client);
        for (const job of jobs) {
            try {
                await applyQueue(client, job);
                await applyCron(client, job);
            } catch (error) {
                if (error instanceof Error) error.message = `job "${job.name}": ${error.message}`;
                throw error;
            }
        }
        await client.query("COMMIT");
    } finally {
        // After an error, disconnecting rolls back.
        client.release(true);
    }
}
