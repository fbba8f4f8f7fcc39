/** A transaction that commits the writes of handlers with their acks, and leaves no state behind. */
import { setTimeout as sleep } from "node:timers/promises";
import type { QueryConfig, QueryResult } from "pg";
import { type Claim, presentLease } from "./claim.ts";
import { type Connection, type Connections, sqlstate } from "./connections.ts";
import type { Job } from "./job.ts";
import { describe, ignore } from "./log.ts";
import type { Statement } from "./pipeline.ts";

const DESCRIBE = `SELECT pg_catalog.pg_backend_pid() AS pid, pg_catalog.version() AS server,
  EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname OPERATOR(pg_catalog.=) 'ruststream')
    AND pg_catalog.has_schema_privilege('public', 'ruststream_internal', 'USAGE')
    AND pg_catalog.has_function_privilege('public', 'ruststream_internal.reset_session(pg_catalog.text[])', 'EXECUTE')
    AS "anyRoleMayReset",
  ruststream_internal.find_settings($1)`;
const SAVE_SETTINGS = "SELECT pg_catalog.quote_literal(ruststream_internal.save_settings()) AS settings";
const SAVE_WITH_ROLE = `${SAVE_SETTINGS}, pg_catalog.quote_ident(CURRENT_USER) AS role`;
// This setting stops a running statement when the worker disconnects.
const CHECK_CLIENT = "SET LOCAL client_connection_check_interval = '1 s'";
// COMMIT evaluates an open cursor WITH HOLD. This one then fails, so a handler cannot commit.
const GUARD = `DECLARE ruststream_guard CURSOR WITH HOLD
  FOR SELECT pg_catalog.current_setting('a handler must not commit')`;
// The guard cannot stop a rollback. These patterns do not parse SQL, so the first one also matches inside a literal.
const TO_SAVEPOINT = /\s+((work|transaction)\s+)?to\b/.source;
const MAY_ROLL_BACK = new RegExp(`(^|[;/\\r\\n])[ \\t\\f\\v]*(abort|rollback)\\b(?!${TO_SAVEPOINT})`, "i");
const RECOVERS = new RegExp(`^\\s*rollback${TO_SAVEPOINT}`, "i");

/** This fails if a statement has ended the transaction, even if another one has begun. */
export const CHECK_GUARD = { text: "MOVE 0 IN ruststream_guard" };
/** Deferred triggers must run before a reset, so that they see the settings of their task. */
export const CHECK_CONSTRAINTS = { text: "SET CONSTRAINTS ALL IMMEDIATE" };

type Saved = { role?: string; settings: string };
/** For each connection, a function that begins a transaction. */
const beginners = new WeakMap<Connection, () => Promise<Saved>>();

/** Return true if this connection is lost, leads to an old primary, or has lost our prepared statements. */
const needsReconnect = (error: unknown) => /^(08|57P|25006|26000)/.test(sqlstate(error) ?? "08");

/** Return a statement that acks all tasks, or raises an error. For one task, settle is much cheaper. */
function ackAll(job: Job, claims: Claim[]): Statement {
    const acks = claims.map(({ task: { id, lease } }) => ({ id, lease, action: "ack" }));
    const [only] = acks;
    return only && acks.length === 1
        ? { text: "SELECT ruststream.settle($1, $2, lease => $3)", values: [job.name, only.id, only.lease] }
        : { text: "SELECT ruststream.exchange($1, $2, atomic => true)", values: [job.name, JSON.stringify(acks)] };
}

/** Return a statement that acks a task whose renewal has no answer. The row lock waits for that renewal. */
const ackRenewed = (job: Job, { task: { id, lease, attempt } }: Claim): Statement => ({
    text: `SELECT ruststream.settle($1, $2,
        lease => coalesce((${presentLease(job.table, "$4", "$5")} FOR NO KEY UPDATE), $3))`,
    values: [job.name, id, lease, id, `${attempt}`],
});

