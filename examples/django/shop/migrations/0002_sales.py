from django.db import migrations
from ruststream.django import Derive


class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]

    operations = [
        Derive(
            "shop_sales",
            "SELECT product_id, sum(quantity) AS quantity FROM shop_order GROUP BY 1",
            key=["product_id"],
            # Only the plain SQL edition needs key queries.
            key_queries={"shop_order": "SELECT product_id FROM changed"},
        )
    ]
