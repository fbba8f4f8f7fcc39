"""The pages for Django's admin, which imports this module if it is installed.

The pages are read-only, and each action calls a SQL function.  An error's message can
quote arguments, and an explanation can quote that message.  So both need the permission
view_details, as arguments and tracebacks do.
"""

import json
import re
import time
from contextlib import suppress
from typing import Any

from django.contrib import admin, messages
from django.db import DEFAULT_DB_ALIAS, DatabaseError, connection, transaction
from django.db.models import BooleanField, Q, QuerySet, TextField
from django.db.models.expressions import RawSQL
from django.urls import reverse
from django.utils.formats import date_format
from django.utils.html import format_html, format_html_join
from django.utils.text import Truncator
from django.utils.timezone import template_localtime

from ..api.definitions import QUEUES, TABLE
from ..execution.results import IS_LEASED
from ..logs import MAX_NAME
from ..operating import describe_unsubscribed
from .models import QueueStatus, ScheduleStatus, StoredTask
from .views import query

# The most tasks that a list reads from one end of an index.  Functions have no index.
SEARCH_LIMIT = 10_000

# The seconds after which an action stops, because many web servers allow a request only 30.
_ACTION_LIMIT = 20

_UNFINISHED = ["ready", "waiting", "running"]
_OUTCOMES = ["dead", "completed", "discarded", "cancelled"]

# For each ordered queue, the condition that row "q" waits for a failed task of its key.
_FOLLOWER_TESTS = f"""
    SELECT pg_catalog.format('q.group_name = %L AND %s', s.name, test)
    FROM ruststream.subscriptions AS s,
        ruststream_internal.listed_follower_test(s.queue, pg_catalog.to_jsonb(s)) AS test
    WHERE s.queue = '{TABLE}'::regclass AND test IS NOT NULL"""

_MAX_TEXT = 20_000  # the characters of a payload or a traceback that a page shows


def _string(column: str, key: str, length: int) -> str:
    """Return the expression for the start of a string in a column of jsonb.

    SQL can publish any JSON, also with a huge text or with bytes that are not UTF-8.
    """
    path = f"""'$."{key}" ? (@.type() == "string")'"""
    value = f"pg_catalog.jsonb_path_query_first({column}, {path}) ->> 0"
    return f"ruststream_internal.readable({value}, {length})"


_FUNCTION = _string("payload", "task", MAX_NAME)

# An ack leaves the headers unchanged, so a completed task can have an obsolete reason.
_REASON = f"""CASE WHEN outcome <> 'completed'
    THEN {_string("headers", "ruststream-reason", 1024)} END"""

# The id of a TaskResult has a token after the task's id.
_ID = re.compile("#?([0-9]{1,18})(-[0-9a-f]{8,})?")

_FAILURES = f"""
    SELECT attempt, at, worker, duration, message, detail FROM ruststream.failure
    WHERE queue = '{TABLE}'::regclass AND id = %(id)s::text ORDER BY at"""

_PRE = (
    '<pre style="white-space: pre-wrap; margin: 0; padding: 0; color: inherit">{}</pre>'
)


def _state() -> RawSQL:
    """Return the expression for a task's state, as the view status counts it."""
    follows = " OR ".join(test for (test,) in query(_FOLLOWER_TESTS)) or "false"
    state = f"""CASE WHEN processed_at IS NOT NULL THEN coalesce(outcome, 'completed')
        WHEN {IS_LEASED} THEN 'running'
        WHEN greatest(retry_after, locked_until) > pg_catalog.clock_timestamp()
            OR (SELECT {follows} FROM (SELECT id, group_name, partition_key) AS q)
            THEN 'waiting'
        ELSE 'ready' END"""
    return RawSQL(state.replace("%", "%%"), [], TextField())


