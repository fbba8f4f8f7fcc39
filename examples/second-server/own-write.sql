-- Write on the primary, and wait until the result has come back.
\connect :primary
INSERT INTO sale (store, amount) VALUES (1, 10);
CALL wait_for_slot('sources');
\connect :second
CALL ruststream.wait_for('store_total');
CALL wait_for_slot('results');
\connect :primary
SELECT amount FROM store_total WHERE id = 1;