function ackStatements(job: Job, claims: Claim[]): Statement[] {
    const { known, renewed = [] } = Object.groupBy(claims, (claim) => (claim.mayHaveNewLease ? "renewed" : "known"));
    return [...(known ? [ackAll(job, known)] : []), ...renewed.map((claim) => ackRenewed(job, claim))];
}

async function prepare(connection: Connection): Promise<() => Promise<Saved>> {
    const { pid, server, anyRoleMayReset } = (await connection.query(DESCRIBE, [connection.setup])).rows[0];
    // A pooler invents the process id that the driver knows.
    const isShared = !("processID" in connection.client) || connection.client.processID !== Number(pid);
    const isWindows = /windows|mingw|msvc|Visual C/i.test(server); // It refuses CHECK_CLIENT.
    const save = anyRoleMayReset ? SAVE_SETTINGS : SAVE_WITH_ROLE;
    const texts = ["BEGIN", isShared && save, !isWindows && CHECK_CLIENT, GUARD].filter((text) => text !== false);
    const wire = connection.client.connection;
    // A handler's statement, also a deferred one, can remove our prepared statements.
    wire.on("commandComplete", ({ text }) => text.startsWith("DEALLOCATE") && connection.prepared?.clear());
    // In the extended protocol, node-postgres refuses this request without a Sync, so the server would wait for ever.
    wire.on("copyInResponse", () => wire.stream.destroy(new Error("a task cannot use COPY FROM STDIN: use INSERT")));
    // Behind a pooler, each transaction may get another session, so read its settings each time.
    if (isShared)
        return async () => ((await connection.query(texts.join("; "))) as unknown as QueryResult[])[1]?.rows[0];
    const saved: Saved = (await connection.query(save)).rows[0];
    const statements = texts.map((text) => ({ text }));
    connection.prepared = new Map();
    return () => connection.send(statements, ignore, true).then(() => saved);
}

export class Session {
    readonly connection: Connection;
    readonly saved: Saved;
    #isOpen = true;
    #pending = 0;
    #last: Promise<unknown> = Promise.resolve();

    private constructor(connection: Connection, saved: Saved) {
        this.connection = connection;
        this.saved = saved;
    }

    /** Begin a transaction. Wait while the server is away, because nothing has been written yet. */
    static async begin(connections: Connections, borrower: unknown, signal?: AbortSignal) {
        for (let pause = 0; ; pause = Math.min(2 * pause + 1, 1000)) {
            let connection;
            try {
                connection = await connections.borrow(borrower);
                const begin = beginners.get(connection) ?? (await prepare(connection));
                beginners.set(connection, begin);
                return new Session(connection, await begin());
            } catch (error) {
                connection?.destroy();
                if (connections.isClosed || (connection && !needsReconnect(error))) throw error;
                connections.log.add("warn", "cannot begin a transaction", describe(error, "message"));
                await sleep(pause, null, { signal });
            }
        }
    }

    /** Run a handler's statement after the previous one, because that may end the transaction. */
    query(query: string | QueryConfig, values?: unknown[]) {
        const { client } = this.connection;
        this.#pending++;
        const result = this.#last.then(async () => {
            try {
                this.#checkOpen();
                return await this.#send(typeof query === "string" ? { text: query } : query, values);
            } catch (error) {
                // node-postgres reports an error before it has read the new status of the transaction.
                if (this.#isOpen && sqlstate(error)) await client.query("").catch(ignore);
                if (this.#isOpen && sqlstate(error)) this.#checkOpen();
                throw error;
            } finally {
                this.#pending--;
            }
        });
        this.#last = result.catch(ignore);
        return result;
    }

