/*-------------------------------------------------------------------------
 *
 * callees.c
 *	  Find the functions that the text of a function may call.
 *
 * PostgreSQL records no dependencies for a body that is text, and only running it shows exactly
 * what it calls.  So each word of the text counts as the name of a function, and each operator as
 * a call, also in comments and in the strings of dynamic SQL.  That works for any language.  A
 * function that is found needlessly costs only a refresh when it is replaced.
 *
 * A name is looked up in its own schema, and in the search path that the function has in a run.
 * So the views of one tenant do not follow the functions of the same name in other tenants'
 * schemas.  The result must not depend on the session, because it is a part of the fingerprint.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/analyze/analyze.h"
#include "derive/catalog/catalog.h"

#include "access/htup_details.h"
#include "catalog/namespace.h"
#include "catalog/pg_language_d.h"
#include "catalog/pg_namespace_d.h"
#include "catalog/pg_operator.h"
#include "catalog/pg_proc.h"
#include "miscadmin.h"
#include "parser/scansup.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/catcache.h"
#include "utils/syscache.h"
#include "utils/varlena.h"

#define OPERATOR_CHARACTERS "+-*/<>=~!@#%^&|`?"
#define PATH_PREFIX "search_path="

/* A function, with the search path and the role that its caller has. */
typedef struct Call
{
	Oid function;
	const char *path;
	Oid role;
} Call;

/* The search in the text of one function. */
typedef struct Search
{
	List **calls; /* all that were found so far */
	const char *path;
	Oid role;
	List *schemas; /* the OIDs for that path and role */
} Search;

/* Add a user's function that the searched one may call, unless this call is known. */
static void
add_call(const Search *search, Oid function)
{
	ListCell *cell;
	Call *call;

	if (function < FirstNormalObjectId)
		return;
	foreach (cell, *search->calls)
	{
		call = lfirst(cell);
		if (call->function == function && call->role == search->role &&
			strcmp(call->path, search->path) == 0)
			return;
	}
	call = palloc(sizeof(Call));
	*call = (Call){.function = function, .path = search->path, .role = search->role};
	*search->calls = lappend(*search->calls, call);
}

/* -------------------------------------------------------------------- names */

/* Return the OIDs of the schemas in a search path. */
static List *
schemas_of(const char *path, Oid role)
{
	List *schemas = list_make1_oid(PG_CATALOG_NAMESPACE);
	List *names;
	ListCell *cell;

	if (!SplitIdentifierString(pstrdup(path), ',', &names))
		return schemas;
	foreach (cell, names)
	{
		const char *name = lfirst(cell);

		if (strcmp(name, "$user") == 0)
			name = GetUserNameFromId(role, true);
		if (name != NULL)
			schemas = lappend_oid(schemas, get_namespace_oid(name, true));
	}
	return schemas;
}

/* "qualifier" is the name before a dot, or NULL.  It may also be a row's alias, as in item.price.
 */
static bool
is_reachable(const Search *search, const char *qualifier, Oid schema)
{
	return list_member_oid(search->schemas, schema) ||
		   (qualifier != NULL && get_namespace_oid(qualifier, true) == schema);
}

static void
add_functions_named(const Search *search, const char *qualifier, const char *name)
{
	CatCList *candidates = SearchSysCacheList1(PROCNAMEARGSNSP, CStringGetDatum(name));

	for (int i = 0; i < candidates->n_members; i++)
	{
		Form_pg_proc form = (Form_pg_proc) GETSTRUCT(&candidates->members[i]->tuple);

		if (is_reachable(search, qualifier, form->pronamespace))
			add_call(search, form->oid);
	}
	ReleaseSysCacheList(candidates);
}

static void
add_operators_named(const Search *search, const char *qualifier, const char *name)
{
	CatCList *candidates = SearchSysCacheList1(OPERNAMENSP, CStringGetDatum(name));

	for (int i = 0; i < candidates->n_members; i++)
	{
		Form_pg_operator form = (Form_pg_operator) GETSTRUCT(&candidates->members[i]->tuple);

		if (is_reachable(search, qualifier, form->oprnamespace))
			add_call(search, form->oprcode);
	}
	ReleaseSysCacheList(candidates);
}

/* --------------------------------------------------------------------- text */

static bool
begins_word(char character)
{
	return IS_HIGHBIT_SET(character) || character == '_' ||
		   (pg_ascii_tolower(character) >= 'a' && pg_ascii_tolower(character) <= 'z');
}

/* Return the name that a word stands for, and advance "source" to the end of the word. */
static char *
read_word(const char **source)
{
	const char *start = *source;

	while (begins_word(**source) || (**source >= '0' && **source <= '9') || **source == '$')
		(*source)++;
	return downcase_truncate_identifier(start, (int) (*source - start), false);
}

/* The same for a name in double quotes.  Return NULL if the name is not closed, or is too long. */
static char *
read_quoted_name(const char **source)
{
	char name[NAMEDATALEN];
	const char *next = *source + 1;

	for (int length = 0; *next != '\0' && length < NAMEDATALEN; length++)
	{
		if (next[0] == '"' && next[1] != '"')
		{
			*source = next + 1;
			return pnstrdup(name, length);
		}
		name[length] = *next;
		next += *next == '"' ? 2 : 1;
	}
	return NULL;
}

