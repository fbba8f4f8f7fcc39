/** Call a job's function inside its middleware. */
import type { Job } from "./job.ts";
import { ignore, type Log } from "./log.ts";
import type { Middleware, Task } from "./task.ts";

/**
 * Return when each middleware and each call of the function has returned. A middleware can replace an error, but cannot
 * hide it, because the task would then commit the writes that preceded the error.
 */
export async function callHandler(job: Job, middleware: readonly Middleware[], task: Task, log: Log, index = 0) {
    const wrap = middleware[index];
    if (!wrap) return void (await job.run(task));

    const calls: Promise<void>[] = [];
    const errors: unknown[] = [];
    let hasEnded = false;
    async function callInner() {
        if (hasEnded) {
            const late = new Error("a middleware has called next after it had returned: await next");
            log.add("error", `the function of ${job.name} was not called`, `id ${task.id}: ${late.message}`);
            throw late;
        }
        task.signal.throwIfAborted();
        await callHandler(job, middleware, task, log, index + 1);
    }
    function next() {
        const call = callInner();
        calls.push(call.then(ignore, (error: unknown) => void errors.push(error)));
        return call;
    }

    try {
        await wrap(task, next);
    } finally {
        for (const call of calls) await call; // This includes calls that begin during the wait.
        hasEnded = true;
    }
    if (errors.length > 0) throw errors[0];
}
