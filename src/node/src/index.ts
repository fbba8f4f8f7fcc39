// The public interface of the package.
export { apply } from "./apply.ts";
export type { EnqueueOptions } from "./enqueue.ts";
export { type Cron, defineJob, type Job, type JobDefinition, type JobSettings } from "./job.ts";
export { type Database, taskPool } from "./orm.ts";
export type { Logger } from "./log.ts";
export { DeadLetter, Discard, type Middleware, Retry, Snooze, type Task, type Transaction } from "./task.ts";
export { runDueTasks, type RunResult, startWorker, type Worker, type WorkerOptions } from "./worker.ts";
