import { writeReport } from "./reports.ts";
import { Worker } from "./worker.ts";

const handlers = { reports: writeReport }; // add your other subscriptions here
await new Worker(handlers, { concurrency: 20, poolSize: 4, timeout: 600_000 }).run();
