-- End the transaction that begin.sql has started.
COMMIT;
