/**
 * Send several statements in one round trip, with a single Sync.
 *
 * After an error, the server skips the remaining statements. The option `pipeline` of node-postgres
 * sends a Sync after each statement instead, so each remaining one would log an error in the server.
 */
import pg from "pg";

export type Statement = {
    text: string;
    values?: (string | Buffer | null)[];
    /** Parse the text even if it is repeated, because an earlier statement may change or deallocate it. */
    isFresh?: boolean;
};

/** The size of a round trip that fits into the buffers of a socket. The server sees no disconnect behind more. */
export const MAX_BYTES = 64 * 1024;
/** The most that the protocol, our marker and the following check add to a statement. */
const OVERHEAD = 150;

export const bytesOf = ({ text, values = [] }: Statement) =>
    values.reduce((sum, value) => sum + 6 + Buffer.byteLength(value ?? ""), OVERHEAD + Buffer.byteLength(text));

/** Remove and return the first items that fit into one round trip, but at least one. */
export function takeFitting<Item>(items: Item[], bytes: (item: Item) => number, maxCount = Infinity) {
    let total = 0;
    const count = items.findIndex((item, index) => index >= maxCount || (total += bytes(item)) > MAX_BYTES);
    return items.splice(0, count < 0 ? items.length : Math.max(count, 1));
}

/** The inherited methods that node-postgres needs for the server's messages. */
const INHERITED = ["emit", "handleCopyData", "handleCopyInResponse", "handleError", "handleReadyForQuery"];
const REPLACED = "a wrapper of client.query has replaced a query object: pass on objects that have the method submit";

export class Pipeline extends pg.Query {
    /** The number of statements that have succeeded. */
    completed = 0;
    readonly #result = Promise.withResolvers<void>();
    readonly #statements: Statement[];
    readonly #prefix: string;
    readonly #kept: Map<string, string> | undefined;

    /** With `kept`, the statements stay prepared in the session. That map has the name of each prepared text. */
    constructor(statements: Statement[], prefix: string, kept?: Map<string, string>) {
        super("", (error) => this.#finish(error));
        // Wrappers of client.query, such as OpenTelemetry's, copy a query without its prototype.
        for (const name of INHERITED) Reflect.set(this, name, Reflect.get(this, name));
        this.#statements = statements;
        this.#prefix = prefix;
        this.#kept = kept;
    }

    /** Send the statements, and wait for the last answer. */
    run(client: pg.ClientBase) {
        // A wrapper may return anything. A result with rows shows that it has sent only our empty text.
        Promise.try((): unknown => client.query(this)).then(
            (result) => Object(result).rows && this.#finish(),
            this.#result.reject,
        );
        return this.#result.promise;
    }

    #finish(error?: Error) {
        if (error || this.completed < this.#statements.length) this.#result.reject(error ?? new Error(REPLACED));
        else this.#result.resolve();
    }

    /** Parse a repeated text only once. Unless it is kept, no name outlives the message. */
    override submit = (connection: pg.Connection) => {
        const uses = Map.groupBy(this.#statements, (each) => each.text);
        const kept = this.#kept;
        const names = kept ?? new Map<string, string>();
        connection.stream.cork();
        for (const { text, values, isFresh } of this.#statements) {
            let name = isFresh ? "" : (names.get(text) ?? "");
            if (!name) {
                if (!isFresh && (kept || uses.get(text)?.length !== 1)) {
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
    handleDataRow = () => undefined;
    handleCommandComplete = () => this.completed++;
    handleEmptyQuery = this.handleCommandComplete;
}
