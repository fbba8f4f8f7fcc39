# Break src/backend/delivery/settle/settle.c: in the lease and advisory lock forms, commit the handler's writes
# some time before the settlement.
/case RS_STEP_SETTLE:/ a\
if (!engine->form->locks_rows)\
{\
	rs_engine_commit(engine, false);\
	pg_usleep(20000);\
	rs_engine_begin(engine, RS_ISOLATION_READ_COMMITTED);\
}
