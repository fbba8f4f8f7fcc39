"""Django's side of orms.t.  The argument names a function.  The text files have the guide's code."""

import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import django
from django.conf import settings
from django.db import connection, models, transaction
from django.db.models.functions import Now
from django.utils import timezone

guide = {"models": models, "Now": Now, "__name__": "shop.models"}
exec(Path("settings.txt").read_text(), guide)
settings.configure(DATABASES=guide["DATABASES"], INSTALLED_APPS=["shop"], USE_TZ=True)
django.setup()
exec(Path("fields.txt").read_text(), guide)
exec(Path("model.txt").read_text(), guide)
Order = guide["Order"]


def create():
    with connection.schema_editor() as editor:
        editor.create_model(Order)


def describe():
    """Print the tables whose columns Django can read, as inspectdb does."""
    with connection.cursor() as cursor:
        for table in connection.introspection.table_names(cursor):
            connection.introspection.get_table_description(cursor, table)
            print(table)


def publish():
    """Add an order that is due, and one that is not."""
    for delay in timedelta(minutes=-1), timedelta(hours=1):
        order = Order.objects.create()
        Order.objects.filter(id=order.id).update(due=timezone.now() + delay)


def look_up():
    """Print how many orders each lookup finds."""
    at = Order.objects.get(outcome="completed").invoiced_at
    now = timezone.now()
    lookups = {
        "exact": at,
        "lte": now,
        "range": (now - timedelta(hours=1), now),
        "date": timezone.localdate(at),
        "gt": at,
        "lt": at,
    }
    for name, value in lookups.items():
        print(name, Order.objects.filter(**{f"invoiced_at__{name}": value}).count())


def save():
    order = Order.objects.get(id=os.environ["RUSTSTREAM_ID"])
    order.note += "saved"
    order.save()


def migrate():
    """Rebuild the table several times, each time after the worker has begun with new orders."""
    for length in range(101, 105):
        # This transaction reads before it writes, so it needs the guide's setting.
        with transaction.atomic():
            last = Order.objects.latest("id").id
            time.sleep(0.05)
            Order.objects.bulk_create(Order() for _ in range(25))
        while not Order.objects.filter(id__gt=last, outcome__isnull=False).exists():
            time.sleep(0.002)
        note = models.CharField(max_length=length, default="")
        note.set_attributes_from_name("note")
        note.model = Order
        with connection.schema_editor() as editor:
            editor.alter_field(Order, Order._meta.get_field("note"), note)


globals()[sys.argv[1]]()
