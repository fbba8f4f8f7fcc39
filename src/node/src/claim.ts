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
};

/** A report for ruststream.exchange, without the fields that identify the task. */
export type Report = { action: string } & Record<string, string | undefined>;

export class Claim {
    readonly task: Claimed;
    /** Since this time, the task waits for a slot. */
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
    /** Set while an attempt runs. */
    abort: ((reason: Error) => void) | undefined;
    leaseMs = 0;

    constructor(task: Claimed) {
        this.task = task;
    }

    setLease(lease: string, sentAt: number, leaseMs: number) {
        this.task.lease = lease;
        this.leaseMs = leaseMs;
        this.renewAt = sentAt + leaseMs / 3;
    }

    /**
     * Stop the renewals, because each one changes the lease that an ack needs. In a full pooler, a
     * renewal waits for the caller's connection, so the old lease stays valid. Otherwise the ack fails.
     */
    async freeze() {
        this.isRenewable = false;
        if (this.renewal) await Promise.race([this.renewal, sleep(this.leaseMs / 10, null, { ref: false })]);
    }
}
