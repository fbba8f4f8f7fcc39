/*-------------------------------------------------------------------------
 *
 * readable.c
 *	  Keep the content of a task from failing status and why.
 *
 * The work is done by shared/readable.sql and shared/json_text.sql, which both editions use.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/observe/observe.h"
#include "backend/catalog/catalog.h"
#include "backend/delivery/base/base.h"

#include "access/htup_details.h"
#include "catalog/pg_type.h"
#include "executor/executor.h"
#include "funcapi.h"
#include "utils/builtins.h"
#include "utils/typcache.h"

/* In characters.  An explanation can quote a reason and an error, each of up to 8192 bytes. */
#define MAX_EXPLANATION 20000

char *
rs_shown_headers(const RsQueue *queue, Datum headers)
{
	NullableDatum argument = {headers};

	if (queue->type[RS_ROLE_HEADERS] != JSONBOID)
		return rs_datum_text(headers, queue->type[RS_ROLE_HEADERS]);
	return TextDatumGetCString(rs_call_own("headers_text", 1, &argument).value);
}

Datum
rs_readable_answer(Datum answer)
{
	HeapTupleHeader row = DatumGetHeapTupleHeader(answer);
	TupleDesc descriptor =
		lookup_rowtype_tupdesc_copy(HeapTupleHeaderGetTypeId(row), HeapTupleHeaderGetTypMod(row));
	Datum values[3];
	bool nulls[3] = {false};

	for (int i = 0; i < (int) lengthof(values); i++)
		values[i] = GetAttributeByNum(row, i + 1, &nulls[i]);
	if (!nulls[0])
	{
		NullableDatum arguments[] = {{values[0]}, {Int32GetDatum(MAX_EXPLANATION)}};

		values[0] = rs_call_own("readable", 2, arguments).value;
	}
	if (!nulls[2])
		values[2] = rs_call_own("readable_statement", 1, &(NullableDatum){values[2]}).value;
	return HeapTupleGetDatum(heap_form_tuple(descriptor, values, nulls));
}
