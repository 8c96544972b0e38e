"""Run a job's current code against its step history, without writing to the storage backend.

A replay stops at the first operation with no recorded result, such as a new step or an unfinished wait.

A replay calls no step function, so the engine's calls either return, repeat a recorded failure, or reject the call with
a ``BelayError`` or a ``ValueError``. Any other exception from the engine, and any ``StorageError``, is not the job's
fault. After such an error, a replay raises ``ReplayFailed`` instead of reporting a mismatch.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import UTC, datetime
from itertools import chain
from typing import Any, Final, NoReturn, cast

from django_belay.contract import envelope
from django_belay.contract.envelope import Opaque
from django_belay.contract.error_entry import TRACEBACK_BYTES
from django_belay.contract.job import JSON, Job, Step
from django_belay.contract.names import CHILDREN_SIGNAL, is_reserved, sleep_step
from django_belay.contract.state import is_terminal
from django_belay.contract.tracebacks import format_traceback
from django_belay.engine.caller.error_sets import ErrorSet
from django_belay.engine.durable.compensations.ownership import list_possible_compensations
from django_belay.engine.durable.compensations.resolution import Mismatch, resolve
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.history.divergences import list_stored_divergences
from django_belay.engine.durable.history.index import History
from django_belay.engine.durable.history.steps import RecordedValue, Steps
from django_belay.engine.durable.waits.timers import Sleep
from django_belay.engine.endings.mismatches import find_difference
from django_belay.engine.execution.runner import Runner
from django_belay.engine.replay_report import Blocked, Replay, ReplayOutcome
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.exceptions import (
    BelayError,
    BudgetStop,
    Cancel,
    ChildrenFailed,
    Fail,
    ForeignReservedStep,
    Interrupt,
    JobError,
    JobNotFound,
    NotReplayable,
    Park,
    ReplayFailed,
    Snooze,
    StorageError,
)
from django_belay.inputs import encode_result
from django_belay.records import acceptance
from django_belay.records.compensations import get_recorded, get_step_name
from django_belay.records.encrypted_data import reveal_result
from django_belay.records.replacement import find_original_id
from django_belay.records.reserved import (
    ACCEPTED,
    ATTEMPT_STEP,
    CLEANUP,
    CLEAR,
    HIDDEN_STEPS,
    PATCH,
    RAISED,
    SPAWN,
    STOPPED,
)
from django_belay.records.step_history import find_foreign_step, find_marked_step, read_header
from django_belay.storage.base import NewStep, Storage
from django_belay.utils.masking import mask_secrets

_HOLDER: Final = "replay"
# The storage methods that a replay may call. Any other method is treated as a write.
_READS: Final = frozenset(
    {
        "child_outcomes", "children", "find_last_job", "find_signal", "find_spawned", "find_step", "get_job",
        "get_steps", "has_incomplete_child", "list_events", "list_signals", "workflow_jobs", "workflow_states",
    }
)  # fmt: skip


def replay(
    job: Job, services: Services, records: Sequence[Step] | None = None, *, number: int | None = None
) -> Replay:
    """Replay a job in the calling thread, and omit the divergences of its earlier runs.

    Code outside steps runs normally, so the caller must contain its side effects. Pass ``records`` if the job's
    step history has already been read. The code sees the attempt ``number``, by default that of the job's next run.

    Raises:
        UnknownKind: The job's kind is not registered.
        NotReplayable: The job is a chunk job, a cleanup job or a Celery task.
        ForeignReservedStep: Another SDK started the job.
        ReplayFailed: The engine or the storage failed.
    """
    definition = services.registry.get(job.kind)
    if definition.options.chunk is not None:
        raise NotReplayable(
            f"Cannot replay job {job.id} ({job.kind}) because chunk jobs have no step history."
        )
    if extension := definition.extension:
        raise NotReplayable(f"Cannot replay job {job.id} ({job.kind}) because it is a {extension.name} task.")
    if job.kind.startswith(CLEANUP):
        raise NotReplayable(f"Cannot replay job {job.id} ({job.kind}) because it is a cleanup job.")
    stopper = _Stopper()
    read_only = replace(services, storage=cast(Storage, _ReadOnlyStorage(services.storage, stopper)))
    if number is None:  # Parking refunds the attempt that a claim has counted.
        has_next_claim = job.state != "running" and not is_terminal(job.state)
        number = max(job.attempt + has_next_claim, 1)
    claimed = replace(job, state="running", attempt=number, leased_by=_HOLDER, cancel_requested=False)
    if job.state == "awaiting":  # On a claimed job, the await columns would mean that the wait timed out.
        claimed = replace(claimed, await_scope=None, await_name=None)
    run = _ReplayRun(claimed, definition, claimed_at=job.inserted_at)
    run.is_first = False  # With a frozen clock, the row could look like that of a first run.
    records = services.storage.get_steps(job.id) if records is None else records
    steps = ReplaySteps(run, read_only, records, stopper)
    job_run = DurableRun(run, read_only, steps=steps)
    run.recorded_errors = job_run.calls.deferred.failures
    result = Replay(
        job_id=job.id, kind=job.kind, state=job.state, ending="done", is_ordered=not definition.is_async
    )
    error = _perform(result, lambda: Runner(read_only).perform(job_run), job_run, services.storage)
    if stopper.blocked is not None:
        _block(result, stopper.blocked)
        if job_run.calls.effects:
            job_run.calls.effects.check_replaced()
    # Mask secrets as in stored errors, because both texts are displayed.
    result.error, result.trace = (text and mask_secrets(text) for text in (result.error, result.trace))
    _compare(result, job, steps, services.storage)
    result.misfit = _find_mismatch(result.ending, error, job, services.clock.now())
    if run.failure is not None and not result.agrees:
        # The failure's own message is omitted, because it may quote the job's data.
        raise ReplayFailed(
            f"Could not replay job {job.id} ({job.kind}) because a call into django_belay raised "
            f"{type(run.failure).__name__}."
        ) from run.failure
    return result


def find_broken_compensation(job: Job, services: Services, records: Sequence[Step]) -> str | None:
    """Prepare each compensation that a job may run, as its cleanup job would, and describe the first that fails."""
    recorded = get_recorded(records)
    for declaration in list_possible_compensations(services.storage, job.id, records):
        try:
            call = resolve(services, declaration, recorded)
        except Exception as error:  # Its message may quote the job's data.
            name = get_step_name(declaration.name)
            return f"Loading the arguments of the compensation {name!r} raised {type(error).__name__}."
        if isinstance(call, Mismatch):
            return call.difference
    return None


def add_earlier_divergences(result: Replay, storage: Storage) -> None:
    earlier = list_stored_divergences(storage, result.job_id)
    result.divergences = list(dict.fromkeys([*earlier, *result.divergences]))


def _perform(
    result: Replay, code: Callable[[], Any], job_run: DurableRun, storage: Storage
) -> BaseException | None:
    """Store the code's outcome in ``result``. Return its exception if that outcome is ``raised``."""
    try:
        result.value = envelope.decode(encode_result(job_run.run.definition.function, code()))
    except Park as park:
        _block(result, _describe_park(park, storage))
    except Snooze as snooze:
        if sleeps := [wait for wait in job_run.parked_on if isinstance(wait, Sleep)]:
            name = sleeps[0].start.removeprefix(sleep_step(""))
            _block(result, Blocked(on="sleep", name=name, detail=f"until {snooze.until.isoformat()}"))
        else:
            result.ending, result.error = "snoozed", f"until {snooze.until.isoformat()}"
    except Cancel as cancel:
        result.ending, result.error = "cancelled", cancel.reason
    except Fail as fail:
        result.ending, result.error = "failed", fail.reason
    except BudgetStop as stop:
        result.ending, result.error = "failed", f"budget_exceeded: {stop.detail}"
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        result.ending, result.error = "raised", f"{type(error).__name__}: {error}"
        result.difference = find_difference(error)
        result.trace = format_traceback(error, max_bytes=TRACEBACK_BYTES)
        return error
    return None