/* Add the operators at the beginning of a text, and return their end. */
static const char *
search_operators(const Search *search, const char *qualifier, const char *source)
{
	size_t length = strspn(source, OPERATOR_CHARACTERS);

	/* The operator can end earlier, as in a=-1. */
	for (size_t i = 1; i <= Min(length, NAMEDATALEN - 1); i++)
		add_operators_named(search, qualifier, pnstrdup(source, i));
	return source + length;
}

/* Return the text behind a dot that follows a name, or NULL if there is none. */
static const char *
skip_dot(const char *source)
{
	while (scanner_isspace(*source))
		source++;
	if (*source++ != '.')
		return NULL;
	while (scanner_isspace(*source))
		source++;
	return source;
}

/* Add the functions of the name or the operator at the beginning of a text, and return its end. */
static const char *
search_token(const Search *search, const char *qualifier, const char *source)
{
	const char *end = source;
	const char *name = NULL;

	if (strspn(source, OPERATOR_CHARACTERS) > 0)
		return search_operators(search, qualifier, source);
	if (begins_word(*source))
		name = read_word(&end);
	else if (*source == '"')
		name = read_quoted_name(&end);
	if (name == NULL)
		return source + 1;
	add_functions_named(search, qualifier, name);
	if (qualifier == NULL && skip_dot(end) != NULL)
		(void) search_token(search, name, skip_dot(end));
	/* A quote in a comment or a string may not begin a name, so also search behind it. */
	return *source == '"' ? source + 1 : end;
}

/* ---------------------------------------------------------------- functions */

/* Return the search path of a function's SET clause, or else that of its caller. */
static const char *
path_inside(HeapTuple function, const char *path)
{
	bool isnull;
	Datum settings = SysCacheGetAttr(PROCOID, function, Anum_pg_proc_proconfig, &isnull);
	ArrayIterator iterator;
	Datum setting;

	if (isnull)
		return path;
	iterator = array_create_iterator(DatumGetArrayTypeP(settings), 0, NULL);
	while (array_iterate(iterator, &setting, &isnull))
	{
		const char *entry = TextDatumGetCString(setting);

		if (strncmp(entry, PATH_PREFIX, strlen(PATH_PREFIX)) == 0)
			path = entry + strlen(PATH_PREFIX);
	}
	return path;
}

/* Add the functions that one function may call. */
static void
search_function(const Call *call, List **calls)
{
	HeapTuple tuple = SearchSysCacheCopy1(PROCOID, ObjectIdGetDatum(call->function));
	Search search = {.calls = calls};
	Form_pg_proc form;
	const char *source;
	ListCell *cell;
	bool isnull;

	if (tuple == NULL)
		return;
	form = (Form_pg_proc) GETSTRUCT(tuple);
	search.path = path_inside(tuple, call->path);
	search.role = form->prosecdef ? form->proowner : call->role;
	foreach (cell, rs_functions_below(call->function))
		add_call(&search, lfirst_oid(cell));
	if (form->prolang == ClanguageId || form->prolang == INTERNALlanguageId)
		return;
	search.schemas = schemas_of(search.path, search.role);
	source = TextDatumGetCString(SysCacheGetAttr(PROCOID, tuple, Anum_pg_proc_prosrc, &isnull));
	while (*source != '\0')
	{
		CHECK_FOR_INTERRUPTS();
		source = search_token(&search, NULL, source);
	}
}

/* Set the search path and the role to those of a target's runs, if it has a subscription. */
static void
begin_as_run(Search *search, Oid target)
{
	const RsRow *row = rs_derived_row_of_target(target);
	ListCell *cell;
	int32 id;

	if (row == NULL)
		return;
	id = DatumGetInt32(rs_row_get(row, RS_DERIVED_SUBSCRIPTION_ID));
	row = rs_subscription_row_for_writer_by_id(id);
	if (row == NULL)
		return;
	search->role = rs_subscription_owner(row);
	foreach (cell, rs_derived_settings(id))
	{
		const DefElem *setting = lfirst_node(DefElem, cell);

		if (strcmp(setting->defname, "search_path") == 0)
			search->path = strVal(setting->arg);
	}
}

List *
rs_find_callees(const RsView *view, Oid target)
{
	List *calls = NIL;
	List *callees = NIL;
	Search run = {.calls = &calls, .path = ""};
	ListCell *cell;

	begin_as_run(&run, target);
	foreach (cell, view->functions)
		add_call(&run, lfirst_oid(cell));
	/* The list grows during this loop. */
	for (int i = 0; i < list_length(calls); i++)
	{
		const Call *call = list_nth(calls, i);

		search_function(call, &calls);
		if (!list_member_oid(view->functions, call->function))
			callees = list_append_unique_oid(callees, call->function);
	}
	list_sort(callees, list_oid_cmp);
	return callees;
}
