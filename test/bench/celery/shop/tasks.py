"""Our task with Django."""

import work
from django.tasks import task
from pg_ruststream.django import options

from .models import Result


@options(atomic=True)
@task
def create():
    Result.objects.create(task=1)
    work.report()
