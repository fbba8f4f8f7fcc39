"""The options of tasks in Django.  django.pl runs this in the project examples/django."""

from unittest.mock import patch

from asgiref.sync import async_to_sync
from django.db import connection
from django.test import TransactionTestCase
from django_cases import Resumed, enqueue_run, query, texts, write
from shop.models import Product
from shop.tasks import task

import pg_ruststream
from pg_ruststream import cron
from pg_ruststream.api import definitions, tasks
from pg_ruststream.django import apps, backend, on_change, options, run_pending


def write_and_fail(text):
    write.call(text)
    raise pg_ruststream.Discard


@task
def follows(text):
    write_and_fail(text)


@options(atomic=True)
@task
def asks(text):
    write_and_fail(text)


@options(atomic=False)
@task
def declines(text):
    write_and_fail(text)


@options(name="old name", max_attempts=22, timeout=5, delay=60, partition_key="k")
@task
def renamed():
    raise pg_ruststream.Retry(delay=0)


@task(takes_context=True, queue_name="mail", priority=5)
def tidy(context, days=30):
    write.call(context.task_result.id)
    return days


class Options(Resumed):
    def kept_writes(self, **given):
        """Run a failing task of each kind, and return the writes that have stayed."""
        self.enterContext(patch.dict(write.get_backend().options, given, clear=True))
        self.enterContext(patch.dict(tasks.tasks))
        for theirs, atomic in (follows, None), (asks, True), (declines, False):
            theirs.enqueue(theirs.name)
            ours = pg_ruststream.task(name=theirs.name, atomic=atomic)(write_and_fail)
            ours.enqueue(connection, theirs.name)
        run_pending()
        return texts()

    def test_a_task_has_no_transaction_unless_it_asks(self):
        self.assertEqual(self.kept_writes(), ["follows"] * 2 + ["declines"] * 2)

    def test_both_decorators_follow_the_backend(self):
        self.assertEqual(self.kept_writes(atomic=True), ["declines"] * 2)

    def test_options_of_the_library(self):
        later, now = (
            renamed.enqueue(),
            renamed.using(delay=0, partition_key=7).enqueue(),
        )
        with self.assertLogs("ruststream"):
            run_pending(raise_errors=False)
        attempts = [renamed.get_result(each.id).attempts for each in (later, now)]
        self.assertEqual(attempts, [0, 22])
        rows = query(
            "SELECT payload->>'task', partition_key FROM ruststream_tasks.task"
        )
        self.assertCountEqual(rows, [("old name", "k"), ("old name", "7")])
        self.assertEqual(tasks.find("old name", may_import=False).timeout, 5)

    def test_unique_key(self):
        once = write.using(unique_key=7)
        self.assertIsNotNone(once.enqueue("first"))
        self.assertIsNone(once.enqueue("second"))
        self.assertRaisesRegex(ValueError, "unique_key", once.enqueue_many, [("a",)])

    def test_replace_key(self):
        latest = write.using(replace_key=7)
        first = latest.enqueue("first")
        async_to_sync(latest.aenqueue)("second")
        write.using(replace_key=8).enqueue("other")
        self.assertRaisesRegex(ValueError, "replace_key", latest.enqueue_many, [("a",)])
        run_pending()
        self.assertEqual(texts(), ["second", "other"])
        [error] = write.get_result(first.id).errors
        self.assertIn("replaced by a newer task", error.traceback)

    def test_enqueue_many(self):
        with self.assertNumQueries(1):
            results = write.enqueue_many([("a",), {"text": "b"}])
        results += async_to_sync(write.aenqueue_many)([("c",)])
        self.assertEqual(write.enqueue_many([]), [])
        self.assertRaisesRegex(TypeError, "dict or a tuple", write.enqueue_many, ["d"])
        run_pending()
        self.assertEqual(texts(), ["a", "b", "c"])
        stored = [write.get_result(each.id).args for each in results]
        self.assertEqual(stored, [["a"], [], ["c"]])

        # The first query of a large call chooses the faster statement.
        with self.assertNumQueries(2):
            results = write.enqueue_many([(str(n),) for n in range(100)])
        self.assertEqual(write.get_result(results[99].id).args, ["99"])

    def test_refusals(self):
        self.assertRaisesRegex(TypeError, "queue_name", options, queue="mail")
        self.assertRaisesRegex(TypeError, "above", options(), write_and_fail)
        self.assertRaisesRegex(TypeError, "atomik", options(atomik=True), follows)
        self.assertRaisesRegex(TypeError, "True or", options(atomic="no"), follows)
        self.assertRaisesRegex(ValueError, "two", options(name="old name"), follows)
        with self.assertRaisesRegex(ValueError, "always atomic"):
            on_change(Product, fields=["title"], atomic=False)(write_and_fail)


