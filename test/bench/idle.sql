-- Fifty empty queues, for measuring what the plain SQL edition costs while nothing is due.
CREATE FUNCTION nothing(jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('idle' || i, ruststream.create_queue('idle' || i), 'nothing') FROM generate_series(1, 50) AS i;
