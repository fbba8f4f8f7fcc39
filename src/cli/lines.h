/*-------------------------------------------------------------------------
 *
 * lines.h
 *	  publish --lines: one task for each line of standard input, in one transaction.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CLI_LINES_H
#define RUSTSTREAM_CLI_LINES_H

#include "cli/cli.h"

/* Small enough for any server's packets, and large enough that round trips hardly count. */
#define MAX_CHUNK_LINES 500
#define CHUNK_SIZE (256 * 1024)

/* The lines of the input that are not blank, in chunks. */
typedef struct line_reader
{
	const request *asked;
	FILE *file;
	off_t start;        /* the position of the first line in the file */
	int64_t lines_read; /* includes blank ones */
	int64_t total;      /* of the lines in all chunks so far */

	/* The current chunk.  Its last line may take it beyond CHUNK_SIZE. */
	int count;
	char *text; /* the lines, with a newline between them and a zero byte after the last */
	size_t room;
	rs_value line[MAX_CHUNK_LINES];  /* parts of the text, which are not terminated */
	int64_t number[MAX_CHUNK_LINES]; /* of each line in the input, from 1 */
} line_reader;

/*
 * lines.c.  These functions exit after an error, which makes the database roll back.
 *
 * open_lines checks the usage and the whole input.  read_chunk returns false if no line is left.
 * finish_lines closes the reader, and prints the total if the code is EXIT_DONE.
 */
extern void open_lines(line_reader *me, const request *asked);
extern bool read_chunk(line_reader *me);
extern void rewind_lines(line_reader *me);
extern int finish_lines(line_reader *me, int code);
/* Print an error that the line with this number has caused.  hint and state may be empty. */
extern void print_line_error(const request *asked, int64_t number, int code, const char *message,
							 const char *hint, const char *state);

/* publish_lines.c: publish on SQLite or MySQL.  Return an exit code. */
extern int publish_lines(const request *asked, ruststream *db, const ruststream_task *task);

#endif /* RUSTSTREAM_CLI_LINES_H */
