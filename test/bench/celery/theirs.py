"""Celery's tasks.  Celery sets Django up if DJANGO_SETTINGS_MODULE is set."""

import functools
import os

import celery
import psycopg
import work

SOCKET = os.path.abspath("redis.socket")

app = celery.Celery(broker=f"redis+socket://{SOCKET}")
app.conf.task_acks_late = True
# Otherwise Celery closes Django's connection after each task.
app.conf.CELERY_DB_REUSE_MAX = 1_000_000


@functools.cache
def connection():
    return psycopg.connect(autocommit=True)


@app.task
def empty():
    work.report()


@app.task
def insert():
    connection().execute(work.INSERT)
    work.report()


@app.task
def compute():
    work.compute()
    work.report()


@app.task
def create():
    from shop.models import Result

    Result.objects.create(task=1)
    work.report()
