"""Tests of migrations for fields that derived tables read.  django.pl runs them."""

from importlib import import_module
from unittest.mock import patch

from django.core.management import CommandError, call_command
from django.db import models
from django.db.migrations import AlterField, Migration, RemoveField, RunSQL
from django.db.migrations.loader import MigrationLoader
from django.test import TransactionTestCase
from django_cases import definition_of, migrate, prune, query
from shop.models import Order, Product

from pg_ruststream.django import Derive, Rederive, Underive, rederive, run_pending

[SALES] = import_module("shop.migrations.0002_sales").Migration.operations
WIDEN = AlterField("order", "quantity", models.BigIntegerField(default=1))

# All that a migration must keep.  Only the derived table must also keep its OID.
CATALOG = """
SELECT relname, relkind, relacl::text, reloptions, obj_description(oid, 'pg_class'),
    pg_get_indexdef(oid), CASE relname WHEN 'shop_sales' THEN oid END,
    ARRAY(SELECT attacl::text FROM pg_attribute WHERE attrelid = c.oid ORDER BY attnum)
FROM pg_class AS c WHERE relnamespace = 'public'::regnamespace
    AND relname ~ '^(shop_sales|Big|top|inner)' ORDER BY 1
"""


def snapshot():
    settings = "SELECT current_setting('TimeZone'), current_setting('search_path')"
    states = query("SELECT subscription, state FROM ruststream.status ORDER BY 1")
    calls = query("SELECT ruststream.definitions() ORDER BY 1")
    return query(CATALOG), calls, states, query(settings)


def type_of(table, column):
    return query(f"SELECT pg_typeof((NULL::{table}).{column})::text")[0][0]


