/**
 * Send several statements in one round trip, with a single Sync.
 *
 * After an error, the server skips the remaining statements. The option `pipeline` of node-postgres
 * sends a Sync after each statement instead, so each remaining one would log an error in the server.
 */
import pg from "pg";
// @ts-expect-error: node-postgres exports this module without types.
import utils from "pg/lib/utils.js";

export type Statement = { text: string; values?: (string | Buffer | null)[] };

/** Convert the values now, so that later changes have no effect, and a bad one fails its own task. */
export const statement = (text: string, values: readonly unknown[]): Statement => ({
    text,
    values: values
        .map((value) => utils.prepareValue(value))
        .map((value) => (Buffer.isBuffer(value) ? Buffer.from(value) : value)),
});

export class Pipeline extends pg.Query {
    /** The number of statements that have succeeded. */
    completed = 0;
    readonly done: Promise<void>;
    readonly #statements: Statement[];
    readonly #prefix: string;
    readonly #kept: Map<string, string> | undefined;

    /** With `kept`, the statements stay prepared in the session. That map has the name of each prepared text. */
    constructor(statements: Statement[], prefix: string, kept?: Map<string, string>) {
        const { promise, resolve, reject } = Promise.withResolvers<void>();
        super("", (error) => (error ? reject(error) : resolve()));
        this.done = promise;
        this.#statements = statements;
        this.#prefix = prefix;
        this.#kept = kept;
    }

    /** Parse a repeated text only once. Unless it is kept, no name outlives the message. */
    override submit = (connection: pg.Connection) => {
        const uses = Map.groupBy(this.#statements, (each) => each.text);
        const kept = this.#kept;
        const names = kept ?? new Map<string, string>();
        connection.stream.cork();
        for (const { text, values } of this.#statements) {
            let name = names.get(text) ?? "";
            if (!name) {
                if (kept || uses.get(text)?.length !== 1) {
                    names.set(text, (name = `ruststream_${kept ? "kept_" : ""}${names.size}`));
                    connection.close({ type: "S", name }, true); // A failed pipeline leaves its names behind.
                }
                connection.parse({ name, text: this.#prefix + text, types: [] }, true);
            }
            connection.bind({ statement: name, values }, true);
            connection.execute({}, true);
        }
        if (!kept) for (const name of names.values()) connection.close({ type: "S", name }, true);
        connection.sync();
        connection.stream.uncork();
    };

    // node-postgres calls these methods for the server's messages.
    handleDataRow() {}
    handleCommandComplete = () => this.completed++;
    handleEmptyQuery = this.handleCommandComplete;
}
