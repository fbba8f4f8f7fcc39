"""Django's admin, in the database in which django_admin.pl has staged an outage.

Tasks 1 and 2 are dead, 3 has completed, 4 waits for a retry, and 5 is ready.  Each case
rolls back its changes.
"""

import json
from io import StringIO
from unittest.mock import patch
from urllib.parse import quote

from django.contrib import admin
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission, User
from django.core.management import call_command
from django.db import connection
from django.test import RequestFactory, TestCase

from pg_ruststream.django.models import StoredTask
from pg_ruststream.django.views import query

TASKS = "/admin/ruststream/storedtask/"
QUEUES = "/admin/ruststream/queuestatus/"
SCHEDULES = "/admin/ruststream/schedulestatus/"
VIEWS = {"view_storedtask", "view_queuestatus", "view_schedulestatus"}
ALL = VIEWS | {"view_details", "redrive", "cancel", "pause", "resume"}

# An index-only scan counts only for its index.
READS = """SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class
    WHERE relnamespace = 'ruststream_tasks'::regnamespace"""


class Admin(TestCase):
    def setUp(self):
        self.user = User.objects.create(username="operator", is_staff=True)
        self.client.force_login(self.user)
        self.permit(ALL)

    def permit(self, names):
        self.user.user_permissions.set(Permission.objects.filter(codename__in=names))

    def rows(self, url):
        listed = self.client.get(url).context_data["cl"].result_list
        return {row.pk: row.state for row in listed}

    def test_other_commands_see_nothing(self):
        call_command("makemigrations", check=True, verbosity=0)
        for options in [], ["--all"]:
            call_command("dumpdata", "ruststream", *options, stdout=(out := StringIO()))
            self.assertEqual(json.loads(out.getvalue()), [])

    def test_lists(self):
        self.assertEqual(list(self.rows(QUEUES)), ["default"])
        self.assertContains(self.client.get(SCHEDULES), "0 3 29 2 *")
        self.assertContains(self.client.get(f"{SCHEDULES}report/change/"), "0 3 29 2 *")
        self.assertRedirects(self.client.get(f"{QUEUES}%00/change/"), "/admin/")
        for search, ids in {
            "": [5, 4, 3, 2, 1],
            "state=dead&queue=default": [2, 1],
            "state=completed": [3],
            "state=waiting": [4],
            "state=ready": [5],
            "function=shop.tasks.send_receipt": [5, 3, 2, 1],
            "function=shop.tasks.sync&state=dead": [],
            "q=3-0123abcd": [3],
            "q=text": [],
            "q=%00&state=dead": [2, 1],
            "function=%00": [],
            "queue=%00&state=%00": [],
        }.items():
            self.assertEqual(list(self.rows(f"{TASKS}?{search}")), ids, search)
        query("SELECT ruststream.claim('default')")
        self.assertEqual(self.rows(f"{TASKS}?state=running"), {5: "running"})

    def test_a_task_behind_a_failed_one_waits(self):
        query("UPDATE ruststream_tasks.task SET partition_key = 'a' WHERE id IN (4, 5)")
        self.assertEqual(self.rows(f"{TASKS}?state=ready"), {5: "ready"})
        query("SELECT ruststream.alter_subscription('default', on_error => 'retry')")
        self.assertEqual(list(self.rows(f"{TASKS}?state=waiting")), [5, 4])
        query("SELECT ruststream.retry_now('ruststream_tasks.task')")
        self.assertEqual(self.rows(f"{TASKS}?state=ready"), {4: "ready"})

    def test_huge_tasks_are_clipped(self):
        numbers = f"[{'1e131000, ' * 10000}0]"
        for payload in (
            f'{{"task": {numbers}, "args": {numbers}, "kwargs": {{}}}}',
            f'{{"task": "{"n" * 100000}", "args": [], "kwargs": {{}}}}',
            '{"task": "f", "args": [1e5000], "kwargs": {}}',
            "[" * 3000 + "]" * 3000,
        ):
            [(pk,)] = query(
                "INSERT INTO ruststream_tasks.task"
                " (group_name, payload, headers, processed_at, outcome)"
                " VALUES ('default', %(payload)s, %(headers)s, now(), 'dead') RETURNING id",
                payload=payload,
                headers=f'{{"ruststream-reason": {numbers}}}',
            )
            for url in TASKS, f"{TASKS}?q=refused", f"{TASKS}{pk}/change/":
                response = self.client.get(url)
                self.assertEqual(response.status_code, 200)
                self.assertLess(len(response.content), 80_000)
        self.assertEqual(len(self.rows(TASKS)), 9)

    def test_the_list_shows_escaped_reasons(self):
        query("SELECT ruststream.cancel('ruststream_tasks.task', 5, '<obsolete>')")
        page = self.client.get(TASKS)
        self.assertContains(page, ">ConnectionError: cannot send to ada@example.org<")
        self.assertContains(page, ">&lt;obsolete&gt;<")
        self.assertNotContains(page, "<obsolete")

    def test_only_view_details_searches_errors_and_arguments(self):
        query(
            "UPDATE ruststream_tasks.task SET payload = %(payload)s WHERE id = 5",
            payload=json.dumps({"kwargs": {"path": 'C:\\"Zoë"', "day": "3-05-27"}}),
        )
        query("SELECT ruststream.cancel('ruststream_tasks.task', 5, 'obsolete')")
        for text, with_details, without in [
            (" CANNOT send ", [2, 1], []),
            ("ValueError", [4], []),
            ("obsolete", [5], []),
            ("1043", [], []),
            ('"1043"', [3], []),
            ('"cannot send"', [2, 1], []),
            ('C:\\"Zoë"', [5], []),
            ("3-05-27", [5], []),
            ("4", [4], [4]),
            ('"4"', [3, 2, 1], []),
            ("#4", [4], [4]),
            ("%", [], []),
            ("kwargs", [], []),
            ("9" * 19, [], []),
        ]:
            for names, ids in (ALL, with_details), (VIEWS, without):
                self.permit(names)
                self.assertEqual(list(self.rows(f"{TASKS}?q={quote(text)}")), ids, text)

    def test_only_view_details_searches_for_the_autocomplete(self):
        # Unlike a list, the autocomplete does not have its term in the parameter q.
        model_admin = admin.site.get_model_admin(StoredTask)
        request = RequestFactory().get("/admin/autocomplete/?term=ada@")
        for names, ids in (ALL, [1]), (VIEWS, []):
            self.permit(names)
            request.user = User.objects.get(pk=self.user.pk)  # without the cache
            tasks = model_admin.get_queryset(request)
            found, _ = model_admin.get_search_results(request, tasks, "ada@")
            self.assertEqual([task.pk for task in found], ids)

    def test_a_task_links_to_a_list_without_other_tasks(self):
        self.assertContains(self.client.get(f"{TASKS}4/change/"), f'{TASKS}?q=%234"')

    def test_details_need_their_permission(self):
        tasks = [f"{TASKS}1/change/", f"{TASKS}4/change/"]
        for url in TASKS, QUEUES, f"{QUEUES}default/change/", *tasks:
            self.permit(ALL)
            self.assertContains(self.client.get(url), "@example.org")
            self.permit(ALL - {"view_details"})
            self.assertNotContains(self.client.get(url), "@example.org")
        with self.assertLogs("django.security"):
            guess = self.client.get(f"{QUEUES}?last_error__contains=ada")
        self.assertEqual(guess.status_code, 400)
        self.permit(ALL - VIEWS)
        for url in TASKS, QUEUES, SCHEDULES, *tasks:
            self.assertEqual(self.client.get(url).status_code, 403)

    def test_a_retry_shows_its_escaped_traceback(self):
        page = self.client.get(f"{TASKS}4/change/")
        self.assertContains(page, "Traceback (most recent call last)", 2)
        self.assertContains(page, "&lt;eve@example.org&gt;")
        self.assertNotContains(page, "<eve")

    def test_any_payload(self):
        query("UPDATE ruststream_tasks.task SET payload = '[47, 11]' WHERE id = 5")
        self.assertIn(5, self.rows(TASKS))
        self.assertContains(self.client.get(f"{TASKS}5/change/"), "[47, 11]")

    def test_actions_need_their_permission_and_are_logged(self):
        for url, action, key, message, state, has_state in [
            (TASKS, "redrive", 1, "Redriven.", "dead", False),
            (TASKS, "cancel", 2, "Cancelled.", "cancelled", True),
            (QUEUES, "pause", "default", "Paused.", "paused", True),
            (QUEUES, "resume", "default", "Resumed.", "paused", False),
            (SCHEDULES, "pause", "report", "Paused.", "paused", True),
            (SCHEDULES, "resume", "report", "Resumed.", "paused", False),
        ]:
            # Task 3 has completed, so no action changes or logs it.
            form = {"action": action, "_selected_action": [key, 3], "index": 0}
            for names, expected in (ALL - {action}, not has_state), (ALL, has_state):
                self.permit(names)
                self.client.post(url, form)
                self.assertEqual(self.rows(url)[key] == state, expected, action)
            entry = LogEntry.objects.get(user=self.user)
            self.assertEqual(
                (entry.object_id, entry.change_message), (str(key), message)
            )
            entry.delete()

    @patch("pg_ruststream.django.admin._ACTION_LIMIT", 0)
    def test_a_slow_action_stops_and_can_be_repeated(self):
        form = {"action": "redrive", "_selected_action": [1, 2], "index": 0}
        page = self.client.post(TASKS, form, follow=True)
        self.assertContains(page, "Repeat it for the remaining rows")
        self.assertEqual(self.rows(f"{TASKS}?state=dead"), {2: "dead"})
        self.assertNotContains(self.client.post(TASKS, form, follow=True), "Repeat it")
        self.assertEqual(self.rows(f"{TASKS}?state=dead"), {})

    def test_a_queue_without_a_subscription_gets_a_warning(self):
        query("SELECT ruststream.create_queue('unserved')")
        self.assertNotContains(self.client.get(QUEUES), "has no subscription")
        query("SELECT ruststream.publish('unserved', '1')")
        warning = "has no subscription; unfinished tasks: 1"
        self.assertContains(self.client.get(QUEUES), warning, 1)

    def test_a_superuser_cannot_edit(self):
        User.objects.update(is_superuser=True)
        for path in "add/", "1/change/", "1/delete/":
            self.assertEqual(self.client.post(TASKS + path).status_code, 403)

    @patch("pg_ruststream.django.admin.SEARCH_LIMIT", 20)
    def test_lists_read_few_tasks(self):
        query("""
            INSERT INTO ruststream_tasks.queue VALUES ('bulk', false);
            INSERT INTO ruststream_tasks.task (group_name, payload, outcome, processed_at)
            SELECT 'bulk', '{"task": "bulk"}', o, CASE WHEN o IS NOT NULL THEN now() END
            FROM generate_series(1, 4000), unnest('{dead,completed,NULL}'::text[]) AS o;
            ANALYZE ruststream_tasks.task""")
        for search, ids in {
            "function=shop.tasks.send_receipt": [],
            "function=shop.tasks.send_receipt&state=dead": [2, 1],
            "state=waiting": [4],
            "state=cancelled&o=4&_facets=1": [],
            "queue=default": [],
            "q=3": [3],
            "q=example.org": [],
            "q=example.org&state=dead": [2, 1],
        }.items():
            [(before,)] = query(READS)
            self.assertEqual(list(self.rows(f"{TASKS}?{search}")), ids, search)
            self.assertLess(query(READS)[0][0] - before, 1000, search)
        for url in TASKS, f"{TASKS}?q=text":
            self.assertContains(self.client.get(url), "search the 20 newest tasks")

    def test_a_search_for_an_id_reads_no_other_tasks(self):
        query("""
            INSERT INTO ruststream_tasks.task (group_name, payload, outcome, processed_at)
            SELECT 'default', '{}', 'completed', now() FROM generate_series(1, 2000);
            ANALYZE ruststream_tasks.task""")
        for text in "3", " 3 ", "#3", "3-0123abcd":
            [(before,)] = query(READS)
            self.assertEqual(list(self.rows(f"{TASKS}?q={quote(text)}")), [3], text)
            self.assertLess(query(READS)[0][0] - before, 1000, text)

    def test_the_error_of_an_action_needs_view_details(self):
        # The violation of a constraint quotes the row.
        query("""UPDATE ruststream_tasks.task SET payload = '"secret"' WHERE id = 5""")
        with connection.cursor() as cursor:
            cursor.execute(
                "ALTER TABLE ruststream_tasks.task ADD CHECK (outcome <> 'cancelled')"
            )
        form = {"action": "cancel", "_selected_action": [5], "index": 0}
        self.assertContains(self.client.post(TASKS, form, follow=True), "secret")
        self.permit(ALL - {"view_details"})
        page = self.client.post(TASKS, form, follow=True)
        self.assertNotContains(page, "secret")
        self.assertContains(page, "IntegrityError")
