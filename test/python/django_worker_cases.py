"""Django's tasks in a real worker.  django.pl runs this in the project examples/django."""

import asyncio
import gc
import logging
import multiprocessing
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from unittest.mock import patch

from asgiref.sync import async_to_sync, sync_to_async
from django.db import (
    IntegrityError,
    close_old_connections,
    connection,
    connections,
    transaction,
)
from django.db.backends.signals import connection_created
from django.test import TransactionTestCase
from django_cases import (
    fail_once,
    fail_once_async,
    failures,
    query,
    texts,
    until,
    write,
)
from shop.models import Message
from shop.tasks import task

import pg_ruststream
from pg_ruststream.database.adapters import command
from pg_ruststream.django import run_pending
from pg_ruststream.django.adapter import Django
from pg_ruststream.django.backend import find

SESSIONS = """FROM pg_stat_activity WHERE datname = current_database()
    AND backend_type = 'client backend' AND pid <> pg_backend_pid()"""

# The body of the following tasks, which each test chooses.
body = None


@task
def run():
    body()


@task
async def run_async():
    await body()


@pg_ruststream.task(max_attempts=1)
async def write_on_loop():
    await write.acall("on the loop")


def close_shared_thread():
    """Close the connections of the thread that runs the queries below asyncio.run."""
    asyncio.run(sync_to_async(connections.close_all)())


