from django.db import models


class Product(models.Model):
    title = models.TextField()
    slug = models.TextField(default="")
    price = models.IntegerField()


class Order(models.Model):
    product = models.ForeignKey(Product, models.PROTECT)
    quantity = models.IntegerField(default=1)
    invoiced_at = models.DateTimeField(null=True)


class Invoice(models.Model):
    order = models.ForeignKey(Order, models.CASCADE)
    amount = models.IntegerField()


class Message(models.Model):
    text = models.TextField()


class Sales(models.Model):
    """A derived table.  The migration 0002_sales defines it."""

    product = models.OneToOneField(Product, models.DO_NOTHING, primary_key=True)
    quantity = models.BigIntegerField()

    class Meta:
        managed = False