def _of_each_queue(condition: str, order: str) -> str:
    """Return a query for the first ids of each queue, in the order of a partial index.

    With "=" instead of ANY, the planner could filter the whole primary key.  With a
    constant limit and old statistics, it could read and sort the whole partial index.
    Without unnest, it would expect a thousand queues, and spend time on JIT compilation.
    """
    queues = f"pg_catalog.unnest(ARRAY(SELECT name FROM {QUEUES}))"
    return f"""SELECT t.id FROM {queues} AS q (name), LATERAL (
        SELECT id FROM {TABLE} WHERE group_name = ANY (ARRAY[q.name]) AND {condition}
        ORDER BY {order} LIMIT (SELECT {SEARCH_LIMIT})) AS t"""


def _searched(request: Any) -> tuple[Q | RawSQL, str | None]:
    """Return the condition for the tasks that a list searches, and words for any limit."""
    if (wanted := _searched_ids(request, request.GET.get("q", ""))) is not None:
        return Q(pk__in=wanted), None
    state = request.GET.get("state")
    if state == "dead":
        is_dead = "processed_at IS NOT NULL AND outcome = 'dead'"
        ids = _of_each_queue(is_dead, "group_name DESC, id DESC")
        words = f"the {SEARCH_LIMIT:,} newest dead tasks of each queue"
    elif state in _UNFINISHED:
        # Running tasks are at the front of a backlog, and retries are at the back.
        front = "group_name, priority, retry_after, id"
        back = "group_name DESC, priority DESC, retry_after DESC, id DESC"
        ids = " UNION ".join(
            _of_each_queue("processed_at IS NULL", order) for order in (front, back)
        )
        words = f"the first and last {SEARCH_LIMIT:,} unfinished tasks of each queue"
    else:
        ids = f"SELECT id FROM {TABLE} ORDER BY id DESC LIMIT {SEARCH_LIMIT}"
        words = f"the {SEARCH_LIMIT:,} newest tasks"
    return RawSQL(f"id = ANY (ARRAY({ids}))", [], BooleanField()), words


def _mentions(text: str) -> RawSQL:
    """Return the condition that a task's arguments or errors contain a text.

    A task that waits for a retry has no reason yet, so this also reads the recent
    failures.  It skips tracebacks, whose code and line numbers would match too often.
    """
    condition = f"""pg_catalog.concat(ruststream_internal.payload_text(payload -> 'args'),
            ruststream_internal.payload_text(payload -> 'kwargs')) ILIKE %s
        OR {_REASON} ILIKE %s
        OR id::text IN (SELECT f.id FROM ruststream.failure AS f
            WHERE f.queue = '{TABLE}'::regclass AND f.message ILIKE %s)"""
    as_json = json.dumps(text, ensure_ascii=False)[1:-1]
    escape = connection.ops.prep_for_like_query
    patterns = [f"%{escape(each)}%" for each in (as_json, text, text)]
    return RawSQL(condition, patterns, BooleanField())


def _sees_details(request: Any) -> bool:
    return request.user.has_perm("ruststream.view_details")


def _searched_ids(request: Any, term: str) -> list[int] | None:
    """Return the ids that a search asks for, or None if it is not a search by id.

    A user without view_details can search only by id, so any other text finds nothing.
    """
    term = term.strip()
    if match := _ID.fullmatch(term):
        return [int(match[1])]
    return [] if term and not _sees_details(request) else None


def _stored(task: StoredTask, expression: str) -> Any:
    """Return an expression over a task's row, or None if the row was just pruned."""
    text = f"SELECT (SELECT {expression} FROM {TABLE} WHERE id = %(id)s)"
    return query(text, id=task.pk)[0][0]


def _time(value: Any) -> str:
    return date_format(template_localtime(value), "Y-m-d H:i:s")


