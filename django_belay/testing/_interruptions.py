"""Interrupt a job between its durable calls, and check that repeating its code changes nothing."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from django.apps import apps
from django.core import mail
from django.db import connections
from django.db.models import DateTimeField, Model

from django_belay.engine.durable.attempt import current_attempt
from django_belay.exceptions import ReplayDiverged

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

    def should_crash(self, point: str) -> bool:
        attempt = current_attempt.get()
        # Concurrent tasks can get further in the second run.
        may_repeat = point == self._previous and attempt is not None and not attempt.root.live_tasks
        if self.counts[point] > may_repeat:
            return False
        self.point = point
        self.counts[point] += 1
        return True

    def run(self, job_id: int, execute: Callable[[], bool]) -> None:
        """Call ``execute`` until it returns true, because it has stored an outcome, or is not interrupted."""
        self.point = None
        self.counts.clear()
        while len(self.counts) < MAX_POINTS:
            self._previous, self.point, self._tables, sent = self.point, None, {}, _count_emails()
            with ExitStack() as stack:
                for connection in connections.all() if self.counts[self._previous or ""] == 1 else ():
                    stack.enter_context(connection.execute_wrapper(self._watch))
                if execute() or self.point is None:
                    return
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
        if current_attempt.get() and isinstance(sql, str) and (match := _WRITE.match(sql)):
            for model in apps.get_models(include_auto_created=True):
                key = model, context["connection"].alias
                if model._meta.db_table == match[1] and model._meta.managed and key not in self._tables:
                    self._tables[key] = _read_rows(*key)
        return execute(sql, params, many, context)

    def _find_effect(self, sent: int) -> str | None:
        for (model, alias), rows in self._tables.items():
            if _read_rows(model, alias) != rows:
                return f"changed {model._meta.label} rows"
        return "sent an email" if _count_emails() > sent else None


def _read_rows(model: type[Model], alias: str) -> list[Any]:
    names = [field.attname for field in model._meta.concrete_fields if not isinstance(field, DateTimeField)]
    return list(model._base_manager.using(alias).order_by("pk").values_list(*names))


def _count_emails() -> int:
    return len(getattr(mail, "outbox", ()))