class Worker(TransactionTestCase):
    databases = {"default", "other"}

    def work(self, concurrency=1, pool_size=1, **options):
        run_pending()  # It resumes the subscriptions of a copied database.
        options = {"max_attempts": 1, **options}
        self.enterContext(patch.dict(run.get_backend().options, options))
        worker = pg_ruststream.Worker(
            Django(), concurrency=concurrency, pool_size=pool_size
        )
        thread = threading.Thread(target=worker.run, daemon=True)
        thread.start()
        self.addCleanup(thread.join, 30)
        self.addCleanup(worker.stop)

    def start(self, function):
        global body
        body = function
        return (run_async if asyncio.iscoroutinefunction(body) else run).enqueue()

    def finish(self, *results, status="SUCCESSFUL"):
        for result in results:
            until(lambda: result.refresh() or result.is_finished)
            self.assertEqual(result.status, status, failures())

    @contextmanager
    def expect_log(self, text):
        """Wait for a line after the block.  A worker logs an outcome after its commit."""
        with self.assertLogs("ruststream") as logs:
            yield
            until(lambda: text in "".join(logs.output))

    def test_an_atomic_backend_undoes_failed_attempts(self):
        self.work(concurrency=2, max_attempts=2)
        with self.assertLogs("ruststream"):
            self.finish(fail_once.enqueue(), fail_once_async.enqueue())
        until(lambda: sorted(texts()) == ["attempt 2", "attempt 2", "hook False"])

    def test_an_unknown_task_waits_for_its_function(self):
        seen = []
        self.work()
        with self.assertLogs("ruststream") as logs:
            with transaction.atomic():
                result = self.start(
                    lambda: seen.append(pg_ruststream.delivery().is_last_attempt)
                )
                hidden = patch(f"{__name__}.run", None)
                hidden.start()
                self.addCleanup(hidden.stop)
            until(lambda: f"{__name__}.run:" in str(logs.output))
        hidden.stop()
        self.finish(result)
        self.assertEqual((result.attempts, result.errors, seen), (1, [], [True]))

    def test_idioms_of_autocommit(self):
        is_seen = threading.Event()

        def idioms():
            with transaction.atomic(durable=True):
                write.call("durable")
            try:
                write.call(None)
            except IntegrityError:
                write.call("caught")
            write.call("progress")
            is_seen.wait(30)
            close_old_connections()
            write.call("failed")
            raise pg_ruststream.Discard

        self.work(atomic=False)
        result = self.start(idioms)
        until(lambda: "progress" in texts())
        is_seen.set()
        self.finish(result, status="FAILED")
        self.assertEqual(texts(), ["durable", "caught", "progress", "failed"])

    def test_begin_makes_the_rest_atomic(self):
        def end():
            if pg_ruststream.delivery().attempt == 1:
                raise pg_ruststream.Retry(delay=0)

        def plain():
            write.call("before")
            pg_ruststream.begin()
            write.call("after")
            end()

        async def awaited():
            await write.acall("before")
            await pg_ruststream.begin_async()
            await write.acall("after")
            end()

        self.work(atomic=False, max_attempts=2)
        for function in plain, awaited:
            self.finish(self.start(function))
        self.assertEqual(texts(), ["before", "before", "after"] * 2)

    def test_begin_inside_atomic_is_refused(self):
        @transaction.atomic
        def nested():
            write.call("undone")
            pg_ruststream.begin()

        self.work(atomic=False)
        with self.assertLogs("ruststream") as logs:
            self.finish(self.start(nested), status="FAILED")
            self.finish(write.enqueue("next"))
        self.assertIn("outside any atomic block", "".join(logs.output))
        self.assertEqual(texts(), ["next"])

    def test_many_tasks_share_few_connections(self):
        together, pids = threading.Barrier(20, timeout=30), set()

        def read_wait_write():
            pids.update(query("SELECT pg_backend_pid()"))
            connection.close()
            # Half of the tasks already have a connection when they begin.
            if together.wait() % 2:
                query("SELECT pg_sleep(0.01)")
            pg_ruststream.begin()
            pids.update(query("SELECT pg_backend_pid()"))
            write.call(query(f"SELECT count(*) {SESSIONS}")[0][0])

        connections["other"].close()
        self.work(concurrency=30, pool_size=2, atomic=False)
        self.finish(*(self.start(read_wait_write) for _ in range(20)))
        self.assertLessEqual(len(pids), 2)
        self.assertLessEqual(max(map(int, texts())), 2 + 3)

    def test_a_thread_of_a_task_does_not_wait_for_the_pool(self):
        def spawn():
            with ThreadPoolExecutor(1) as threads:
                threads.submit(write.call, "thread").result()
                threads.submit(connections.close_all)

        self.work()
        self.finish(self.start(spawn))

    def test_a_write_cannot_leave_the_transaction_by_accident(self):
        def elsewhere(function, runner=lambda call: sync_to_async(call)()):
            def call():
                with closing(connection), closing(connections["other"]):
                    function()

            asyncio.run(runner(call))

        def insensitive(call):
            return sync_to_async(call, thread_sensitive=False)()

        def on_purpose():
            Message.objects.get_or_create(text="before")  # This only reads.
            Message.objects.using("other").create(text="alias")
            with closing(connection.copy()) as copy:
                copy.cursor().execute("INSERT INTO shop_message (text) VALUES ('copy')")

        def try_all():
            elsewhere(lambda: write.call("before"))
            pg_ruststream.begin()
            for arguments in (
                [Message.objects.create],
                [Message.objects.create, asyncio.to_thread],
                [Message.objects.create, insensitive],
                [lambda: Message.objects.using("default").update(text="")],
                [Message.objects.all().delete],
                [lambda: write.enqueue("enqueued")],
            ):
                with self.assertRaisesMessage(RuntimeError, "async_to_sync"):
                    elsewhere(*arguments)
            elsewhere(on_purpose)
            async_to_sync(write.acall)("own")
            transaction.on_commit(lambda: elsewhere(lambda: write.call("after")))

        def check(result):
            self.finish(result)
            until(lambda: texts() == ["before", "alias", "copy", "own", "after"])
            Message.objects.all().delete()

        with patch.dict(run.get_backend().options, atomic=False, max_attempts=1):
            result = self.start(try_all)
            run_pending()
            check(result)
            with self.settings(RUSTSTREAM_IMMEDIATE="raise"):
                check(self.start(try_all))
        self.work(atomic=False)
        check(self.start(try_all))

    def test_a_child_process_gets_its_own_connection(self):
        def write_pid():
            write.call(query("SELECT pg_backend_pid()")[0][0])
            connections.close_all()

        def fork():
            write_pid()
            # A process of "test --parallel" is a daemon, which may have no children.
            with patch.dict(multiprocessing.current_process()._config, daemon=False):
                child = multiprocessing.get_context("fork").Process(target=write_pid)
                child.start()
            child.join()
            write_pid()

        self.work(atomic=False)
        self.finish(self.start(fork))
        before, child, after = texts()
        self.assertEqual(before, after)
        self.assertNotEqual(child, before)

    def test_no_alias_goes_stale(self):
        def read():
            for alias in self.databases:
                Message.objects.using(alias).count()

        connections["other"].close()
        self.work(atomic=False)
        for _ in range(2):
            self.finish(self.start(read))
            query(f"SELECT pg_terminate_backend(pid, 30000) {SESSIONS}")

    def test_an_atomic_task_gets_no_stale_connection(self):
        def prepare(connection, **kwargs):
            connection.cursor().execute("SET statement_timeout = 0")

        def write_pid():
            write.call(query("SELECT pg_backend_pid()")[0][0])

        self.work()
        self.finish(self.start(write_pid))
        self.addCleanup(connection_created.disconnect, prepare)
        # The first statement on the stale connection is BEGIN, and then the receiver's.
        for _ in range(2):
            query(f"SELECT pg_terminate_backend({texts()[-1]}, 30000)")
            self.finish(self.start(write_pid))
            connection_created.connect(prepare)

    def test_a_task_repeats_no_setup_of_the_previous_one(self):
        seen = []

        def look():
            own = connections["default"]
            seen.append((own, len(own.execute_wrappers)))
            own.execute_wrappers.append(lambda execute, *rest: execute(*rest))

        self.work()
        with patch("pg_ruststream.django.pool.command", wraps=command) as check:
            self.finish(self.start(look), self.start(look))
        self.assertEqual(seen[0], seen[1])
        self.assertIs(find(run.module_path), find(run.module_path))
        # The first task may open a connection, and then looks for a pooler.
        statements = [call.args[1] for call in check.call_args_list]
        self.assertNotIn("SHOW transaction_read_only", statements)

    def test_no_alias_keeps_the_state_of_a_task(self):
        def mark():
            for each in connections.all():
                self.assertFalse(hasattr(each, "tenant"))
                each.tenant = "acme"

        self.work()
        self.finish(self.start(mark), self.start(mark))

    def test_a_reset_wrapper_still_fits_its_session(self):
        unfinished = []

        def read_first():
            unfinished.append(Message.objects.iterator())
            next(unfinished[-1])
            self.assertEqual(connection.isolation_level.name, "READ_COMMITTED")

        write.call("first")
        self.work(atomic=False)
        self.addCleanup(unfinished.clear)
        self.finish(self.start(read_first), self.start(read_first))

    def test_another_thread_replaces_its_lost_connection(self):
        threads = self.enterContext(ThreadPoolExecutor(1))

        def read():
            for alias in self.databases:
                asyncio.run(Message.objects.using(alias).acount())
                threads.submit(Message.objects.using(alias).count).result()

        other = connections["other"]
        other.close()
        pool = {"min_size": 0, "max_size": 2}
        self.enterContext(patch.dict(other.settings_dict, OPTIONS={"pool": pool}))
        self.addCleanup(other.close_pool)
        self.addCleanup(lambda: threads.submit(connections.close_all).result())
        self.addCleanup(close_shared_thread)
        self.work()
        readers = f"{SESSIONS} AND query LIKE '%shop_message%'"
        for _ in range(2):
            self.finish(self.start(read))
            query(f"SELECT pg_terminate_backend(pid, 30000) {readers}")
        write_on_loop.enqueue(connection)
        until(texts)

    def test_a_failed_task_frees_its_variables(self):
        references = []

        def watched():
            references.append(weakref.ref(data := set()))
            return data

        def in_query():
            data = watched()
            write.call(data or None)

        async def in_coroutine():
            data = watched()
            raise ValueError(len(data))

        async def in_awaited_query():
            data = watched()
            await write.acall(data or None)

        # assertLogs would keep the tracebacks.
        logging.disable()
        self.addCleanup(logging.disable, logging.NOTSET)
        gc.disable()
        self.addCleanup(gc.enable)
        self.work()
        for function in in_query, in_coroutine, in_awaited_query:
            with self.subTest(function.__name__):
                self.finish(self.start(function), status="FAILED")
                until(lambda: references[-1]() is None)

    def test_a_task_that_hangs_loses_its_connection(self):
        has_connection, gate = threading.Semaphore(0), threading.Semaphore(0)

        def hang():
            query("SELECT")
            has_connection.release()
            gate.acquire(timeout=30)

        self.work(concurrency=3, timeout=1)
        for run.get_backend().options["atomic"] in True, False:
            with self.expect_log("is dead"):
                result = self.start(hang)
                self.assertTrue(has_connection.acquire(timeout=30))
                self.finish(write.enqueue("next"))
                gate.release()
                self.finish(result, status="FAILED")

    def test_a_task_cannot_cancel_itself(self):
        def cancel():
            write.call("undone")
            pg_ruststream.cancel(connection, pg_ruststream.delivery().id)

        self.work()
        with self.expect_log("is dead"):
            self.finish(self.start(cancel), status="FAILED")
        self.assertIn("cannot cancel its own task", "".join(failures()))
        self.assertEqual(texts(), [])

    def test_cancel_stops_an_async_task(self):
        steps = []

        async def hang():
            await write.acall("undone")
            try:
                steps.append("began")
                await asyncio.sleep(60)
            finally:
                steps.append("stopped")

        self.work()
        result = self.start(hang)
        until(lambda: steps)
        self.assertTrue(pg_ruststream.cancel(connection, result.id))
        until(lambda: "stopped" in steps)
        self.finish(write.enqueue("next"))
        self.assertEqual(texts(), ["next"])
