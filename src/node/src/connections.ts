/**
 * The worker's connections, which have the settings and hooks of the application's pool.
 *
 * The worker borrows none from that pool. Otherwise busy handlers could delay the renewal of leases,
 * and handlers that use both their transaction and the pool could wait for each other.
 */
import { randomUUID } from "node:crypto";
import type { Socket } from "node:net";
import pg from "pg";
import { ignore, type Log, tryRead } from "./log.ts";
import { Pipeline, type Statement } from "./pipeline.ts";

const PROBE_SECONDS = 10;

// A session that hides its statement may be ours. A wrapper of client.query may put a comment before our marker.
const IS_RUNNING = `SELECT FROM pg_catalog.pg_stat_activity WHERE usename OPERATOR(pg_catalog.=) SESSION_USER
  AND (state IS NULL AND datid IS NOT NULL OR state OPERATOR(pg_catalog.=) 'disabled'
    OR state OPERATOR(pg_catalog.=) 'active' AND pg_catalog.strpos(query, $1) OPERATOR(pg_catalog.>) 0)`;

/** Return the SQLSTATE of an error that the server has sent. */
export const sqlstate = (error: unknown) =>
    tryRead(() => (error instanceof Error && "severity" in error && "code" in error ? String(error.code) : undefined));

export class Connection {
    readonly client: pg.PoolClient;
    /** The texts and values that the application's hooks have sent. They may name custom settings. */
    readonly setup: string[] = [];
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
        return this.#source.watch(this, this.client.query(this.marker + text, values));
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
    readonly #options: pg.PoolConfig;
    readonly #pool: pg.Pool;
    readonly #limit: number;
    readonly #all = new Map<pg.ClientBase, Connection>();
    readonly #borrowers: unknown[] = [];
    readonly #waiting = new Set<{ borrower: unknown; resolve(): void }>();

    /** A borrower's first connection may exceed the limit, so that no job can block another. */
    constructor(application: pg.Pool, limit: number, log: Log) {
        const { options } = application;
        this.log = log;
        this.#limit = limit;
        this.#options = {
            ...options,
            password: options.password, // not enumerable
            connectionTimeoutMillis: options.connectionTimeoutMillis || 10_000,
            query_timeout: 0, // A slow claim could still commit.
            pipeline: false,
            allowExitOnIdle: false,
        };
        const onConnect = async (client: pg.ClientBase) => {
            const connection = new Connection(client as pg.PoolClient, this);
            this.#all.set(client, connection);
            // The next statement reports a lost connection.
            client.on("error", ignore).on("end", () => this.#all.delete(client));
            const { query } = client;
            client.query = ((...sent: [string | pg.QueryConfig, unknown?]) => {
                const { text, values = sent[1] } = typeof sent[0] === "string" ? { text: sent[0] } : sent[0];
                connection.setup.push(...[text, values].flat().flatMap((v) => (typeof v === "string" ? `'${v}` : [])));
                return Reflect.apply(query, client, sent);
            }) as typeof query;
            await this.watch(connection, Promise.resolve(options.onConnect?.(client)));
            const listeners = application.listeners("connect");
            await this.watch(connection, Promise.all(listeners.map((each) => each.call(application, client))));
            client.query = query;
        };
        this.#pool = new pg.Pool({ ...this.#options, max: Infinity, onConnect }).on("error", ignore);
    }

    async borrow(borrower: unknown): Promise<Connection> {
        await new Promise<void>((resolve) => {
            this.#waiting.add({ borrower, resolve });
            this.#admit();
        });
        const onRelease = () => {
            this.#borrowers.splice(this.#borrowers.indexOf(borrower), 1);
            this.#admit();
        };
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

    #admit() {
        for (const waiter of this.#waiting) {
            if (this.#borrowers.length >= this.#limit && this.#borrowers.includes(waiter.borrower)) continue;
            this.#waiting.delete(waiter);
            this.#borrowers.push(waiter.borrower);
            waiter.resolve();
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
            if (!(await this.#isLost(connection)) || !isWaiting) return;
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

    /**
     * Return true if the server is unreachable, or does not run the connection's statement.
     * Node cannot set TCP_USER_TIMEOUT, so TCP would need 15 minutes to notice a vanished server.
     */
    async #isLost({ marker }: Connection) {
        const probe = new pg.Client({ ...this.#options, query_timeout: PROBE_SECONDS * 1000 }).on("error", ignore);
        try {
            const connecting = probe.connect();
            (probe.connection.stream as Socket).unref();
            await connecting;
            // A full pooler does not answer the probe either.
            return await probe.query(IS_RUNNING, [marker]).then(
                ({ rows }) => rows.length === 0,
                () => false,
            );
        } catch (error) {
            return sqlstate(error) === undefined;
        } finally {
            void probe.end();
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
