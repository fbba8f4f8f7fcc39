/*-------------------------------------------------------------------------
 *
 * text_form.c
 *	  Convert values to and from text, also those whose usual text loses information.
 *
 * These built-in types do not always come back from their output function as they were:
 *
 *	timetz		An offset of 120 hours, which SET TIME ZONE allows, is read as 1:20.
 *	tsquery		a & (b & c) loses its parentheses, and is not equal to (a & b) & c.
 *	xml			It loses its declaration.
 *	jsonpath	It loses the parentheses before some accessors.
 *
 * This file has an exact conversion for the first three.  But an array, a range or a row calls the
 * usual functions of its parts.  Such a value, and a jsonpath, gets a checksum instead, by which
 * the reader notices a loss.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/text_form.h"
#include "backend/compat.h"

#include "utils/guc.h"
#include "catalog/pg_type.h"
#include "common/hashfn.h"
#include "executor/executor.h"
#include "tsearch/ts_type.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/date.h"
#include "utils/datum.h"
#include "utils/lsyscache.h"
#include "utils/typcache.h"

/* Eight hexadecimal digits and a space. */
#define CHECKSUM_FORMAT "%08x "
#define CHECKSUM_LENGTH 9

/* -------------------------------------------------------- exact conversions */

/* Read an output of timetz_out, whose offset is always hours[:minutes[:seconds]]. */
static Datum
read_timetz(RsTextForm *form, const char *text)
{
	const char *sign = strpbrk(text, "+-");
	int hours = 0;
	int minutes = 0;
	int seconds = 0;
	TimeTzADT *value;

	/* A source may have recorded a time without a zone for a key of this type. */
	if (sign == NULL || sscanf(sign + 1, "%3d:%2d:%2d", &hours, &minutes, &seconds) < 1)
		return InputFunctionCall(&form->function, (char *) text, form->input_parameter, -1);
	value = DatumGetTimeTzADTP(
		InputFunctionCall(&form->function, pnstrdup(text, sign - text), form->input_parameter, -1));
	/* The field counts seconds west of Greenwich. */
	value->zone = hours * SECS_PER_HOUR + minutes * SECS_PER_MINUTE + seconds;
	if (*sign == '+')
		value->zone = -value->zone;
	return TimeTzADTPGetDatum(value);
}

static void
append_lexeme(StringInfo text, TSQuery query, const QueryOperand *operand)
{
	appendStringInfoChar(text, '\'');
	for (const char *letter = GETOPERAND(query) + operand->distance; *letter != '\0'; letter++)
	{
		if (*letter == '\'' || *letter == '\\')
			appendStringInfoChar(text, '\\');
		appendStringInfoChar(text, *letter);
	}
	appendStringInfoString(text, "':");
	if (operand->prefix)
		appendStringInfoChar(text, '*');
	/* The lowest bit stands for the weight D. */
	for (int bit = 0; bit < 4; bit++)
	{
		if (operand->weight & (1 << bit))
			appendStringInfoChar(text, 'D' - bit);
	}
}

/* Append a part of a tsquery, with parentheses around each operator.  Its right side follows it. */
static void
append_query_item(StringInfo text, TSQuery query, const QueryItem *item)
{
	const QueryOperator *node = &item->qoperator;

	check_stack_depth();
	if (item->type == QI_VAL)
	{
		append_lexeme(text, query, &item->qoperand);
		return;
	}
	appendStringInfoChar(text, '(');
	if (node->oper == OP_NOT)
		appendStringInfoChar(text, '!');
	else
	{
		append_query_item(text, query, item + node->left);
		if (node->oper == OP_PHRASE)
			appendStringInfo(text, " <%d> ", node->distance);
		else if (node->oper == OP_AND)
			appendStringInfoString(text, " & ");
		else
			appendStringInfoString(text, " | ");
	}
	append_query_item(text, query, item + 1);
	appendStringInfoChar(text, ')');
}

static char *
write_tsquery(Datum value)
{
	TSQuery query = (TSQuery) PG_DETOAST_DATUM(value);
	StringInfo text = makeStringInfo();

	if (query->size > 0)
		append_query_item(text, query, GETQUERY(query));
	return text->data;
}

/* ---------------------------------------------------------------- checksums */

static bool
has_exact_conversion(Oid type)
{
	return type == TIMETZOID || type == TSQUERYOID || type == XMLOID;
}

/* Return true if a type is or contains one of those that the head of this file lists. */
static bool
is_lossy(Oid type)
{
	const TypeCacheEntry *entry = lookup_type_cache(type, 0);

	if (has_exact_conversion(type) || type == JSONPATHOID)
		return true;
	if (OidIsValid(entry->typelem))
		return is_lossy(entry->typelem);
	if (entry->typtype == TYPTYPE_DOMAIN)
		return is_lossy(getBaseType(type));
	if (entry->typtype == TYPTYPE_RANGE)
		return is_lossy(get_range_subtype(type));
	if (entry->typtype == TYPTYPE_MULTIRANGE)
		return is_lossy(get_multirange_range(type));
	if (entry->typtype == TYPTYPE_COMPOSITE)
	{
		TupleDesc fields = lookup_rowtype_tupdesc_copy(type, -1);

		for (int i = 0; i < fields->natts; i++)
		{
			Form_pg_attribute field = TupleDescAttr(fields, i);

			if (!field->attisdropped && is_lossy(field->atttypid))
				return true;
		}
	}
	return false;
}