class Rederiving(TransactionTestCase):
    def setUp(self):
        product = Product.objects.create(title="a", price=1)
        Order.objects.create(product=product, quantity=2)
        run_pending()
        self.enterContext(patch.object(rederive, "PATIENCE", 600))

    def add_migration(self, *operations):
        """Let migrate find a further migration, and undo it after the test."""
        load = MigrationLoader.load_disk

        def load_disk(loader):
            load(loader)
            new = loader.disk_migrations["shop", "0003"] = Migration("0003", "shop")
            new.dependencies = [("shop", "0002_sales")]
            new.operations = list(operations)

        self.enterContext(patch.object(MigrationLoader, "load_disk", load_disk))
        self.addCleanup(migrate, "shop", "0002")

    def test_migrate_prints_the_notices_of_derive(self):
        self.add_migration(
            RunSQL("DROP TABLE IF EXISTS absent", RunSQL.noop),
            Derive("sizes", "SELECT quantity, count(*) FROM shop_order GROUP BY 1"),
        )
        output = migrate()
        self.assertRegex(output, r"(?s)0003\.\.\.\n +NOTICE: .*HINT: .*\.explain\(")
        self.assertNotIn("absent", output)
        migrate("shop", "0002")
        self.assertEqual(migrate("--verbosity=0"), "")

    def test_migrate_prints_the_notice_of_create_queue(self):
        create = """
            CREATE SCHEMA open;
            ALTER DEFAULT PRIVILEGES IN SCHEMA open GRANT INSERT ON TABLES TO PUBLIC;
            SELECT ruststream.create_queue('open.mail')
        """
        self.add_migration(RunSQL(create, "DROP SCHEMA open CASCADE"))
        self.assertRegex(migrate(), r"NOTICE: default privileges .*open.mail: PUBLIC")

    def test_default_privileges_open_no_closed_source(self):
        default = "ALTER DEFAULT PRIVILEGES {} SELECT ON TABLES {} pg_monitor"
        self.add_migration(
            RunSQL(default.format("GRANT", "TO"), default.format("REVOKE", "FROM")),
            Derive("sizes", "SELECT quantity, count(*) FROM shop_order GROUP BY 1"),
        )
        self.assertIn("revoked default privileges of pg_monitor", migrate())
        state = """SELECT has_table_privilege('pg_monitor', 'sizes', 'SELECT'), reloptions
            FROM pg_class WHERE relname = 'sizes_view'"""
        self.assertEqual(query(state), [(False, ["security_invoker=true"])])

    def test_a_replaced_materialized_view_has_one_subscription(self):
        create = "CREATE MATERIALIZED VIEW most AS SELECT max({}) FROM shop_order"
        drop = "DROP MATERIALIZED VIEW most"
        self.add_migration(
            RunSQL(create.format("id"), drop),
            Derive("most", consistent=True),
            RunSQL(drop, RunSQL.noop),
            Underive("most"),
            RunSQL(create.format("quantity"), RunSQL.noop),
            Derive("most", target_lag="3 s"),
        )
        self.assertRegex(migrate(), "WARNING: .*public.most was deleted")
        status = "SELECT subscription, state FROM ruststream.status"
        self.assertEqual(
            query(f"{status} WHERE subscription ~ 'most'"), [("most", "no_workers")]
        )
        self.assertIn("target_lag => '00:00:03'", definition_of("public.most"))
        self.assertNotIn("consistent", definition_of("public.most"))

    def test_the_error_names_the_remedy(self):
        self.add_migration(WIDEN)
        with self.assertRaisesRegex(CommandError, r"(?s)shop_sales_view.*Rederive\("):
            migrate()

    def test_tables_and_views_are_kept(self):
        self.addCleanup(
            query, 'DROP VIEW inner_view CASCADE; DROP MATERIALIZED VIEW "Big"'
        )
        query("""
            CREATE INDEX IF NOT EXISTS shop_sales_quantity ON shop_sales (quantity);
            GRANT SELECT ON shop_sales TO pg_monitor;
            CREATE VIEW inner_view WITH (security_barrier) AS
                SELECT * FROM shop_order WHERE id::text NOT LIKE 'x%';
            CREATE MATERIALIZED VIEW "Big" WITH (fillfactor = 80) AS
                SELECT product_id, max(quantity) AS most FROM shop_order GROUP BY 1;
            CREATE INDEX ON "Big" (most);
            GRANT SELECT ON "Big" TO pg_monitor WITH GRANT OPTION;
            GRANT SELECT (most) ON "Big" TO PUBLIC;
            COMMENT ON MATERIALIZED VIEW "Big" IS '100%';
            COMMENT ON COLUMN "Big".most IS 'most';
            CREATE MATERIALIZED VIEW top AS
                SELECT id, s.quantity, most FROM inner_view
                JOIN shop_sales AS s USING (product_id) JOIN "Big" USING (product_id);
            SET TimeZone = 'Asia/Tokyo';
            SELECT ruststream.derive('"Big"', deltas => true, workers => 0);
            SELECT ruststream.derive('top', workers => 0, target_lag => '1 ms');
            SELECT ruststream.alter_subscription('top', poll_interval => '7 s');
            SET TimeZone = 'UTC';
            ALTER DEFAULT PRIVILEGES GRANT UPDATE ON TABLES TO PUBLIC
            """)
        self.addCleanup(
            query, "ALTER DEFAULT PRIVILEGES REVOKE ALL ON TABLES FROM PUBLIC"
        )
        # A view that had no grant gets an explicit one for its owner.
        query("GRANT ALL ON inner_view, top, shop_sales_view TO CURRENT_USER")
        before = snapshot()
        self.add_migration(Rederive(WIDEN))
        for target, quantity, type in ("0003", 2**40, "numeric"), (
            "0002",
            5,
            "bigint",
        ):
            query("UPDATE shop_order SET quantity = 3")  # This change still waits.
            migrate("shop", target)
            self.assertEqual(snapshot(), before)
            self.assertEqual(type_of("shop_sales", "quantity"), type)
            query(f"UPDATE shop_order SET quantity = {quantity}")
            run_pending()
            self.assertEqual(
                query("SELECT quantity, most FROM top"), [(quantity, quantity)]
            )

    def test_a_primary_key_changes_its_foreign_keys(self):
        key = models.AutoField(primary_key=True)
        self.addCleanup(prune)
        self.add_migration(Rederive(AlterField("product", "id", key)))
        migrate()
        self.assertEqual(type_of("shop_sales", "product_id"), "integer")
        query(
            "DELETE FROM shop_invoice; DELETE FROM shop_order; DELETE FROM shop_product"
        )

    def test_a_new_query_keeps_the_table(self):
        count = "SELECT product_id, count(*) AS quantity FROM shop_order GROUP BY 1"
        self.add_migration(
            Derive("shop_sales", count, old_query=SALES.query),
            RemoveField("order", "quantity"),
        )
        before = query(CATALOG)[0]
        migrate()
        query("SELECT ruststream.run_pending()")
        self.assertEqual(query("SELECT quantity FROM shop_sales"), [(1,)])
        migrate("shop", "0002")
        self.assertEqual(query(CATALOG)[0], before)
        query("UPDATE shop_order SET quantity = 7; SELECT ruststream.run_pending()")
        self.assertEqual(query("SELECT quantity FROM shop_sales"), [(7,)])

    def test_migrate_fails_while_a_derived_table_is_broken(self):
        query("DROP VIEW shop_sales_view")
        with self.assertRaisesRegex(CommandError, "shop_sales is broken: the view"):
            with patch.object(rederive, "PATIENCE", 0):
                call_command("migrate", verbosity=0)
        self.add_migration(Derive("shop_sales", SALES.query, old_query=SALES.query))
        migrate()
