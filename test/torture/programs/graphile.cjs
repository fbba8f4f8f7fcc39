// A worker for graphile-worker.
const { setTimeout: sleep } = require("node:timers/promises");
const { makeWorkerUtils, run, runMigrations } = require("graphile-worker");

async function task(_payload, { job, query }) {
  console.log(`${job.id} HANDLER`);
  await sleep(20);
  await query("SELECT leave_effect('tasks', $1)", [job.id]);
  console.log(`${job.id} SETTLE`);
}

async function main() {
  if (process.argv.includes("install")) {
    await runMigrations({});
    console.log(require("./node_modules/graphile-worker/package.json").version);
    return;
  }
  // Without this, the jobs of a killed worker stay locked for four hours.
  if (process.argv.includes("release")) {
    const utils = await makeWorkerUtils({});
    const { rows } = await utils.withPgClient((client) =>
      client.query("SELECT DISTINCT locked_by FROM graphile_worker.jobs WHERE locked_by IS NOT NULL"),
    );
    await utils.forceUnlockWorkers(rows.map((row) => row.locked_by));
    await utils.release();
  }
  const runner = await run({ concurrency: 2, taskList: { task } });
  await runner.promise;
}

main();
