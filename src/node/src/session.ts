/** A transaction that commits the writes of handlers with their acks, and leaves no state behind. */
import { setTimeout as sleep } from "node:timers/promises";
import type { QueryConfig, QueryResult } from "pg";
import { type Claim, presentLease } from "./claim.ts";
import { type Connection, type Connections, sqlstate } from "./connections.ts";
import type { Job } from "./job.ts";
import { describe, ignore } from "./log.ts";
import { bytesOf, type Statement, takeFitting } from "./pipeline.ts";

const DESCRIBE = `SELECT pg_catalog.pg_backend_pid() AS pid, pg_catalog.version() AS server,
  EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname OPERATOR(pg_catalog.=) 'ruststream')
    AND pg_catalog.has_schema_privilege('public', 'ruststream_internal', 'USAGE')
    AND pg_catalog.has_function_privilege('public', 'ruststream_internal.reset_session(pg_catalog.text[])', 'EXECUTE')
    AS "anyRoleMayReset"`;
const FIND_SETTINGS = "SELECT ruststream_internal.find_settings($1), ruststream_internal.save_settings()";
// The pool's timeouts are meant for the application's statements. The job's timeout limits our reset and ack.
const LIFT_TIMEOUT = "SET LOCAL statement_timeout = 0";
const LIFT_BOTH_TIMEOUTS = `pg_catalog.set_config('statement_timeout', '0', true),
  pg_catalog.set_config('lock_timeout', '0', true)`;
// find_settings would take a needless SET for a setting of the session.
const LIFT_TIMEOUT_IF_SET = `SELECT pg_catalog.set_config('statement_timeout', '0', true)
  WHERE pg_catalog.current_setting('statement_timeout') OPERATOR(pg_catalog.<>) '0'`;
const SAVE_SETTINGS = "SELECT pg_catalog.quote_literal(ruststream_internal.save_settings()) AS settings";
const SAVE_WITH_ROLE = `${SAVE_SETTINGS}, pg_catalog.quote_ident(CURRENT_USER) AS role`;
// This setting stops a running statement when the worker disconnects.
const CHECK_CLIENT = "SET LOCAL client_connection_check_interval = '200 ms'";
// COMMIT evaluates an open cursor WITH HOLD. This one then fails, so a handler cannot commit.
const GUARD = `DECLARE ruststream_guard CURSOR WITH HOLD
  FOR SELECT pg_catalog.current_setting('a handler must not commit')`;
// The guard cannot stop a rollback. These patterns do not parse SQL, so the first one also matches inside a literal.
const TO_SAVEPOINT = /\s+((work|transaction)\s+)?to\b/.source;
const MAY_ROLL_BACK = new RegExp(`(^|[;/\\r\\n])[ \\t\\f\\v]*(abort|rollback)\\b(?!${TO_SAVEPOINT})`, "i");
const RECOVERS = new RegExp(`^\\s*rollback${TO_SAVEPOINT}`, "i");
/** The pattern of the first word of a statement that controls a transaction. */
export const TRANSACTION_COMMAND = /(abort|begin|commit|end|prepare|release|rollback|savepoint|start)\b/.source;

/** This fails if a statement has ended the transaction, even if another one has begun. */
const CHECK_GUARD = { text: "MOVE 0 IN ruststream_guard", isFresh: true };
/** Deferred triggers must run before a reset, so that they see the settings of their task. */
const CHECK_CONSTRAINTS = { text: "SET CONSTRAINTS ALL IMMEDIATE" };
const ENDED = "a handler must not commit or roll back its transaction: use a savepoint";

type Saved = { role?: string; settings: string };
/** For each connection, a function that begins a transaction. */
const beginners = new WeakMap<Connection, () => Promise<Saved>>();

/** Return true if this connection is lost, leads to an old primary, or has lost our prepared statements. */
const needsReconnect = (error: unknown) => /^(08|57P|25006|26000)/.test(sqlstate(error) ?? "08");
/** Return true if statement_timeout, lock_timeout or idle_in_transaction_session_timeout has caused this error. */
const isTimeout = (error: unknown) => /^(57014|55P03|25P03)/.test(sqlstate(error) ?? "");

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

async function prepare(connection: Connection, connections: Connections): Promise<() => Promise<Saved>> {
    await connection.send([{ text: LIFT_TIMEOUT_IF_SET }, connections.statement(FIND_SETTINGS, [connection.setup])]);
    const { pid, server, anyRoleMayReset } = (await connection.query(DESCRIBE)).rows[0];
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
                const begin = beginners.get(connection) ?? (await prepare(connection, connections));
                beginners.set(connection, begin);
                return new Session(connection, await begin());
            } catch (error) {
                connection?.destroy();
                if (connections.isClosed || (connection && !needsReconnect(error) && !isTimeout(error))) throw error;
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
        if (this.connection.client.getTransactionStatus() === "I") throw new Error(ENDED);
    }

    /** reset_session restores the role too, but the task's role may lack the privilege to call it. */
    get #reset() {
        const { role, settings } = this.saved;
        const reset = `SELECT ruststream_internal.reset_session(${settings}), ${LIFT_BOTH_TIMEOUTS}`;
        return [LIFT_TIMEOUT, ...(role ? ["SET SESSION AUTHORIZATION DEFAULT", `SET ROLE ${role}`] : []), reset];
    }

    /** The statements that end a task which has its own transaction. */
    get #ending(): Statement[] {
        return [CHECK_CONSTRAINTS, ...["CLOSE ruststream_guard", ...this.#reset].map((text) => ({ text }))];
    }

    /**
     * Ack and commit in one round trip. The ending resets the session first, because the ack must not depend on a
     * task's settings. After an error, the caller must roll back.
     */
    async commit(job: Job, claims: Claim[], ending = this.#ending) {
        await this.#last;
        await Promise.all(claims.map((claim) => claim.freeze()));
        // No await may follow this check, because after an abort the connection can belong to another task.
        this.#checkOpen();
        this.#pending++;
        for (const claim of claims) claim.unanswered++;
        const sent = this.connection.send(
            [...ending, ...ackStatements(job, claims), { text: "COMMIT" }],
            ignore,
            true, // Parsing and planning would take a quarter of the server's time per task.
        );
        try {
            await sent;
        } catch (error) {
            if (sqlstate(error) && (await this.#isAlive())) for (const claim of claims) claim.unanswered--;
            throw error;
        } finally {
            this.#pending--;
        }
        this.#isOpen = false;
        this.connection.release();
    }

    /** An error proves a rollback only on a live connection, because a pooler gives a lost answer its own SQLSTATE. */
    #isAlive() {
        return this.connection.query("").then(
            () => true,
            () => false,
        );
    }

    /** Commit one task with its deferred writes. They precede the ack's round trip, so that its lease is renewed. */
    async commitWith(job: Job, claim: Claim, writes: Statement[]) {
        for (const remaining = [...writes]; remaining.length > 0; ) await this.#write(takeFitting(remaining, bytesOf));
        await this.commit(job, [claim]);
    }

    /** Run deferred writes in one round trip. After a rollback, the check keeps the later ones from committing. */
    async #write(writes: Statement[]) {
        await this.#last;
        this.#checkOpen();
        this.#pending++;
        try {
            await this.connection.send(writes.flatMap((write) => [{ ...write, isFresh: true }, CHECK_GUARD]));
        } catch (error) {
            const lacksGuard = sqlstate(error) === "34000" && `${error}`.includes("ruststream_guard");
            throw lacksGuard ? new Error(ENDED) : error;
        } finally {
            this.#pending--;
        }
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
