/*-------------------------------------------------------------------------
 *
 * arena.c
 *	  Arenas (memory that is freed all at once), and database values.
 *
 *-------------------------------------------------------------------------
 */
#include "client/base/base.h"

#include <stdarg.h>

#define BLOCK_UNITS (8192 / sizeof(max_align_t))

typedef struct rs_block
{
	struct rs_block *next;
	size_t size; /* in elements of data, like used */
	size_t used;
	max_align_t data[];
} rs_block;

/* Add a block with this many elements of data.  Return NULL if memory is exhausted. */
static rs_block *
add_block(rs_arena *arena, size_t units)
{
	rs_block *block = NULL;

	if (units < SIZE_MAX / 2 / sizeof(max_align_t))
		block = malloc(sizeof(rs_block) + units * sizeof(max_align_t));
	if (block == NULL)
	{
		arena->is_exhausted = true;
		return NULL;
	}
	*block = (rs_block){.next = arena->blocks, .size = units};
	arena->blocks = block;
	return block;
}

void *
rs_alloc(rs_arena *arena, size_t size)
{
	size_t units = size / sizeof(max_align_t) + 1;
	rs_block *block = arena->blocks;

	if (block == NULL || block->size - block->used < units)
		block = add_block(arena, MAX(units, BLOCK_UNITS));
	if (block == NULL)
		return NULL;
	block->used += units;
	assert(block->used <= block->size);
	return memset(&block->data[block->used - units], 0, size);
}

char *
rs_copy_bytes(rs_arena *arena, const char *bytes, size_t length)
{
	char *copy;

	if (length == SIZE_MAX)
		return NULL;
	copy = rs_alloc(arena, length + 1);
	if (copy != NULL && length > 0)
		memcpy(copy, bytes, length);
	return copy;
}

char *
rs_copy(rs_arena *arena, const char *text)
{
	if (text == NULL)
		return NULL;
	return rs_copy_bytes(arena, text, strlen(text));
}

/* Format like "%lld", but faster, because each delivery needs the text of its id. */
static char *
copy_integer(rs_arena *arena, int64_t number)
{
	char text[20];
	char *at = text + sizeof(text);
	uint64_t rest = number < 0 ? 0 - (uint64_t) number : (uint64_t) number;

	do
	{
		*--at = (char) ('0' + rest % 10);
		rest /= 10;
	} while (rest > 0);
	if (number < 0)
		*--at = '-';
	return rs_copy_bytes(arena, at, (size_t) (text + sizeof(text) - at));
}

char *
rs_print(rs_arena *arena, const char *format, ...)
{
	char short_text[256]; /* most texts fit, and need not be formatted twice */
	va_list arguments;
	int length;
	char *result;

	va_start(arguments, format);
	length = vsnprintf(short_text, sizeof(short_text), format, arguments);
	va_end(arguments);
	if (length < 0)
		return NULL;
	if ((size_t) length < sizeof(short_text))
		return rs_copy_bytes(arena, short_text, (size_t) length);
	result = rs_alloc(arena, (size_t) length + 1);
	if (result == NULL)
		return NULL;
	va_start(arguments, format);
	(void) vsnprintf(result, (size_t) length + 1, format, arguments);
	va_end(arguments);
	return result;
}

void *
rs_grow(rs_arena *arena, void *items, int count, int *room, size_t size)
{
	int more = MAX(16, *room * 2);
	void *larger;

	assert(count <= *room);
	if (count < *room)
		return items;
	larger = rs_alloc(arena, size * (size_t) more);
	if (larger == NULL)
		return NULL;
	if (count > 0)
		memcpy(larger, items, size * (size_t) count);
	*room = more;
	return larger;
}

void
rs_arena_reset(rs_arena *arena)
{
	rs_block *first = arena->blocks;

	arena->is_exhausted = false;
	if (first == NULL)
		return;
	while (first->next != NULL)
	{
		rs_block *next = first->next;

		free(first);
		first = next;
	}
	first->used = 0;
	arena->blocks = first;
}

void
rs_arena_free(rs_arena *arena)
{
	rs_arena_reset(arena);
	free(arena->blocks);
	arena->blocks = NULL;
}

/* ----------------------------------------------------------------- values */

bool
rs_same_text(const char *a, const char *b)
{
	return a == NULL || b == NULL ? a == b : strcmp(a, b) == 0;
}

rs_value
rs_integer(int64_t integer)
{
	return (rs_value){.kind = RS_INTEGER, .integer = integer};
}

rs_value
rs_text(const char *text)
{
	if (text == NULL)
		return RS_VALUE_NULL;
	return (rs_value){.kind = RS_TEXT, .text = text, .length = strlen(text)};
}

int
rs_value_compare(const rs_value *a, const rs_value *b)
{
	if (a->kind != b->kind || a->kind == RS_NULL)
		return (int) a->kind - (int) b->kind;
	if (a->kind == RS_INTEGER)
		return (a->integer > b->integer) - (a->integer < b->integer);
	if (a->kind == RS_REAL)
		return (a->real > b->real) - (a->real < b->real);
	if (a->length != b->length || a->length == 0)
		return (a->length > b->length) - (a->length < b->length);
	return memcmp(a->text, b->text, a->length);
}

bool
rs_value_equal(const rs_value *a, const rs_value *b)
{
	return rs_value_compare(a, b) == 0;
}

rs_value
rs_copy_value(rs_arena *arena, const rs_value *value)
{
	rs_value copy = *value;

	if (value->kind == RS_NULL)
		return copy;
	if (value->kind == RS_TEXT || value->kind == RS_BYTES)
	{
		copy.text = rs_copy_bytes(arena, value->text, value->length);
		return copy;
	}
	if (value->kind == RS_INTEGER)
		copy.text = copy_integer(arena, value->integer);
	else
	{
		locale_t previous = rs_use_c_locale();

		copy.text = rs_print(arena, "%.17g", value->real);
		(void) uselocale(previous);
	}
	copy.length = rs_text(copy.text).length;
	return copy;
}

/* Return the text of an id.  A binary id becomes \x and hexadecimal digits. */
const char *
rs_text_of_id(rs_arena *arena, const rs_value *id)
{
	char *text;

	if (id->kind != RS_BYTES)
		return id->text;
	text = rs_alloc(arena, 2 * id->length + 3);
	if (text == NULL)
		return id->text;
	memcpy(text, "\\x", 2);
	for (size_t i = 0; i < id->length; i++)
		(void) snprintf(text + 2 + 2 * i, 3, "%02x", (unsigned char) id->text[i]);
	return text;
}