class Crons(TransactionTestCase):
    def setUp(self):
        query("SELECT ruststream.resume()")
        self.addCleanup(apps.prune)
        self.enterContext(patch.dict(tasks.tasks))
        self.enterContext(patch.dict(definitions.steps, clear=True))

    def apply(self):
        for step in definitions.steps.values():
            step(connection.connection)

    def test_the_project_sets_the_defaults(self):
        self.enterContext(patch.object(tasks, "finders", []))
        self.addCleanup(backend.register)
        own = {"max_attempts": 3, "timeout": None, "time_zone": "UTC"}
        # A module of models can define a cron before the application is ready.
        cron("@yearly", name="early")(print)
        cron("@yearly", name="early own", **own)(print)
        with patch.dict(write.get_backend().options, max_attempts=1, timeout=2):
            with self.settings(TIME_ZONE="Asia/Tokyo"):
                backend.register()
                tidy.schedule(connection, "made", "@yearly")
        cron("@yearly", name="late")(print)
        cron("@yearly", name="late own", **own)(print)
        self.apply()
        zones = dict(query("SELECT name, time_zone FROM ruststream.schedules"))
        self.assertEqual(zones["made"], "Asia/Tokyo")
        found = [
            (tasks.find(name).max_attempts, tasks.find(name).timeout, zones[name])
            for name in ("early", "early own", "late", "late own")
        ]
        self.assertEqual(found, [(1, 2, "Asia/Tokyo"), (3, None, "UTC")] * 2)

    def test_a_task_of_django(self):
        self.assertIs(cron("@yearly")(tidy), tidy)
        cron("@monthly", name="second")(tidy)
        self.apply()
        for name in tidy.module_path, "second":
            enqueue_run(name)
        self.assertEqual(run_pending(), 2)
        self.assertEqual([tidy.get_result(id).return_value for id in texts()], [30, 30])
        rows = query("SELECT group_name, priority FROM ruststream_tasks.task")
        self.assertEqual(rows, [("mail", -5)] * 2)

    def test_refusals(self):
        yearly = cron("@yearly")
        self.assertRaisesRegex(TypeError, "only the time", yearly, lambda at, shop: 0)
        self.assertRaisesRegex(TypeError, "only the time", yearly, lambda *, shop: 0)
        self.assertRaisesRegex(TypeError, "at first", yearly, lambda *, at=None: 0)
        self.assertRaisesRegex(TypeError, "at first", yearly, lambda n=1, at=None: 0)
        self.assertRaisesRegex(TypeError, "generator", yearly, lambda: (yield))
        self.assertRaisesRegex(TypeError, "no arguments", yearly, follows)
        self.assertRaisesRegex(TypeError, "give timeout", cron("1 h", timeout=1), tidy)
        yearly(tidy)
        yearly(tidy)  # A module can be imported twice.
        self.assertRaisesRegex(ValueError, "two schedules", cron("@daily"), tidy)
        with patch.dict(globals(), tidy=tidy.func):
            self.assertRaisesRegex(LookupError, "not imported", self.apply)
        yearly(renamed)
        self.assertRaisesRegex(ValueError, "omit delay", self.apply)