def _block(result: Replay, blocked: Blocked) -> None:
    """Mark the replay as blocked, even if the job's code caught the interrupt."""
    result.ending, result.blocked = "blocked", blocked
    result.value = result.error = result.trace = None


def _describe_park(park: Park, storage: Storage) -> Blocked:
    if park.name != CHILDREN_SIGNAL:
        until = "" if park.deadline is None else f"until {park.deadline.isoformat()}"
        return Blocked(on="signal", name=park.name, detail=until)
    children = storage.children(int(park.scope.partition(":")[2]))
    child_ids = [child.id for child in children if not is_terminal(child.state)]
    return Blocked(
        on="children", name=", ".join(map(str, child_ids[:20])), detail=f"{len(child_ids)} have not ended"
    )


def _compare(result: Replay, job: Job, steps: ReplaySteps, storage: Storage) -> None:
    history = steps.history
    result.read, result.repeated = list(steps.read), sorted(steps.repeated)
    result.unread = _list_unread(job, history, result.blocked, storage)
    if any(name.startswith(ACCEPTED) for name in history.steps):
        _omit_accepted(result, history)
    result.divergences = list(steps.divergences.found)
    result.difference = steps.divergences.difference or result.difference
    # @step calls check their own order, and can overlap even in a synchronous job. A step that has raised is recorded
    # late, and so is one that only a retry calls.
    named = [name for name in steps.read if read_header(history.steps[name]) is None]
    named = [name for name in named if RAISED + name not in history.steps]
    expected = sorted(named, key=history.get_position)
    named.sort(key=lambda name: _count_earlier_errors(job, history.steps[name]))
    result.out_of_order = next(
        (pair for pair in zip(expected, named, strict=True) if pair[0] != pair[1]), None
    )
    if result.ending == "done" and job.state == "succeeded":
        result.matches = reveal_result(job.result, steps.keys) == result.value


