/*-------------------------------------------------------------------------
 *
 * text_form.h
 *	  Turn a value into the text that the log stores, and back.
 *
 * The log has texts, because it must survive a dump and a change of a column's type.  A run must
 * read exactly the value that the writer had, or else fail to read it, and then refresh all keys.
 * Another value would silently lead to another key.
 *
 * The output and input functions of most types give that, if the writer uses portable settings
 * (rs_use_portable_styles).  text_form.c lists the exceptions, and sql/recorded_values.sql tries
 * each built-in type.  ruststream.autonomous passes its arguments in the same form.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_TEXT_FORM_H
#define RUSTSTREAM_TEXT_FORM_H

#include "fmgr.h"

/* The zone in which the log has each timestamptz.  This one needs no file of time zones. */
#define RS_LOG_TIME_ZONE "GMT"

/* The conversion of one type in one direction. */
typedef struct RsTextForm
{
	Oid type; /* never a domain */
	FmgrInfo function;
	Oid input_parameter;
	bool has_checksum; /* the text may lose information, so it begins with a hash of the value */
} RsTextForm;

/* Prepare a conversion, in the current context. */
extern void rs_text_form_for_output(RsTextForm *form, Oid type);
extern void rs_text_form_for_input(RsTextForm *form, Oid type);

extern char *rs_value_to_text(RsTextForm *form, Datum value);

/* Errors: those of the type's input function, and 22P02 if the text has lost information. */
extern Datum rs_value_from_text(RsTextForm *form, const char *text);

#endif /* RUSTSTREAM_TEXT_FORM_H */
