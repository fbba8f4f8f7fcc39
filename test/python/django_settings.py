"""The settings of examples/django, with options and a template for the tests."""

import os

from settings import DATABASES, DEFAULT_AUTO_FIELD, INSTALLED_APPS, TASKS, TIME_ZONE

__all__ = ["DATABASES", "DEFAULT_AUTO_FIELD", "INSTALLED_APPS", "TASKS", "TIME_ZONE"]

DATABASES["default"]["TEST"] = {"TEMPLATE": os.environ["TEMPLATE"]}
DATABASES["other"] = DATABASES["default"] | {"TEST": {"MIRROR": "default"}}
TASKS["default"]["OPTIONS"] = {"max_attempts": 9, "atomic": True}
