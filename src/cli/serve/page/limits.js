/* The limits of the server and of the database.  The page names a limit if a list or a count has reached it. */

export const PAGE = 20; // tasks per page
export const COUNT_LIMIT = 10000;
export const FAILURE_LIMIT = 1000; // the database keeps so many failures per subscription
export const TASK_FAILURE_LIMIT = 50; // the server returns so many failures of a task
export const RUN_LIMIT = 100; // the database keeps so many runs of a schedule
export const PAYLOAD_LENGTH = 20000; // as in tasks.c
