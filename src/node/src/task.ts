import type { QueryConfig } from "pg";

/** One attempt at a task, as the job's function receives it. */
export interface Task<Payload = unknown> {
    readonly payload: Payload;
    transaction(): Promise<{ query(query: string | QueryConfig, values?: unknown[]): Promise<unknown> }>;
}
