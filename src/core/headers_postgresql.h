/*-------------------------------------------------------------------------
 *
 * headers_postgresql.h
 *	  Expressions for the headers of dead letters.  They record where a dead
 *	  letter came from.
 *
 * Headers are an object of strings.  If a user has stored any other value, the statement must
 * neither fail nor change it.  A json column needs the functions of sql/shared/headers.sql, because
 * PostgreSQL's operators refuse some of its values.  Templates use braces for placeholders, so the
 * empty object is written as jsonb_build_object().
 *
 * :origin is the text of an object with at least one header.  The header ruststream-origin-group
 * is added from the row's group column.  If the table has refused our headers, :origin is an empty
 * object instead, and the statement leaves the headers exactly as they are.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_HEADERS_POSTGRESQL_H
#define RUSTSTREAM_HEADERS_POSTGRESQL_H

#define HEADERS "ruststream_row.{headers}"
#define IS_OBJECT                                                                                  \
	"COALESCE(pg_catalog.jsonb_typeof(" HEADERS "), 'object') OPERATOR(pg_catalog.=) 'object'"
#define ORIGIN                                                                                     \
	"[group:pg_catalog.jsonb_build_object('ruststream-origin-group',"                              \
	" ruststream_row.{group}::pg_catalog.text) OPERATOR(pg_catalog.||) ]:origin::pg_catalog.jsonb"

#define UNLESS_REFUSED(changed)                                                                    \
	"CASE WHEN pg_catalog.length(:origin) OPERATOR(pg_catalog.=) 2 THEN " HEADERS " ELSE " changed \
	" END"

/*
 * The headers of a row that ends in place.  Here, :origin is NULL if there is no reason.  An
 * application may have reopened the row, so remove the reason of its earlier end.
 */
#define REASON_NAMES                                                                               \
	"pg_catalog.string_to_array('ruststream-reason ruststream-sqlstate ruststream-detail', ' ')"
#define HEADERS_WITH_REASON                                                                        \
	"[json:ruststream_internal.change_headers(" HEADERS ", " REASON_NAMES                          \
	", :origin::pg_catalog.json)]"                                                                 \
	"[!json:CASE WHEN " HEADERS " IS NULL THEN :origin::pg_catalog.jsonb WHEN " IS_OBJECT          \
	" THEN " HEADERS " OPERATOR(pg_catalog.-) " REASON_NAMES " OPERATOR(pg_catalog.||)"            \
	" COALESCE(:origin::pg_catalog.jsonb, pg_catalog.jsonb_build_object()) ELSE " HEADERS " END]"

/* The headers of a row that is handed back.  :origin has ruststream-released, or is NULL. */
#define HEADERS_WITH_RELEASE                                                                       \
	"CASE WHEN :origin IS NULL THEN " HEADERS                                                      \
	"[json: ELSE ruststream_internal.change_headers(" HEADERS                                      \
	", pg_catalog.string_to_array('ruststream-released', ' '), :origin::pg_catalog.json)]"         \
	"[!json: WHEN " IS_OBJECT " THEN COALESCE(" HEADERS ", pg_catalog.jsonb_build_object())"       \
	" OPERATOR(pg_catalog.||) :origin::pg_catalog.jsonb ELSE " HEADERS "] END"

/* The headers of a row that becomes a dead letter. */
#define HEADERS_WITH_ORIGIN                                                                        \
	"[json:ruststream_internal.change_headers(" HEADERS ", NULL, (" ORIGIN ")::pg_catalog.json)]"  \
	"[!json:CASE WHEN " IS_OBJECT " THEN COALESCE(" HEADERS ", pg_catalog.jsonb_build_object())"   \
	" OPERATOR(pg_catalog.||) " ORIGIN " ELSE " HEADERS " END]"

#endif /* RUSTSTREAM_HEADERS_POSTGRESQL_H */