class ReadOnlyAdmin(admin.ModelAdmin):
    show_facets = admin.ShowFacets.NEVER
    show_full_result_count = False
    details: list[str] = []  # the fields that need the permission view_details

    def get_queryset(self, request: Any) -> Any:
        # The manager has no rows, and a router could choose a replica.
        return QuerySet(self.model, using=DEFAULT_DB_ALIAS)

    def get_object(self, request: Any, object_id: str, from_field: Any = None) -> Any:
        if "\0" in object_id:  # PostgreSQL's text cannot have this character
            return None
        return super().get_object(request, object_id, from_field)

    def get_list_display(self, request: Any) -> list[str]:
        return self._visible(request, self.list_display)

    def get_fields(self, request: Any, obj: Any = None) -> list[str]:
        return self._visible(request, self.fields or self.list_display)

    def _visible(self, request: Any, fields: list[str]) -> list[str]:
        sees_all = _sees_details(request)
        return [name for name in fields if sees_all or name not in self.details]

    def lookup_allowed(self, lookup: str, value: str, request: Any = None) -> bool:
        # A URL with "?last_error__contains=.." would reveal a hidden field.
        return lookup in [each.parameter_name for each in self.list_filter]

    def has_add_permission(self, request: Any) -> bool:
        return False

    def has_change_permission(self, request: Any, obj: Any = None) -> bool:
        return False

    def has_delete_permission(self, request: Any, obj: Any = None) -> bool:
        return False

    def changelist_view(self, request: Any, extra_context: Any = None) -> Any:
        context = {"title": self.opts.verbose_name_plural.capitalize()}
        return super().changelist_view(request, context | (extra_context or {}))

    def _act(
        self, request: Any, queryset: Any, verb: str, statement: str, **values: Any
    ) -> None:
        """Run a statement for each selected row, and log each one that returns true.

        A change and its log entry are one transaction.  The first error stops the action.
        """
        rows, changed = list(queryset.order_by("pk")), 0
        stop_at = time.monotonic() + _ACTION_LIMIT
        for row in rows:
            if changed and time.monotonic() >= stop_at:
                text = f"The action has stopped after {_ACTION_LIMIT} seconds."
                text += " Repeat it for the remaining rows."
                self.message_user(request, text, messages.WARNING)
                break
            try:
                with transaction.atomic():
                    [(has_changed,)] = query(statement, pk=row.pk, **values)
                    if has_changed:
                        self.log_change(request, row, f"{verb}.")
            except DatabaseError as error:
                if _sees_details(request):
                    text = str(error)
                else:
                    text = f"{type(error).__name__}. You need view_details to see more."
                self.message_user(request, f"{row}: {text}", messages.ERROR)
                break
            changed += has_changed
        level = messages.SUCCESS if 0 < changed == len(rows) else messages.WARNING
        text = f"{verb}: {changed} of {len(rows)} {self.opts.verbose_name_plural}."
        self.message_user(request, text, level)


class SubscriptionAdmin(ReadOnlyAdmin):
    actions = ["pause", "resume"]
    ordering = ["name"]

    def has_pause_permission(self, request: Any) -> bool:
        return request.user.has_perm("ruststream.pause")

    def has_resume_permission(self, request: Any) -> bool:
        return request.user.has_perm("ruststream.resume")

    @admin.action(permissions=["pause"])
    def pause(self, request: Any, queryset: Any) -> None:
        statement = "SELECT true FROM ruststream.pause(%(pk)s)"
        self._act(request, queryset, "Paused", statement)

    @admin.action(permissions=["resume"])
    def resume(self, request: Any, queryset: Any) -> None:
        statement = "SELECT true FROM ruststream.resume(%(pk)s)"
        self._act(request, queryset, "Resumed", statement)


class QueueAdmin(SubscriptionAdmin):
    details = ["explanation", "last_error"]
    list_display = "name state ready waiting running dead oldest".split() + details

    def get_queryset(self, request: Any) -> Any:
        schedules = RawSQL("SELECT name FROM ruststream.schedules", [])
        return super().get_queryset(request).exclude(name__in=schedules)

    def changelist_view(self, request: Any, extra_context: Any = None) -> Any:
        # This call checks the permission.  Django renders the page only later.
        response = super().changelist_view(request, extra_context)
        if response.status_code == 200:  # The page after a redirect would repeat them.
            for line in describe_unsubscribed(connection.connection):
                self.message_user(request, line, messages.WARNING)
        return response


