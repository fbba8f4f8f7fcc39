/** The slots and rounds of one job. All rules about attempts are in ruststream.exchange. */
import { hostname } from "node:os";
import { setImmediate as nextTurn } from "node:timers/promises";
import { attempt, STOPPED } from "./attempt.ts";
import { Claim, type Claimed, presentLease, type Report } from "./claim.ts";
import { type Connections, sqlstate } from "./connections.ts";
import { SharedCommits } from "./deferred.ts";
import type { Job } from "./job.ts";
import { clip, describe, type Log, tryRead, withCauses } from "./log.ts";
import { callHandler } from "./middleware.ts";
import { Pace } from "./pace.ts";
import type { Statement } from "./pipeline.ts";
import type { Slots } from "./slots.ts";
import { StuckFunctions } from "./stuck.ts";
import { type Middleware, Outcome, type Task } from "./task.ts";
import * as turns from "./turns.ts";

const EXCHANGE = "SELECT ruststream.exchange($1, $2, $3, $4, $5)::pg_catalog.text AS answer";
const WORKER = `${hostname()}:${process.pid}`;

// In milliseconds:
const TICK = 100; // the longest delay of a report or a renewal
const MAX_WAIT = 1000; // of a claimed task for a slot, before another worker may have it
const PAUSE = 1000; // after an error

type Result = { status: string; lease: string; message?: string };
type Answer = {
    results: Result[];
    tasks: Claimed[];
    lease_ms: number;
    workers_per_key: number;
    alone: boolean;
    needs_slot: boolean;
    wait_ms: number | null;
    error: { message: string } | null;
};

/** The parts of a worker that its jobs share. */
export interface Context {
    log: Log;
    control: Connections;
    transactions: Connections;
    middleware: readonly Middleware[];
    slots: Slots;
    /** The milliseconds after which a function that ignores its signal loses its slot. By default, it never does. */
    patience?: number;
    /** False while the schema has another version. */
    mayClaim: boolean;
    /** Called when the claim that was sent at this time has found no due task. */
    onIdle(runner: Runner, sentAt: number): void;
    onError?(error: unknown): void;
    onSettled?(): void;
    onCompleted?(): void;
    onFailed?(failure: { job: string; id: string; error: unknown }): void;
}

/** Escape all characters beyond ASCII, so that the server can replace those that it cannot store. */
const toJson = (value: unknown) =>
    JSON.stringify(value).replace(/[^ -~]/g, (c) => `\\u${c.charCodeAt(0).toString(16).padStart(4, "0")}`);

/** Copy the fields of an outcome. Return undefined for any other thrown value. */
const readOutcome = (error: unknown) =>
    tryRead(() => {
        if (!(error instanceof Outcome)) return undefined;
        const delay = error.delay === undefined ? undefined : `${error.delay.toFixed(3)} ms`;
        return { action: `${error.action}`, delay, message: clip(`${error.message}`) };
    });

export class Runner {
    readonly job: Job;
    readonly claims = new Set<Claim>();
    /** The tasks whose functions have not returned. */
    readonly running = new Set<Claim>();
    readonly stuck: StuckFunctions;
    /** The time of the last claim or start. */
    servedAt = 0;
    /** True if a claim may find a task. */
    isDue = true;
    /** True while a call of ruststream.wait covers this job. */
    isWatched = false;
    /** The start of the round that has no answer yet. */
    askedAt: number | undefined;
    wake: () => void = () => undefined;
    readonly #context: Context;
    readonly #shared: SharedCommits;
    readonly #pace = new Pace();
    #ready: Claim[] = [];
    /** The tasks that wait for a function with their key. Their leases keep the later tasks of that key in order. */
    readonly #followers = new Set<Claim>();
    /** The slots for the tasks of the claim that has no answer yet. */
    #reserved = 0;
    #needsSlot = false;
    #workersPerKey = 1;
    #isStopping = false;
    #roundAt = 0;
    #claimAt = 0;

