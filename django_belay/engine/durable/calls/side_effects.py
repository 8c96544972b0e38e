"""Remember a job's enqueues, events, published values, messages and replies, so that later runs skip them.

A lost call is worse than a repeated one. A call is therefore recorded only once the job has made another durable
call, and matches only an equal call that the run has not moved past. After a snooze, the job makes its calls again.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count, takewhile
from typing import TYPE_CHECKING, NamedTuple

from django_belay._compat.cpython import is_logging
from django_belay.contract.job import JSON
from django_belay.contract.names import job_scope
from django_belay.engine.caller.sequences import CallSequence
from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.engine.durable.calls import earlier, legacy, path_checks
from django_belay.engine.durable.calls.deferred import DeferredRecord
from django_belay.engine.durable.history.earlier_calls import EarlierCall, Kind
from django_belay.engine.durable.history.index import RUN_DEPENDENT
from django_belay.engine.durable.tasks import find_sequence
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.exceptions import StorageError
from django_belay.records.cleanup import REACHED
from django_belay.records.effects import Effects, read_effects
from django_belay.records.reserved import (
    ATTEMPT_STEP,
    AWAIT,
    EFFECTS,
    ENQUEUED_JOBS,
    FORCED,
    HIDDEN_STEPS,
    MESSAGE_SIGNAL,
    PATCH,
    RETRY,
    SNOOZED,
)
from django_belay.records.step_history import Header, join_path, read_value, without_until
from django_belay.utils.boundary import Real

if TYPE_CHECKING:
    from django_belay.engine.durable.calls.matching import Calls

#: The most results in one record, which must fit in a step.
RESULTS_PER_RECORD = 2_000
#: The most results to hold in memory between two durable calls. Later runs repeat the other calls.
MAX_UNRECORDED = 100_000
#: The most enqueued jobs that are listed for the admin.
MAX_ENQUEUED = 1_000
# The records that a deployment can add without moving the job to another point.
_NOT_POINTS = (*RUN_DEPENDENT, *HIDDEN_STEPS, PATCH)


class Held(NamedTuple):
    """A skipped call whose data has changed, and what to do if the run leaves the path that recorded it."""

    call: str
    release: Callable[[], object]
    is_concurrent: bool


class SideEffects:
    """The side effects of one run and of the runs before it.

    Attributes:
        last_snooze: The name of the record that marks the job's latest snooze, if any.
        has_keys: Whether the run has derived keys from its calls, which must change after a snooze.
        replies: Whether each reply that the job has made is recorded. The next wait for a message lists them.
        held: The skipped calls that may still have to be made. A later one replaces one with the same key.
        sends: For each recorded enqueue, signal or message, the fingerprint of the model saved before it, if any.
        enqueued: The IDs of the first jobs that this run has enqueued.
        searched: The sequences and kinds whose enqueues a crashed run has not made under a former identity.
    """

    def __init__(self, run: Run, calls: Calls) -> None:
        self._run, self._calls = run, calls
        self._lock = threading.Lock()
        self._names: list[str] = []
        # Each recorded result, with its record's index in ``_names`` and the steps that were unfinished then.
        self._results: dict[str, tuple[JSON, int, list[str]]] = {}
        # The tasks in which earlier runs made calls, until this run repeats one.
        self._paths: set[str] = set()
        self._record: DeferredRecord | None = None
        self._unrecorded = 0
        self.last_snooze = ""
        self.has_keys = False
        self.enqueued: list[int] = []
        self.searched: set[tuple[str, str]] = set()
        self.sends: dict[str, str | None] = {}
        # By the index of its record: each sequence's enqueues, signals and messages that this run has not repeated,
        # and the new call that the run made at the same place.
        self._unmatched: dict[int, tuple[str, set[str]]] = {}
        self._replaced: dict[int, tuple[str, set[str]]] = {}
        # The indexes of the records whose calls this run has passed over. A new call may be one that has moved.
        self._passed: list[int] = []
        self.replies: dict[str, bool] = {}
        self.held: dict[str, Held] = {}

    @property
    def is_full(self) -> bool:
        self.read_records()
        return self._unrecorded >= MAX_UNRECORDED

    def find(self, content: str) -> tuple[str, list[JSON]]:
        """Count a call with this content, and return its name and the results that are recorded for it."""
        names, found = self.find_any([content])
        return names[0], found

    def find_any(self, identities: Sequence[str]) -> tuple[list[str], list[JSON]]:
        """Count a call under each of its identities. Return its recorded name and results, or all its names."""
        self.read_records()
        while True:  # Each pass counts the call again, which skips an equal call that the run has moved past.
            names = [
                fingerprint(self._calls.numbering.local_name(identity))
                for identity in dict.fromkeys(identities)
            ]
            call = next((name for name in names if f"{name}:0" in self._results), None)
            if call is None:
                self._check_missing_tasks(identities)
                return names, []
            self._calls.steps.earlier_calls.mark_reached(Kind.ENQUEUE, call)
            if path_checks.is_concurrent(self._calls) or not self._is_past(call):
                break
        self._paths.discard(find_sequence(self._calls.sequence).path)
        index = self._results[f"{call}:0"][1]
        if call in self.sends:
            self._calls.handlers.note_enqueue(self._names[index], self._calls.sequence)
        entry = self._unmatched.get(index) or self._replaced.get(index)
        if entry:
            _, unrepeated_calls = entry
            unrepeated_calls.discard(call)
        keys = takewhile(self._results.__contains__, (f"{call}:{number}" for number in count()))
        return [call], [self._results[key][0] for key in keys]

    def _check_missing_tasks(self, identities: Sequence[str]) -> None:
        for path in legacy.iter_missing_tasks(self._calls, list(self._paths)):
            if any(f"{fingerprint(join_path(path, f'{one}#1'))}:0" in self._results for one in identities):
                legacy.report_missing_task(self._calls, path)

    def read_records(self) -> None:
        with self._run.uninterrupted(), self._lock:
            start, self._names = len(self._names), self._calls.steps.names()
            steps = self._calls.history.steps
            for index, name in enumerate(self._names[start:], start):
                self._unrecorded = 0
                if name.startswith(SNOOZED):
                    self._results, self._unmatched, self.last_snooze = {}, {}, name
                elif name.startswith(FORCED):  # The job need not repeat the calls of its exception handler.
                    self._unmatched = {}
                elif name.startswith(EFFECTS):
                    self._read_record(index, read_effects(steps[name]))
                elif name.startswith(f"{AWAIT}{MESSAGE_SIGNAL}:"):
                    self.replies |= dict.fromkeys(read_value(steps[name]).get("replies", ()), True)

    def _read_record(self, index: int, effects: Effects) -> None:
        self._results |= {key: (result, index, effects.unfinished) for key, result in effects.results.items()}
        self.sends |= effects.sends
        if effects.path and self._calls.history.is_loaded(self._names[index]):
            self._paths.add(effects.path)
        if effects.sends and self._calls.history.is_loaded(self._names[index]):
            self._unmatched[index] = effects.path, set(effects.sends)

    def find_next_enqueue(self, sequence: CallSequence) -> EarlierCall | None:
        """Return the first enqueue that an earlier run made in a sequence, and that this run has not passed."""
        self.read_records()
        is_alone = earlier.is_alone(self._calls)
        enqueues = self._calls.steps.earlier_calls.ahead(Kind.ENQUEUE, sequence=sequence)
        return next((one for one in enqueues if not (is_alone and self._is_past(one.name))), None)

    def _is_past(self, call: str) -> bool:
        """Return whether the run has made the durable call that followed a recorded call."""
        _, index, unfinished = self._results[f"{call}:0"]
        # The failed call has since been recorded after it.
        if self._names[index] in self._calls.history.reusable:
            return False
        for name in (self._names[number] for number in range(index + 1, len(self._names))):
            if name in self._calls.history.bypassed and name not in self._calls.history.reusable:
                continue
            if not name.startswith((*HIDDEN_STEPS, ATTEMPT_STEP, RETRY)) and name not in unfinished:
                return without_until(name) in self._calls.history.used
        return False

    def check_new(self, description: str, *, in_transaction: bool) -> None:
        """Report an enqueue, signal or message without a record, if an earlier run did something else here."""
        calls, path = self._calls, find_sequence(self._calls.sequence).path
        for index, (recorded_path, sends) in list(self._unmatched.items()):
            if recorded_path != path:
                continue
            self._unmatched.pop(index, None)
            if sends and (path_checks.is_concurrent(calls) or not self._is_past(min(sends))):
                self._replaced[index] = description, sends
            elif sends:
                self._passed.append(index)
        if not (in_transaction or self.last_snooze):  # A rollback or a snooze explains the missing record.
            skipped = [index for index, (_, sends) in list(self._replaced.items()) if sends] + self._passed
            positions = (calls.history.get_position(self._names[index]) for index in skipped)
            # An extension's own retry keeps the steps and nothing else, and its sends had no records up to 2.0.
            if skipped or not self._run.definition.extension:
                path_checks.check_new_call(calls, description, min(positions, default=None))

    def begin(
        self, call: str, *, is_send: bool = False, saved: str | None = None, kind: str | None = None
    ) -> Callable[..., None]:
        """Start a call that no earlier run has recorded, and return a function to call with its results."""
        calls, sequence = self._calls, find_sequence(self._calls.sequence)
        if is_send and is_logging():  # A log handler's call may differ in each run, so it isn't compared.
            if calls.history.is_replaying():
                return lambda *_: None
            is_send, saved, kind = False, None, None

        def remember(results: Sequence[JSON], error: Exception | None = None) -> None:
            with self._lock:
                self._unrecorded += len(results)
                for number, result in enumerate(results):
                    record = self._record
                    if record is None or error or not self._can_extend(record, sequence):
                        unfinished = sorted(calls.numbering.named.keys() - calls.history.steps.keys())
                        value = {"unfinished": unfinished, "sends": [sequence.path, {}]}
                        header = Header(parents=sequence.parents)
                        record = calls.deferred.add(
                            EFFECTS + Real.uuid4().hex, header, value, error, sequence
                        )
                    self._record = record
                    if is_send and calls.handlers.note_enqueue(record.name, sequence):
                        calls.deferred.keep(record)
                    record.value[f"{call}:{number}"] = result
                    if is_send and number == 0:
                        record.value["sends"][1][call] = saved
                    if kind and number == 0:
                        record.value.setdefault("kinds", {})[call] = kind

        return remember if self._unrecorded < MAX_UNRECORDED else lambda *_: None

    def _can_extend(self, record: DeferredRecord, sequence: CallSequence) -> bool:
        """Return whether another result can join a record: it is the caller's, is not yet written, and has room."""
        # Every key is a result, except "unfinished", "sends" and the optional "kinds".
        results = len(record.value) - 2 - ("kinds" in record.value)
        return record.sequence is sequence and record in self._calls.deferred and results < RESULTS_PER_RECORD

    def hold(self, key: str, call: str, release: Callable[[], object]) -> None:
        self.held[key] = Held(call, release, bool(self._calls.root.live_tasks))

    @property
    def is_unsettled(self) -> bool:
        return bool(self.held or self._replaced)

    def settle(self) -> None:
        """Decide on held and replaced calls, now that the run has replayed what it will. This blocks."""
        calls, held, self.held = self._calls, self.held, {}
        self.read_records()
        with self._run.engine():
            for call, release, is_concurrent in held.values():
                if not self._is_past(call) or (is_concurrent and any(calls.history.unused())):
                    release()
        self.check_replaced()

    def check_replaced(self) -> None:
        """Report a call that took the place of a recorded one, if the run has continued on the same path."""
        calls = self._calls
        for index, (description, sends) in list(self._replaced.items()):
            is_replayed = calls.history.is_replayed or not calls.root.live_tasks
            if sends and is_replayed and self._is_past(min(sends)):
                self._replaced.pop(index, None)
                path_checks.report_replaced(calls, description)

    def record_latest(self) -> None:
        """Record the latest call without waiting for another durable call. This blocks."""
        if self._record:
            self._calls.deferred.record_now(self._record)

    def list_restart_points(self) -> list[str]:
        """Identify this point of the job, so that the run after a crash can find a job that it did not record.

        Further items identify it as earlier releases did. The point changes with each failure. A job that has
        made no durable call, or that polls, has none.
        """
        job, sequence = self._run.job, find_sequence(self._calls.sequence)
        if self.last_snooze or not (sequence.parents or self._find_last(RUN_DEPENDENT)):
            return []
        self.has_keys = True
        errors = job.errors if isinstance(job.errors, list) else []
        failures = [one for one in errors if not isinstance(one, dict) or one.get("error") != "lease_expired"]
        last, former = self._find_last(_NOT_POINTS), self._find_last((*RUN_DEPENDENT, REACHED))
        if any(outer.is_task for outer in sequence.chain()):  # Other tasks may have recorded more since.
            retries = tuple(f"{RETRY}{step}:" for step in sequence.parents)
            last = former = next((name for name in reversed(self._names) if name.startswith(retries)), None)
        # An import into the journal rounds the insertion time.
        point = fingerprint([job.id, int(job.inserted_at.timestamp()), last, failures[-1:]])
        if self._run.is_first or self._calls.history.version not in (None, 1):
            return [point]
        return [point, legacy.get_restart_point(job, former, failures[-1:])]

    def _find_last(self, ignored: tuple[str, ...]) -> str | None:
        return next((name for name in reversed(self._names) if not name.startswith(ignored)), None)

    def note_enqueued(self, ids: Sequence[int]) -> None:
        self.enqueued += ids[: max(MAX_ENQUEUED - len(self.enqueued), 0)]

    def save_enqueued(self, services: Services) -> None:
        """List the enqueued jobs for the admin. A job without steps does not pay for this write. This blocks."""
        if not (self.enqueued and self._calls.history.steps) or self._calls.steps.is_read_only:
            return
        storage, scope = services.storage, job_scope(self._run.job.id)
        with self._run.uninterrupted(), suppress(StorageError), services.gate:
            stored = None if self._run.is_first else storage.find_signal([scope], ENQUEUED_JOBS)
            ids = list(dict.fromkeys([*(stored.payload if stored else ()), *self.enqueued]))[:MAX_ENQUEUED]
            storage.write_signal(scope, ENQUEUED_JOBS, ids, now=services.clock.now())

    @property
    def has_calls(self) -> bool:
        """Whether the job has made calls since its last snooze that it must make again after the next."""
        self.read_records()
        return bool(self._results or self.has_keys)
