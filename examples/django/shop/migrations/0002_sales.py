from django.db import migrations
from pg_ruststream.django import Derive


class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]

    # This needs ruststream_derive.  On the plain SQL edition, delete this migration.
    operations = [
        Derive(
            "shop_sales",
            "SELECT product_id, sum(quantity) AS quantity FROM shop_order GROUP BY 1",
            key=["product_id"],
        )
    ]
