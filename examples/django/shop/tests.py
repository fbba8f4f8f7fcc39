from django.test import TestCase, TransactionTestCase, tag
from pg_ruststream.django import run_pending

from .models import Message, Order, Product, Sales
from .tasks import confirm


class Shop:
    """These tests work with both kinds of test case."""

    def setUp(self):
        self.tea = Product.objects.create(title="Green Tea", price=3)
        self.order = Order.objects.create(product=self.tea, quantity=2)

    def test_confirmation(self):
        confirm.enqueue(self.order.pk)
        run_pending()
        self.assertIn("Thank you", Message.objects.get().text)

    @tag("extension")
    def test_slug_follows_a_bulk_update(self):
        run_pending()
        Product.objects.update(title="Black Tea")
        run_pending()
        self.assertEqual(Product.objects.get().slug, "black-tea")

    @tag("extension")
    def test_order_is_billed_once(self):
        run_pending()
        self.order.save()
        run_pending()
        self.assertEqual(self.order.invoice_set.get().amount, 6)
        self.assertIsNotNone(Order.objects.get().invoiced_at)

    @tag("extension")
    def test_sales(self):
        Order.objects.create(product=self.tea, quantity=5)
        run_pending()
        self.assertEqual(Sales.objects.get().quantity, 7)


class RolledBack(Shop, TestCase):
    pass


class Flushed(Shop, TransactionTestCase):
    pass
