"""Tests of the results of Django's tasks.  django.pl runs them beside django_cases.py."""

import threading
from datetime import timedelta
from unittest.mock import patch

from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import connection, transaction
from django.test import TransactionTestCase
from django.utils import timezone
from django_cases import Resumed, migrate, query, task_id, texts, write
from shop.tasks import task

import pg_ruststream
from pg_ruststream.api import applying, definitions
from pg_ruststream.django import Backend, options, run_pending
from pg_ruststream.django.adapter import Django
from pg_ruststream.django.backend import exceptions

TASKS = "ruststream_tasks.task"


@task
def echo(value):
    return value


@task(takes_context=True)
def succeed_at(context, attempt):
    if context.attempt < attempt:
        raise KeyError(context.attempt)
    return context.task_result.status, len(context.task_result.errors)


@task
def break_constraint():
    query("INSERT INTO salary VALUES (upper('secret'))")


@task
def end(how):
    write.call(how)
    if how == "object":
        return object()
    if how == "snooze":
        raise pg_ruststream.Snooze(3600)
    if how == "nul":
        return "\0\ud800"
    raise pg_ruststream.Discard if how == "discard" else pg_ruststream.Retry(delay=3600)


@task(takes_context=True)
def look_from_outside(context):
    def look():
        seen.append(look_from_outside.get_result(context.task_result.id).status)
        connection.close()

    seen = []
    thread = threading.Thread(target=look)
    thread.start()
    thread.join()
    return seen


@options(debounce=3600, max_attempts=11)
@task(takes_context=True)
def invert(context, n):
    return 1 / n


@task(takes_context=True)
def write_own_id(context):
    write.call(context.task_result.id)


def state(result):
    result.refresh()
    return result.status, result.attempts, [e.exception_class for e in result.errors]


def deliver_once():
    """Run the due tasks, but let their retries wait."""
    query("SELECT ruststream.alter_subscription('default', retry_delay => '1 h')")
    with patch("pg_ruststream.testing._Drain.make_due"):
        run_pending()


