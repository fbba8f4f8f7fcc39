"""The variables PGHOST, PGUSER and PGDATABASE select the database."""

import os

INSTALLED_APPS = ["pg_ruststream.django", "shop"]

TASKS = {
    "default": {
        "BACKEND": "pg_ruststream.django.Backend",
        "QUEUES": ["default", "mail"],
    }
}

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ.get("PGDATABASE", "shop"),
    }
}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
TIME_ZONE = "UTC"
