// Run a statement on the application's connection.

/** A pool or client of node-postgres. */
export type Database = { query(text: string, values: string[]): Promise<{ rows: Row[] }> };

type Row = { id: string | null };

/** Run a query whose one parameter stands between two texts, and return the rows. */
export async function select(db: Database, before: string, value: string, after: string): Promise<Row[]> {
    return (await db.query(`${before}$1${after}`, [value])).rows;
}
