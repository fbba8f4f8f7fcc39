"""Our tasks without Django."""

import work

import pg_ruststream


@pg_ruststream.task
def empty():
    work.report()


@pg_ruststream.task
def insert():
    pg_ruststream.begin().execute(work.INSERT)
    work.report()


@pg_ruststream.task
def compute():
    work.compute()
    work.report()
