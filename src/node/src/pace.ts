/** Estimate how many tasks a job finishes in 100 ms. A worker claims that many ahead of its slots. */
const AHEAD_MS = 100;
const MAX_AHEAD = 500;

export class Pace {
    #meanMs = 0;
    #since = 0;
    #settled = 0;
    #earlier = 0;

    /** Note how long a task has occupied its slot. */
    noteDuration(ms: number) {
        this.#meanMs += (ms - this.#meanMs) / 8;
    }

    noteSettled() {
        this.#settled++;
    }

    /**
     * Return the smaller of two estimates. The count misleads if slow tasks finish together, and the
     * duration misleads if tasks hang or commits are slow.
     */
    ahead(slots: number, now: number) {
        if (now - this.#since >= AHEAD_MS) {
            this.#earlier = (this.#settled * AHEAD_MS) / (now - this.#since);
            [this.#since, this.#settled] = [now, 0];
        }
        const byCount = Math.max(this.#earlier, this.#settled);
        return Math.floor(Math.min(byCount, (slots * AHEAD_MS) / (this.#meanMs || 1), MAX_AHEAD));
    }
}
