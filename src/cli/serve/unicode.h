/*-------------------------------------------------------------------------
 *
 * unicode.h
 *	  The bytes and the case of characters, for a search.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_UNICODE_H
#define RUSTSTREAM_UNICODE_H

#include <locale.h>
#include <stddef.h>
#include <stdint.h>

/* Read a character of UTF-8, or U+FFFD for an invalid byte.  Return its length. */
extern size_t read_character(const char *at, const char *end, uint32_t *character);

/* Write a character as UTF-8, in at most four bytes.  Return the position after it. */
extern char *write_character(char *to, uint32_t character);

/* Return a locale that knows the case of all letters, or 0 if the system has none. */
extern locale_t open_unicode_locale(void);

#endif /* RUSTSTREAM_UNICODE_H */
