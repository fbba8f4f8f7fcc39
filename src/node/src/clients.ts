/** Give the worker's clients the class, settings and hooks of the application's pool, except its timeouts. */
import { promisify } from "node:util";
import pg from "pg";
// @ts-expect-error: node-postgres exports this module without types.
import utils from "pg/lib/utils.js";
import { ignore, tryRead } from "./log.ts";

/** The parts of a pool and a client that the types of node-postgres omit. */
type Pool = pg.Pool & { Client?: typeof pg.Client };
type Client = pg.Client & { connectionParameters: Record<string, unknown>; processID: number };

const TIMEOUTS = ["statement_timeout", "lock_timeout", "transaction_timeout"];

const { builtins, arrayParser } = pg.types;
const PARSERS = new Map<number, (text: string) => unknown>([
    [builtins.BOOL, (text) => text === "t"],
    [builtins.INT4, Number],
    [builtins.FLOAT8, Number],
    [builtins.JSON, JSON.parse],
    [builtins.JSONB, JSON.parse],
    // @ts-expect-error: The types of node-postgres describe another version of this parser.
    [1009, (text) => arrayParser.create(text).parse()], // text[]
]);

/** The parsers for our own statements, because an application may replace those of its pool and the global ones. */
export const OWN_TYPES = {
    getTypeParser: (oid: number, format?: string) =>
        format === "binary" ? pg.types.getTypeParser(oid, format) : (PARSERS.get(oid) ?? String),
} as pg.CustomTypesConfig;

/** An entry in the client's config would not suffice, because a URL overrides it. */
function liftQueryTimeout(client: pg.ClientBase) {
    (client as Client).connectionParameters.query_timeout = 0;
}

/** Return a client that is not connected yet. Read the pool's settings each time, because its password may change. */
export function newClient(application: Pool): pg.Client {
    const { options, Client = pg.Client } = application;
    const config = {
        ...options,
        password: options.password, // not enumerable
        connectionTimeoutMillis: options.connectionTimeoutMillis || 10_000,
        pipeline: false,
    };
    let client = new Client(config);
    // The worker needs the protocol's messages and the transaction's status, which pg-native and old forks hide.
    if (!client.connection || !client.getTransactionStatus) client = new pg.Client(config);
    liftQueryTimeout(client); // A slow claim could still commit.
    // The next statement reports a lost connection.
    return client.on("error", ignore);
}

/**
 * Return the function with which the pool's clients convert a parameter. A linked checkout imports its own copy of
 * node-postgres, which lacks the application's pg.defaults. Only a query that is being sent reveals that function.
 */
export function findConverter({ Client = pg.Client }: Pool) {
    let convert: (value: unknown) => string | Buffer | null = utils.prepareValue;
    const bind = ({ valueMapper = convert }) => (convert = valueMapper);
    const wire = { parse: ignore, bind, describe: ignore, execute: ignore, sync: ignore };
    // The queries of pg-native have no such method.
    tryRead(() => new (Reflect.get(Client, "Query"))("SELECT").prepare(wire));
    return convert;
}

/** Run the pool's hooks for a new client, and return the texts and values that they have sent. */
export async function runHooks(application: pg.Pool, client: pg.PoolClient) {
    const { query } = client;
    const sent: string[] = [];
    let isRecording = true;
    const record = (client.query = ((...call: [string | pg.QueryConfig, unknown?]) => {
        const { text, values = call[1] } = typeof call[0] === "string" ? { text: call[0] } : call[0];
        if (isRecording) sent.push(...[text, values].flat().filter((each) => typeof each === "string"));
        return Reflect.apply(query, client, call);
    }) as typeof query);

    const { onConnect, verify } = application.options;
    await onConnect?.(client);
    await Promise.all(application.listeners("connect").map((each) => each.call(application, client)));
    if (verify) await promisify(verify)(client);

    isRecording = false;
    // A hook may have added its own wrapper, which must stay.
    if (client.query === record) client.query = query;
    return sent;
}

/**
 * Turn off the server's timeouts that the pool's settings, its URL or its hooks name. A timeout of the role or the
 * database is not the pool's, so it stays.
 */
export async function liftTimeouts(client: pg.ClientBase, sentByHooks: string[]) {
    const { connectionParameters: parameters, processID } = client as Client;
    const texts = [parameters.options, ...sentByHooks].join(" ").toLowerCase().replaceAll("-", "_");
    const names = TIMEOUTS.filter((name) => parameters[name] || texts.includes(name));
    if (names.length === 0) return;
    // A pooler invents the process id that the driver knows. Its sessions serve the application too, so change none.
    await client.query(`SET LOCAL statement_timeout = 0;
        SELECT pg_catalog.set_config(name, '0', false)
        FROM pg_catalog.unnest('{${names.join()}}'::pg_catalog.text[]) AS name
        WHERE pg_catalog.current_setting(name, true) IS NOT NULL
            AND pg_catalog.pg_backend_pid() OPERATOR(pg_catalog.=) ${Number(processID)}`);
}

/** Make a client of the application's pool fit for our own statements. The caller must not return it to the pool. */
export function takeOver(client: pg.ClientBase) {
    liftQueryTimeout(client);
    for (const [oid, parse] of PARSERS) client.setTypeParser(oid, parse);
}
