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

void *
rs_alloc(rs_arena *arena, size_t size)
{
	size_t units = size / sizeof(max_align_t) + 1;
	rs_block *block = arena->blocks;

	if (block == NULL || block->size - block->used < units)
	{
		size_t room = units > BLOCK_UNITS ? units : BLOCK_UNITS;

		block = size < SIZE_MAX / 2 ? malloc(sizeof(rs_block) + room * sizeof(max_align_t)) : NULL;
		arena->is_exhausted |= block == NULL;
		if (block == NULL)
			return NULL;
		*block = (rs_block){.next = arena->blocks, .size = room};
		arena->blocks = block;
	}
	block->used += units;
	return memset(&block->data[block->used - units], 0, size);
}

char *
rs_copy_bytes(rs_arena *arena, const char *bytes, size_t length)
{
	char *copy = length < SIZE_MAX ? rs_alloc(arena, length + 1) : NULL;

	if (copy != NULL && length > 0)
		memcpy(copy, bytes, length);
	return copy;
}

char *
rs_copy(rs_arena *arena, const char *text)
{
	return text == NULL ? NULL : rs_copy_bytes(arena, text, strlen(text));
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
	va_list arguments;
	int length;
	char *result;

	va_start(arguments, format);
	length = vsnprintf(NULL, 0, format, arguments);
	va_end(arguments);
	if (length < 0)
		return NULL;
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
	int more = *room == 0 ? 16 : *room * 2;
	void *larger;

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
	if (a->length != b->length)
		return a->length > b->length ? 1 : -1;
	return a->length > 0 ? memcmp(a->text, b->text, a->length) : 0;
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

	if (value->kind == RS_TEXT || value->kind == RS_BYTES)
		copy.text = rs_copy_bytes(arena, value->text, value->length);
	else if (value->kind != RS_NULL)
	{
		copy.text = value->kind == RS_INTEGER ? copy_integer(arena, value->integer)
											  : rs_print(arena, "%.17g", value->real);
		copy.length = copy.text != NULL ? strlen(copy.text) : 0;
	}
	return copy;
}

/* Return the text of an id.  A binary id becomes \x and hexadecimal digits. */
const char *
rs_text_of_id(rs_arena *arena, const rs_value *id)
{
	char *text = id->kind == RS_BYTES ? rs_alloc(arena, 2 * id->length + 3) : NULL;

	if (text == NULL)
		return id->text;
	memcpy(text, "\\x", 2);
	for (size_t i = 0; i < id->length; i++)
		(void) snprintf(text + 2 + 2 * i, 3, "%02x", (unsigned char) id->text[i]);
	return text;
}