class ScheduleAdmin(SubscriptionAdmin):
    details = ["error"]
    list_display = "name state times time_zone next_time last_time result error".split()

    def get_queryset(self, request: Any) -> Any:
        # A correlated subquery would compute the view again for each schedule.
        state = """(SELECT pg_catalog.jsonb_object_agg(subscription, state)
            FROM ruststream.status) ->> name"""
        return super().get_queryset(request).annotate(state=RawSQL(state, []))

    def state(self, schedule: ScheduleStatus) -> str:
        return schedule.state


class ExactFilter(admin.SimpleListFilter):
    def queryset(self, request: Any, queryset: Any) -> Any:
        if self.value() is None:
            return queryset
        if "\0" in self.value():  # PostgreSQL's text cannot have this character
            return queryset.none()
        return queryset.filter(**{self.parameter_name: self.value()})


class StateFilter(ExactFilter):
    title = parameter_name = "state"

    def lookups(self, request: Any, model_admin: Any) -> list[Any]:
        return [(state, state) for state in _UNFINISHED + _OUTCOMES]


class QueueFilter(ExactFilter):
    title = parameter_name = "queue"

    def lookups(self, request: Any, model_admin: Any) -> list[Any]:
        return query(f"SELECT name, name FROM {QUEUES} ORDER BY 1")


class FunctionFilter(ExactFilter):
    title = parameter_name = "function"

    def lookups(self, request: Any, model_admin: Any) -> list[Any]:
        condition, _ = _searched(request)
        tasks = model_admin.get_queryset(request).filter(condition)
        names = {self.value(), *tasks.values_list("function", flat=True).distinct()}
        return [(name, name) for name in sorted(names - {None})]


