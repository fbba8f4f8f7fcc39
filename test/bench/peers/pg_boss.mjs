// The worker of pg-boss for script/bench peers.  A batch's writes commit together with its completion.
//
//   node pg_boss.mjs BATCH_SIZE CONCURRENCY
//   node pg_boss.mjs migrate
import { PgBoss } from "pg-boss";

const INSERT = "INSERT INTO result (task) VALUES ($1)";

async function migrate() {
    const boss = await new PgBoss({ supervise: false, schedule: false }).start();
    await boss.createQueue("task");
    await boss.stop();
}

/**
 * @param {number} batchSize
 * @param {number} concurrency
 */
async function work(batchSize, concurrency) {
    // Each handler holds a connection.  Maintenance and schedules would only cost time in such a short run.
    const boss = new PgBoss({ max: concurrency + 3, supervise: false, schedule: false });
    boss.on("error", (error) => {
        console.error(error);
        process.exitCode = 1;
    });
    // The next measurement empties the queue, so the worker need not release its tasks.
    process.once("SIGTERM", () => process.exit());
    await boss.start();

    const options = {
        transactional: true,
        batchSize,
        localConcurrency: concurrency,
        // Without the burst mode, a worker would fetch only once in two seconds.
        burstWhenReadyExceeds: 1,
        // A timeout would cost each transaction an expensive query of pg_settings.
        transactionTimeoutSeconds: 0,
    };
    await boss.work("task", options, async (jobs, transaction) => {
        for (const job of jobs) {
            await transaction.executeSql(INSERT, [job.data.number]);
        }
    });
}

await (process.argv[2] === "migrate" ? migrate() : work(Number(process.argv[2]), Number(process.argv[3])));
