"""Tests of pg_ruststream.django.  django.pl runs them in the project examples/django."""

import io
import os
import sys
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import psycopg
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.core.management.sql import emit_post_migrate_signal
from django.db import (
    IntegrityError,
    NotSupportedError,
    connection,
    connections,
    transaction,
)
from django.db.migrations import Migration, RunSQL
from django.db.migrations.state import ProjectState
from django.test import TestCase, TransactionTestCase, tag
from django.utils import timezone
from shop.models import Invoice, Message, Order, Product, Sales
from shop.tasks import task

import pg_ruststream
from pg_ruststream.api import definitions, tasks
from pg_ruststream.api.outcomes import TransactionEnded
from pg_ruststream.django import Backend, Derive, Underive, each, on_change, run_pending
from pg_ruststream.django.adapter import Django
from pg_ruststream.django.management.commands import ruststream_worker


def query(text):
    with connection.cursor() as cursor:
        cursor.execute(text)
        return cursor.fetchall() if cursor.description else None


def texts():
    return list(Message.objects.order_by("pk").values_list("text", flat=True))


def until(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, failures()
        time.sleep(0.02)


def failures():
    return [message for (message,) in query("SELECT message FROM ruststream.failure")]


def enqueue_run(schedule):
    """Run a new schedule, and wait until it has enqueued its task."""
    query(f"SELECT ruststream.run_now('{schedule}')")
    query(f"CALL ruststream.drain('{schedule}')")
    # drain skips a run that a background worker has claimed first.
    own = f"SELECT id FROM ruststream_tasks.task WHERE payload ->> 'schedule' = '{schedule}'"
    until(lambda: query(own))


def task_id(result):
    return result.id.partition("-")[0]


def definition_of(name):
    statements = query("SELECT ruststream.definitions()")
    return "".join(text for (text,) in statements if name in text)


def migrate(*arguments):
    output = io.StringIO()
    call_command("migrate", *arguments, stdout=output)
    return output.getvalue()


def prune():
    output = io.StringIO()
    call_command("ruststream_prune", stdout=output)
    return output.getvalue()


@task
def write(text):
    Message.objects.create(text=text)


@task(takes_context=True)
def fail_once(context):
    write.call(f"attempt {context.attempt}")
    transaction.on_commit(lambda: write.call(f"hook {connection.in_atomic_block}"))
    if context.attempt == 1:
        raise RuntimeError


class Falsy(Exception):
    def __len__(self):
        return 0


@task(takes_context=True)
async def fail_once_async(context):
    await Message.objects.acreate(text=f"attempt {context.attempt}")
    if context.attempt == 1:
        raise Falsy


@task
def nest():
    write.call("outer")
    try:
        with transaction.atomic():
            write.call("inner")
            write.call(None)
    except IntegrityError:
        pass


@task
def misbehave(how):
    write.call(how)
    if how == "commit":
        transaction.commit()
    elif how == "durable":
        with transaction.atomic(durable=True):
            pass
    elif how == "raw commit":
        query("COMMIT")
    elif how == "raw rollback":
        query("ROLLBACK")
        write.call("after the end")
    elif how == "set_rollback":
        transaction.set_rollback(True)
    elif how == "foreign key":
        Invoice.objects.create(order_id=-1, amount=0)
    elif how == "hook":
        transaction.on_commit(lambda: 1 / 0)


class Resumed(TestCase):
    """Resume a copied database once per class, because each test would roll that back."""

    @classmethod
    def setUpTestData(cls):
        run_pending()


class Tasks(Resumed):
    def test_enqueue_is_part_of_the_transaction(self):
        with transaction.atomic():
            write.enqueue("undone")
            transaction.set_rollback(True)
        write.enqueue(text="kept")
        self.assertEqual(run_pending(), 1)
        self.assertEqual(texts(), ["kept"])

    def test_run_pending_keeps_the_commit_synchronous(self):
        query("SET LOCAL synchronous_commit = on")
        write.enqueue("a")
        run_pending()
        self.assertEqual(query("SHOW synchronous_commit"), [("on",)])

    def test_order(self):
        later = timezone.now() + timedelta(hours=1)
        write.using(run_after=later).enqueue("later")
        write.using(priority=-1).enqueue("low")
        write.enqueue("normal")
        write.using(priority=1).enqueue("high")
        run_pending()
        self.assertEqual(texts(), ["high", "normal", "low"])

    def test_run_after_without_use_tz(self):
        due = """SELECT extract(epoch FROM retry_after)::float8
            FROM ruststream_tasks.task WHERE id = %s"""
        # On 25 October 2048, the clocks in Berlin show 02:30 twice.
        for run_after, in_utc in [
            (datetime(2048, 1, 15, 9), "2048-01-15 08:00Z"),
            (datetime(2048, 7, 15, 9), "2048-07-15 07:00Z"),
            (datetime(2048, 10, 25, 2, 30), "2048-10-25 00:30Z"),
            (datetime(2048, 10, 25, 2, 30, fold=1), "2048-10-25 01:30Z"),
            (datetime(2048, 7, 15, 9, tzinfo=UTC), "2048-07-15 09:00Z"),
        ]:
            with self.settings(USE_TZ=False, TIME_ZONE="Europe/Berlin"):
                result = write.using(run_after=run_after).enqueue("later")
            [(seconds,)] = query(due % task_id(result))
            expected = datetime.fromisoformat(in_utc).timestamp()
            self.assertAlmostEqual(seconds, expected, delta=1800, msg=in_utc)

    def test_queue_name(self):
        result = write.using(queue_name="mail").enqueue("mail")
        rows = query(
            "SELECT id::text, group_name FROM ruststream_tasks.task WHERE outcome IS NULL"
        )
        self.assertEqual(rows, [(task_id(result), "mail")])
        self.assertEqual(run_pending(), 1)

    def test_partition_key(self):
        query("SELECT ruststream.resume()")  # A database of --parallel is a copy.
        keyed = write.using(partition_key=7)
        keyed.enqueue("first")
        keyed.using(priority=-1).enqueue("second")
        write.enqueue("other")
        claim = "SELECT payload #>> '{args,0}' FROM ruststream.claim('default', 3)"
        self.assertEqual(sorted(query(claim)), [("first",), ("other",)])

    def test_task_of_the_library_is_part_of_the_transaction(self):
        with patch.dict(tasks.tasks):
            own = pg_ruststream.task(name="own")(lambda text: write.call(text))
            with transaction.atomic():
                own.enqueue(connection, "undone")
                transaction.set_rollback(True)
            own.using(partition_key=1, delay=0).enqueue(connections["default"], "kept")
            run_pending()
        self.assertEqual(texts(), ["kept"])

    def test_async_task_is_transactional(self):
        fail_once_async.enqueue()
        with self.assertLogs("ruststream"):
            run_pending()
        self.assertEqual(texts(), ["attempt 2"])

    def test_atomic_is_a_savepoint(self):
        nest.enqueue()
        run_pending()
        self.assertEqual(texts(), ["outer"])

    def test_only_tasks_can_be_called(self):
        with self.assertRaises(LookupError):
            tasks.find("os.system")

    def test_refused_settings(self):
        with self.assertRaisesRegex(ImproperlyConfigured, "QUEUES"):
            Backend("other", {"QUEUES": []})
        with self.settings(INSTALLED_APPS=["shop"]):
            with self.assertRaisesRegex(ImproperlyConfigured, "INSTALLED_APPS"):
                Backend("other", {})

    def test_a_function_does_not_lower_the_attempts_of_other_tasks(self):
        with patch.dict(definitions.queues, clear=True):
            Backend("other", {}).define_queues()
            definitions.queue("default", max_attempts=1)
            self.assertEqual(definitions.queues["default"]["max_attempts"], 20)

    @patch.dict(definitions.queues, clear=True)
    def test_an_option_asks_for_order(self):
        Backend("other", {"OPTIONS": {"ordered": True}}).define_queues()
        pg_ruststream.apply(Django(), with_steps=False)
        ordered = "SELECT name FROM ruststream.subscriptions WHERE on_error = 'retry'"
        self.assertEqual(query(ordered), [("default",)])

    def test_options_reach_the_queues(self):
        run_pending()  # It resumes the subscriptions of a copied database.
        query(  # The debounced task of another test would exclude workers_per_key.
            "SELECT ruststream.alter_subscription(name, coalescing => false)"
            " FROM ruststream.subscriptions WHERE name = 'debounced'"
        )
        options = {"fair": True, "rate_limit": 5, "workers_per_key": 3}
        with patch.dict(definitions.queues, clear=True):
            params = {"QUEUES": ["default", "mail"], "OPTIONS": options}
            Backend("other", params).define_queues()
            pg_ruststream.queue("mail", rate_limit=1, rate_period=timedelta(hours=1))
            pg_ruststream.apply(Django(), with_steps=False)
        rows = query(
            "SELECT name, fair, rate_limit, workers_per_key FROM ruststream.subscriptions"
            " WHERE name IN ('default', 'mail') ORDER BY name"
        )
        self.assertEqual(rows, [("default", True, 5, 3), ("mail", True, 1, 3)])
        for key in "aaab":
            write.using(queue_name="mail", partition_key=key).enqueue(key)
        self.assertEqual(run_pending(), 4)
        self.assertIn("b", texts()[:2])

    def test_cron(self):
        rows = query("SELECT name, schedule FROM ruststream.schedules")
        self.assertEqual(rows, [("shop.tasks.report", "0 3 * * *")])

    def test_changes_of_other_fields_publish_nothing(self):
        Product.objects.create(title="a", price=1)
        run_pending()
        query("UPDATE shop_product SET price = 2")
        self.assertEqual(run_pending(), 0)
        query("UPDATE shop_product SET title = 'b'")
        self.assertEqual(run_pending(), 1)

    def test_changes_of_one_row_share_a_partition_key(self):
        product = Product.objects.create(title="a", price=1)
        query("SELECT ruststream.resume(); SELECT ruststream.run_pending()")
        rows = query(
            "SELECT partition_key FROM ruststream_tasks.task WHERE outcome IS NULL"
        )
        self.assertEqual(rows, [(f"shop.tasks.set_slug {product.pk}",)])

    def test_each_keeps_a_row_that_fails(self):
        product = Product.objects.create(title="a", price=2**30)
        Order.objects.create(product=product, quantity=2)
        Order.objects.create(product=product, invoiced_at=timezone.now())
        with self.assertLogs("ruststream"):
            self.assertEqual(run_pending(raise_errors=False), 1)  # set_slug
        self.assertEqual(Order.objects.filter(invoiced_at=None).count(), 1)
        Order.objects.update(quantity=1, invoiced_at=None)
        self.assertEqual(run_pending(), 1)
        query("SELECT ruststream.refresh('shop.tasks.bill')")
        run_pending()
        self.assertEqual(Invoice.objects.count(), 2)

    def test_refused_fields(self):
        with self.assertRaisesRegex(ValueError, "is not a column"):
            on_change(Product, fields=["order"])
        with self.assertRaisesRegex(TypeError, "must be a DateTimeField"):
            each(Order, done="quantity")
        with self.assertRaisesRegex(ValueError, "two functions"):
            each(Order, done="invoiced_at")

    def test_the_model_of_a_tenant_is_refused(self):
        with self.settings(TENANT_APPS=["shop"]):
            with self.assertRaisesRegex(ValueError, "has a table per tenant"):
                on_change(Product, fields=["price"])(print)

    def test_an_unmanaged_model_of_a_tenant_application_is_accepted(self):
        with (
            self.settings(TENANT_APPS=["shop"]),
            patch.object(Product._meta, "managed", False),
            patch.object(tasks, "register", side_effect=LookupError("accepted")),
            self.assertRaisesRegex(LookupError, "accepted"),
        ):
            on_change(Product, fields=["price"])(print)


class Imports(Resumed):
    def setUp(self):
        self.root = Path(self.enterContext(TemporaryDirectory()))
        self.enterContext(patch("sys.path", [*sys.path, str(self.root)]))
        self.enterContext(patch("shop.__path__", [str(self.root / "shop")]))
        module = "mysite.settings.production"
        self.enterContext(patch.dict(os.environ, DJANGO_SETTINGS_MODULE=module))

    def create(self, *modules, code="from django_cases import write"):
        for module in modules:
            path = self.root / f"{module.replace('.', '/')}.py"
            path.parent.mkdir(exist_ok=True)
            path.write_text(code)

    def test_a_name_imports_only_modules_of_the_project(self):
        own, foreign = ["shop.late", "mysite.late"], ["shopping", "shop.__main__"]
        self.create(*own, *foreign)
        for module in own:
            self.assertTrue(tasks.find(f"{module}.write"))
        for module in foreign:
            self.assertRaises(tasks.UnknownTask, tasks.find, f"{module}.write")
            self.assertNotIn(module, sys.modules)
        import_module("shopping")
        self.assertTrue(tasks.find("shopping.write"))

    def test_a_function_of_another_release_is_unknown(self):
        for name in "shop.tasks.f", "shop.new.f", "shop.new.sub.f", "f", ".shop.f", "":
            self.assertRaises(tasks.UnknownTask, tasks.find, name)

    def test_the_import_error_of_a_module_is_the_failure(self):
        self.create("shop.pdf", code="import pdf_library")
        self.create("shop.outdated", code="from shop import pdf_library")
        self.assertRaises(ImportError, tasks.find, "shop.outdated.render")
        pg_ruststream.Task(function=texts, name="shop.pdf.render").enqueue(connection)
        with self.assertLogs("ruststream"), self.assertRaises(ImportError):
            run_pending()
        self.assertIn(
            ("ModuleNotFoundError: No module named 'pdf_library'",),
            query("SELECT message FROM ruststream.failure"),
        )


class Commits(TransactionTestCase):
    def test_retry_writes_once_and_hooks_follow_the_commit(self):
        fail_once.enqueue()
        with self.assertLogs("ruststream"):
            run_pending()
        self.assertEqual(texts(), ["attempt 2", "hook False"])

    def test_misbehaving_tasks_leave_nothing(self):
        for how, error, attempts in [
            ("commit", TransactionEnded, 1),
            ("durable", TransactionEnded, 1),
            ("raw commit", TransactionEnded, 1),
            ("raw rollback", TransactionEnded, 1),
            ("set_rollback", transaction.TransactionManagementError, 9),
            ("foreign key", connection.Database.IntegrityError, 9),
        ]:
            misbehave.enqueue(how)
            with self.assertLogs("ruststream") as logs, self.assertRaises(error):
                run_pending()
            *failures, last = logs.output
            self.assertEqual((len(failures), texts()), (attempts, []), how)
            self.assertIn("is dead", last)

    def test_each_does_not_lock_its_row(self):
        def update(**fields):
            with closing(connection.copy()) as other, other.cursor() as cursor:
                cursor.execute("SELECT id FROM shop_order FOR UPDATE NOWAIT")
                cursor.execute("UPDATE shop_order SET quantity = 5")

        Order.objects.create(product=Product.objects.create(title="a", price=1))
        with patch.object(Invoice.objects, "create", update):
            run_pending()
        self.assertEqual(Order.objects.exclude(invoiced_at=None).get().quantity, 5)

    def test_each_yields_to_a_request_that_sets_done(self):
        def create(order, amount):
            write.call(f"billed {order.quantity}")
            update = f"UPDATE shop_order SET invoiced_at = now() WHERE id = {order.pk}"
            if order.quantity == 1:
                with closing(connection.copy()) as other, other.cursor() as cursor:
                    cursor.execute(update)
            else:
                with transaction.atomic():
                    query(update)

        product = Product.objects.create(title="a", price=1)
        for quantity in 1, 2:
            Order.objects.create(product=product, quantity=quantity)
        with patch.object(Invoice.objects, "create", create):
            run_pending()
        self.assertEqual(texts(), ["billed 2"])

    def test_failed_hook_does_not_repeat_the_task(self):
        misbehave.enqueue("hook")
        with self.assertLogs("ruststream") as logs:
            self.assertEqual(run_pending(), 1)
        self.assertIn("on_commit hook failed", logs.output[0])
        self.assertEqual(texts(), ["hook"])

    def test_flush_deletes_tasks(self):
        write.enqueue("lost")
        Product.objects.create(title="a", price=1)
        call_command("flush", interactive=False)
        self.assertEqual(run_pending(), 0)

    def test_the_signal_of_flush_alone_deletes_nothing(self):
        write.enqueue("kept")
        emit_post_migrate_signal(0, False, "default")
        self.assertEqual(run_pending(), 1)


class Migrations(TransactionTestCase):
    def setUp(self):
        run_pending()
        self.addCleanup(migrate)

    def test_definitions_follow_the_code(self):
        definitions_now = query("SELECT ruststream.definitions()")
        self.assertNotIn("ruststream:", migrate())
        self.assertEqual(query("SELECT ruststream.definitions()"), definitions_now)
        with patch.dict(definitions.steps), patch.dict(tasks.tasks):
            on_change(Product, fields=["price"], name="follow")(print)
            pg_ruststream.cron("@yearly", name="yearly")(print)
            with self.assertRaisesRegex(CommandError, "to apply follow, yearly"):
                call_command("ruststream_worker", verbosity=0)
            migrate()
            del tasks.tasks["follow"]
            on_change(Message, fields=["text"], name="follow")(print)
            with self.assertRaisesRegex(CommandError, "follow for another model"):
                migrate()
            prune()
            sources = "SELECT source::text FROM ruststream.sources"
            rows = query(f"{sources} WHERE subscription = 'follow'")
            self.assertEqual(rows, [("shop_message",)])
        self.assertRegex(migrate(), "kept follow.*\n.*kept yearly")
        self.assertEqual(prune(), "removed follow\nremoved yearly\n")
        functions = "pg_proc WHERE oid::regproc::text ~ '^ruststream_tasks.publish_'"
        self.assertEqual(query(f"SELECT count(*) FROM {functions}"), [(2,)])
        self.assertEqual(query("SELECT ruststream.definitions()"), definitions_now)

    @patch.dict(definitions.queues)
    @patch.dict(definitions.steps)
    @patch.dict(tasks.tasks)
    def test_check_warns_until_migrate_has_run(self):
        def warnings(*command, **options):
            errors = io.StringIO()
            call_command(*command, stdout=io.StringIO(), stderr=errors, **options)
            return errors.getvalue()

        check = "check", "--database=default"
        with transaction.atomic():
            pg_ruststream.cron("@yearly", name="yearly", queue="new")(print)
            self.assertRegex(warnings(*check), "(?s)yearly is not.*queue new is not")
            self.assertEqual(warnings("check"), "")
            self.assertEqual(warnings("migrate", skip_checks=False), "")
            self.assertEqual(warnings(*check), "")
            # The table is missing before the first migrate.
            query("DROP TABLE ruststream_tasks.queue")
            self.assertIn("queue default is not applied", warnings(*check))
            transaction.set_rollback(True)

    def test_a_worker_starts_although_its_cron_was_pruned(self):
        with patch.dict(definitions.steps):
            del definitions.steps["cron shop.tasks.report"]
            prune()
        with self.assertLogs("ruststream", "WARNING") as logs:
            ruststream_worker._check_migrated()
        self.assertIn("shop.tasks.report has no schedule", logs.output[0])

    def test_a_schedule_from_run_time_stays_until_flush(self):
        write.schedule(connection, "greet", "@yearly", args=["hello"])
        self.assertNotIn("greet", migrate() + prune())
        enqueue_run("greet")
        run_pending()
        self.assertEqual(texts(), ["hello"])
        call_command("flush", interactive=False, verbosity=0)
        rows = query("SELECT name FROM ruststream.schedules")
        self.assertEqual(rows, [("shop.tasks.report",)])

    def test_each_run_of_a_schedule_has_another_random_part(self):
        write.schedule(connection, "greet", "@yearly", args=["hello"])
        [(shared,)] = query(
            "SELECT payload ->> 'token' FROM ruststream_tasks.schedule WHERE NOT is_cron"
        )
        enqueue_run("greet")
        [(id, token)] = query(
            "SELECT id, payload ->> 'token' FROM ruststream_tasks.task"
            " WHERE payload ->> 'schedule' = 'greet'"
        )
        self.assertNotEqual(token, shared)
        self.assertEqual(write.get_result(f"{id}-{token}").args, ["hello"])

    def test_an_older_release_loses_no_change(self):
        def deploy(*fields):
            seen = []
            tasks.tasks.pop("follow", None)
            definitions.steps.pop("on_change follow", None)
            if fields:
                options = {"fields": fields, "backfill": False, "name": "follow"}
                on_change(Product, **options)(seen.append)
            migrate()
            return seen

        product = Product.objects.create(title="a", price=1)
        self.addCleanup(prune)
        with patch.dict(definitions.steps), patch.dict(tasks.tasks):
            deploy("title", "price")
            for older in [], ["title"]:
                with patch("pg_ruststream.django.decorators.log") as log:
                    deploy(*older)
                self.assertEqual(log.warning.called, bool(older))
                query("UPDATE shop_product SET price = price + 1")
                seen = deploy("title", "price")
                run_pending()
                self.assertEqual(seen, [product.pk], older)
            with self.assertLogs("ruststream"):
                deploy("title")
            prune()
            query("UPDATE shop_product SET price = price + 1")
            self.assertEqual(run_pending(), 0)

    def test_functions_follow_a_key_of_another_size(self):
        broken = "SELECT subscription FROM ruststream.status WHERE state = 'broken'"
        self.addCleanup(prune)
        Order.objects.create(product=Product.objects.create(title="a", price=1))
        for type in "integer", "bigint":
            query(f"ALTER TABLE shop_order ALTER id TYPE {type}")
            migrate()
            run_pending()
            self.assertEqual((query(broken), Invoice.objects.count()), ([], 1))

    def test_migrate_fails_while_a_function_is_broken(self):
        self.addCleanup(query, "SELECT ruststream.refresh('shop.tasks.set_slug')")
        for table in "shop_product", "shop_order":
            query(f"ALTER TABLE {table} DISABLE TRIGGER USER")
            query(f"ALTER TABLE {table} ENABLE TRIGGER USER")
        # migrate repairs bill, whose line would be the first.
        with self.assertRaisesRegex(
            CommandError, "stale:\n.*set_slug is broken.*refresh"
        ):
            with patch("pg_ruststream.django.rederive.PATIENCE", 0):
                migrate()

    def test_underive(self):
        [derive] = import_module("shop.migrations.0002_sales").Migration.operations
        drop = Underive(derive.table, derive.query, key=derive.key)
        for step, name in (drop.database_forwards, None), (
            drop.database_backwards,
            "shop_sales",
        ):
            with connection.schema_editor() as editor:
                step("shop", editor, None, None)
            self.assertEqual(query("SELECT to_regclass('shop_sales')"), [(name,)])

    def test_materialized_view(self):
        recent = "SELECT id FROM shop_message WHERE now() > '2020-01-01'"
        migration = Migration("recent", "shop")
        migration.operations = [
            RunSQL(
                f'CREATE MATERIALIZED VIEW "Recent" AS {recent}',
                'DROP MATERIALIZED VIEW "Recent"',
            ),
            Derive("Recent", refresh_interval=timedelta(hours=2), target_lag="3 s"),
        ]
        with connection.schema_editor() as editor:
            migration.apply(ProjectState(), editor)
        self.assertIn("02:00:00", definition_of("Recent"))
        self.assertIn("target_lag => '00:00:03'", definition_of("Recent"))
        message = Message.objects.create(text="a")
        run_pending()
        self.assertEqual(query('TABLE "Recent"'), [(message.pk,)])

        with connection.schema_editor() as editor:
            Underive("Recent").database_forwards("shop", editor)
        self.assertEqual(definition_of("Recent"), "")
        self.assertEqual(query('TABLE "Recent"'), [(message.pk,)])
        with connection.schema_editor() as editor:
            Underive("Recent").database_backwards("shop", editor)
            migration.unapply(ProjectState(), editor)
        self.assertEqual(definition_of("Recent"), "")

    def test_derive_leaves_deltas_to_the_extension(self):
        total = Derive("chosen", "SELECT count(*) FROM shop_message")
        with connection.schema_editor() as editor:
            total.database_forwards("shop", editor)
        self.assertIn("derive", definition_of("chosen_view"))
        self.assertNotIn("deltas", definition_of("chosen_view"))
        with connection.schema_editor() as editor:
            total.database_backwards("shop", editor)

    def test_derive_beside_a_subscription_of_its_name(self):
        query("SELECT ruststream.subscribe('sum', ruststream.create_queue('q'), NULL)")
        self.addCleanup(query, "DROP TABLE q")
        total = Derive(
            "sum", "SELECT count(*) FROM shop_message", consistent=True, deltas=True
        )
        with connection.schema_editor() as editor:
            total.database_forwards("shop", editor)
        self.assertRegex(definition_of("sum_view"), "consistent => '?t")
        self.assertRegex(definition_of("sum_view"), "deltas => '?t")
        with connection.schema_editor() as editor:
            total.database_backwards("shop", editor)
        left = "SELECT name FROM ruststream.subscriptions WHERE name ~ 'sum$'"
        self.assertEqual(query(left), [("sum",)])

    def test_backwards_and_forwards(self):
        self.assertIn("skipped shop.tasks.bill", migrate("shop", "zero"))
        migrate("shop", "0001")
        Order.objects.create(product=Product.objects.create(title="a", price=1))
        migrate()
        run_pending()
        self.assertEqual(Invoice.objects.count(), 1)
        self.assertEqual(Sales.objects.get().quantity, 1)


@tag("plain")
class Refusals(TransactionTestCase):
    def test_derive_is_refused(self):
        migration = Migration("copy", "shop")
        migration.operations = [Derive("copy", "TABLE shop_order", key=["id"])]
        for migration.atomic in True, False:
            with self.assertRaisesRegex(NotSupportedError, "HINT: .*trigger") as e:
                with connection.schema_editor(atomic=migration.atomic) as editor:
                    migration.apply(ProjectState(), editor)
            self.assertEqual(e.exception.__cause__.sqlstate, "0A000")
            self.assertEqual(query("SELECT to_regclass('copy_view')"), [(None,)])

    def test_decorators_are_refused(self):
        self.addCleanup(vars(Order._meta.get_field("invoiced_at")).pop, "pre_save")
        for decorate in (
            on_change(Product, fields=["price"], name="follow"),
            each(Order, done="invoiced_at", name="follow"),
        ):
            with patch.dict(definitions.steps), patch.dict(tasks.tasks):
                decorate(print)
                with self.assertRaisesRegex(psycopg.Error, "HINT: .*trigger") as e:
                    migrate()
            self.assertEqual(e.exception.sqlstate, "0A000")
