-- Print the median milliseconds from a commit to its result.  This must also work with earlier commits.
\set way derive
\ir derive_document.sql

CALL probe('warming up', 50, :seconds / 4.0, 5);
CALL probe('idle', 50, :seconds, 5);
\o
SELECT round(figure('{idle}') * 1000, 2);
