/*-------------------------------------------------------------------------
 *
 * literal.c
 *	  The driver for MySQL and MariaDB: write a value into the text of a statement.
 *
 * The meaning of quotes and backslashes depends on the character set and the SQL mode, and a
 * handler can change both.  So we write each byte of a string as two hexadecimal digits, which
 * cannot end a literal in any session.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/mysql/internal.h"

static void
write_byte(FILE *out, unsigned char byte)
{
	static const char digits[] = "0123456789ABCDEF";

	(void) putc_unlocked(digits[byte >> 4], out);
	(void) putc_unlocked(digits[byte & 0xF], out);
}

static void
write_string(FILE *out, const char *character_set, const rs_value *value, bool doubles_percent)
{
	(void) fprintf(out, "_%s X'", character_set);
	for (size_t i = 0; i < value->length; i++)
	{
		write_byte(out, (unsigned char) value->text[i]);
		if (doubles_percent && value->text[i] == '%')
			write_byte(out, '%');
	}
	(void) fputc('\'', out);
}

/*
 * Write a constant that acts like a quoted string: it has the connection's collation, but
 * yields to that of a column.  CAST and COLLATE would not yield.
 *
 * On both servers, DATE_FORMAT copies its format into the connection's collation, and keeps the
 * format's coercibility.  But it returns NULL for an empty format.
 *
 * MariaDB declares that DATE_FORMAT's result has no decimals, so it would round the text in
 * arithmetic and in comparisons with numbers.  CONCAT's result has any number of decimals.
 *
 * If a handler has chosen another character set, that copy would garble the text.  The date's
 * COLLATE then makes the server refuse the statement.
 */
static void
write_in_connection_collation(FILE *out, const rs_value *value)
{
	if (value->length == 0)
	{
		/* MariaDB has an SQL mode in which '' is NULL. */
		(void) fputs("LEFT('x', 0)", out);
		return;
	}
	(void) fputs("CONCAT(DATE_FORMAT('2000-01-01' COLLATE utf8mb4_bin, ", out);
	write_string(out, "utf8mb4", value, true);
	(void) fputs("))", out);
}

/*
 * Write a value as a constant of its own type.  Text gets the default collation of utf8mb4, unless
 * uses_connection_collation is set.  The caller checks the stream for failure.
 */
void
rs_mysql_write_literal(FILE *out, const rs_value *value, bool uses_connection_collation)
{
	if (value->kind == RS_NULL)
		(void) fputs("NULL", out);
	else if (value->kind == RS_INTEGER)
		(void) fprintf(out, "%lld", (long long) value->integer);
	else if (value->kind == RS_REAL)
	{
		locale_t previous = rs_use_c_locale();

		(void) fprintf(out, "%.17e", value->real);
		(void) uselocale(previous);
	}
	else if (value->is_number)
		(void) fputs(value->text, out);
	else if (value->kind == RS_BYTES)
		write_string(out, "binary", value, false);
	else if (uses_connection_collation)
		write_in_connection_collation(out, value);
	else
		write_string(out, "utf8mb4", value, false);
}

/* Write one statement with literals for its placeholders.  Return false if that is impossible. */
static bool
write_with_literals(FILE *out, const char *text, const rs_value *values, int count)
{
	const char *cursor = text;
	rs_token token;
	int n = 0;

	while ((token = rs_scan(RS_DIALECT_MYSQL, &cursor)).kind != RS_TOKEN_END)
	{
		if (*token.start == ';')
			return false;
		if (*token.start != '?')
			continue;
		/* The server refuses invalid text in a literal, even for a binary column. */
		if (n == count ||
			(values[n].kind == RS_TEXT && !rs_is_utf8(values[n].text, values[n].length)))
			return false;
		(void) fwrite(text, 1, (size_t) (token.start - text), out);
		rs_mysql_write_literal(out, &values[n++], /* uses_connection_collation */ false);
		text = cursor;
	}
	(void) fputs(text, out);
	return n == count && ferror(out) == 0;
}

/*
 * Return one of our statements with its values as literals.  The caller frees the result.  Return
 * NULL if the statement must be prepared instead, for example because the text would be too large.
 */
char *
rs_mysql_with_literals(const char *text, const rs_value *values, int count, size_t max_packet)
{
	const size_t command_size = 1;
	char *result = NULL;
	size_t length = 0;
	FILE *out = open_memstream(&result, &length);
	bool done;

	if (out == NULL)
		return NULL;
	done = write_with_literals(out, text, values, count);
	if (fclose(out) == 0 && done && command_size + length < max_packet)
		return result;
	free(result);
	return NULL;
}
