"""Our task with Django."""

import work
from django_tasks import task

from .models import Result


@task
def create():
    Result.objects.create(task=1)
    work.report()
