/*-------------------------------------------------------------------------
 *
 * text_form.h
 *	  Turn a value into a text for another session, and back.
 *
 * The arguments of ruststream.autonomous and the views' change log are texts, because a text
 * survives a dump and a change of its type.  The reader must get exactly the value that the writer
 * had, or else an error.
 *
 * The output and input functions of most types give that, if the writer uses portable settings
 * (rs_use_portable_styles).  text_form.c lists the exceptions, and recorded_values.sql tries
 * each built-in type.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_TEXT_FORM_H
#define RUSTSTREAM_TEXT_FORM_H

#include "backend/export.h"

#include "fmgr.h"

/* The zone of the text of each timestamptz.  This one needs no file of time zones. */
#define RS_TEXT_TIME_ZONE "GMT"

/* The conversion of one type in one direction. */
typedef struct RsTextForm
{
	Oid type; /* never a domain */
	FmgrInfo function;
	Oid input_parameter;
	bool has_checksum; /* the text may lose information, so it begins with a hash of the value */
} RsTextForm;

/* Prepare a conversion, in the current context. */
extern RS_EXPORT void rs_text_form_for_output(RsTextForm *form, Oid type);
extern RS_EXPORT void rs_text_form_for_input(RsTextForm *form, Oid type);

extern RS_EXPORT char *rs_value_to_text(RsTextForm *form, Datum value);

/* Errors: those of the type's input function, and 22P02 if the text has lost information. */
extern RS_EXPORT Datum rs_value_from_text(RsTextForm *form, const char *text);

/* Make texts mean the same in each session, until the returned nest level of settings ends. */
extern RS_EXPORT int rs_use_portable_styles(void);

/* Use a setting until the current nest level of settings ends. */
extern RS_EXPORT void rs_use_setting(const char *name, const char *value);

#endif /* RUSTSTREAM_TEXT_FORM_H */