/*
 * Return a hash of the lossy parts of a value.  Equal arrays, rows and values of tsquery can differ
 * in their bytes, so those are taken apart.
 */
static uint32
checksum(Datum value, Oid declared)
{
	const TypeCacheEntry *type = lookup_type_cache(getBaseType(declared), 0);
	uint32 hash = 0;
	Datum part;
	bool isnull;

	if (OidIsValid(type->typelem))
	{
		ArrayIterator elements = array_create_iterator(DatumGetArrayTypeP(value), 0, NULL);

		while (array_iterate(elements, &part, &isnull))
			hash = hash_combine(hash, isnull ? 0 : checksum(part, type->typelem));
	}
	else if (type->typtype == TYPTYPE_COMPOSITE)
	{
		TupleDesc fields = lookup_rowtype_tupdesc_copy(type->type_id, -1);

		for (int i = 0; i < fields->natts; i++)
		{
			Form_pg_attribute field = TupleDescAttr(fields, i);

			if (field->attisdropped || !is_lossy(field->atttypid))
				continue;
			part = GetAttributeByNum(DatumGetHeapTupleHeader(value), field->attnum, &isnull);
			hash = hash_combine(hash, isnull ? 0 : checksum(part, field->atttypid));
		}
	}
	else if (type->type_id == TSQUERYOID)
	{
		const char *text = write_tsquery(value);

		hash = hash_bytes((const unsigned char *) text, strlen(text));
	}
	else
		hash = datum_image_hash(value, type->typbyval, type->typlen);
	return hash;
}

/* Read the value behind the checksum.  Error: 22P02 if it is not the value that was written. */
static Datum
read_with_checksum(RsTextForm *form, const char *text)
{
	Datum value = InputFunctionCall(&form->function, (char *) text + strnlen(text, CHECKSUM_LENGTH),
									form->input_parameter, -1);

	if (strncmp(text, psprintf(CHECKSUM_FORMAT, checksum(value, form->type)), CHECKSUM_LENGTH) != 0)
		ereport(ERROR, errcode(ERRCODE_INVALID_TEXT_REPRESENTATION),
				errmsg("a value of type %s cannot be converted to text without loss",
					   format_type_be(form->type)),
				errhint("Pass its parts separately, or its original text."));
	return value;
}

/* ---------------------------------------------------------------- interface */

static void
set_type(RsTextForm *form, Oid type)
{
	/* The constraints of a domain must not fail a value that was valid when it was recorded. */
	form->type = getBaseType(type);
	form->has_checksum = is_lossy(form->type) && !has_exact_conversion(form->type);
}

void
rs_text_form_for_output(RsTextForm *form, Oid type)
{
	Oid output;
	bool is_varlena;

	set_type(form, type);
	/* xml is stored as text. */
	getTypeOutputInfo(form->type == XMLOID ? TEXTOID : form->type, &output, &is_varlena);
	fmgr_info(output, &form->function);
}

void
rs_text_form_for_input(RsTextForm *form, Oid type)
{
	Oid input;

	set_type(form, type);
	/* xml_in would refuse a fragment if xmloption is "document". */
	getTypeInputInfo(form->type == XMLOID ? TEXTOID : form->type, &input, &form->input_parameter);
	fmgr_info(input, &form->function);
}

char *
rs_value_to_text(RsTextForm *form, Datum value)
{
	if (form->type == TSQUERYOID)
		return write_tsquery(value);
	if (form->has_checksum)
		return psprintf(CHECKSUM_FORMAT "%s", checksum(value, form->type),
						OutputFunctionCall(&form->function, value));
	return OutputFunctionCall(&form->function, value);
}

Datum
rs_value_from_text(RsTextForm *form, const char *text)
{
	if (form->type == TIMETZOID)
		return read_timetz(form, text);
	if (form->has_checksum)
		return read_with_checksum(form, text);
	return InputFunctionCall(&form->function, (char *) text, form->input_parameter, -1);
}

/* ----------------------------------------------------------------- settings */

int
rs_use_portable_styles(void)
{
	static const char *const styles[][2] = {{"DateStyle", "ISO"},
											{"IntervalStyle", "postgres"},
											{"extra_float_digits", "1"},
											{"TimeZone", RS_TEXT_TIME_ZONE}};
	int nest_level = NewGUCNestLevel();

	for (int i = 0; i < (int) lengthof(styles); i++)
		(void) set_config_option(styles[i][0], styles[i][1], PGC_USERSET, PGC_S_SESSION,
								 GUC_ACTION_SAVE, true, 0, false);
	return nest_level;
}

void
rs_use_setting(const char *name, const char *value)
{
	/* A custom setting does not exist until the process has set it. */
	const char *present = GetConfigOption(name, true, false);

	if (present == NULL || strcmp(present, value) != 0)
		(void) set_config_option(name, value, PGC_USERSET, PGC_S_SESSION, GUC_ACTION_SAVE, true, 0,
								 false);
}
