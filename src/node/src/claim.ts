/** A task that this worker has claimed and not yet settled. */
import { setTimeout as sleep } from "node:timers/promises";

/** A task in the result of ruststream.exchange. */
export type Claimed = {
    id: string;
    attempt: number;
    lease: string;
    /** The payload and the headers are JSON texts. */
    payload: string | null;
    headers: string | null;
    idempotency_key: string;
    partition_key: string | null;
};

/** A report for ruststream.exchange, without the fields that identify the task. */
export type Report = { action: string } & Record<string, string | undefined>;

/**
 * Return a query for the present lease of a task, whose id and attempt are these SQL expressions. It finds no lease of
 * another worker, because each claim counts an attempt.
 */
export const presentLease = (table: string, id: string, attempt: string) => `
    SELECT (extract(epoch FROM locked_until) OPERATOR(pg_catalog.*) 1000000)::pg_catalog.int8::pg_catalog.text AS lease
    FROM ${table} WHERE id OPERATOR(pg_catalog.=) ${id}
        AND (attempt OPERATOR(pg_catalog.-) 1) OPERATOR(pg_catalog.=) ${attempt}`;

export class Claim {
    readonly task: Claimed;
    /** A worker limits the running functions with this key, even if the server has revoked a lease. */
    readonly key: string;
    /** Since this time, the task waits for a slot. Infinity if it has the right to the next one. */
    readyAt = performance.now();
    /** The outcome, until the server has accepted it. */
    report: Report | undefined;
    /** No report or renewal is sent before this time. */
    pausedUntil = 0;
    tries = 1;
    renewAt = 0;
    /** The round that is renewing the lease. */
    renewal: Promise<unknown> | undefined;
    /** False after a lost lease, and while an ack with the present lease is on its way. */
    isRenewable = true;
    /** True after the server has refused a renewal, because of a cancel or another claim. */
    isLost = false;
    /** True from a renewal until its answer. If that is lost, only the task's row has the lease. */
    mayHaveNewLease = false;
    /** The commits and outcomes that have got no answer, and so may have settled the task. */
    unanswered = 0;
    /** A failure that counts only if none of those has settled the task. */
    doubtfulFailure: { error: unknown; detail: string } | undefined;
    /** Set while an attempt runs. */
    abort: ((reason: Error) => void) | undefined;
    leaseMs = 0;

    constructor(task: Claimed) {
        this.task = task;
        this.key = typeof task.partition_key === "string" ? `key ${task.partition_key}` : task.id;
    }

    setLease(lease: string, sentAt: number, leaseMs: number) {
        this.task.lease = lease;
        this.leaseMs = leaseMs;
        this.renewAt = sentAt + leaseMs / 3;
    }

    /**
     * Stop the renewals, because each one changes the lease that an ack needs. Do not wait long for a running one,
     * because in a full pooler it waits for the caller's connection.
     */
    async freeze() {
        this.isRenewable = false;
        if (this.renewal) await Promise.race([this.renewal, sleep(this.leaseMs / 10, null, { ref: false })]);
    }
}
