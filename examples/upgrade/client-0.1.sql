/*
 * Move from the tables of the 0.1 client (public.ruststream_queue and others) to the schema
 * ruststream of either edition.  docs/client-postgresql.md lists the steps before this script.
 */
\set ON_ERROR_STOP on
BEGIN;

SELECT name AS attached
FROM public.ruststream_queue,
    ruststream.attach_queue(name::regclass, id_column, group_column, fifo, priority_column, partition_key_column,
        retry_after_column, attempt_column, processed_at_column, locked_until_column, headers_column, payload_column,
        lock_key, isolation, delete_finished => processed_at_column IS NULL);

-- The first version of the tables had no batches.
ALTER TABLE public.ruststream_subscription ADD COLUMN IF NOT EXISTS batch_size integer;

-- The timeout and the batch size of a program become options of its command.
SELECT s.name AS subscribed,
    'ruststream work URL ' || s.name || ' --exec ''' || replace(program, '''', '''\''''') || ''''
        || concat(' --workers ' || greatest(workers, 1), ' --batch-size ' || batch_size, ' --timeout ' || timeout_ms || 'ms') AS command
FROM public.ruststream_subscription AS s
    JOIN public.ruststream_queue AS q ON q.name = s.queue,
    ruststream.subscribe(s.name, queue::regclass, handler,
        group_name => CASE WHEN group_column IS NOT NULL THEN group_name END,
        transactional => CASE WHEN handler IS NOT NULL THEN transactional::boolean END,
        batch_size => CASE WHEN handler IS NOT NULL THEN batch_size END,
        timeout => CASE WHEN handler IS NOT NULL THEN timeout_ms * interval '1 ms' END,
        workers => workers, max_attempts => max_attempts, dead_letter => dead_letter,
        on_error => on_error, on_decode_error => on_decode_error, backoff => backoff,
        retry_delay => retry_delay_ms * interval '1 ms', max_retry_delay => max_retry_delay_ms * interval '1 ms',
        lease => lease_ms * interval '1 ms', poll_interval => poll_interval_ms * interval '1 ms');

SELECT name AS paused, ruststream.pause(name) FROM public.ruststream_subscription WHERE paused;

DROP VIEW public.ruststream_status;
DROP TABLE public.ruststream_worker, public.ruststream_counter, public.ruststream_failure,
    public.ruststream_subscription, public.ruststream_queue, public.ruststream_version;
DROP FUNCTION public.ruststream_notify CASCADE; -- with the triggers that ruststream_wake has created
DROP FUNCTION public.ruststream_wake, public.ruststream_table_name, public.ruststream_full_name, public.ruststream_answer,
    public.ruststream_ack, public.ruststream_retry, public.ruststream_discard, public.ruststream_dead_letter,
    public.ruststream_undecodable, public.ruststream_retry_after(), public.ruststream_retry_after(double precision, text),
    public.ruststream_retry_after(interval, text);

COMMIT;
