"""Count the jobs of a partitioned queue's busiest keys. Keys are part of the jobs' payloads."""

from collections import Counter, defaultdict
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from django.db import connections
from django.db.models import BooleanField, ExpressionWrapper, F, Func, Q, QuerySet, TextField, Value
from django.db.models.functions import Substr

from django_belay._api.privacy import is_sensitive_argument
from django_belay.contract.admission import Partition
from django_belay.queries.hidden_arguments import match_unknown_kinds
from django_belay.registry import registry
from django_belay.utils.masking import MASK, is_secret_name, mask_and_truncate

COUNTS: Final = ("ready", "running", "scheduled", "awaiting")
#: The number of jobs that are read in each state.
MAX_JOBS = 10_000
MAX_KEYS: Final = 10
MAX_KEY_BYTES: Final = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyCounts:
    """The jobs of one key, which is masked and truncated. It is empty for the jobs that have none."""

    key: str
    ready: int = 0
    running: int = 0
    scheduled: int = 0
    awaiting: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class BusiestKeys:
    """The busiest keys in order. ``stopped_at`` is ``MAX_JOBS`` if some jobs were not counted."""

    keys: list[KeyCounts]
    stopped_at: int | None


class _KeyText(Func):
    """A key of a JSON object as text. Django's key transforms would read a name like "7" as an array index."""

    function = "jsonb_extract_path_text"
    output_field = TextField()

    def as_sqlite(self, compiler: Any, connection: Any, **extra: Any) -> Any:
        template = "(SELECT CASE WHEN type IN ('true', 'false') THEN type ELSE value END FROM json_each(%(expressions)s)"
        return self.as_sql(compiler, connection, template=template, arg_joiner=") WHERE key = ", **extra)


def find_busiest_keys(jobs: QuerySet[Any], queue: str, partition: Partition, now: datetime) -> BusiestKeys:
    """Return the keys with the most ready and running jobs, and then those with the most other jobs."""
    key = Substr(_KeyText(F(partition.column), Value(partition.key)), 1, 10 * MAX_KEY_BYTES)
    due = ExpressionWrapper(Q(ready_at__lte=now), BooleanField())
    jobs = jobs.filter(queue=queue).order_by()
    if connections[jobs.db].vendor == "postgresql":  # Read the claims' indexes instead of the table.
        jobs = jobs.order_by("priority", "ready_at")
    counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
    kinds: set[str] = set()
    stopped_at = None
    for state in ("ready", "running", "awaiting"):
        rows = list(jobs.filter(state=state).values_list(key, due, "kind")[: MAX_JOBS + 1])
        if len(rows) > MAX_JOBS:
            stopped_at = MAX_JOBS
        for text, is_due, kind in rows[:MAX_JOBS]:
            kinds.add(kind)
            counts[text or ""][_classify(state, is_due)] += 1

    def rank(text: str) -> tuple[int, int, str]:
        return -counts[text]["ready"] - counts[text]["running"], -counts[text].total(), text

    is_secret = _is_secret(partition, kinds)
    keys = [
        KeyCounts(key=format_key(text, is_secret), **counts[text])
        for text in sorted(counts, key=rank)[:MAX_KEYS]
    ]
    return BusiestKeys(keys=keys, stopped_at=stopped_at)


def mask_key(jobs: QuerySet[Any], queue: str, partition: Partition, key: str) -> str:
    """Return a key of a queue's waiting jobs in the form in which it may be shown."""
    is_secret = is_secret_name(partition.key)
    kinds = [
        kind for one in registry if _is_secret(partition, {one.kind}) for kind in (one.kind, *one.aliases)
    ]
    if not is_secret and partition.column == "input":
        hiding = Q(kind__in=kinds) | match_unknown_kinds()
        is_secret = jobs.filter(hiding, queue=queue, state__in=("ready", "awaiting")).exists()
    return format_key(key, is_secret)


def _classify(state: str, is_due: bool | None) -> str:
    """Return the count that a job belongs to. ``is_due`` is ``None`` if it has no due time."""
    if state == "ready" and is_due is False:
        return "scheduled"
    return "ready" if state == "awaiting" and is_due else state


def _is_secret(partition: Partition, kinds: set[str]) -> bool:
    definitions = map(registry.find, kinds) if partition.column == "input" else ()
    return is_secret_name(partition.key) or any(
        is_sensitive_argument(one, partition.key) if one else registry.is_incomplete for one in definitions
    )


def format_key(text: str, is_secret: bool) -> str:
    return MASK if text and is_secret else mask_and_truncate(text, max_bytes=MAX_KEY_BYTES)