class Results(Resumed):
    def test_success(self):
        past = timezone.now() - timedelta(hours=1)
        options = dict(queue_name="mail", priority=3, partition_key=1, run_after=past)
        result = echo.using(**options).enqueue(value={"é": [1, None]})
        self.assertEqual(state(result), ("READY", 0, []))
        self.assertIsNone(result.started_at)
        run_pending()
        found = async_to_sync(echo.aget_result)(result.id)
        self.assertEqual(state(result), ("SUCCESSFUL", 1, []))
        self.assertEqual(found, result)
        self.assertEqual(found.return_value, {"é": [1, None]})
        self.assertTrue(found.enqueued_at <= found.started_at <= found.finished_at)

    def test_attempts_across_a_change_of_the_clocks_without_use_tz(self):
        result = echo.enqueue(1)
        query(f"""UPDATE {TASKS} SET attempt = 3,
                attempted_at = ARRAY['2025-10-26 00:50Z', '2025-10-26 01:10Z']::timestamptz[]
            WHERE id = {task_id(result)}""")
        with self.settings(USE_TZ=False, TIME_ZONE="Europe/Berlin"):
            result.refresh()
        self.assertEqual(f"{result.started_at:%H:%M}", "02:50")
        self.assertEqual(f"{result.last_attempted_at:%H:%M}", "02:10")

    def test_a_replaced_task_shares_the_result_of_its_successor(self):
        older, newer = invert.enqueue(2), invert.enqueue(n=2)
        failed, _ = invert.using(partition_key=1).enqueue_many([(1,), (0,)])
        self.assertEqual(state(older), ("READY", 0, []))
        with self.assertLogs("ruststream"):
            self.assertEqual(run_pending(raise_errors=False), 1)
        for result in older, newer:
            self.assertEqual(state(result), ("SUCCESSFUL", 1, []))
            self.assertEqual(result.return_value, 0.5)
        self.assertEqual(state(failed), ("FAILED", 11, [ZeroDivisionError] * 11))
        self.assertEqual(invert.get_result(failed.id).args, [1])
        with self.assertRaisesRegex(ValueError, "has no coalescing"):
            invert.using(queue_name="mail").enqueue(1)

    def test_retries_and_redrive(self):
        late, never = succeed_at.enqueue(3), succeed_at.enqueue(10)
        with self.assertLogs("ruststream"):
            run_pending(raise_errors=False)
        self.assertEqual(state(late), ("SUCCESSFUL", 3, [KeyError] * 2))
        self.assertEqual(late.return_value, ["RUNNING", 2])
        self.assertIn("in succeed_at", late.errors[0].traceback)
        self.assertLess(late.started_at, late.last_attempted_at)
        self.assertEqual(state(never), ("FAILED", 9, [KeyError] * 9))
        query("SELECT ruststream.redrive('ruststream_tasks.task')")
        self.assertEqual((state(never), never.finished_at), (("READY", 0, []), None))
        with self.assertLogs("ruststream"):
            deliver_once()
        self.assertEqual(state(never), ("READY", 1, [KeyError]))

    def test_other_ends(self):
        discarded, strange, nul = map(end.enqueue, ["discard", "object", "nul"])
        run_pending(raise_errors=False)
        self.assertEqual(state(discarded), ("FAILED", 1, [pg_ruststream.Discard]))
        self.assertEqual(state(strange), ("FAILED", 1, [pg_ruststream.DeadLetter]))
        self.assertEqual((state(nul)[0], nul.return_value), ("SUCCESSFUL", "\0\ud800"))
        self.assertEqual(texts(), ["nul"])

    def test_errors_quote_no_row(self):
        query("CREATE TABLE salary (iban text CHECK (false))")
        result = break_constraint.enqueue()
        with self.assertLogs("ruststream"):
            run_pending(raise_errors=False)
        result.refresh()
        self.assertIn("IntegrityError", result.errors[0].traceback)
        self.assertNotIn("SECRET", result.errors[0].traceback)

    def test_unknown_ids(self):
        deleted = end.enqueue("retry")
        deliver_once()
        query(f"DELETE FROM {TASKS}")
        for id in deleted.id, "0", "", "x", "9" * 30:
            with self.assertRaises(exceptions.TaskResultDoesNotExist):
                end.get_result(id)

    def test_an_id_does_not_reveal_other_results(self):
        mine, neighbour = echo.enqueue_many([("mine",), ("private",)])
        replaced, successor = invert.enqueue(2), invert.enqueue(2)
        run_pending()
        for known, other in (mine, neighbour), (successor, replaced):
            bare, token = task_id(other), known.id.partition("-")[2]
            for guess in bare, int(bare), f"{bare}-", f"{bare}-é", f"{bare}-{token}":
                with self.assertRaises(exceptions.TaskResultDoesNotExist):
                    other.task.get_result(guess)
            self.assertEqual(other.task.get_result(other.id).id, other.id)

    def test_the_context_has_the_id(self):
        kept = write_own_id.enqueue()
        with patch.dict(definitions.table, retention=timedelta()):
            not_kept = write_own_id.enqueue()
        run_pending()
        self.assertEqual(texts(), [kept.id, not_kept.id])

    def test_cancel(self):
        result = write.enqueue("cancelled")
        with transaction.atomic():
            cancel = async_to_sync(pg_ruststream.cancel_async)
            self.assertTrue(cancel(connection, result.id))
            transaction.set_rollback(True)
        self.assertTrue(pg_ruststream.cancel(connection, result.id, "too late"))
        self.assertEqual(run_pending(), 0)
        self.assertEqual(state(result), ("FAILED", 0, [pg_ruststream.Discard]))
        self.assertEqual(result.errors[0].traceback, "cancelled: too late")

    def test_cancel_checks_the_random_part(self):
        own, other = write.enqueue("own"), write.enqueue("other")
        number = other.id.partition("-")[0]
        for cancel in pg_ruststream.cancel, async_to_sync(pg_ruststream.cancel_async):
            self.assertIs(cancel(connection, f"{number}-{own.id[-32:]}"), False)
            self.assertIs(cancel(connection, "987654321"), False)
            with self.assertRaisesRegex(ValueError, "lacks the random part"):
                cancel(connection, number)
        self.assertEqual(state(other), ("READY", 0, []))
        self.assertTrue(pg_ruststream.cancel(connection, int(number)))

    def test_a_snooze_is_no_attempt(self):
        result = end.enqueue("snooze")
        deliver_once()
        self.assertEqual(state(result), ("READY", 0, []))

    @patch("pg_ruststream.api.hooks.registered", [])
    def test_middleware(self):
        calls = []
        pg_ruststream.middleware(lambda c: (yield calls.append((c.kind, c.name, c.id))))
        id, name = task_id(echo.enqueue(1)), echo.module_path
        run_pending()
        self.assertEqual(calls, [("enqueue", name, None), ("run", name, id)])

    def test_no_return_value(self):
        result = echo.enqueue(None)
        run_pending()
        self.assertEqual((state(result)[0], result.return_value), ("SUCCESSFUL", None))

    @patch.dict(definitions.table)
    @patch.dict(definitions.queues, clear=True)
    def test_no_retention(self):
        backend = Backend("default", {"OPTIONS": {"retention": 0}})
        backend.define_queues()
        applying.apply(Django(), with_steps=False)
        result = backend.enqueue(end, ["object"], {})
        self.assertEqual(run_pending(), 1)
        rows = query(f"SELECT id FROM {TASKS} WHERE id = {task_id(result)}")
        self.assertEqual(rows, [])
        self.assertRaises(NotImplementedError, backend.get_result, result.id)


class Commits(TransactionTestCase):
    def setUp(self):
        run_pending()

    def test_crashes(self):
        result = echo.enqueue(1)
        with patch(
            "pg_ruststream.execution.attempts.Attempt.run", side_effect=SystemExit
        ):
            for attempt in range(1, 10):
                self.assertRaises(SystemExit, run_pending)
                query(f"UPDATE {TASKS} SET locked_until = now()")
                self.assertEqual(state(result), ("READY", attempt, []))
        run_pending(raise_errors=False)
        self.assertEqual(state(result), ("FAILED", 9, [pg_ruststream.DeadLetter]))
        self.assertIsNotNone(result.finished_at)

    def test_result_commits_with_the_task(self):
        result = end.enqueue("nul")
        query(f"ALTER TABLE {TASKS} ADD CONSTRAINT no CHECK (return_value IS NULL)")
        self.addCleanup(query, f"ALTER TABLE {TASKS} DROP CONSTRAINT no")
        with self.assertLogs("ruststream"):
            run_pending(raise_errors=False)
        self.assertEqual((state(result)[0], texts()), ("FAILED", []))

    def test_others_see_a_running_task(self):
        query("SELECT ruststream.alter_subscription('default', lease => '1 h')")
        self.addCleanup(migrate)
        result = look_from_outside.enqueue()
        run_pending()
        self.assertEqual((state(result)[1], result.return_value), (1, ["RUNNING"]))
        call_command("flush", interactive=False)
        self.assertRaises(exceptions.TaskResultDoesNotExist, result.refresh)