def _omit_accepted(result: Replay, history: History) -> None:
    """Remove the findings that would describe an accepted divergence again."""
    result.repeated = [
        name
        for name in result.repeated
        if acceptance.name_record(acceptance.describe_reused_name(name)) not in history.steps
    ]
    if result.blocked is None or result.blocked.on != "step":  # A new step may be an unread one, renamed.
        result.unread = []


def _list_unread(job: Job, history: History, blocked: Blocked | None, storage: Storage) -> list[str]:
    """Return the records that the code didn't use, unless they depend on a step that a worker repeats."""
    unread = list(history.unused())
    for step in history.used & history.steps.keys():
        if RAISED + step in history.steps:  # It has succeeded since, so its exception handler is skipped.
            earlier = set(history.iter_before(RAISED + step))
            unread = [name for name in unread if name not in earlier or is_reserved(name)]
    if not unread or blocked is None or blocked.on != "step" or blocked.name in history.steps:
        return unread
    # A step that was rolled back or has raised leaves only a marker, which a fork may not have kept.
    for one in chain([history], _iter_ancestors(job, storage)):
        if RAISED + blocked.name in one.steps:
            unread = [name for name in unread if name not in one.steps]
        elif marker := next((name for name in one.steps if find_marked_step(name) == blocked.name), None):
            later = {name for name in one.steps if one.get_position(name) > one.get_position(marker)}
            unread = [name for name in unread if name not in later]
    return unread


def _iter_ancestors(job: Job, storage: Storage) -> Iterator[History]:
    """Yield the histories of the jobs that a job was forked from, as far as they still exist."""
    with suppress(JobNotFound):
        while origin := find_original_id(job.meta):
            job = storage.get_job(origin)
            yield History(storage.get_steps(job.id))