    constructor(job: Job, context: Context) {
        this.job = job;
        this.#context = context;
        this.stuck = new StuckFunctions(job, context.log, context.patience);
        context.slots.users.push(this);
        this.#shared = new SharedCommits(job, context.transactions);
    }

    get usedSlots() {
        return this.running.size + this.#reserved;
    }

    get wantedSlots() {
        const unused = this.job.concurrency - this.usedSlots;
        return this.#mayClaim(performance.now()) ? unused : Math.min(unused, this.#ready.length);
    }

    /** Return the numbers for a heartbeat. */
    countSlots() {
        const { limit, free, areStuck } = this.#context.slots;
        const slots = Math.min(this.job.concurrency, limit);
        return {
            slots,
            free_slots: this.#freeSlots(free),
            stuck_slots: areStuck ? slots : this.stuck.size,
            stops_cron: [...this.running].some((claim) => this.stuck.has(claim) && this.#isOfCron(claim)),
        };
    }

    #isOfCron(claim: Claim) {
        return claim.task.partition_key === this.job.scheduleName;
    }

    /** Return the number of slots for further tasks, if the job gets this many of the worker's free slots. */
    #freeSlots(share: number) {
        if (this.#isStopping) return 0;
        return Math.max(Math.min(this.job.concurrency - this.running.size, share) - this.#ready.length, 0);
    }

    poll() {
        this.isDue = true;
        this.wake();
    }

    /** Claim no more, and hand back the tasks that have not started. */
    stop() {
        this.#isStopping = true;
        this.#ready.push(...this.#followers);
        this.#followers.clear();
        this.wake();
    }

    interrupt() {
        for (const claim of this.claims) claim.abort?.(STOPPED);
        this.stuck.giveUp();
    }

    /** Return after stop, when each task is settled, or when the connections are closed. */
    async run() {
        while (!this.#context.control.isClosed && !(this.#isStopping && this.claims.size === 0)) {
            const woken = Promise.withResolvers<void>();
            this.wake = woken.resolve;
            const now = performance.now();
            this.#fillSlots();
            // While the worker is full, idle jobs would stay due, so that no wait would ever cover them.
            if (!this.isWatched && now - this.#roundAt >= TICK && this.#context.slots.free > 0) this.isDue = true;
            const room = this.#room(now);
            // Reconnect in a round without a claim, because the workers of other databases wait for the turn.
            const mustReconnect = room && this.#context.control.isUnreachable;
            if (!room || mustReconnect) turns.skipTurn(this);
            const claiming = room && !mustReconnect && turns.takeTurn(this) ? room : undefined;
            // While tasks wait for slots, a claim follows soon, and can carry the reports.
            const isTime = claiming || this.#ready.length === 0 || now - this.#roundAt >= TICK;
            const reporting = isTime ? [...this.claims].filter((claim) => this.#hasNews(claim, now)) : [];
            if (claiming || mustReconnect || reporting.length > 0) {
                if (claiming) [this.#reserved, this.servedAt] = [claiming.free, now];
                const round = this.#round(reporting, claiming);
                for (const claim of reporting) claim.renewal = round;
                await round;
                for (const claim of reporting) claim.renewal = undefined;
                this.#reserved = 0;
                if (claiming) turns.endTurn();
                this.#context.slots.offer(this);
            } else {
                const isIdle = this.isWatched && !this.isDue && this.claims.size === 0;
                const timer = isIdle ? undefined : setTimeout(woken.resolve, TICK);
                await woken.promise;
                clearTimeout(timer);
            }
            await nextTurn(); // Tasks that finish together share a round.
        }
        turns.skipTurn(this);
        this.claims.forEach(turns.noteSettled);
    }

    #hasNews(claim: Claim, now: number) {
        return claim.pausedUntil <= now && (claim.report !== undefined || (claim.isRenewable && claim.renewAt <= now));
    }

    #mayClaim(now: number) {
        if (!this.isDue || this.#isStopping || now < this.#claimAt || !this.#context.mayClaim) return false;
        const { concurrency } = this.job;
        // Finished tasks must not pile up behind slow commits.
        const finished = this.claims.size - this.running.size - this.#ready.length;
        return finished <= 2 * (concurrency + this.#pace.ahead(concurrency, now));
    }

    /** Return the numbers of tasks to claim, if it is time for a claim. */
    #room(now: number) {
        if (!this.#mayClaim(now)) return;
        const { slots } = this.#context;
        const [free, waiting] = [this.#freeSlots(slots.shareOf(this)), this.#ready.length];
        const target = this.#pace.ahead(Math.min(this.job.concurrency, slots.limit), now);
        const ahead = this.#needsSlot && free === 0 ? 0 : Math.max(target - waiting, 0);
        // Refill when half of the waiting tasks have started, so that claims stay large.
        return free + ahead > 0 && waiting <= ahead ? { free, ahead } : undefined;
    }

    async exchange(reports: unknown[], free = 0, ahead = 0, running: string[] = []): Promise<Answer> {
        const values = [this.job.name, toJson(reports), free, ahead, running];
        return JSON.parse((await this.#context.control.query(EXCHANGE, values)).rows[0].answer);
    }

    /** Read the leases that earlier renewals may have written without an answer. */
    async #readLeases(claims: Claim[]) {
        const text = `SELECT (${presentLease(this.job.table, "held.id", "held.attempt")})
            FROM ROWS FROM (pg_catalog.unnest($1::pg_catalog.int8[]), pg_catalog.unnest($2::pg_catalog.int4[]))
                WITH ORDINALITY AS held (id, attempt, place) ORDER BY place`;
        const values = [claims.map(({ task }) => task.id), claims.map(({ task }) => task.attempt)];
        const { rows } = await this.#context.control.query(text, values);
        for (const [index, claim] of claims.entries()) {
            claim.task.lease = rows[index].lease ?? claim.task.lease;
            claim.mayHaveNewLease = false;
        }
    }

    async #round(reporting: Claim[], room?: { free: number; ahead: number }) {
        const sentAt = (this.askedAt = performance.now());
        const unsure = reporting.filter((claim) => claim.mayHaveNewLease);
        if (unsure.length > 0) {
            await this.#readLeases(unsure).catch((error: unknown) => {
                this.#pause(error);
                for (const claim of unsure) claim.pausedUntil = this.#claimAt;
            });
            this.askedAt = undefined;
            return;
        }
        for (const claim of reporting) claim.mayHaveNewLease = !claim.report;
        const reports = reporting.map(({ task: { id, lease }, report, tries }) =>
            report ? { id, lease, tries, ...report } : { id, lease, action: "extend" },
        );
        const renewed = room && [...this.claims].filter((claim) => !claim.report && !claim.isLost);
        const running = renewed?.map((claim) => claim.task.id);

        const answer = await this.exchange(reports, room?.free, room?.ahead, running).catch((error: unknown) =>
            this.#pause(error),
        );
        this.askedAt = undefined;
        this.#roundAt = performance.now();
        for (const [index, claim] of reporting.entries()) {
            const result = answer?.results[index] ?? { status: "again", lease: "" };
            if (answer) claim.mayHaveNewLease = false;
            else if (reports[index]?.action !== "extend") claim.unanswered++;
            if (answer && result.lease) claim.setLease(result.lease, sentAt, answer.lease_ms);
            // A claim that came before the repeated report could take this task, if its lease has expired.
            if (result.status === "again") claim.pausedUntil = answer ? this.#roundAt + TICK : this.#claimAt;
            if (reports[index]?.action === "extend") this.#afterRenewal(claim, result);
            else this.#afterReport(claim, result);
        }
        if (!answer || !room) return;
        for (const task of answer.tasks) {
            const claim = new Claim(task);
            claim.setLease(task.lease, sentAt, answer.lease_ms);
            this.claims.add(claim);
            if (!answer.alone) this.#ready.push(claim);
            else if (turns.runAlone(claim, answer.lease_ms)) this.#ready.unshift(claim);
            else claim.report = { action: "unstarted", delay: `${answer.lease_ms} ms` };
        }
        this.#workersPerKey = answer.workers_per_key;
        this.#needsSlot = answer.needs_slot || answer.tasks.length === 0;
        this.#fillSlots();
        if (answer.error) return this.#pause(new Error(answer.error.message));
        if (!answer.wait_ms) return;
        this.isDue = false;
        this.#context.onIdle(this, sentAt);
    }

    #pause(error: unknown): undefined {
        if (this.#context.control.isClosed) return;
        this.#claimAt = performance.now() + PAUSE;
        this.#context.log.add("error", `cannot serve ${this.job.name}`, describe(error, "message"));
        this.#context.onError?.(error);
    }

    #afterRenewal(claim: Claim, { status, message }: Result) {
        if (status === "extended" || status === "again") return;
        if (status !== "lost") {
            claim.pausedUntil = performance.now() + PAUSE;
            return this.#context.log.add("warn", `cannot renew a lease of ${this.job.name}`, `${message}`);
        }
        Object.assign(claim, { isRenewable: false, isLost: true });
        claim.abort?.(new Error(`the task was cancelled, or its lease is lost: ${message}`));
        if (!this.#followers.delete(claim) && !this.#ready.includes(claim)) return;
        this.#ready = this.#ready.filter((each) => each !== claim);
        this.#forget(claim);
    }

    #afterReport(claim: Claim, { status, message }: Result) {
        claim.tries++;
        if (status === "again") return;
        const action = claim.report?.action;
        if (status === "lost" && claim.unanswered > 0 && action !== "unstarted") return this.#forgetSettled(claim);
        if (claim.doubtfulFailure) this.#noteFailure(claim, claim.doubtfulFailure.error, claim.doubtfulFailure.detail);
        Object.assign(claim, { unanswered: 0, doubtfulFailure: undefined });
        if (status === "repeat") {
            Object.assign(claim, { report: undefined, isRenewable: true, readyAt: Infinity });
            return void this.#ready.unshift(claim);
        }
        // A failure is logged already, and a task that has not started cannot have failed.
        const isHarmless = status === "lost" && (action === "failed" || action === "unstarted");
        if (status === "done" && action === "ack") this.#context.onCompleted?.();
        else if (status !== "done" && !isHarmless)
            this.#noteFailure(claim, new Error(message), `the server did not accept ${action}: ${message}`);
        this.#forget(claim);
    }

    /** Forget a task whose lease has ended after a commit without an answer. */
    #forgetSettled(claim: Claim) {
        const detail = `id ${claim.task.id} has its outcome, unless it was cancelled or has lost its lease`;
        this.#context.log.add("warn", `a commit of ${this.job.name} got no answer`, detail);
        if (claim.doubtfulFailure || claim.report?.action === "ack") this.#context.onCompleted?.();
        this.#forget(claim);
    }

    #forget(claim: Claim) {
        this.claims.delete(claim);
        turns.noteSettled(claim);
        if (claim.report?.action !== "unstarted") this.#pace.noteSettled();
        this.#context.onSettled?.();
        this.poll(); // The next task of the same key may be due now.
    }

