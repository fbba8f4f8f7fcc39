/**
 * Share a fixed number of connections among borrowers, such as jobs.
 *
 * A free connection goes to the waiting borrower that has the fewest, and equal borrowers take turns. One spare beyond
 * the limit is only for a borrower that has none, so a job whose handlers hang cannot stop the others.
 */
type Account = { held: number; waiting: (() => void)[] };

export class Quota {
    readonly #limit: number;
    /** The borrowers that hold or await a connection, in the order of their turns. */
    readonly #accounts = new Map<unknown, Account>();
    #held = 0;

    constructor(limit: number) {
        this.#limit = limit;
    }

    /** Wait for the right to use a connection. Return a function that releases it. */
    async take(borrower: unknown) {
        const account = this.#accounts.getOrInsert(borrower, { held: 0, waiting: [] });
        await new Promise<void>((resolve) => {
            account.waiting.push(resolve);
            this.#admit();
        });
        return () => {
            this.#held--;
            account.held--;
            this.#accounts.delete(borrower);
            if (account.held > 0 || account.waiting.length > 0) this.#accounts.set(borrower, account);
            this.#admit();
        };
    }

    /** Admit at most one waiter, which suffices because each request and each release calls this. */
    #admit() {
        let next: Account | undefined;
        for (const account of this.#accounts.values())
            if (account.waiting.length > 0 && account.held < (next?.held ?? Infinity)) next = account;
        if (!next || this.#held >= this.#limit + (next.held === 0 ? 1 : 0)) return;
        this.#held++;
        next.held++;
        next.waiting.shift()?.();
    }
}