def find_failed_attempt(job: Job, records: Sequence[Step], name: str) -> tuple[int, list[Step]] | None:
    """Return the number of the failed attempt that made a record, if any, and the history that it left."""
    for number, at in _list_failures(job):
        earlier = [record for record in records if (record.inserted_at or at) <= at]
        if any(record.name == name for record in earlier):
            return number, earlier
    return None


def _count_earlier_errors(job: Job, record: Step) -> int:
    return sum(at < (record.inserted_at or at) for _, at in _list_failures(job))


def _list_failures(job: Job) -> Iterator[tuple[int, datetime]]:
    """Yield the attempt and the time of each error entry that has them. Another SDK may have written it."""
    for entry in job.errors:
        match entry:
            case {"attempt": int(attempt), "at": str(at)}:
                with suppress(ValueError):
                    yield attempt, datetime.fromisoformat(at).astimezone(UTC)


def _find_mismatch(ending: ReplayOutcome, error: BaseException | None, job: Job, now: datetime) -> str | None:
    """Describe the job's state if it contradicts the replay's outcome.

    Failed, cancelled and unfinished jobs may legitimately get further in a replay than they have so far.
    """
    if job.state == "succeeded" and ending != "done":
        return "the job has succeeded"
    # A fork waits for its original to stop before its own code starts.
    if job.state == "awaiting" and job.await_name != STOPPED and ending != "blocked":
        return "the job waits"
    # A child job may have failed since the job last ran. That makes the job due, unless it is such a fork.
    is_behind = (job.ready_at or now) <= now or job.await_name == STOPPED
    may_be_unseen = isinstance(error, JobError | ChildrenFailed) and is_behind
    if ending == "raised" and not job.errors and not may_be_unseen:
        return "the job has recorded no error"
    return None


class _ReplayRun(Run):
    """A run that keeps the engine's first ``failure``, even if the job's code catches it."""

    failure: Exception | None = None
    recorded_errors: ErrorSet

    def note_engine_error(self, error: BaseException) -> None:
        is_rejection = isinstance(error, BelayError | ValueError) and not isinstance(error, StorageError)
        if isinstance(error, Exception) and not is_rejection and error not in self.recorded_errors:
            self.failure = self.failure or error


class ReplaySteps(Steps):
    """A read-only step history that tracks which steps the code uses.

    Attributes:
        read: The recorded steps that the code has used, in order of use.
    """

    is_read_only = True

    def __init__(self, run: Run, services: Services, steps: Sequence[Step], stopper: _Stopper) -> None:
        super().__init__(run, services)
        if (foreign := find_foreign_step(steps)) is not None:
            raise ForeignReservedStep(
                f"Step {foreign.name!r} of job {foreign.job_id} was recorded in the Elixir SDK's format. "
                "Run the job with the SDK that started it."
            )
        self._history = History(self.decrypt(steps))
        self._stopper = stopper
        self.read: dict[str, None] = {}
        self.repeated: set[str] = set()

    def look_up(self, name: str) -> RecordedValue | None:
        """Return a step's recorded value, or stop the replay if there is none."""
        step = self.find(name)
        self.skip(name)  # A replay never calls the function, even that of an unfinished step.
        if step is None:
            self._stopper.stop(Blocked(on="step", name=name, detail="it is not in the journal"))
        if name in self.read:
            self.repeated.add(name)
        self.read[name] = None
        value = envelope.decode(step.value)
        if isinstance(value, Opaque):
            # Omit the bytes, because the reader may lack permission to view payloads.
            self._stopper.stop(Blocked(on="step", name=name, detail=f"opaque: {value.reason}"))
        return RecordedValue(value)

    def find(self, name: str) -> Step | None:
        """Return a reserved step. Stop the replay at an unrecorded ``spawn()`` or ``clear_signal()``."""
        step = super().find(name)
        if step is None and name.startswith((SPAWN, CLEAR)):
            self._stopper.stop(_describe_unrecorded(name))
        return step

    def record_once(self, name: str, value: Any) -> Any:
        """Stop the replay instead of recording a step, unless the step is only a marker."""
        if not name.startswith((*HIDDEN_STEPS, PATCH)):
            self._stopper.stop(_describe_unrecorded(name))
        step = NewStep(name=name, value=envelope.encode(value))
        self._remember(step, step.value)
        return value

    def track_name(self, name: str) -> None:
        """Do nothing, because a replay does not log reused names."""

    def check_status(self) -> None:
        """Do nothing, because a replay has no lease and spends no budget."""


