/*-------------------------------------------------------------------------
 *
 * search.c
 *	  Search the payloads of SQLite, MySQL and MariaDB for a text.
 *
 * The comparison runs here, because these databases cannot decode all escapes of a JSON text, and
 * SQLite knows the case of only ASCII letters.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/sqlite_mysql/rows.h"
#include "cli/serve/sqlite_mysql/search.h"
#include "cli/serve/unicode.h"

#include <stdlib.h>
#include <string.h>
#include <wctype.h>

/* Read many short payloads at a time, but long ones separately, to limit the memory. */
#define PART_ROWS 1000
#define IS_SHORT "LENGTH({payload}) <= 16384"

#define PART(start)                                                                                \
	"SELECT {id}, CASE WHEN " IS_LISTED " AND " IS_SHORT " THEN {payload} END,"                    \
	" CASE WHEN " IS_LISTED " AND NOT " IS_SHORT " THEN 1 ELSE 0 END"                              \
	" FROM {table}{id_index}" start " ORDER BY {id} DESC LIMIT :limit"

enum
{
	PART_ID,
	PART_PAYLOAD,
	PART_IS_LONG
};

typedef struct search
{
	rs_binding with;
	locale_t unicode; /* 0 if the system has no locale with UTF-8 */
	char *wanted;     /* folded */
	size_t wanted_length;
	int enough;
	int64_t deadline;
	rs_rows *ids;
} search;

/* ------------------------------------------------------------------ comparison */

/* Return the number of an escape such as \u00fc, or -1. */
static long
read_code_unit(const char *at, const char *end)
{
	char digits[5] = "";

	if (end - at < 6 || at[0] != '\\' || at[1] != 'u')
		return -1;
	memcpy(digits, at + 2, 4);
	return strspn(digits, "0123456789abcdefABCDEF") == 4 ? strtol(digits, NULL, 16) : -1;
}

/* Read the JSON escape that begins with a backslash.  Return its length, or 0 if it is none. */
static size_t
read_escape(const char *at, const char *end, uint32_t *character)
{
	static const char letters[] = "\"\\/bfnrt";
	static const char meanings[] = "\"\\/\b\f\n\r\t";
	const char *letter = end - at > 1 ? memchr(letters, at[1], strlen(letters)) : NULL;
	long first = read_code_unit(at, end);
	long second = first >= 0xD800 && first < 0xDC00 ? read_code_unit(at + 6, end) : -1;

	if (letter != NULL)
	{
		*character = (uint32_t) meanings[letter - letters];
		return 2;
	}
	if (second >= 0xDC00 && second < 0xE000)
	{
		*character = (uint32_t) (0x10000 + ((first - 0xD800) << 10) + (second - 0xDC00));
		return 12;
	}
	*character = (uint32_t) first;
	return first >= 0 ? 6 : 0;
}

/* Go through the upper case, because some capitals have two small letters, such as sigma. */
static uint32_t
fold_character(locale_t unicode, uint32_t character)
{
	if (character >= 0x80 && unicode != (locale_t) 0)
		return (uint32_t) towlower_l(towupper_l((wint_t) character, unicode), unicode);
	return character >= 'A' && character <= 'Z' ? character + ('a' - 'A') : character;
}

/* Return a new text in lower case, and perhaps with its JSON escapes decoded.  NULL: no memory. */
static char *
fold(locale_t unicode, rs_value text, bool decodes, size_t *length)
{
	const char *end = text.text + text.length;
	char *result = malloc(text.length * 3 + 1); /* an invalid byte becomes three */
	char *to = result;

	if (result == NULL)
		return NULL;
	for (const char *at = text.text; at < end;)
	{
		uint32_t character = (unsigned char) *at;
		size_t used = 0;

		if (character < 0x80 && character != '\\')
		{
			*to++ = (char) fold_character(unicode, character);
			at++;
			continue;
		}
		if (decodes && *at == '\\')
			used = read_escape(at, end, &character);
		at += used > 0 ? used : read_character(at, end, &character);
		to = write_character(to, fold_character(unicode, character));
	}
	*length = (size_t) (to - result);
	return result;
}

