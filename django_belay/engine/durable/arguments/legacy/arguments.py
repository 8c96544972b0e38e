"""Compare a step's arguments with a record whose hashes have no version.

Such a record has two hashes per argument. The first describes unsaved instances, queries and emails, and is computed
here by the rule that wrote it. The second describes the contents of arbitrary objects, which a worker doesn't read.
"""

from collections import deque
from collections.abc import MappingView
from datetime import date, time
from typing import Any

from django_belay.contract.job import Job
from django_belay.engine.durable.arguments.argument_changes import Argument
from django_belay.engine.durable.arguments.contents import SCALARS, read_items
from django_belay.engine.durable.arguments.fingerprints import NOT_DATA, context_types, fingerprint
from django_belay.engine.durable.history.index import History
from django_belay.engine.hooks import DjangoValues
from django_belay.records.fork import failed_steps
from django_belay.records.step_history import CallName

UNVERSIONED = "unversioned"


def may_be_in_loop(history: History, job: Job, call: str) -> bool:
    """Return false if the job called a step once and moved on.

    An unversioned hash can't tell an email's recipients from its subject, so a difference stops a job only in a loop.
    """
    failed = failed_steps(job)
    calls = {*(header.call for header in history.calls.values()), *failed}
    count = [CallName.parse(other).step for other in calls].count(CallName.parse(call).step)
    return count != 1 or not (failed or history.get_last_call() != call)


def has_different_data(argument: Argument, recorded: list[str]) -> bool:
    try:
        return bool(argument.hashes) and _hash(argument.value, argument.django, is_inner=False) != recorded[0]
    except Exception:  # The argument is cyclic, unreadable or not comparable.
        return False


def _hash(value: Any, django: DjangoValues, *, is_inner: bool) -> str:
    """Return a hash, or an empty string. Plain data counts only inside an object that the fingerprint omits."""
    cls = type(value)
    if is_inner and issubclass(cls, date | time):
        return NOT_DATA
    if cls in SCALARS or cls in context_types:
        return fingerprint(value) if is_inner else ""
    # The record doesn't name its version of Django. Only the oldest one cannot be the result of an upgrade.
    if django.is_query_part(value) and not django.VERSION.startswith("5.2"):
        raise ValueError("The query may have been hashed under another version of Django.")
    items = dict(enumerate(value)) if issubclass(cls, MappingView) else read_items(value)
    if items is not None:
        is_inner = is_inner or issubclass(cls, deque | MappingView)
        hashes = {key: _hash(item, django, is_inner=is_inner) for key, item in items.items()}
        hashes = {key: text for key, text in hashes.items() if text}
        if not (hashes or is_inner):
            return ""
        is_unordered = issubclass(cls, set | frozenset | MappingView)
        return fingerprint(sorted(hashes.values()) if is_unordered else hashes)
    if cls is range:
        return _hash([value.start, value.stop, value.step], django, is_inner=True)
    parts = django.split_value(value)
    if parts:
        return _hash(parts[0], django, is_inner=True)
    return fingerprint(value) if is_inner else ""
