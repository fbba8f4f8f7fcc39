"""The task of Django for updated_app.py, which can be imported only after django.setup."""

from django.tasks import task


@task
def remind():
    pass