/* Append the id if the payload contains the text, either as it is stored or decoded. */
static bool
compare(search *work, const rs_value *id, rs_value payload)
{
	int readings = memchr(payload.text, '\\', payload.length) != NULL ? 2 : 1;

	for (int reading = 0; reading < readings; reading++)
	{
		size_t length;
		char *folded = fold(work->unicode, payload, reading == 1, &length);
		bool is_found;

		if (folded == NULL)
			return rs_out_of_memory(work->with.session->error);
		is_found = memmem(folded, length, work->wanted, work->wanted_length) != NULL;
		free(folded);
		if (is_found)
			return rs_receive_row(work->with.session, work->ids, id, 1);
	}
	return true;
}

/* --------------------------------------------------------------------- reading */

static bool
compare_long(search *work, rs_value *id)
{
	rs_arena arena = {0};
	rs_rows found = {.arena = &arena};
	bool done = rs_run_template(&work->with, "SELECT {payload} FROM {table} WHERE {id} IN (:ids)",
								(rs_ids){id, 1}, &found);

	if (done && found.count > 0 && found.row[0][0].text != NULL)
		done = compare(work, id, found.row[0][0]);
	rs_arena_free(&arena);
	return done;
}

static bool
may_continue(const search *work)
{
	return work->ids->count < work->enough && rs_monotonic() < work->deadline;
}

/* Compare the next rows below the id *last, and update that.  Set *count to the number of rows. */
static bool
search_part(search *work, rs_value *last, int *count)
{
	rs_arena arena = {0};
	rs_rows rows = {.arena = &arena};
	bool done;

	work->with.value[RS_PARAM_ID] = *last;
	done =
		rs_run_template(&work->with, last->kind == RS_NULL ? PART("") : PART(" WHERE {id} < :id"),
						(rs_ids){0}, &rows);
	for (int i = 0; done && i < rows.count && may_continue(work); i++)
	{
		rs_value *row = rows.row[i];

		if (row[PART_IS_LONG].integer != 0)
			done = compare_long(work, &row[PART_ID]);
		else if (row[PART_PAYLOAD].text != NULL)
			done = compare(work, &row[PART_ID], row[PART_PAYLOAD]);
	}
	*count = rows.count;
	if (rows.count > 0)
		*last = rs_copy_value(work->ids->arena, &rows.row[rows.count - 1][PART_ID]);
	rs_arena_free(&arena);
	return done && rs_check_memory(work->with.session, work->ids->arena);
}

bool
sqlite_mysql_search(sqlite_mysql *me, rs_plan *plan, const char *text, int enough, int64_t deadline,
					rs_rows *ids)
{
	search work = {.with = rs_binding_of(me->db->session, plan),
				   .unicode = open_unicode_locale(),
				   .enough = enough,
				   .deadline = deadline,
				   .ids = ids};
	rs_value last = RS_VALUE_NULL;
	int count = plan->table.column[RS_ROLE_PAYLOAD] != NULL ? PART_ROWS : 0;
	bool done;

	work.with.value[RS_PARAM_LIMIT] = rs_integer(PART_ROWS);
	work.wanted = fold(work.unicode, rs_text(text), false, &work.wanted_length);
	done = work.wanted != NULL || rs_out_of_memory(me->db->session->error);
	for (int read = 0; done && count == PART_ROWS && read < RECENT_ROWS && may_continue(&work);
		 read += count)
		done = search_part(&work, &last, &count);
	free(work.wanted);
	if (work.unicode != (locale_t) 0)
		freelocale(work.unicode);
	if (!done)
		(void) sqlite_mysql_fail(me);
	return done && (ids->count >= enough || rs_monotonic() < deadline);
}
