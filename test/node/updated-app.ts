// The application of node_updates.pl.  Its arguments are the directory of a package, a command, and a first number.
import { pg } from "./harness.ts";

const [directory, command, first] = process.argv.slice(2);
const { apply, defineJob, runDueTasks } = await import(`${directory}/src/index.ts`);
const pool = new pg.Pool({ user: "app" });

/** Record the task in its own transaction.  A negative number fails while the table is_broken has a row. */
async function run({ job, attempt, payload, transaction }) {
    const tx = await transaction();
    if (payload < 0 && (await tx.query("TABLE is_broken")).rowCount) throw new Error("broken");
    await tx.query("INSERT INTO done VALUES ($1, $2, $3)", [job, payload, attempt]);
}

const mail = defineJob({ name: "mail", maxAttempts: 3, retryDelay: 3_600_000, run });
const sync = defineJob({ name: "sync", maxAttempts: 1, partitioned: true, run });
const cron = { schedule: "0 0 29 2 *", timeZone: "Asia/Tokyo", payload: 0 };
const report = defineJob({ name: "report", maxAttempts: 5, cron, run });
const jobs = [mail, sync, report];

async function enqueue(n: number) {
    await mail.enqueue(pool, n, { uniqueKey: `mail-${n}` });
    await sync.enqueue(pool, n, { partitionKey: "tenant" });
}

if (command === "apply") await apply(pool, jobs);
else if (command === "enqueue") await enqueue(Number(first));
else await runDueTasks({ pool, jobs });
await pool.end();
