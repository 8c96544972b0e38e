"""Interrupt a job between its durable calls, and check that repeating its code changes nothing."""

import re
import warnings
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from types import FrameType
from typing import Any

from django.apps import apps
from django.core import mail
from django.db import connections
from django.db.models import DateTimeField, Model, QuerySet

from django_belay.engine.caller.current import current_job_run
from django_belay.engine.durable.arguments.argument_changes import Argument
from django_belay.engine.durable.cleanup.cleanup_code import get_package, is_project
from django_belay.engine.durable.cleanup.stack import list_callers
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.exceptions import Park, ReplayDiverged, Snooze
from django_belay.steps import require_job_run
from django_belay.testing._arguments import DeepArgument
from django_belay.testing._variables import list_needed_variables, reads_later

MAX_POINTS = 1_000
_WRITE = re.compile(r"\s*(?:INSERT\b.*?\bINTO|UPDATE|DELETE\s+FROM)\s+\W?(\w+)", re.IGNORECASE)


class Interruptions:
    """Stops a claimed job twice at each point. The second run only repeats the first, so it must have no effect.

    Attributes:
        point: Where the current run was interrupted, if it was.
        counts: How often the job has been interrupted at each point.
    """

    argument_class: type[Argument] = DeepArgument

    def __init__(self) -> None:
        self.point: str | None = None
        self.counts: Counter[str] = Counter()
        self._previous: str | None = None
        self._tables: dict[tuple[type[Model], str], dict[object, object]] = {}
        # The rows that this run has changed outside steps, and whether it was suspending when it first did.
        self._changed: dict[tuple[str, object], bool] = {}
        self._variables: dict[tuple[str, int, str], str] = {}

    def should_crash(self, point: str) -> bool:
        job_run = current_job_run.get()
        # Concurrent tasks can get further in the second run.
        may_repeat = point == self._previous and job_run is not None and not job_run.root.live_tasks
        if self.counts[point] > may_repeat:
            return False
        self.point = point
        self.counts[point] += 1
        return True

    def check_variables(self, call: str) -> None:
        if (job_run := current_job_run.get()) is None:
            return
        if (watch := job_run.services.hooks.watch_transactions) and watch():
            return  # The steps of a transaction run again, and can return other values.
        for depth, caller in enumerate(_list_project_frames(job_run)):
            for name, value in list_needed_variables(caller):
                if self._variables.setdefault((call, depth, name), value) != value:
                    job_run.calls.diverge(
                        f"The variable {name!r} of {caller.f_code.co_name}() had a different value when it resumed at line {caller.f_lineno}.",
                        "Compute the value in a step, or use ctx.now() for the time. "
                        "If it may differ, start its name with an underscore.",
                    )

    def warn(self, text: str) -> None:
        show_warning(text)

    def is_read_later(self, part: object, *, is_returned: bool) -> bool:
        callers = _list_project_frames(require_job_run())
        return any(reads_later(caller, part, is_returned=is_returned) for caller in callers)

    def run(self, job_id: int, execute: Callable[[], bool]) -> None:
        """Call ``execute`` until it returns true, because it has stored an outcome, or is not interrupted."""
        self.point = None
        self.counts.clear()
        self._variables.clear()
        while len(self.counts) < MAX_POINTS:
            self._previous, self.point, self._tables, sent = self.point, None, {}, _count_emails()
            self._changed = {}
            with ExitStack() as stack:
                for connection in connections.all():
                    stack.enter_context(connection.execute_wrapper(self._watch))
                if execute() or self.point is None:
                    return
            if model := next((model for (model, _), is_late in self._changed.items() if is_late), None):
                raise ReplayDiverged(
                    f"Job {job_id} changed {model} rows in a finally or with block while it was suspending. Such "
                    "code runs at every wait and shutdown. Make the change in a step, which does not run then."
                )
            if self.point == self._previous and (effect := self._find_effect(sent)):
                raise ReplayDiverged(
                    f"Job {job_id} {effect} again when it resumed {self.point}. Code outside steps, and in a "
                    "step that is unfinished, runs again after a wait or a crash. Move it into a step of its own."
                )
        raise RuntimeError(
            f"drain() interrupted job {job_id} at {MAX_POINTS:,} points. Check that its step names are the same "
            "in every run, or test it with less data."
        )

    def _watch(self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
        """Read a table around a write of the job's code."""
        job_run, match = current_job_run.get(), isinstance(sql, str) and _WRITE.match(sql)
        models = apps.get_models(include_auto_created=True) if job_run and match else ()
        model = next(
            (one for one in models if match and one._meta.db_table == match[1] and one._meta.managed), None
        )
        if not (job_run and model):
            return execute(sql, params, many, context)
        key = model, context["connection"].alias
        if key not in self._tables:
            self._tables[key] = _read_rows(*key)
        if job_run.calls.sequence.parents:
            return execute(sql, params, many, context)
        before, result, after = _read_rows(*key), execute(sql, params, many, context), _read_rows(*key)
        for pk in before | after:
            if before.get(pk) != after.get(pk):
                self._changed.setdefault(
                    (model._meta.label, pk), isinstance(job_run.calls.stop, Park | Snooze)
                )
        return result

    def _find_effect(self, sent: int) -> str | None:
        for (model, alias), rows in self._tables.items():
            if _read_rows(model, alias) != rows:
                return f"changed {model._meta.label} rows"
        return "sent an email" if _count_emails() > sent else None


def show_warning(text: str) -> None:
    # A test runner hides the log of a test that passes. If it turns warnings into errors, only the log remains.
    with suppress(RuntimeWarning):
        warnings.warn(text, RuntimeWarning, stacklevel=1)


def _list_project_frames(job_run: DurableRun) -> list[FrameType]:
    package = get_package(job_run.run.definition.function)
    callers = dict.fromkeys(list_callers(job_run.calls.sequence))
    return [caller for caller in callers if is_project(caller.f_globals.get("__name__", ""), package)]


def _read_rows(model: type[Model], alias: str) -> dict[object, object]:
    names = [field.attname for field in model._meta.concrete_fields if not isinstance(field, DateTimeField)]
    return {row[0]: row for row in QuerySet(model, using=alias).order_by().values_list("pk", *names)}


def _count_emails() -> int:
    return len(getattr(mail, "outbox", ()))
