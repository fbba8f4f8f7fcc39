"""Django's settings for our worker."""

import theirs_settings

INSTALLED_APPS = [*theirs_settings.INSTALLED_APPS, "pg_ruststream.django"]
DEFAULT_AUTO_FIELD = theirs_settings.DEFAULT_AUTO_FIELD
DATABASES = theirs_settings.DATABASES