def _describe_unrecorded(name: str) -> Blocked:
    kind, _, rest = name.removeprefix("$").partition(":")
    if kind == "await":
        signal, _, _ = rest.removesuffix(":until").rpartition(":")
        detail = (
            "the job has not begun this wait" if name.endswith(":until") else "the job has not seen its end"
        )
        return Blocked(on="signal", name=signal or rest, detail=detail)
    if kind == "clear":
        rest, _, _ = rest.rpartition(":")
    return Blocked(on=kind, name=rest, detail="it is not in the journal")


class _Stop(Interrupt):
    """Raised inside the job's code to stop a replay."""


class _Stopper:
    """Stops a replay and remembers the first stopping point, in case the job's code catches the interrupt."""

    def __init__(self) -> None:
        self.blocked: Blocked | None = None

    def stop(self, blocked: Blocked) -> NoReturn:
        if self.blocked is None:
            self.blocked = blocked
        raise _Stop(str(blocked))


class _ReadOnlyStorage:
    """A storage wrapper that allows reads, ignores repeatable writes and stops the replay at other writes."""

    def __init__(self, storage: Storage, stopper: _Stopper) -> None:
        self._storage = storage
        self.capabilities = storage.capabilities
        self._stopper = stopper

    def pinned_to(self, jobs: Iterable[Job]) -> _ReadOnlyStorage:
        return _ReadOnlyStorage(self._storage.pinned_to(jobs), self._stopper)

    def put_step(self, job_id: int, step: NewStep, **_: object) -> None:
        """Discard the step in which a Django task records its worker. Stop the replay at any other step."""
        if not step.name.startswith(ATTEMPT_STEP):
            self._stopper.stop(Blocked(on="step", name=step.name, detail="it is not in the journal"))

    def find_message(self, inbox: object) -> None:
        """Hide unread messages, which only the job itself may take."""

    def debit_counters(self, _counter: object, **_: object) -> None:
        """Discard the debit, which the original run has already made."""

    def put_marks(self, *_: object, **__: object) -> None:
        """Discard the report of an exceeded budget, which the original run has already made."""

    def clear_signal_in_run(self, *_: object, **__: object) -> None:
        """Keep the wake-up signal of ``wait_children()``. ``ReplaySteps`` stops before any other is cleared."""

    def __getattr__(self, name: str) -> Any:
        if name in _READS:
            return getattr(self._storage, name)

        def stop_replay(*_: object, **__: object) -> Any:
            self._stopper.stop(
                Blocked(on="write", name=name, detail="the code would change the storage here")
            )

        return stop_replay


def replay_to_json(result: Replay) -> Mapping[str, JSON]:
    """Convert a replay to JSON data."""
    return {
        "job_id": result.job_id,
        "kind": result.kind,
        "state": result.state,
        "ending": result.ending,
        "agrees": result.agrees,
        "value": result.value,
        "matches": result.matches,
        "blocked": None if result.blocked is None else asdict(result.blocked),
        "error": result.error,
        "trace": result.trace,
        "read": result.read,
        "unread": result.unread,
        "out_of_order": result.out_of_order,
        "repeated": result.repeated,
        "misfit": result.misfit,
        "divergences": result.divergences,
    }
