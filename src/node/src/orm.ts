// Adapters for the ORMs.  The package imports none of them, so it recognizes each by its methods.
import type { Pool, QueryConfig } from "pg";
import type { Task, Transaction } from "./task.ts";

type Has<Method extends string> = Record<Method, (...parameters: never[]) => unknown>;

/** A pool, client or transaction of node-postgres, Drizzle, Kysely or Prisma, or the transaction of a task. */
export type Database = Has<"query"> | Has<"execute"> | Has<"executeQuery"> | Has<"$queryRawUnsafe">;

type Row = { id: string | null };
type Result = Row[] | { rows: Row[] };

interface Methods {
    $queryRawUnsafe?(sql: string, value: string): Promise<Result>;
    raw?: { sql?(parts: readonly string[], value: string): { returnsRow(columns: object): { build(): object } } };
    executeQuery?(query: object): Promise<Result>;
    execute?(query: object): Promise<Result>;
    query?(query: string | object, values?: string[]): Promise<Result>;
}

/** Run a query whose only parameter stands between two texts.  Return the column "id", which is text. */
export async function selectIds(
    database: Database,
    before: string,
    value: string,
    after: string,
): Promise<Row["id"][]> {
    const db = (database ?? {}) as Methods;
    const sql = `${before}$1${after}`;
    let result: Result;
    if (typeof db.$queryRawUnsafe === "function") {
        // Prisma 7.  Despite the name, the value is a parameter.
        result = await db.$queryRawUnsafe(sql, value);
    } else if (typeof db.raw?.sql === "function" && typeof db.query === "function") {
        // Prisma 8
        const template = Object.assign([before, after], { raw: [before, after] });
        result = await db.query(
            db.raw
                .sql(template, value)
                .returnsRow({ id: { codecId: "pg/text@1", nullable: true } })
                .build(),
        );
    } else if (typeof db.executeQuery === "function") {
        // Kysely
        const query = { kind: "RawNode", sqlFragments: [sql], parameters: [] };
        result = await db.executeQuery({ sql, parameters: [value], query, queryId: { queryId: "ruststream" } });
    } else if (typeof db.execute === "function") {
        // Drizzle
        result = await db.execute({ getSQL: () => ({ toQuery: () => ({ sql, params: [value] }) }) });
    } else if (typeof db.query === "function") {
        result = await db.query(sql, [value]);
    } else {
        throw new TypeError(
            "enqueue: the first argument must be a pool or a transaction of pg, Drizzle, Kysely or Prisma",
        );
    }
    return (Array.isArray(result) ? result : result.rows).map((row) => row.id);
}

/** In a task's transaction, the TaskPool whose savepoint is open.  It may come from another copy of the package. */
const SAVEPOINT_OWNER = Symbol.for("pg-ruststream.savepointOwner");

/** A pool, and also each of its connections.  Drizzle recognizes a pool by the name of its class. */
class TaskPool {
    static readonly name = "TaskPool"; // A minifier renames the class.
    readonly #task: Task;

    constructor(task: Task) {
        this.#task = task;
    }

    async connect(): Promise<TaskPool> {
        return new TaskPool(this.#task);
    }

    // The worker owns the real connection.
    release(): void {}
    async end(): Promise<void> {}

    async query(query: string | QueryConfig, values?: unknown[]): Promise<unknown> {
        const transaction: Transaction & { [SAVEPOINT_OWNER]?: TaskPool } = await this.#task.transaction();
        const text = typeof query === "string" ? query : query.text;
        const owner = transaction[SAVEPOINT_OWNER];
        // A rollback of the savepoint would silently undo this statement too, and waiting for it could deadlock.
        if (owner && owner !== this) {
            throw new Error(
                "a task has only one connection. Inside the ORM's transaction, use only that transaction's object. " +
                    "Await the transaction before the next query.",
            );
        }
        if (/^(begin|start transaction) .*\b(isolation|read|deferrable)\b/i.test(text)) {
            throw new Error(
                "inside a task, the ORM's transaction is a savepoint. Omit its isolation level and access mode.",
            );
        }
        const command = /^(begin|commit|rollback)\s*$/i.exec(text)?.[1]?.toLowerCase();
        if (!command) return transaction.query(query, values);
        if (command === "begin") {
            transaction[SAVEPOINT_OWNER] = this;
            return transaction.query("SAVEPOINT ruststream_orm");
        }
        const release = () => transaction.query("RELEASE SAVEPOINT ruststream_orm");
        const rollBack = () => transaction.query("ROLLBACK TO SAVEPOINT ruststream_orm").then(release);
        // Without an owner, this is the ORM's rollback after a failed commit.  Like a failed COMMIT, that has undone
        // the writes already.
        if (owner) {
            try {
                if (command === "rollback") await rollBack();
                else await release().catch((error) => rollBack().then(() => Promise.reject(error)));
            } finally {
                transaction[SAVEPOINT_OWNER] = undefined;
            }
        }
        return { command: command.toUpperCase(), rows: [], rowCount: null };
    }
}

/** Return a pool for Drizzle or Kysely that uses the task's transaction.  Their transactions become savepoints. */
export function taskPool(task: Task): Pool {
    if (typeof task?.transaction !== "function") throw new TypeError("taskPool: pass the task that run has received");
    return new TaskPool(task) as unknown as Pool;
}
