"""Only a test changes its database.  django_databases.pl runs this in examples/django."""

from django.core.management import call_command
from django.db import connection
from django.test import TransactionTestCase
from shop.models import Order, Product, Sales

from pg_ruststream.django import run_pending


class Quiet(TransactionTestCase):
    def assert_no_workers(self):
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT DISTINCT workers FROM ruststream.subscriptions"
                " WHERE handler IS NOT NULL OR kind = 'view'"
            )
            self.assertEqual(cursor.fetchall(), [(0,)])

    def test_changes_wait_for_run_pending(self):
        run_pending()
        self.assert_no_workers()
        Order.objects.create(product=Product.objects.create(title="a", price=1))
        self.assertFalse(Sales.objects.exists())
        run_pending()
        self.assertEqual(Sales.objects.get().quantity, 1)

    def test_migrate_in_a_test_starts_no_workers(self):
        run_pending()
        call_command("migrate", "shop", "0001", verbosity=0)
        call_command("migrate", verbosity=0)
        self.assert_no_workers()
