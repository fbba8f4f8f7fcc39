/*-------------------------------------------------------------------------
 *
 * distrust.h
 *	  Keep a caller's session from influencing code that runs there as another role.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DISTRUST_H
#define RUSTSTREAM_DISTRUST_H

/*
 * Call this after rs_become, if user code may run and the caller need not have the role's
 * privileges.  Until rs_become_again, the role's settings replace the caller's, and queries cannot
 * use the caller's temporary tables.  If search_path is not NULL, it replaces the role's.
 */
extern void rs_distrust_caller(const char *search_path);
extern bool rs_distrusts_caller(void);

/* Raise 42501 if this is a temporary table or view of another role than the current one. */
extern void rs_refuse_callers_table(Oid relid);

/* Return true for an error of the functions above.  Its cause is in the caller's session. */
extern bool rs_error_refuses_caller(const ErrorData *error);

#endif /* RUSTSTREAM_DISTRUST_H */
