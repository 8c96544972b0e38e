"""The mappings of a journal's state that are kept in its projection, and the encodings of their entries."""

import json
from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from typing import Any, Final

import orjson

from django_belay.contract.names import job_scope, parse_job_scope
from django_belay.contract.state import TERMINAL, State
from django_belay.records.reserved import JOB_SIGNALS
from django_belay.records.retention import get_stored_period
from django_belay.records.tags import get_tags, select_values
from django_belay.storage.journal.format.definition import JobDefinition
from django_belay.storage.journal.format.snapshot import CoreJob, JobState

from .projection import PAGE, Projection, Table
from .rows import ExtendedJob

#: The state in which a core job is stored in the projection.
FINISHED_STATES: Final[dict[JobState, State]] = {
    "completed": "succeeded",
    "discarded": "failed",
    "cancelled": "cancelled",
}
_FINISHED: Final = frozenset({*FINISHED_STATES, *TERMINAL})
_INDEXED_COLUMNS: Final = (
    "finished_at", "state", "queue", "parent_id", "workflow_id", "wf_name", "unique_key", "unique_mode",
    "cron_name", "cron_slot",
)  # fmt: skip


class JobTable[J: (CoreJob, ExtendedJob)](Table[bytes, J]):
    """Jobs by ID. Unfinished jobs are kept in ``open``, and move to the projection when they finish."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.open: dict[bytes, J] = {}
        #: Called with a job's ID and ``True`` when it enters ``open``, and ``False`` when it leaves.
        self.on_move: Callable[[bytes, bool], None] = lambda key, is_open: None
        self._last_finished: J | None = None  # A job's result is recorded right after it finishes.

    def get(self, key: bytes, default: Any = None) -> Any:
        job = self.open.get(key) or self._last_finished
        return job if job is not None and job.job_id == key else Table.get(self, key, default)

    def __setitem__(self, key: bytes, job: J) -> None:
        if job.state in _FINISHED:
            if key not in self.open:
                self.count_old_body(key)
            Table.__setitem__(self, key, job)
            self._last_finished = job
            if self.open.pop(key, None) is not None:
                self.on_move(key, False)
        elif key in self.open:
            self.open[key] = job
        else:
            self.open[key], self._last_finished = job, None
            Table.__delitem__(self, key)
            self.on_move(key, True)

    def __delitem__(self, key: bytes) -> None:
        self._last_finished = None
        if self.open.pop(key, None) is None:
            Table.__delitem__(self, key)
        else:
            self.on_move(key, False)

    def __len__(self) -> int:
        return len(self.open) + super().__len__()

    def __iter__(self) -> Iterator[bytes]:
        open_keys = set(self.open)
        return merge(sorted(open_keys), (key for key in super().__iter__() if key not in open_keys))


class ExtendedJobTable(JobTable[ExtendedJob]):
    """Extended jobs, with an index of their tags."""

    def __init__(self, projection: Projection) -> None:
        super().__init__(
            projection, "extended", "put_extended_job", _encode_extended_job, _decode_extended_job
        )
        self._pending_tags = projection.pending.setdefault(("put_tag", "tags"), {})
        self._has_tags = False

    def __setitem__(self, key: bytes, job: ExtendedJob) -> None:
        meta = job.row.get("meta")
        if meta and (tags := get_tags(meta)):
            before = self.open.get(key)
            if before is None or get_tags(before.row.get("meta")) != tags:
                self._index(key, _to_column(job.row.get("id")), select_values(tags).values())
        super().__setitem__(key, job)

    def _index(self, key: bytes, job_id: int | None, digests: Iterable[str]) -> None:
        with self._projection.lock:
            for digest in filter(str.isascii, digests) if job_id else ():
                self._has_tags = True
                self._pending_tags[key, digest] = (key, digest, job_id)
                self._projection.count_change()

    def __delitem__(self, key: bytes) -> None:
        if self._has_tags:
            self._projection.query("delete_tags", key)
        super().__delitem__(key)

    def list_tagged(self, digest: str, last_id: int) -> Iterator[int]:
        """Yield the IDs up to ``last_id`` of the jobs that have a digest, or had it, in descending order."""
        while rows := self._projection.query("tagged_jobs", digest, last_id, PAGE):
            yield from (job_id for (job_id,) in rows)
            last_id = rows[-1][0] - 1


def find_signal_job(key: str) -> int | None:
    """Return the ID of the job with which a signal is pruned, if there is one."""
    scope, _, name = key.partition("\0")
    return parse_job_scope(scope) if name in JOB_SIGNALS else None


class SignalTable(Table[str, dict[str, Any]]):
    """Signals by key. A key consists of the scope, a NUL character and the name."""

    def __init__(self, projection: Projection) -> None:
        super().__init__(
            projection,
            "signals",
            "put_row",
            lambda row: (_to_column(row.get("inserted_at")), dumps(row)),
            lambda key, body: loads(body),
        )

    def list_keys(self, scope: str) -> list[str]:
        """Return the keys of the signals in a scope, ordered by name."""
        return [key for key in self.scan(f"{scope}\0", f"{scope}\1") if key in self]

    def drop_job(self, job_id: int) -> None:
        """Delete the signals that are pruned with a job."""
        for key in self.list_keys(job_scope(job_id)):
            if find_signal_job(key) is not None:
                del self[key]

    def oldest_first(self, since_ms: int, *, until_ms: int) -> Iterator[tuple[int, str]]:
        """Yield the time and key of each signal that was sent between two times."""
        after = (since_ms, "")
        while rows := self._projection.query("oldest_signals", until_ms, *after, PAGE):
            yield from rows
            after = rows[-1]


def make_core_jobs(projection: Projection) -> JobTable[CoreJob]:
    return JobTable(projection, "jobs", "put_core_job", _encode_core_job, _decode_core_job)


def make_byte_table(projection: Projection, name: str) -> Table[Any, bytes]:
    return Table(projection, name, "put_row", lambda body: (0, body), lambda key, body: body)


def _encode_core_job(job: CoreJob) -> tuple[Any, ...]:
    definition = job.definition
    fields = (
        job.revision, job.cycle, job.state, job.attempt, job.diagnostic, job.inserted_at, job.attempted_at,
        job.completed_at, job.terminal_at, definition.max_attempts, definition.queue_key,
        definition.scheduled_at, definition.timeout_ms, definition.worker_key,
    )  # fmt: skip
    body = b"%b\n%b" % (orjson.dumps(fields), definition.encoded)
    state, group = FINISHED_STATES[job.state], " " + definition.worker_key
    return job.terminal_at, state, definition.queue_key, group, _to_column(job.revision), body


def _decode_core_job(key: bytes, body: bytes) -> CoreJob:
    fields, _, encoded = body.partition(b"\n")
    revision, cycle, state, attempt, diagnostic, *rest = orjson.loads(fields)
    inserted_at, attempted_at, completed_at, terminal_at, *options = rest
    definition = JobDefinition(encoded, *options)
    return CoreJob(
        key, revision, cycle, None, state, attempt, None, definition, diagnostic, None, inserted_at,
        attempted_at, completed_at, terminal_at, None,
    )  # fmt: skip


def _encode_extended_job(job: ExtendedJob) -> tuple[Any, ...]:
    row = job.row
    group = f"{get_stored_period(row.get('meta'), job.state)} {row.get('kind')}"
    return *map(_to_column, map(row.get, _INDEXED_COLUMNS)), group, dumps((job.revision, row))


def _decode_extended_job(key: bytes, body: bytes) -> ExtendedJob:
    revision, row = loads(body)
    return ExtendedJob(job_id=key, revision=revision, row=row)


def _to_column(value: Any) -> Any:
    """Return a value for an indexed column, or ``None`` if it is not text or an integer that SQLite allows."""
    return value if type(value) is str or (type(value) is int and -(2**63) <= value < 2**63) else None


def dumps(value: Any) -> bytes:
    """Encode a JSON value without loss. The first byte tells :func:`loads` which library to use."""
    try:
        return b" " + orjson.dumps(value)  # The copy also releases orjson's oversized buffer.
    except orjson.JSONEncodeError:  # Deep nesting, or an integer that exceeds 64 bits.
        return json.dumps(value).encode()


def loads(body: bytes) -> Any:
    return orjson.loads(body) if body.startswith(b" ") else json.loads(body)
