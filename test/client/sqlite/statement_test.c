/*-------------------------------------------------------------------------
 *
 * statement_test.c
 *	  Tests that SQLite accepts every statement for every kind of table, and never
 *	  sorts or scans a queue.
 *
 * The tables have every combination of roles that affects claims, and the indexes that the client
 * requires, without statistics.  The test reads the plans from EXPLAIN QUERY PLAN.
 *
 *-------------------------------------------------------------------------
 */
#include "core/core.h"
#include "tap.h"

#include <sqlite3.h>
#include <string.h>

static sqlite3 *db;
static int statements;
static int wrong;

static const char *const columns[RS_ROLE_COUNT] = {
	[RS_ROLE_ID] = "id",
	[RS_ROLE_GROUP] = "grou\"p",
	[RS_ROLE_PRIORITY] = "priority",
	[RS_ROLE_PARTITION_KEY] = "partition",
	[RS_ROLE_RETRY_AFTER] = "retry_after",
	[RS_ROLE_ATTEMPT] = "attempt",
	[RS_ROLE_PROCESSED_AT] = "processed_at",
	[RS_ROLE_LOCKED_UNTIL] = "locked_until",
	[RS_ROLE_HEADERS] = "headers",
	[RS_ROLE_PAYLOAD] = "order",
	[RS_ROLE_OUTCOME] = "outcome",
	[RS_ROLE_UNIQUE_KEY] = "once",
};

static void
complain(const char *text, const char *what)
{
	wrong++;
	printf("# %s\n# %s\n", text, what);
}

static void
run(const char *text)
{
	char *message = NULL;

	if (sqlite3_exec(db, text, NULL, NULL, &message) != SQLITE_OK)
		complain(text, message);
	sqlite3_free(message);
}

static void
never_held(sqlite3_context *context, int count, sqlite3_value **values)
{
	(void) count;
	(void) values;
	sqlite3_result_int(context, 0);
}

/*
 * The queue must be read in the order of an index, or of its rowid if the claim order is only the
 * id. A sort would read all rows.
 */
static bool
is_harmless(const char *step, bool by_id_alone, bool may_sort)
{
	if (strstr(step, "TEMP B-TREE") != NULL)
		return may_sort;
	return strncmp(step, "SCAN ruststream_row", 19) != 0 || by_id_alone ||
		   strstr(step, "USING") != NULL;
}

static void
check_plan(const char *text, bool by_id_alone, bool may_sort)
{
	char explain[36864];
	sqlite3_stmt *statement;

	(void) snprintf(explain, sizeof(explain), "EXPLAIN QUERY PLAN %s", text);
	if (sqlite3_prepare_v2(db, explain, -1, &statement, NULL) != SQLITE_OK)
	{
		complain(text, sqlite3_errmsg(db));
		return;
	}
	while (sqlite3_step(statement) == SQLITE_ROW)
	{
		const char *step = (const char *) sqlite3_column_text(statement, 3);

		if (!is_harmless(step, by_id_alone, may_sort))
			complain(text, step);
	}
	(void) sqlite3_finalize(statement);
}

static void
check_statement(const char *text, rs_operation operation, const rs_table *table,
				const rs_statement *rendered)
{
	bool by_id_alone = table->column[RS_ROLE_GROUP] == NULL &&
					   table->column[RS_ROLE_PRIORITY] == NULL &&
					   table->column[RS_ROLE_RETRY_AFTER] == NULL;
	sqlite3_stmt *statement;

	statements++;
	if (sqlite3_prepare_v2(db, text, -1, &statement, NULL) != SQLITE_OK)
	{
		complain(text, sqlite3_errmsg(db));
		return;
	}
	if (sqlite3_bind_parameter_count(statement) != rendered->parameter_count)
		complain(text, "wrong number of parameters");
	(void) sqlite3_finalize(statement);
	/* These count rows in any order up to a limit.  But a count of tasks must not read finished
	 * ones. */
	if (operation == RS_OP_DEPTH_DEAD_GROUP ||
		(operation == RS_OP_DEPTH_OF_QUEUE && table->column[RS_ROLE_PROCESSED_AT] == NULL))
		return;
	/* A redrive reads all waiting rows once.  A search by keys sorts the heads that it has found.
	 */
	if (operation != RS_OP_RESTORE_PLACE)
		check_plan(text, by_id_alone, operation == RS_OP_BEST_HEAD);
}

