/*
 * Replacing a trigger: move slow work out of the writers' transactions.
 *
 * Before, this trigger updated the stock report in each transaction that changed a
 * product.  Writers waited for the report, and for each other.
 */
CREATE TABLE product (product_id bigint PRIMARY KEY, shelf text NOT NULL, stock int);
CREATE INDEX ON product (shelf);
CREATE TABLE shelf_report (shelf text PRIMARY KEY, stock bigint);

CREATE FUNCTION refresh_shelf_trigger() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO shelf_report SELECT NEW.shelf, sum(stock) FROM product WHERE shelf = NEW.shelf
        ON CONFLICT (shelf) DO UPDATE SET stock = excluded.stock;
    RETURN NULL;
END $$;
CREATE TRIGGER refresh_shelf AFTER INSERT OR UPDATE ON product FOR EACH ROW EXECUTE FUNCTION refresh_shelf_trigger();
INSERT INTO product VALUES (1, 'A', 10), (2, 'A', 5);

-- After: a function takes the shelf and runs the same statement.  It replaces the trigger in one transaction.
CREATE FUNCTION refresh_shelf(changed_shelf text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO shelf_report SELECT changed_shelf, coalesce(sum(stock), 0) FROM product WHERE shelf = changed_shelf
        ON CONFLICT (shelf) DO UPDATE SET stock = excluded.stock;
END $$;
BEGIN;
DROP TRIGGER refresh_shelf ON product;
SELECT ruststream.on_change('product', 'refresh_shelf', key => '{shelf}', columns => '{stock}');
COMMIT;

-- If a product moved, the old trigger did not update its former shelf.  The new function runs for both shelves.
UPDATE product SET shelf = 'B' WHERE product_id = 2;

CALL ruststream.wait_for('refresh_shelf');
SELECT * FROM shelf_report ORDER BY shelf;
--  shelf | stock
-- -------+-------
--  A     |    10
--  B     |     5
