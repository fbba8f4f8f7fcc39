/**
 * The worker's connections, which have the settings and hooks of the application's pool.
 *
 * The worker borrows none from that pool. Otherwise busy handlers could delay the renewal of leases,
 * and handlers that use both their transaction and the pool could wait for each other.
 */
import { randomUUID } from "node:crypto";
import type { Socket } from "node:net";
import pg from "pg";
import { findConverter, liftTimeouts, newClient, OWN_TYPES, runHooks } from "./clients.ts";
import { ignore, type Log, tryRead } from "./log.ts";
import { Pipeline, type Statement } from "./pipeline.ts";
import { Probe, PROBE_SECONDS } from "./probe.ts";
import { Quota } from "./quota.ts";

/** Return the SQLSTATE of an error that the server has sent. */
export const sqlstate = (error: unknown) =>
    tryRead(() => (error instanceof Error && "severity" in error && "code" in error ? String(error.code) : undefined));

export class Connection {
    readonly client: pg.PoolClient;
    /** The texts and values that the application's hooks have sent. They may name custom settings. */
    setup: string[] = [];
    /**
     * Starts each of our statements, so that a probe finds it even behind a pooler. Without the semicolon,
     * pg_stat_statements would add entries for each connection, because it identifies a utility statement by its text.
     */
    readonly marker = `/* ruststream ${randomUUID()} */; `;
    /** The names of our prepared statements, by their text. Undefined if a pooler may change the session. */
    prepared: Map<string, string> | undefined;
    /** Set while the connection is borrowed. */
    onRelease: (() => void) | undefined;
    readonly #source: Connections;

    constructor(client: pg.PoolClient, source: Connections) {
        this.client = client;
        this.#source = source;
    }

    query(text: string, values?: unknown[]) {
        return this.#source.watch(this, this.client.query({ text: this.marker + text, values, types: OWN_TYPES }));
    }

    /**
     * Run statements in one round trip. On an error, first pass the index of the failed one. Pass `keep` only for
     * a fixed set of texts, because they may stay prepared.
     */
    async send(statements: Statement[], onError: (index: number, error: unknown) => void = ignore, keep = false) {
        const pipeline = new Pipeline(statements, this.marker, keep ? this.prepared : undefined);
        await this.#source.watch(this, pipeline.run(this.client)).catch((error: unknown) => {
            onError(pipeline.completed, error);
            throw error;
        });
    }

    release(isBroken = false) {
        const { onRelease } = this;
        if (!onRelease) return;
        this.onRelease = undefined;
        this.client.release(isBroken);
        onRelease();
    }

    /** Disconnect without waiting for the server. A running statement rejects. */
    destroy() {
        this.client.connection.stream.destroy();
        this.release(true);
    }
}

export class Connections {
    isClosed = false;
    /** True if the last request for a connection has failed. */
    isUnreachable = false;
    readonly log: Log;
    readonly #pool: pg.Pool;
    readonly #quota: Quota;
    readonly #probe: Probe;
    readonly #convert: ReturnType<typeof findConverter>;
    readonly #all = new Map<pg.ClientBase, Connection>();

    /** Open at most `limit` connections, and the spare of quota.ts. Only a task's statements keep the timeouts. */
    constructor(
        application: pg.Pool,
        limit: number,
        log: Log,
        { probe = new Probe(application), forTasks = true } = {},
    ) {
        this.log = log;
        this.#quota = new Quota(limit);
        this.#probe = probe;
        this.#convert = findConverter(application);
        const onConnect = async (client: pg.ClientBase) => {
            const connection = new Connection(client as pg.PoolClient, this);
            this.#all.set(client, connection);
            client.on("end", () => this.#all.delete(client));
            const sent = await this.watch(connection, runHooks(application, connection.client));
            connection.setup = sent.map((text) => `'${text}`);
            if (!forTasks) await this.watch(connection, liftTimeouts(client, sent));
        };
        // The pool calls this with `new`, which an arrow function does not allow.
        function Client() {
            return newClient(application);
        }
        const { min, idleTimeoutMillis, maxUses, maxLifetimeSeconds } = application.options;
        const options = { min, idleTimeoutMillis, maxUses, maxLifetimeSeconds, max: Infinity, onConnect };
        this.#pool = new pg.Pool({ ...options, Client: Client as unknown as typeof pg.Client }).on("error", ignore);
    }

    /** Convert the values now, so that later changes have no effect, and a bad one fails its own task. */
    statement(text: string, values: readonly unknown[]): Statement {
        const converted = values.map((value) => this.#convert(value));
        return { text, values: converted.map((value) => (Buffer.isBuffer(value) ? Buffer.from(value) : value)) };
    }

    async borrow(borrower: unknown): Promise<Connection> {
        const onRelease = await this.#quota.take(borrower);
        try {
            const client = await this.#pool.connect();
            this.isUnreachable = false;
            const connection = this.#all.get(client);
            if (connection && !this.isClosed) return Object.assign(connection, { onRelease });
            client.release(true);
            throw new Error("the connection was closed");
        } catch (error) {
            this.isUnreachable = true;
            onRelease();
            throw error;
        }
    }

    /** Run one statement. Disconnect after an error, because the server may be an old primary. */
    async query(text: string, values?: unknown[], borrower: unknown = this) {
        const connection = await this.borrow(borrower);
        try {
            return await connection.query(text, values);
        } catch (error) {
            connection.destroy();
            throw error;
        } finally {
            connection.release();
        }
    }

    /** Wait for an answer for as long as the server runs the statement, and log a long wait. */
    async watch<T>(connection: Connection, answer: Promise<T>): Promise<T> {
        let [seconds, logsAt, isWaiting] = [0, 30, true];
        const timer = setInterval(async () => {
            seconds += PROBE_SECONDS;
            if (seconds >= logsAt) {
                logsAt += Math.min(logsAt, 600);
                this.log.add("warn", "still waiting for the server", `no answer for ${seconds} s`);
            }
            if (!(await this.#probe.isLost(connection.marker)) || !isWaiting) return;
            this.log.add("warn", "connecting again", "the server has vanished, or has lost a statement");
            // The idle connections have probably had the same fate.
            for (const each of this.#all.values()) if (each === connection || !each.onRelease) each.destroy();
        }, PROBE_SECONDS * 1000);
        try {
            return await answer;
        } finally {
            isWaiting = false;
            clearInterval(timer);
        }
    }

    /** Close all connections, without waiting for an answer. */
    close() {
        this.isClosed = true;
        void this.#pool.end();
        for (const connection of this.#all.values()) {
            if (connection.onRelease) connection.destroy();
            else (connection.client.connection.stream as Socket).unref();
        }
    }
}
