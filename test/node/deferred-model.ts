// Compare shared commits with a model, in which each task has its own transaction in a clean session.
//
// A task writes and reads only rows with its own number, so the order of the commits does not matter.
import { defineJob, runDueTasks } from "../../src/node/src/index.ts";
import { column } from "./harness.ts";
import { newLogger, numbers, outcomes } from "./worker-tools.ts";

/** The modes of the deferrable constraints in a generated database. */
export const MODES = {
    none: ["NOT DEFERRABLE"],
    immediate: ["NOT DEFERRABLE", "DEFERRABLE"],
    deferred: ["NOT DEFERRABLE", "INITIALLY DEFERRED"],
    mixed: ["DEFERRABLE", "INITIALLY DEFERRED"],
};

const SCHEMA = `
    CREATE SCHEMA model;
    CREATE TABLE model.parent (task int PRIMARY KEY);
    CREATE TABLE model.child (task int);
    CREATE TABLE model.item (task int, n int);
    CREATE TABLE model.seen (task int, what text);
    CREATE TABLE model.finish (task int, xid text DEFAULT pg_current_xact_id());
    CREATE SEQUENCE model.counter;
    CREATE FUNCTION model.look(task int, place text) RETURNS void LANGUAGE plpgsql AS $$
    DECLARE
        has_lastval boolean := false;
    BEGIN
        BEGIN
            has_lastval := lastval() > 0;
        EXCEPTION WHEN object_not_in_prerequisite_state THEN
        END;
        INSERT INTO model.seen SELECT task, concat_ws(', ', place, has_lastval, to_regclass('pg_temp.staged') IS NULL,
            nullif(current_setting('app.tenant', true), ''), current_setting('search_path'),
            current_setting('TimeZone'), current_setting('lock_timeout'), current_setting('synchronous_commit'),
            current_setting('client_connection_check_interval') = '1h',
            (SELECT count(*) FROM model.item AS i WHERE i.task = look.task),
            (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND classid = 7 AND pid = pg_backend_pid()),
            (SELECT count(*) FROM pg_cursors WHERE name LIKE 'own%'),
            (SELECT count(*) FROM pg_prepared_statements WHERE from_sql));
    END $$;
    CREATE FUNCTION model.on_write() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        PERFORM model.look(NEW.task, TG_NAME);
        IF TG_ARGV[0] = 'sets' THEN
            PERFORM set_config('app.tenant', TG_NAME, false);
        ELSIF TG_ARGV[0] = 'writes' THEN
            INSERT INTO model.parent VALUES (NEW.task) ON CONFLICT DO NOTHING;
        END IF;
        RETURN NULL;
    END $$;
    CREATE FUNCTION model.stage(task int) RETURNS void LANGUAGE plpgsql SET client_min_messages = warning AS $$ BEGIN
        CREATE TEMP TABLE IF NOT EXISTS staged (n int) ON COMMIT DROP;
        INSERT INTO staged VALUES (task);
        INSERT INTO model.item SELECT task, n FROM staged;
    END $$`;

// In these statements, $1 and # stand for the task's number.
const COMMON = [
    "INSERT INTO model.item VALUES ($1, 0)",
    "INSERT INTO model.item VALUES ($1, 1), ($1, 2)",
    "UPDATE model.item SET n = n + 1 WHERE task = $1",
    "INSERT INTO model.parent VALUES ($1) ON CONFLICT DO NOTHING",
    "SELECT model.look($1, 'statement')",
    "INSERT INTO model.seen VALUES ($1, extract(epoch FROM timestamptz '2030-01-01'))",
    "SELECT model.stage($1)",
    "SELECT nextval('model.counter')",
    "SELECT pg_advisory_lock(7, $1)",
    "SELECT set_config('app.tenant', $1, false)",
    "SET LOCAL TimeZone = 'Asia/Tokyo'",
    "SET search_path = model",
    "SET lock_timeout = '1 h'",
    "SET client_connection_check_interval = '1 h'",
    "SET CONSTRAINTS ALL DEFERRED",
    "SET CONSTRAINTS ALL IMMEDIATE",
    "DECLARE own# CURSOR WITH HOLD FOR SELECT",
    "DO $$ BEGIN PREPARE own# AS SELECT; END $$",
];
/** These often fail, or keep their task from sharing a commit. */
const RARE = [
    "INSERT INTO model.child VALUES ($1)",
    "INSERT INTO model.child VALUES ($1)",
    "SELECT 1 / 0",
    "SET LOCAL statement_timeout = '1 h'",
    "SET LOCAL synchronous_commit = remote_apply",
    "RESET ALL",
];