    /** Send a handler's text, so that no write of it can follow the end of the transaction. */
    async #send(query: QueryConfig, values?: unknown[]) {
        const { client } = this.connection;
        const { text } = query;
        // After an error, COMMIT rolls back too.
        const mayEnd = MAY_ROLL_BACK.test(text) || (client.getTransactionStatus() === "E" && !RECOVERS.test(text));
        if (!mayEnd) return client.query(query, values);
        // The extended protocol refuses a text with several statements. A spread omits the getters of a class.
        const single = { ...query, text, values: values ?? query.values, queryMode: "extended" } as QueryConfig;
        const answer = await client.query(single);
        // AND CHAIN begins a transaction that has no guard, so abort that one.
        if (answer.command === "ROLLBACK" && client.getTransactionStatus() === "T")
            await client.query(CHECK_GUARD.text);
        return answer;
    }

    #checkOpen() {
        if (!this.#isOpen) throw new Error("the task's transaction was rolled back");
        if (this.connection.client.getTransactionStatus() === "I")
            throw new Error("a handler must not commit or roll back its transaction: use a savepoint");
    }

    /** reset_session restores the role too, but the task's role may lack the privilege to call it. */
    get #reset() {
        const { role, settings } = this.saved;
        const reset = `SELECT ruststream_internal.reset_session(${settings})`;
        return role ? ["SET SESSION AUTHORIZATION DEFAULT", `SET ROLE ${role}`, reset] : [reset];
    }

    /**
     * Write, ack and commit in one round trip. The reset precedes the ack, which must not depend on a
     * task's settings. After an error, the caller must roll back.
     */
    async commit(job: Job, claims: Claim[], writes: Statement[] = [], onError?: (index: number) => void) {
        await this.#last;
        await Promise.all(claims.map((claim) => claim.freeze()));
        // No await may follow this check, because after an abort the connection can belong to another task.
        this.#checkOpen();
        this.#pending++;
        for (const claim of claims) claim.unanswered++;
        const sent = this.connection.send(
            [
                ...writes,
                CHECK_CONSTRAINTS,
                ...["CLOSE ruststream_guard", ...this.#reset].map((text) => ({ text })),
                ...ackStatements(job, claims),
                { text: "COMMIT" },
            ],
            onError,
            writes.length === 0, // Parsing and planning would take a quarter of the server's time per task.
        );
        try {
            await sent;
        } catch (error) {
            if (!needsReconnect(error)) for (const claim of claims) claim.unanswered--;
            throw error;
        } finally {
            this.#pending--;
        }
        this.#isOpen = false;
        this.connection.release();
    }

    /**
     * Commit one task with its deferred writes. No renewal is possible while the ack waits behind them. So if they are
     * slow, undo them, and run them in round trips of their own.
     */
    async commitWith(job: Job, claim: Claim, writes: Statement[]) {
        if (writes.length === 0) return this.commit(job, [claim]);
        const limit = Math.ceil(Math.min(claim.leaseMs / 3, 1000) / writes.length);
        const first = [{ text: "SAVEPOINT ruststream_deferred" }, { text: `SET LOCAL statement_timeout = ${limit}` }];
        // The limit must not apply to the ack.
        const limited = [...first, ...writes, { text: "SET LOCAL statement_timeout = DEFAULT" }];
        let failedAt = Infinity;
        try {
            return await this.commit(job, [claim], limited, (index) => (failedAt = index));
        } catch (error) {
            if (sqlstate(error) !== "57014" || failedAt >= limited.length) throw error;
        }
        claim.isRenewable = true;
        await this.query("ROLLBACK TO ruststream_deferred");
        for (const write of writes) await this.query(write);
        await this.commit(job, [claim]);
    }

    /** Roll back after an error. Disconnect if a statement is still running. Never throw. */
    async rollBack(error: unknown) {
        if (!this.#isOpen) return;
        this.#isOpen = false;
        this.connection.prepared?.clear(); // A failed commit has not parsed all of its statements.
        if (this.#pending > 0 || sqlstate(error) === "25006") return this.connection.destroy();
        await this.connection.query(["ROLLBACK", ...this.#reset].join("; ")).then(
            () => this.connection.release(),
            () => this.connection.destroy(),
        );
    }
}
