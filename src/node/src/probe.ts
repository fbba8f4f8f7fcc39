/**
 * Ask the server on a new connection whether it still runs a statement that has got no answer.
 *
 * Node cannot set TCP_USER_TIMEOUT, so TCP would need 15 minutes to notice a vanished server.
 */
import type { Socket } from "node:net";
import type pg from "pg";
import { newClient, OWN_TYPES } from "./clients.ts";
import { ignore } from "./log.ts";

export const PROBE_SECONDS = 10;

// A session that hides its statement may be ours. A wrapper of client.query may put a comment before our marker.
const LOST = `SELECT marker FROM pg_catalog.unnest($1::pg_catalog.text[]) AS marker
  WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_stat_activity WHERE usename OPERATOR(pg_catalog.=) SESSION_USER
    AND (state IS NULL AND datid IS NOT NULL OR state OPERATOR(pg_catalog.=) 'disabled'
      OR state OPERATOR(pg_catalog.=) 'active' AND pg_catalog.strpos(query, marker) OPERATOR(pg_catalog.>) 0))`;

/** Uses one connection at a time, however many statements wait. */
export class Probe {
    readonly #application: pg.Pool;
    /** The markers for the next visit. A running visit may have looked before their statements began. */
    readonly #markers = new Set<string>();
    #lastVisit: Promise<string[]> = Promise.resolve([]);

    constructor(application: pg.Pool) {
        this.#application = application;
    }

    /** Return true if the server is unreachable, or runs no statement with this marker. */
    async isLost(marker: string) {
        if (this.#markers.size === 0) this.#lastVisit = this.#lastVisit.then(() => this.#visit().catch(() => []));
        this.#markers.add(marker);
        return (await this.#lastVisit).includes(marker);
    }

    /** Return the markers of the lost statements. Reject if the server answers, but not our question. */
    async #visit(): Promise<string[]> {
        const markers = [...this.#markers];
        this.#markers.clear();
        const client = newClient(this.#application);
        const socket = () => client.connection.stream as Socket; // TLS replaces it.
        try {
            const connecting = client.connect();
            socket().unref();
            await connecting;
            // A full pooler does not answer the probe either.
            const query = { text: LOST, values: [markers], types: OWN_TYPES, query_timeout: PROBE_SECONDS * 1000 };
            return (await client.query(query)).rows.map((row) => row.marker);
        } catch (error) {
            // A refused login, or a function for the password that fails, says nothing about the statements.
            if (socket().bytesRead > 0) throw error;
            return markers;
        } finally {
            client.end().catch(ignore);
        }
    }
}
