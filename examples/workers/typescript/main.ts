import { writeReport } from "./reports.ts";
import { Worker } from "./worker.ts";

await new Worker("reports", writeReport, { concurrency: 20, poolSize: 4, timeout: 600_000 }).run();
