"""Interrupt a job between its durable calls, and check that repeating its code changes nothing."""

from __future__ import annotations

import dis
import re
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from types import FrameType
from typing import Any

from django.apps import apps
from django.core import mail
from django.db import connections
from django.db.models import DateTimeField, Model

from django_belay.engine.durable.attempt import current_attempt
from django_belay.engine.durable.cleanup.cleanup_code import get_package, is_project
from django_belay.engine.durable.cleanup.stack import list_callers
from django_belay.engine.durable.history.fingerprints import fingerprint
from django_belay.exceptions import Park, ReplayDiverged, Snooze

MAX_POINTS = 1_000
_WRITE = re.compile(r"\s*(?:INSERT\b.*?\bINTO|UPDATE|DELETE\s+FROM)\s+\W?(\w+)", re.IGNORECASE)


class Interruptions:
    """Stops a claimed job twice at each point. The second run only repeats the first, so it must have no effect.

    Attributes:
        point: Where the current run was interrupted, if it was.
        counts: How often the job has been interrupted at each point.
    """

    def __init__(self) -> None:
        self.point: str | None = None
        self.counts: Counter[str] = Counter()
        self._previous: str | None = None
        self._tables: dict[tuple[type[Model], str], list[Any]] = {}
        self._suspended_tables: dict[tuple[type[Model], str], list[Any]] = {}
        self._variables: dict[tuple[str, int, str], str] = {}

    def should_crash(self, point: str) -> bool:
        attempt = current_attempt.get()
        # Concurrent tasks can get further in the second run.
        may_repeat = point == self._previous and attempt is not None and not attempt.root.live_tasks
        if self.counts[point] > may_repeat:
            return False
        self.point = point
        self.counts[point] += 1
        return True

    def check_variables(self, call: str) -> None:
        if (attempt := current_attempt.get()) is None:
            return
        if (watch := attempt.services.hooks.watch_transactions) and watch():
            return  # The steps of a transaction run again, and can return other values.
        package = get_package(attempt.run.definition.function)
        callers = dict.fromkeys(list_callers(attempt.calls.frame))
        own = (caller for caller in callers if is_project(caller.f_globals.get("__name__", ""), package))
        for depth, caller in enumerate(own):
            for name, value in _list_needed_variables(caller):
                if self._variables.setdefault((call, depth, name), value) != value:
                    attempt.calls.diverge(
                        f"The variable {name!r} of {caller.f_code.co_name}() had another value when it resumed at line {caller.f_lineno}.",
                        "Compute the value in a step, or use ctx.now() for the time.",
                    )

    def run(self, job_id: int, execute: Callable[[], bool]) -> None:
        """Call ``execute`` until it returns true, because it has stored an outcome, or is not interrupted."""
        self.point = None
        self.counts.clear()
        self._variables.clear()
        while len(self.counts) < MAX_POINTS:
            self._previous, self.point, self._tables, sent = self.point, None, {}, _count_emails()
            self._suspended_tables = {}
            with ExitStack() as stack:
                for connection in connections.all():
                    stack.enter_context(connection.execute_wrapper(self._watch))
                if execute() or self.point is None:
                    return
            if model := _find_change(self._suspended_tables):
                raise ReplayDiverged(
                    f"Job {job_id} changed {model} rows in a finally or with block while it was suspending. Such "
                    "code runs at every wait and shutdown. Move it into a step, which runs only at the block's end."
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
        """Read a table before the job's code first writes to it."""
        if (attempt := current_attempt.get()) and isinstance(sql, str) and (match := _WRITE.match(sql)):
            in_step = bool(attempt.calls.frame.parents)
            is_suspending = isinstance(attempt.calls.stop, Park | Snooze) and not in_step
            is_repeat = self.counts[self._previous or ""] == 1
            for model in apps.get_models(include_auto_created=True) if is_repeat or not in_step else ():
                key = model, context["connection"].alias
                if model._meta.db_table == match[1] and model._meta.managed and key not in self._tables:
                    self._tables[key] = _read_rows(*key)
                    if is_suspending:
                        self._suspended_tables[key] = self._tables[key]
        return execute(sql, params, many, context)

    def _find_effect(self, sent: int) -> str | None:
        if model := _find_change(self._tables):
            return f"changed {model} rows"
        return "sent an email" if _count_emails() > sent else None


def _list_needed_variables(caller: FrameType) -> Iterator[tuple[str, str]]:
    """Yield the name and fingerprint of each local variable that the rest of a function reads before it sets it."""
    code, is_read = caller.f_code, dict[str, bool]()
    for one in dis.get_instructions(code):
        if one.offset > caller.f_lasti and one.opcode in (*dis.haslocal, *dis.hasfree):
            names = one.argval if isinstance(one.argval, tuple) else [one.argval]
            for verb, name in zip(re.findall("LOAD|STORE|DELETE", one.opname), names, strict=False):
                is_read.setdefault(name, verb == "LOAD" and "CLEAR" not in one.opname)
    for name, value in list(caller.f_locals.items()):
        if is_read.get(name) and name not in code.co_freevars:
            yield name, fingerprint(value)


def _find_change(tables: dict[tuple[type[Model], str], list[Any]]) -> str | None:
    return next((key[0]._meta.label for key, rows in tables.items() if _read_rows(*key) != rows), None)


def _read_rows(model: type[Model], alias: str) -> list[Any]:
    names = [field.attname for field in model._meta.concrete_fields if not isinstance(field, DateTimeField)]
    return list(model._base_manager.using(alias).order_by("pk").values_list(*names))


def _count_emails() -> int:
    return len(getattr(mail, "outbox", ()))