    /** Start waiting tasks, and hand back those that have waited for too long. */
    #fillSlots() {
        for (let claim; (claim = this.#ready[0]); this.#ready.shift()) {
            const blockers = this.#blockersOf(claim);
            if (this.#isStopping || performance.now() - claim.readyAt > MAX_WAIT) {
                claim.report = { action: "unstarted" };
            } else if (blockers.length > 0) {
                this.#followers.add(claim);
                // One of their leases must be lost, and a renewal then aborts that signal.
                for (const blocker of blockers) blocker.renewAt = 0;
            } else if (this.#hasSlotFor(claim) && turns.mayStart(claim)) {
                void this.#occupySlot(claim);
            } else break;
        }
    }

    /** Return the running tasks that this one must wait for. The server does not count those without a lease. */
    #blockersOf(claim: Claim) {
        const sameKey = [...this.running].filter((each) => each.key === claim.key);
        const limit = this.#isOfCron(claim) ? 1 : this.#workersPerKey;
        return sameKey.length >= limit ? sameKey : sameKey.filter((each) => each.task.id === claim.task.id);
    }

    #hasSlotFor(claim: Claim) {
        const { slots } = this.#context;
        if (this.running.size >= this.job.concurrency) return false;
        return this.#reserved > 0 || (claim.readyAt === Infinity ? slots.free : slots.shareOf(this)) > 0;
    }

    async #occupySlot(claim: Claim) {
        const { middleware, log, slots } = this.#context;
        const startedAt = (this.servedAt = performance.now());
        this.#reserved = Math.max(this.#reserved - 1, 0);
        this.running.add(claim);
        const writes = await this.#attempt(claim, (task) => callHandler(this.job, middleware, task, log));
        this.running.delete(claim);
        for (const follower of [...this.#followers].reverse()) {
            if (follower.key !== claim.key) continue;
            this.#followers.delete(follower);
            this.#ready.unshift(Object.assign(follower, { readyAt: Infinity }));
        }
        this.#pace.noteDuration(performance.now() - startedAt);
        if (writes?.length === 0) claim.report = { action: "ack" };
        else if (writes) void this.#commitDeferred(claim, writes);
        this.#fillSlots();
        this.wake();
        slots.offer(this);
    }

    async #commitDeferred(claim: Claim, writes: Statement[]) {
        if (await this.#shared.commit(claim, writes, (handler) => this.#attempt(claim, handler)))
            return this.#complete(claim);
        this.wake();
    }

    /** Run a handler until it returns. Return its deferred writes, unless the task has committed or failed. */
    async #attempt(claim: Claim, handler: (task: Task) => Promise<unknown>) {
        const startedAt = performance.now();
        let call: Promise<unknown> | undefined;
        try {
            const writes = await attempt(this.job, claim, this.#context.transactions, (task) => (call = handler(task)));
            return writes === "committed" ? this.#complete(claim) : writes;
        } catch (error) {
            const duration = `${(performance.now() - startedAt).toFixed(3)} ms`;
            const report = { ...this.#reportOf(claim, error), worker: WORKER, duration };
            // After the report, any worker may start this task or the next of its key, so the call must have returned.
            if (call) await this.stuck.awaitReturn(claim, call, error !== STOPPED);
            claim.report = report;
            return undefined;
        }
    }

    #complete(claim: Claim): undefined {
        this.#context.onCompleted?.();
        this.#forget(claim);
    }

    #reportOf(claim: Claim, error: unknown): Report {
        if (error === STOPPED) return { action: "interrupted", reason: STOPPED.message };
        const outcome = readOutcome(error);
        const { action = "failed", delay } = outcome ?? {};
        if (action === "snooze" || action === "discard")
            return { action, delay, reason: outcome?.message || undefined };
        const detail = describe(error, "stack");
        if (claim.unanswered > 0) claim.doubtfulFailure = { error, detail };
        else this.#noteFailure(claim, error, detail);
        // An ORM wraps the server's error in its own.
        const code = Array.from(withCauses(error), sqlstate).find((each) => each && /^[0-9A-Z]{5}$/.test(each));
        // Use the server's words, but send them, because the server records a retry_after only if it has a reason.
        const reason = outcome?.message === "" ? `the handler returned ${action}` : describe(error, "message");
        return { action, delay, reason, sqlstate: code, detail };
    }

    #noteFailure({ task: { id, attempt } }: Claim, error: unknown, detail: string) {
        this.#context.log.add("error", `a task of ${this.job.name} failed`, `id ${id}, attempt ${attempt}: ${detail}`);
        this.#context.onFailed?.({ job: this.job.name, id, error });
    }
}
