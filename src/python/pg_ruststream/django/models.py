"""The unmanaged models of admin.py, with its permissions.

The application has no package of migrations, so makemigrations ignores these models.
Their names avoid Task and Queue, because "manage.py shell" imports every model, and
could hide those of the project.
"""

from typing import Any

from django.db import models


class EmptyManager(models.Manager):
    """Hides all rows from dumpdata, which also reads unmanaged models.

    loaddata could not restore these rows, and SQLite lacks the tables.
    """

    def get_queryset(self) -> Any:
        return super().get_queryset().none()


class Unmanaged(models.Model):
    objects = EmptyManager()

    class Meta:
        abstract = True
        managed = False
        base_manager_name = "objects"
        default_permissions = ["view"]

    def __str__(self) -> str:
        return str(self.pk)


class QueueStatus(Unmanaged):
    name = models.TextField(primary_key=True, db_column="subscription")
    state = models.TextField()
    ready = models.BigIntegerField(null=True)
    waiting = models.BigIntegerField(null=True)
    running = models.BigIntegerField(null=True)
    dead = models.BigIntegerField(null=True)
    oldest = models.DurationField(null=True)
    explanation = models.TextField(null=True)
    last_error = models.TextField(null=True)

    class Meta(Unmanaged.Meta):
        db_table = '"ruststream"."status"'
        verbose_name = "queue"
        permissions = [
            ("pause", "Can pause queues and schedules"),
            ("resume", "Can resume queues and schedules"),
        ]


class ScheduleStatus(Unmanaged):
    name = models.TextField(primary_key=True)
    times = models.TextField(db_column="schedule")
    time_zone = models.TextField(null=True)
    next_time = models.DateTimeField("next run", null=True)
    last_time = models.DateTimeField("last run", null=True)
    result = models.TextField(null=True)
    error = models.TextField(null=True)

    class Meta(Unmanaged.Meta):
        db_table = '"ruststream"."schedules"'
        verbose_name = "schedule"


class StoredTask(Unmanaged):
    """A task, without the columns that are large or need the permission view_details."""

    id = models.BigIntegerField(primary_key=True)
    attempt = models.IntegerField()  # the number of the next attempt
    published_at = models.DateTimeField("enqueued")
    processed_at = models.DateTimeField("finished", null=True)

    class Meta(Unmanaged.Meta):
        db_table = '"ruststream_tasks"."task"'
        verbose_name = "task"
        permissions = [
            ("redrive", "Can redrive dead tasks"),
            ("cancel", "Can cancel tasks"),
            ("view_details", "Can view arguments, errors and tracebacks"),
        ]

    def __str__(self) -> str:
        return f"Task {self.pk}"
