/*-------------------------------------------------------------------------
 *
 * headers_postgresql.h
 *	  Expressions for the headers of dead letters.  They record where a dead
 *	  letter came from, and remove this again when it moves back.
 *
 * Headers are an object of strings.  If a user has stored any other value, the statement must
 * neither fail nor change it.  In a json column, the new headers are inserted as text before
 * the last brace, without parsing the value, because jsonb refuses some values that json
 * accepts.  Templates use braces for placeholders, so literals contain them as \x7b and \x7d, and
 * the empty object is written as json_build_object() or jsonb_build_object().
 *
 * :origin is the text of an object with at least one header.  The header ruststream-origin-group
 * is added from the row's group column.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_HEADERS_POSTGRESQL_H
#define RUSTSTREAM_HEADERS_POSTGRESQL_H

#define HEADERS "ruststream_row.{headers}"
#define ORIGIN_GROUP "'ruststream-origin-group', ruststream_row.{group}::pg_catalog.text"
#define IS_OBJECT(type)                                                                            \
	"COALESCE(pg_catalog." type "_typeof(" HEADERS "), 'object') OPERATOR(pg_catalog.=) 'object'"

#define JSONB_WITH_ORIGIN                                                                          \
	"CASE WHEN " IS_OBJECT("jsonb") " THEN COALESCE(" HEADERS ", pg_catalog.jsonb_build_object())" \
									"[group: OPERATOR(pg_catalog.||) "                             \
									"pg_catalog.jsonb_build_object(" ORIGIN_GROUP ")]"             \
									" OPERATOR(pg_catalog.||) :origin::pg_catalog.jsonb"           \
									" ELSE " HEADERS " END"

/*
 * The text of the headers from the first brace up to the last one, and whether it contains a
 * header.
 */
#define SPACE "E' \\n\\r\\t'"
#define SPACE_AND_BRACES "E' \\n\\r\\t\\x7b\\x7d'"
#define TEXT_OF(object) "(" object ")::pg_catalog.text"
#define OPEN_TEXT(object) "pg_catalog.left(pg_catalog.rtrim(" TEXT_OF(object) ", " SPACE "), -1)"
#define OWN_HEADERS "COALESCE(" HEADERS ", pg_catalog.json_build_object())"
#define JSON_WITH_ORIGIN                                                                           \
	"CASE WHEN " IS_OBJECT("json") " THEN pg_catalog.concat(" OPEN_TEXT(                           \
		OWN_HEADERS) ", "                                                                          \
					 "CASE WHEN pg_catalog.btrim(" TEXT_OF(                                        \
						 OWN_HEADERS) ", " SPACE_AND_BRACES                                        \
									  ") OPERATOR(pg_catalog.<>) '' THEN ',' END, "                \
									  "[group:pg_catalog.substr(" OPEN_TEXT(                       \
										  "pg_catalog.json_build_object(" ORIGIN_GROUP             \
										  ")") ", 2), ',', ]pg_catalog.substr(:origin, "           \
											   "2))::pg_catalog.json ELSE " HEADERS " END"

/* The headers of a row that becomes a dead letter. */
#define HEADERS_WITH_ORIGIN "[json:" JSON_WITH_ORIGIN "][!json:" JSONB_WITH_ORIGIN "]"

/*
 * The headers of a dead letter that moves back. :origin_headers names the headers that are removed.
 */
#define HEADERS_WITHOUT_ORIGIN                                                                     \
	"CASE WHEN " HEADERS " IS NULL THEN NULL"                                                      \
	"[!json: WHEN " IS_OBJECT(                                                                     \
		"jsonb") " THEN " HEADERS " OPERATOR(pg_catalog.-) "                                       \
				 ":origin_headers]"                                                                \
				 "[json: WHEN " IS_OBJECT(                                                         \
					 "json") " THEN COALESCE((SELECT pg_catalog.json_object_agg("                  \
							 "ruststream_header.key, ruststream_header.value)"                     \
							 " FROM pg_catalog.json_each(" HEADERS                                 \
							 ") AS ruststream_header WHERE ruststream_header.key"                  \
							 " OPERATOR(pg_catalog.<>) ALL (:origin_headers)), "                   \
							 "pg_catalog.json_build_object())]"                                    \
							 " ELSE " HEADERS " END"

#endif /* RUSTSTREAM_HEADERS_POSTGRESQL_H */
