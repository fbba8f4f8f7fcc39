/** Share the total concurrency of a worker between its jobs. */

/** The part of a runner that matters here. */
export interface SlotUser {
    /** The running functions, and the slots that an unanswered claim has reserved. */
    readonly usedSlots: number;
    /** The number of further tasks that the job could start. */
    readonly wantedSlots: number;
    /** The running functions that ignore their signal. */
    readonly stuck: { readonly size: number };
    /** The time of the job's last claim or start. */
    readonly servedAt: number;
    wake(): void;
}

export class Slots {
    readonly limit: number;
    readonly users: SlotUser[] = [];

    constructor(limit = Infinity) {
        this.limit = limit;
    }

    get free() {
        if (this.limit === Infinity) return Infinity;
        return this.users.reduce((free, user) => free - user.usedSlots, this.limit);
    }

    /** True if functions that ignore their signal have all slots. */
    get areStuck() {
        return this.users.reduce((sum, user) => sum + user.stuck.size, 0) >= this.limit;
    }

    /** Return the number of free slots that a job may take now. */
    shareOf(user: SlotUser) {
        return this.limit === Infinity ? Infinity : (this.#shares().get(user) ?? 0);
    }

    /** Wake the other jobs that may take a slot. Call this when a job has freed a slot, or has left its share. */
    offer(giver: SlotUser) {
        if (this.limit !== Infinity) for (const user of this.#shares().keys()) if (user !== giver) user.wake();
    }

    /** Give each free slot to the job that would have the fewest. Among equals, prefer the longest wait. */
    #shares() {
        const shares = new Map<SlotUser, number>();
        let { free } = this;
        if (free <= 0) return shares;
        let rivals = this.users
            .map((user) => ({ user, used: user.usedSlots, wanted: user.wantedSlots }))
            .sort((a, b) => a.user.servedAt - b.user.servedAt);
        while (free > 0 && (rivals = rivals.filter((each) => each.wanted > 0)).length > 0) {
            const next = rivals.reduce((best, each) => (each.used < best.used ? each : best));
            // That job gets at least an equal part in the end, so large limits need few steps.
            const count = Math.min(next.wanted, Math.max(Math.floor(free / rivals.length), 1));
            next.used += count;
            next.wanted -= count;
            free -= count;
            shares.set(next.user, (shares.get(next.user) ?? 0) + count);
        }
        return shares;
    }
}