static void
check_table(const rs_table *table)
{
	char text[32768];

	run("DROP TABLE IF EXISTS \"a \"\"queue\"");
	run("CREATE TABLE \"a \"\"queue\" (id INTEGER PRIMARY KEY, \"grou\"\"p\" TEXT, priority "
		"INTEGER,"
		" partition TEXT, retry_after TEXT, attempt INTEGER, processed_at TEXT, locked_until TEXT,"
		" headers TEXT, \"order\" TEXT, outcome TEXT, once TEXT UNIQUE)");
	for (int index = 0; index < RS_INDEX_COUNT; index++)
	{
		if (!rs_index_is_needed(RS_DIALECT_SQLITE, table, (rs_index) index))
			continue;
		(void) rs_index_render(RS_DIALECT_SQLITE, table, (rs_index) index, text, sizeof(text));
		run(text);
	}
	for (int operation = 0; operation < RS_OPERATION_COUNT; operation++)
	{
		int count = rs_statement_count(RS_DIALECT_SQLITE, (rs_operation) operation, table);

		for (int i = 0; i < count; i++)
		{
			rs_statement rendered = rs_statement_render(RS_DIALECT_SQLITE, (rs_operation) operation,
														i, table, text, sizeof(text));

			check_statement(text, (rs_operation) operation, table, &rendered);
		}
	}
}

/* Try to take the row with this id and the key "k".  Return true if it was taken. */
static bool
takes(const rs_table *table, int id)
{
	char text[32768];
	char key[16];
	rs_statement rendered =
		rs_statement_render(RS_DIALECT_SQLITE, RS_OP_TAKE_ROW, 0, table, text, sizeof(text));
	sqlite3_stmt *statement;
	bool found;

	(void) snprintf(key, sizeof(key), "key-%d", id);
	if (sqlite3_prepare_v2(db, text, -1, &statement, NULL) != SQLITE_OK)
	{
		complain(text, sqlite3_errmsg(db));
		return false;
	}
	for (int i = 0; i < rendered.parameter_count; i++)
	{
		if (rendered.parameters[i] == RS_PARAM_ID)
			(void) sqlite3_bind_int(statement, i + 1, id);
		else if (rendered.parameters[i] != RS_PARAM_LOWER_BOUND_PRIORITY)
			(void) sqlite3_bind_text(statement, i + 1,
									 rendered.parameters[i] == RS_PARAM_KEY   ? key
									 : rendered.parameters[i] == RS_PARAM_NOW ? "2026-01-01"
																			  : "k",
									 -1, SQLITE_TRANSIENT);
	}
	found = sqlite3_step(statement) == SQLITE_ROW;
	(void) sqlite3_finalize(statement);
	return found;
}

/*
 * In the advisory lock form, an earlier row of the candidate's partition key may have returned to
 * the queue after the search.  The candidate must then not be taken.
 */
static void
test_takes(void)
{
	rs_table table = {.schema = "main",
					  .name = "lines",
					  .lock_key = "key-{id}",
					  .column = {[RS_ROLE_ID] = "id", [RS_ROLE_PARTITION_KEY] = "partition"}};

	run("CREATE TABLE lines (id INTEGER PRIMARY KEY, partition TEXT, priority INTEGER,"
		" retry_after TEXT, attempt INTEGER);"
		"INSERT INTO lines (id, partition, priority, retry_after) VALUES (1, 'k', NULL, "
		"'2030-01-01'),"
		" (2, 'other', NULL, NULL), (3, 'k', 2, '2025-01-01'), (4, 'k', 2, NULL), (5, 'k', 1, "
		"'2025-01-01'),"
		" (6, NULL, 9, NULL), (7, NULL, 9, NULL)");
	ok(takes(&table, 1) && !takes(&table, 3) && !takes(&table, 5), "only the first id is taken");
	ok(takes(&table, 7), "any row without a partition key may be taken");
	table.column[RS_ROLE_RETRY_AFTER] = "retry_after";
	ok(takes(&table, 4) && !takes(&table, 3) && !takes(&table, 1) && !takes(&table, 5),
	   "with retry_after, only the first undelayed row is taken");
	table.column[RS_ROLE_PRIORITY] = "priority";
	ok(takes(&table, 5) && !takes(&table, 4) && !takes(&table, 3) && !takes(&table, 1),
	   "with priorities, only the due row with the lowest value is taken");
	run("UPDATE lines SET priority = NULL, retry_after = '2025-01-01' WHERE id = 1");
	table.column[RS_ROLE_ATTEMPT] = "attempt";
	ok(takes(&table, 1) && !takes(&table, 5), "a row that has become due goes first");
}

