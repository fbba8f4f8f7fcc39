/*-------------------------------------------------------------------------
 *
 * rows.c
 *	  Decide which rows are a subscription's tasks, and find them by the ids that the page shows.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/sqlite_mysql/rows.h"

#include <string.h>

bool
sqlite_mysql_shares_dead_letters(sqlite_mysql *me, const rs_plan *plan)
{
	static const char template[] = "SELECT 1 FROM ruststream_subscription WHERE queue = :id"
								   " AND COALESCE(group_name, name) <> :group"
								   " AND :dead_group IN (dead_letter, COALESCE(group_name, name))";
	rs_value queue = rs_text(plan->subscription.queue);

	return first_row(sqlite_mysql_find(me, plan, "", template, queue)) != NULL;
}

const char *
sqlite_mysql_id_text(sqlite_mysql *me, const rs_value *id)
{
	/* Unlike SQLite, MySQL finds a binary id by its text. */
	if (id->kind == RS_BYTES && me->db->driver->dialect == RS_DIALECT_MYSQL &&
		strlen(id->text) == id->length && rs_is_utf8(id->text, id->length))
		return id->text;
	return rs_text_of_id(&me->arena, id);
}

static bool
is_ascii(const char *text)
{
	while (*text != '\0' && (unsigned char) *text < 0x80)
		text++;
	return *text == '\0';
}

/* Set *charset to that of MySQL's id column, or to NULL if the column can be compared with any
 * text. */
static bool
find_narrow_charset(rs_session *session, rs_plan *plan, const char **charset)
{
	rs_rows found = {.arena = &plan->arena};
	const char *query;

	*charset = NULL;
	if (session->driver->dialect != RS_DIALECT_MYSQL)
		return true;
	query = rs_render(RS_DIALECT_MYSQL, plan, "SELECT CHARSET(MAX({id})) FROM {table} WHERE FALSE");
	if (!rs_check_memory(session, &plan->arena) || !rs_query(session, &found, query, NULL, 0))
		return false;
	if (found.count > 0 && !rs_is_among(found.row[0][0].text, "binary utf8mb4"))
		*charset = found.row[0][0].text;
	return true;
}

static bool
check_charset(sqlite_mysql *me, const char *charset, const char *text, bool *fits)
{
	rs_session *session = me->db->session;
	const char *query;

	*fits = true;
	if (charset == NULL || is_ascii(text))
		return true;
	/* Without the first CONVERT, MySQL would give the parameter that character set, and fail. */
	query = rs_print(&me->arena,
					 "SELECT 1 FROM DUAL WHERE HEX(?) ="
					 " HEX(CONVERT(CONVERT(CONVERT(? USING utf8mb4) USING %s) USING utf8mb4))",
					 charset);
	if (!rs_check_memory(session, &me->arena) ||
		!rs_execute(session, NULL, query, RS_VALUES(rs_text(text), rs_text(text))))
		return false;
	*fits = session->found > 0;
	return true;
}

bool
sqlite_mysql_check_id(sqlite_mysql *me, rs_plan *plan, const char *text, bool *fits)
{
	const char *charset = NULL;

	return (is_ascii(text) || find_narrow_charset(me->db->session, plan, &charset)) &&
		   check_charset(me, charset, text, fits);
}

static bool
has_binary_ids(const sqlite_mysql *me, const rs_plan *plan)
{
	const rs_value *column = rs_find_column(&plan->columns, plan->table.column[RS_ROLE_ID]);

	/* Each column of SQLite can store bytes. */
	return me->db->driver->dialect == RS_DIALECT_SQLITE ||
		   strstr(column[RS_COLUMN_TYPE].text, "binary") != NULL;
}

const char *
sqlite_mysql_recorded_id(sqlite_mysql *me, const rs_plan *plan, const char *text)
{
	rs_value id = rs_text(text);

	if (me->db->driver->dialect != RS_DIALECT_MYSQL || !has_binary_ids(me, plan) ||
		rs_decode_id(RS_DIALECT_MYSQL, &me->arena, text).kind == RS_BYTES)
		return text;
	id.kind = RS_BYTES;
	return rs_text_of_id(&me->arena, &id);
}

/* List the values that the texts can stand for. */
static bool
list_spellings(sqlite_mysql *me, rs_plan *plan, const json_t *texts, rs_ids *all)
{
	const char *charset;

	*all =
		(rs_ids){.id = rs_alloc(&me->arena, sizeof(rs_value) * (json_array_size(texts) * 2 + 1))};
	if (!rs_check_memory(me->db->session, &me->arena) ||
		!find_narrow_charset(me->db->session, plan, &charset))
		return false;
	for (size_t i = 0; i < json_array_size(texts); i++)
	{
		const char *text = json_string_value(json_array_get(texts, i));
		rs_value decoded = rs_decode_id(me->db->driver->dialect, &me->arena, text);
		bool fits;

		if (!check_charset(me, charset, text, &fits))
			return false;
		if (fits)
			all->id[all->count++] = rs_text(text);
		if (decoded.kind != RS_NULL && has_binary_ids(me, plan))
			all->id[all->count++] = decoded;
	}
	return true;
}

bool
sqlite_mysql_find_ids(sqlite_mysql *me, rs_plan *plan, const json_t *texts, const char *condition,
					  rs_ids *found)
{
	rs_binding with = rs_binding_of(me->db->session, plan);
	const char *template = rs_print(
		&me->arena, "SELECT {id} FROM {table}{id_index} WHERE {id} IN (:ids) AND %s", condition);
	rs_rows rows = {.arena = &me->arena};
	json_t *wanted;
	rs_ids similar;

	if (!list_spellings(me, plan, texts, &similar) ||
		!rs_run_template(&with, template, similar, &rows))
		return false;
	/* A database also finds 12 for "012" or "12 chairs", and a collation may ignore case. */
	wanted = json_object();
	for (size_t i = 0; i < json_array_size(texts); i++)
		json_object_set(wanted, json_string_value(json_array_get(texts, i)), json_true());
	similar = rs_ids_of(&rows);
	*found = (rs_ids){.id = similar.id};
	for (int i = 0; i < similar.count; i++)
	{
		/* Workers and the log write each binary id in hex, also one that the page shows as text. */
		if (json_object_del(wanted, sqlite_mysql_id_text(me, &similar.id[i])) == 0 ||
			json_object_del(wanted, rs_text_of_id(&me->arena, &similar.id[i])) == 0)
			found->id[found->count++] = similar.id[i];
	}
	json_decref(wanted);
	return rs_check_memory(with.session, &me->arena);
}
