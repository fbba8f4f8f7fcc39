/*-------------------------------------------------------------------------
 *
 * publish_lines.c
 *	  publish --lines on SQLite, MySQL and MariaDB.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/lines.h"
#include "client/catalog/publish.h"

static int
next_chunk(void *arg, const rs_value **payloads)
{
	line_reader *reader = arg;

	*payloads = reader->line;
	return read_chunk(reader) ? reader->count : 0;
}

int
publish_lines(const request *asked, ruststream *db, const ruststream_task *task)
{
	line_reader reader;
	rs_payload_source source = {.next = next_chunk, .arg = &reader};
	int code;

	open_lines(&reader, asked);
	code = exit_code(rs_publish_many(db, task, &source));
	if (code != EXIT_DONE && source.is_blamed)
		print_line_error(asked, reader.number[source.blamed], code, ruststream_message(db),
						 ruststream_hint(db), ruststream_state(db));
	else if (code != EXIT_DONE)
		code = show_error(asked, db);
	return finish_lines(&reader, code);
}
