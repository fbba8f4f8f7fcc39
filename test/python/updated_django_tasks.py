"""The task of Django for updated_app.py, which can be imported only after django.setup."""

try:
    from django.tasks import task
except ImportError:
    from django_tasks import task


@task
def remind():
    pass