class TaskAdmin(ReadOnlyAdmin):
    actions = ["redrive", "cancel"]
    ordering = ["-id"]
    list_display = [
        *"id function state reason queue".split(),
        *"attempts published_at processed_at".split(),
    ]
    list_display_links = ["id", "function"]
    list_filter = [StateFilter, FunctionFilter, QueueFilter]
    search_fields = ["id"]
    search_help_text = "Enter an id to find a task of any age."
    fields = [
        *"function call state cause why queue published_at processed_at".split(),
        *"attempts started failures traceback manage".split(),
    ]
    details = ["reason", "call", "why", "failures", "traceback"]

    def get_queryset(self, request: Any) -> Any:
        function = RawSQL(_FUNCTION, [], TextField())
        reason = RawSQL(_REASON, [], TextField())
        queue = RawSQL(
            "ruststream_internal.readable(group_name, %s)", [MAX_NAME], TextField()
        )
        tasks = super().get_queryset(request)
        return tasks.annotate(
            function=function, state=_state(), reason=reason, queue=queue
        )

    def get_search_results(self, request: Any, queryset: Any, search_term: str) -> Any:
        """Limit a list to one id, or to the matches among a bounded number of tasks."""
        term = search_term.strip()
        if (ids := _searched_ids(request, term)) is not None:
            return queryset.filter(pk__in=ids), False
        if term:
            # Quotes distinguish a number in the arguments from an id.
            queryset = queryset.filter(_mentions(re.sub('^"(.+)"$', r"\1", term)))
        condition, _ = _searched(request)
        return queryset.filter(condition), False

    def get_changelist_instance(self, request: Any) -> Any:
        changelist = super().get_changelist_instance(request)
        if _sees_details(request):
            changelist.search_help_text = (
                "Enter an id to find a task of any age, or a part of an error or an"
                ' argument. Put a number in quotes, as in "42", unless it is an id.'
            )
        return changelist

    def changelist_view(self, request: Any, extra_context: Any = None) -> Any:
        context = dict(extra_context or {})
        _, words = _searched(request)
        if words:
            context["subtitle"] = f"This list and its filters search {words}."
        return super().changelist_view(request, context)

    def function(self, task: StoredTask) -> str | None:
        return task.function

    @admin.display(ordering="queue")
    def queue(self, task: StoredTask) -> str:
        return task.queue

    def state(self, task: StoredTask) -> str:
        return task.state

    def reason(self, task: StoredTask) -> str:
        if not task.reason:
            return "-"
        # A long word, such as a URL, must not widen the table.
        style = "min-width: 14em; overflow-wrap: anywhere"
        short = Truncator(task.reason).chars(120)
        html = '<div style="{}" title="{}">{}</div>'
        return format_html(html, style, task.reason, short)

    def attempts(self, task: StoredTask) -> int:
        return task.attempt - 1

    def call(self, task: StoredTask) -> str:
        start = f"ruststream_internal.json_start(payload, {_MAX_TEXT + 1})"
        text = _stored(task, f"ruststream_internal.readable({start}, {_MAX_TEXT})")
        # A payload appears as JSON if it is cut, too deep, or of another shape.
        with suppress(ValueError, RecursionError):
            match json.loads(text or "null"):
                case {"task": name, "args": list(args), "kwargs": dict(kwargs)}:
                    named = [f"{key}={value!r}" for key, value in kwargs.items()]
                    text = f"{name}({', '.join([*map(repr, args), *named])})"
        return format_html(_PRE, text)

    def cause(self, task: StoredTask) -> str:
        statement = f"SELECT cause FROM ruststream.why('{TABLE}', %(id)s)"
        return query(statement, id=task.pk)[0][0]

    def why(self, task: StoredTask) -> str:
        statement = f"SELECT explanation, remedy FROM ruststream.why('{TABLE}', %(id)s)"
        [(explanation, remedy)] = query(statement, id=task.pk)
        return format_html("{}" + _PRE, explanation, remedy or "")

    def started(self, task: StoredTask) -> str:
        times = _stored(task, "attempted_at[:attempt - 1]") or []
        return ", ".join(map(_time, times)) or "-"

    def failures(self, task: StoredTask) -> str:
        entries = []
        rows = query(_FAILURES, id=task.pk)
        for attempt, at, worker, duration, message, detail in rows:
            summary = f"Attempt {attempt} failed at {_time(at)}"
            if worker:
                summary += f" on {worker}"
            if duration is not None:
                summary += f" after {duration.total_seconds():.3f} s"
            entries.append((summary, message, detail or "There is no traceback."))
        html = "<details><summary>{}: {}</summary>" + _PRE + "</details>"
        return format_html_join("", html, entries) or "-"

    @admin.display(description="last traceback")
    def traceback(self, task: StoredTask) -> str:
        # Prefer the task's own row, because ruststream.failure has only recent failures.
        text = _stored(task, _string("headers", "ruststream-detail", _MAX_TEXT))
        if not text and (errors := _stored(task, "errors")):
            text = json.loads(errors[-1])["traceback"]
        if not text and (failures := query(_FAILURES, id=task.pk)):
            *_, text = failures[-1]
        return format_html(_PRE, text or "-")

    def manage(self, task: StoredTask) -> str:
        url = reverse(f"{self.admin_site.name}:ruststream_storedtask_changelist")
        text = "Select this task in the list to redrive or cancel it"
        return format_html('<a href="{}?q=%23{}">{}</a>', url, task.pk, text)

    def has_redrive_permission(self, request: Any) -> bool:
        return request.user.has_perm("ruststream.redrive")

    def has_cancel_permission(self, request: Any) -> bool:
        return request.user.has_perm("ruststream.cancel")

    @admin.action(permissions=["redrive"], description="Redrive (run dead tasks again)")
    def redrive(self, request: Any, queryset: Any) -> None:
        statement = f"SELECT ruststream.redrive('{TABLE}', %(pk)s) > 0"
        self._act(request, queryset, "Redriven", statement)

    @admin.action(permissions=["cancel"])
    def cancel(self, request: Any, queryset: Any) -> None:
        statement = f"SELECT ruststream.cancel('{TABLE}', %(pk)s, %(reason)s)"
        reason = f"cancelled in the admin by {request.user.get_username()}"
        self._act(request, queryset, "Cancelled", statement, reason=reason)


if connection.vendor == "postgresql":
    admin.site.register(QueueStatus, QueueAdmin)
    admin.site.register(ScheduleStatus, ScheduleAdmin)
    admin.site.register(StoredTask, TaskAdmin)
