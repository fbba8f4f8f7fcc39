/*-------------------------------------------------------------------------
 *
 * pattern.h
 *	  Turn a search text into a regular expression for PostgreSQL.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_PATTERN_H
#define RUSTSTREAM_PATTERN_H

#include <stdbool.h>
#include <stddef.h>

/*
 * Return the expression for the first "count" characters of a text in valid UTF-8, or NULL if
 * memory runs out.  The caller frees it.  Unless is_unicode is true, the expression has no
 * character beyond ASCII that the text lacks.
 */
extern char *search_pattern(const char *text, size_t count, bool is_unicode);

#endif /* RUSTSTREAM_PATTERN_H */
