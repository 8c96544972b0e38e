"""Remember a job's enqueues, events, published values, messages and replies, so that later runs skip them.

A lost call is worse than a repeated one. A call is therefore recorded only once the job has made another durable
call, and matches only an equal call that the run has not moved past. After a snooze, the job makes its calls again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import count, takewhile
from typing import TYPE_CHECKING
from uuid import uuid4

from django_belay.contract.job import JSON
from django_belay.engine.durable.concurrency.tasks import find_frame
from django_belay.engine.durable.history.fingerprints import fingerprint
from django_belay.engine.durable.history.index import RUN_DEPENDENT
from django_belay.engine.durable.waits.base import in_branch
from django_belay.engine.run import Run
from django_belay.records.reserved import (
    ATTEMPT_STEP,
    AWAIT,
    EFFECTS,
    HIDDEN_STEPS,
    MESSAGE_SIGNAL,
    RETRY,
    SNOOZED,
)
from django_belay.records.step_history import Header, read_value, without_until

if TYPE_CHECKING:
    from django_belay.engine.durable.calls.matching import Calls, DeferredRecord

#: The most results in one record, which must fit in a step.
RESULTS_PER_RECORD = 2_000
#: The most results to hold in memory between two durable calls. Later runs repeat the other calls.
MAX_UNRECORDED = 100_000


class SideEffects:
    """The side effects of one run and of the runs before it.

    Attributes:
        last_snooze: The name of the record that marks the job's latest snooze, if any.
        has_keys: Whether the run has derived keys from its calls, which must change after a snooze.
        replies: Whether each reply that the job has made is recorded. The next wait for a message lists them.
        held: A call that differs from its record, a function that makes it, and whether tasks ran beside it.
        before_call: Functions to call at the start of each durable call. They must not block.
    """

    def __init__(self, run: Run, calls: Calls) -> None:
        self._run, self._calls = run, calls
        self._names: list[str] = []
        # Each recorded result, with its record's index in ``_names`` and the steps that were unfinished then.
        self._results: dict[str, tuple[JSON, int, list[str]]] = {}
        self._record: DeferredRecord | None = None
        self._unrecorded = 0
        self.last_snooze = ""
        self.has_keys = self.has_warned = False
        self.replies: dict[str, bool] = {}
        self.held: tuple[str, Callable[[], None], bool] | None = None
        self.before_call: list[Callable[[], None]] = []

    @property
    def is_full(self) -> bool:
        self.read_records()
        return self._unrecorded >= MAX_UNRECORDED

    def find(self, content: str) -> tuple[str, list[JSON]]:
        """Count a call with this content, and return its name and the results that are recorded for it."""
        self.read_records()
        while True:
            call = fingerprint(self._calls.local_name(content))
            keys = takewhile(self._results.__contains__, (f"{call}:{number}" for number in count()))
            found = [self._results[key][0] for key in keys]
            # In a task or a branch, the next record may belong to another one.
            is_concurrent = self._calls.root.live_tasks or self._calls.frame.is_task or in_branch.get()
            if not found or is_concurrent or not self._is_past(call):
                return call, found

    def read_records(self) -> None:
        with self._run.uninterrupted(), self._calls.numbering_lock:
            start, self._names = len(self._names), self._calls.steps.names()
            steps = self._calls.history.steps
            for index, name in enumerate(self._names[start:], start):
                self._unrecorded = 0
                if name.startswith(SNOOZED):
                    self._results, self.last_snooze = {}, name
                elif name.startswith(EFFECTS):
                    unfinished = (results := read_value(steps[name])).pop("unfinished")
                    self._results |= {key: (result, index, unfinished) for key, result in results.items()}
                elif name.startswith(f"{AWAIT}{MESSAGE_SIGNAL}:"):
                    self.replies |= dict.fromkeys(read_value(steps[name]).get("replies", ()), True)

    def _is_past(self, call: str) -> bool:
        """Return whether the run has made the durable call that followed a recorded call."""
        _, index, unfinished = self._results[f"{call}:0"]
        for name in (self._names[number] for number in range(index + 1, len(self._names))):
            if not name.startswith((*HIDDEN_STEPS, ATTEMPT_STEP, RETRY)) and name not in unfinished:
                return without_until(name) in self._calls.history.used
        return False

    def begin(self, call: str) -> Callable[..., None]:
        """Start a call that no earlier run has recorded, and return a function to call with its results."""
        calls, frame = self._calls, find_frame(self._calls.frame)

        def remember(results: Sequence[JSON], error: Exception | None = None) -> None:
            with calls.numbering_lock:
                self._unrecorded += len(results)
                for number, result in enumerate(results):
                    record = self._record
                    is_open = record and record.frame is frame and calls.is_deferred(record) and not error
                    if not (record and is_open and len(record.value) <= RESULTS_PER_RECORD):
                        value = {"unfinished": sorted(calls.named_frames.keys() - calls.history.steps.keys())}
                        header = Header(parents=frame.parents)
                        record = calls.defer_record(EFFECTS + uuid4().hex, header, value, error, frame)
                    self._record, record.value[f"{call}:{number}"] = record, result

        return remember if self._unrecorded < MAX_UNRECORDED else lambda *_: None

    def release(self) -> None:
        """Make the held call, unless the run has followed the path of the one that recorded it. This blocks."""
        held, self.held = self.held, None
        if held and not self._run.is_interrupted:
            call, make, is_concurrent = held
            with self._run.engine():
                if not self._is_past(call) or (is_concurrent and any(self._calls.history.unused())):
                    make()

    def get_restart_point(self) -> str | None:
        """Identify this point of the job, so that the run after a crash can find a job that it did not record.

        Return ``None`` for a job that has made no durable call or that polls. The point changes with each failure.
        """
        job = self._run.job
        last = next((name for name in reversed(self._names) if not name.startswith(RUN_DEPENDENT)), None)
        if self.last_snooze or not (last or self._calls.frame.parents):
            return None
        self.has_keys, frame = True, find_frame(self._calls.frame)
        if any(outer.is_task for outer in frame.chain()):  # Other tasks may have recorded more since.
            retries = tuple(f"{RETRY}{step}:" for step in frame.parents)
            last = next((name for name in reversed(self._names) if name.startswith(retries)), None)
        errors = job.errors if isinstance(job.errors, list) else []
        failures = [one for one in errors if not isinstance(one, dict) or one.get("error") != "lease_expired"]
        return fingerprint([job.id, job.inserted_at, last, failures[-1:]])

    def record_snooze(self) -> None:
        """Make later runs ignore the calls so far. This blocks."""
        with self._run.engine():
            self.read_records()
            if self._results or self.has_keys:
                self._calls.steps.record(SNOOZED + uuid4().hex, None)
