import pg_ruststream.django
from django.utils.text import slugify
from pg_ruststream.django import options

from .models import Invoice, Message, Order, Product

from django.tasks import task


# The message commits with the end of the task, so a crash cannot repeat it.
@options(atomic=True)
@task(queue_name="mail")
def confirm(order_id):
    order = Order.objects.get(pk=order_id)
    Message.objects.create(text=f"Thank you for order {order.pk}")


# on_change and each need ruststream_derive.  On the plain SQL edition, delete both.
@pg_ruststream.django.on_change(Product, fields=["title"])
def set_slug(product_id):
    for product in Product.objects.filter(pk=product_id):
        product.slug = slugify(product.title)
        product.save(update_fields=["slug"])


@pg_ruststream.django.each(Order, done="invoiced_at")
def bill(order):
    Invoice.objects.create(order=order, amount=order.quantity * order.product.price)


@pg_ruststream.cron("0 3 * * *", atomic=True)
def report(at):
    Message.objects.create(text=f"{Order.objects.count()} orders until {at:%F}")
