"""Helpers that ``test_scheduler.py`` shares with other test modules."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from django_belay.contract.job import NewJob
from django_belay.engine.supervisor.scheduler import Scheduler
from django_belay.exceptions import InvalidCron
from django_belay.storage.base import CronRow, Storage
from django_belay.testing.clock import SimClock


def entry(name: str = "tick", expression: str = "* * * * *", **fields: Any) -> CronRow:
    return CronRow(**{"name": name, "expression": expression, "kind": "k", "input": {}, "opts": {}, **fields})


def build(row: CronRow, now: datetime) -> NewJob:
    if not isinstance(row.opts, dict) or row.opts.get("queue") == 1:
        raise InvalidCron("invalid options")
    return NewJob(kind=row.kind, input=row.input, queue=row.opts.get("queue", "default"))


def make_scheduler(store: Storage, clock: SimClock, *entries: CronRow, interval_s: float = 20.0) -> Scheduler:
    settings = {row.name: row for row in entries}
    return Scheduler(storage=store, clock=clock, build=build, settings=settings, interval_s=interval_s)