/** Return a function that picks an item, with a linear congruential generator. */
function picker(seed) {
    let state = Math.imul(seed, 0x9e3779b1);
    return (items) => {
        state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
        return items[Math.floor((state / 2 ** 32) * items.length)];
    };
}

function generate(seed, modes, tasks) {
    const pick = picker(seed);
    const triggers = [...modes, pick(modes)].map(
        (mode, n) => `CREATE CONSTRAINT TRIGGER trigger${n} AFTER ${pick(["INSERT", "INSERT OR UPDATE"])} ON model.item
            ${mode} FOR EACH ROW EXECUTE FUNCTION model.on_write(${pick(["looks", "sets", "writes"])})`,
    );
    const key = `ALTER TABLE model.child ADD FOREIGN KEY (task) REFERENCES model.parent ${pick(modes)}`;
    const programs = numbers(tasks).map((task) =>
        [
            ...numbers(pick([1, 2, 3, 5])).map(() => pick(pick(numbers(12)) === 0 ? RARE : COMMON)),
            "SELECT model.look($1, 'end')",
            "INSERT INTO model.finish VALUES ($1)",
        ].map((text) => [text.replace("#", task), text.includes("$1") ? [task] : []]),
    );
    return { schema: [SCHEMA, ...triggers, key].join(";"), programs };
}

async function runModel(pool, programs) {
    const client = await pool.connect();
    const results = [];
    for (const program of programs) {
        await client.query("DISCARD ALL");
        await client.query("BEGIN");
        try {
            for (const [text, values] of program) await client.query(text, values);
            await client.query("SET CONSTRAINTS ALL IMMEDIATE; COMMIT");
            results.push("completed 1");
        } catch {
            await client.query("ROLLBACK");
            results.push("dead 1");
        }
    }
    client.release(true);
    return results;
}

/** Empty the tables, and return their rows. */
const takeRows = (pool) =>
    column(
        pool,
        `WITH c AS (DELETE FROM model.child RETURNING *), p AS (DELETE FROM model.parent RETURNING *),
            i AS (DELETE FROM model.item RETURNING *), s AS (DELETE FROM model.seen RETURNING *),
            f AS (DELETE FROM model.finish RETURNING *)
        SELECT 'child ' || c FROM c UNION ALL SELECT 'parent ' || p FROM p UNION ALL SELECT 'item ' || i FROM i
        UNION ALL SELECT 'seen ' || s FROM s UNION ALL SELECT 'finish ' || f.task FROM f ORDER BY 1`,
    );

/** Run the tasks of a seed both ways. Return both results, and the number of tasks that have joined a commit. */
export async function compare(pool, job, seed, modes, tasks) {
    const { schema, programs } = generate(seed, modes, tasks);
    await pool.query(schema);
    try {
        const expected = { seed, outcomes: await runModel(pool, programs), rows: await takeRows(pool) };
        const run = ({ payload, defer }) => programs[payload].forEach((each) => defer(...each));
        await job.enqueueMany(pool, numbers(tasks));
        await runDueTasks({ pool, jobs: [defineJob({ name: job.name, maxAttempts: 1, run })], logger: newLogger() });
        const [joined] = await column(pool, "SELECT (count(*) - count(DISTINCT xid))::int FROM model.finish");
        return { expected, actual: { seed, outcomes: await outcomes(pool, job), rows: await takeRows(pool) }, joined };
    } finally {
        await pool.query(`DROP SCHEMA model CASCADE; DELETE FROM ${job.table}`);
    }
}
