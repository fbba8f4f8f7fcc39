/**
 * Warn if hot reloading has left the previous worker running.
 *
 * Stopping that worker would be wrong, because a program can also give one job two functions on purpose.
 */
import type { Pool } from "pg";
import type { Job } from "./job.ts";
import type { Log } from "./log.ts";

type Served = { database: string; jobs: readonly Job[] };

// A reload may load this package again too. Later versions share this key, so keep the type.
const SHARED = Symbol.for("pg-ruststream.workers");
const workers = ((globalThis as { [SHARED]?: Set<Served> })[SHARED] ??= new Set());

const ADVICE = "if your modules were reloaded, stop the previous worker first, or it continues with the old functions";

/** Remember the jobs of a worker, until the returned function is called. */
export function noteWorker({ options }: Pool, jobs: readonly Job[], log: Log) {
    const own = { database: [options.connectionString, options.host, options.port, options.database].join(), jobs };
    const earlier = [...workers].flatMap((each) => (each.database === own.database ? each.jobs : []));
    const redefined = jobs.find((job) => earlier.some(({ name, run }) => name === job.name && run !== job.run));
    if (redefined) log.add("warn", `another worker of this process has another function for ${redefined.name}`, ADVICE);
    workers.add(own);
    return () => workers.delete(own);
}
