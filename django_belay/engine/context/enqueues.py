"""Remember the jobs that a job's own code has enqueued, so that a later run does not enqueue them again.

A lost job is worse than a repeated one. An enqueue is therefore recorded only once the job has made another durable
call, and matches only a call with the same content that the run has not moved past.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import count, takewhile
from uuid import uuid4

from django_belay.contract.job import JSON
from django_belay.contract.names import ATTEMPT_STEP, without_until
from django_belay.contract.step_history import ENQUEUED, HIDDEN, RETRY, Header, read_value
from django_belay.engine.context.attempt import Attempt
from django_belay.engine.context.calls import DeferredRecord
from django_belay.engine.context.fingerprints import fingerprint
from django_belay.engine.context.tasks import find_frame
from django_belay.engine.context.waits import in_branch
from django_belay.engine.telemetry import job_log_fields, worker_log

#: The most results in one record, which must fit in a step.
JOBS_PER_RECORD = 2_000
#: The most jobs to hold in memory between two durable calls. Later runs repeat the others.
MAX_UNRECORDED = 100_000
# Marks a snooze, after which the job makes all its enqueues again.
_SNOOZED = f"{ENQUEUED}snoozed:"


class Enqueues:
    """The enqueues of one run and of the runs before it."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt, self._calls = attempt, attempt.calls
        self._names: list[str] = []
        # Each recorded result, with the index of its record in ``_names``.
        self._results: dict[str, tuple[JSON, int]] = {}
        self._record: DeferredRecord | None = None
        self._unrecorded = 0
        self._has_snoozed = self._has_keys = self._has_warned = False
        self._calls.on_end.append(self._end)

    @property
    def is_full(self) -> bool:
        self._read_records()
        return self._unrecorded >= MAX_UNRECORDED

    def name_call(self, digest: str) -> str:
        """Count a call with this content, and return its name."""
        return fingerprint(self._calls.local_name(digest))

    def find(self, call: str) -> list[JSON]:
        """Return the results that were recorded for a call, if any."""
        self._read_records()
        keys = takewhile(self._results.__contains__, (f"{call}:{number}" for number in count()))
        found = [self._results[key] for key in keys]
        return [] if found and self._is_past(found[0][1]) else [result for result, _ in found]

    def _read_records(self) -> None:
        with self._attempt.run.uninterrupted(), self._calls.numbering_lock:
            start, self._names = len(self._names), self._calls.steps.names()
            for index, name in enumerate(self._names[start:], start):
                self._unrecorded = 0
                if name.startswith(_SNOOZED):
                    self._results, self._has_snoozed = {}, True
                elif name.startswith(ENQUEUED):
                    results = read_value(self._calls.history.steps[name])
                    self._results |= {key: (result, index) for key, result in results.items()}

    def _is_past(self, index: int) -> bool:
        """Return whether the run has made the call that followed a record, and so has skipped that enqueue."""
        if self._attempt.root.live_tasks or in_branch.get():
            return False  # The call may belong to another task or branch.
        later = (self._names[number] for number in range(index + 1, len(self._names)))
        call = next((name for name in later if not name.startswith((*HIDDEN, ATTEMPT_STEP, RETRY))), None)
        return call is not None and without_until(call) in self._calls.history.used

    def get_restart_point(self) -> str | None:
        """Identify this point of the job, so that the run after a crash can find a job that it did not record.

        Return ``None`` for a job that has made no durable call or that polls. The point changes with each failure.
        """
        job = self._attempt.run.job
        last = next((name for name in reversed(self._names) if not name.startswith(ATTEMPT_STEP)), None)
        if self._has_snoozed or not (last or self._calls.frame.parents):
            return None
        self._has_keys = True
        errors = job.errors if isinstance(job.errors, list) else []
        failures = [one for one in errors if not isinstance(one, dict) or one.get("error") != "lease_expired"]
        return fingerprint([job.id, job.inserted_at, last, failures[-1:]])

    def begin(self, call: str, kind: str) -> Callable[[Sequence[JSON]], None]:
        """Start an enqueue that no earlier run has recorded, and return a function to call with its results."""
        frame, job = find_frame(self._calls.frame), self._attempt.run.job
        is_ordered = frame.parents or not self._attempt.root.live_tasks
        if is_ordered and not (self._has_warned or self._has_snoozed) and self._attempt.is_replaying():
            self._has_warned = True
            worker_log.warning(
                "Job %s has resumed and is making an enqueue of %s that its earlier runs did not record. If the "
                "arguments change between runs, compute them in a step or enqueue the job in a step.",
                job.id,
                kind,
                extra=job_log_fields(job),
            )

        def remember(results: Sequence[JSON]) -> None:
            with self._calls.numbering_lock:
                self._unrecorded += len(results)
                for number, result in enumerate(results):
                    record = self._record
                    is_open = record and record.frame is frame and self._calls.is_deferred(record)
                    if not (record and is_open and len(record.value) < JOBS_PER_RECORD):
                        name, header = ENQUEUED + uuid4().hex, Header(parents=frame.parents)
                        record = self._record = self._calls.defer_record(name, header, {}, frame=frame)
                    record.value[f"{call}:{number}"] = result

        return remember

    def _end(self, has_snoozed: bool) -> None:
        if has_snoozed:
            self._read_records()
            if self._results or self._has_keys:
                self._calls.steps.record(_SNOOZED + uuid4().hex, None)