/* With statistics, SQLite may read a whole table to build a Bloom filter for a join. */
static void
test_statistics(void)
{
	rs_table table = {.schema = "main",
					  .name = "history",
					  .column = {[RS_ROLE_ID] = "id",
								 [RS_ROLE_PARTITION_KEY] = "partition",
								 [RS_ROLE_PROCESSED_AT] = "done",
								 [RS_ROLE_LOCKED_UNTIL] = "lease"}};
	char text[32768] = "EXPLAIN QUERY PLAN ";
	size_t length = strlen(text);
	sqlite3_stmt *plan = NULL;
	bool has_filter = false;
	int steps = 0;

	run("CREATE TABLE history (id INTEGER PRIMARY KEY, partition TEXT, done TEXT, lease TEXT);"
		"CREATE INDEX tasks ON history (id) WHERE done IS NULL;"
		"CREATE INDEX leases ON history (lease) WHERE lease IS NOT NULL;"
		"WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20000)"
		" INSERT INTO history SELECT i, i % 50, iif(i > 10, '2025-01-01', NULL), NULL FROM n;"
		"ANALYZE history");
	(void) rs_statement_render(RS_DIALECT_SQLITE, RS_OP_CLAIM_ROW, 0, &table, text + length,
							   sizeof(text) - length);
	(void) sqlite3_prepare_v2(db, text, -1, &plan, NULL);
	for (; sqlite3_step(plan) == SQLITE_ROW; steps++)
		has_filter |= strstr((const char *) sqlite3_column_text(plan, 3), "BLOOM FILTER") != NULL;
	(void) sqlite3_finalize(plan);
	ok(steps > 0 && !has_filter, "after ANALYZE, a claim with partition keys builds no filter");
}

int
main(void)
{
	static const char *const functions[] = {
		"ruststream_lease",      "ruststream_had_lease",   "ruststream_is_skipped",
		"ruststream_skipped_id", "ruststream_key_is_held", "ruststream_partition_is_held"};
	static const rs_role optional[] = {RS_ROLE_GROUP,       RS_ROLE_PRIORITY, RS_ROLE_PARTITION_KEY,
									   RS_ROLE_RETRY_AFTER, RS_ROLE_ATTEMPT,  RS_ROLE_PROCESSED_AT,
									   RS_ROLE_HEADERS,     RS_ROLE_PAYLOAD};
	int tables = 0;
	char name[128];

	if (sqlite3_open(":memory:", &db) != SQLITE_OK)
		return 2;
	for (size_t i = 0; i < sizeof(functions) / sizeof(functions[0]); i++)
		(void) sqlite3_create_function(db, functions[i], -1, SQLITE_UTF8, NULL, never_held, NULL,
									   NULL);
	for (int form = 0; form < 3; form++)
	{
		for (unsigned roles = 0; roles < 1u << 8; roles++)
		{
			rs_table table = {.schema = "main", .name = "a \"queue", .column = {columns[0]}};

			for (int i = 0; i < 8; i++)
				table.column[optional[i]] = roles & (1u << i) ? columns[optional[i]] : NULL;
			if (table.column[RS_ROLE_PROCESSED_AT] != NULL && table.column[RS_ROLE_PAYLOAD] != NULL)
			{
				table.column[RS_ROLE_OUTCOME] = columns[RS_ROLE_OUTCOME];
				table.column[RS_ROLE_UNIQUE_KEY] = columns[RS_ROLE_UNIQUE_KEY];
			}
			if (form == 0)
				table.lock_key = "it's {grou\"p}-{{{id}}}";
			else
				table.column[RS_ROLE_LOCKED_UNTIL] = columns[RS_ROLE_LOCKED_UNTIL];
			table.fifo = form == 2;
			if (rs_table_check(&table).code != RS_OK ||
				rs_table_check_dialect(RS_DIALECT_SQLITE, &table).code != RS_OK)
				continue;
			check_table(&table);
			table.keeps_place = rs_index_is_needed(RS_DIALECT_SQLITE, &table, RS_INDEX_RETRY);
			if (table.keeps_place)
				check_table(&table);
			tables++;
		}
	}
	test_takes();
	test_statistics();
	(void) sqlite3_close(db);
	(void) snprintf(name, sizeof(name), "%d statements of %d tables neither sort nor scan a queue",
					statements, tables);
	ok(wrong == 0, name);
	return done_testing();
}
