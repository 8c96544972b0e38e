"""The objects that are returned when jobs are enqueued or looked up."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import datetime
from decimal import Decimal
from typing import Any, Generic, Self, TypeVar, cast

from asgiref.sync import sync_to_async

from django_belay import conf
from django_belay._api import control, reach, results
from django_belay._api.async_wrappers import make_async_method
from django_belay._api.boundary import running
from django_belay._api.due_times import KEEP, resolve_timestamp, to_new_deadline
from django_belay._api.messages import Receipt, send_message
from django_belay.contract import envelope
from django_belay.contract.actions import Action, Cancel, Erase, Freeze, Move, Reschedule, Retry, Unfreeze
from django_belay.contract.encryption import remember_keys
from django_belay.contract.job import JSON, Event, Job, Signal, Step
from django_belay.contract.money import Budget, to_dollars
from django_belay.contract.names import is_reserved
from django_belay.contract.state import State, is_terminal
from django_belay.db import Insertion, storage_for_client
from django_belay.db.testcase_commits import WithheldResult
from django_belay.deferred import Deferred
from django_belay.engine.replay_report import Replay
from django_belay.exceptions import StillDeferred
from django_belay.inputs.containers import copy_value
from django_belay.parsing.durations import Duration
from django_belay.records.encrypted_data import reveal_step
from django_belay.records.reserved import HIDDEN_STEPS
from django_belay.records.step_history import plain_value
from django_belay.storage.base import Controlled, Inserted

# The default keeps a bare JobHandle valid under strict type checking.
R_co = TypeVar("R_co", covariant=True, default=Any)


@dataclass(frozen=True, slots=True, kw_only=True)
class StepRecord:
    """A recorded step and its cost. ``value`` is an ``Opaque`` if it cannot be represented as JSON."""

    seq: int
    name: str
    value: JSON
    usd: Decimal
    tokens: int
    inserted_at: datetime | None

    @classmethod
    def of(cls, step: Step) -> StepRecord:
        """Decode a stored step."""
        return cls(
            seq=step.seq,
            name=step.name,
            value=plain_value(step.name, envelope.decode_or_opaque(step.value)),
            usd=to_dollars(step.usd_micros),
            tokens=step.tokens,
            inserted_at=step.inserted_at,
        )

    @property
    def is_reserved(self) -> bool:
        """Whether an SDK recorded the step for internal use. Only that SDK can interpret it."""
        return is_reserved(self.name)


class JobHandle(Generic[R_co]):
    """A reference to an enqueued job, with methods to inspect and control it.

    The methods that change the job behave like the functions of the same name in ``django_belay.client``.
    Each method has an async variant with an ``a`` prefix, such as ``acancel()``. If the job continues as new,
    ``id`` stays the same and the handle describes the latest continuation.

    On the journal backend, a job enqueued inside ``atomic()`` is inserted after the commit. Until then,
    ``duplicate`` is ``None``. If the job turns out to be a duplicate, ``id`` changes to the ID of the existing
    job. While the journal owner is unavailable, ``id`` is available at once, but ``duplicate`` may wait for it.

    On both backends, a debounced job that is enqueued inside ``atomic()`` has no ID until the commit. Reading
    ``id`` or calling a method before then raises ``StillDeferred``.
    """

    __slots__ = ("_duplicate", "_id", "_index", "_insertion", "_job", "_state")

    def __init__(
        self, job_id: int, *, state: State, duplicate: bool | None = False, job: Job | None = None
    ) -> None:
        self._id = job_id
        self._duplicate = duplicate
        self._state: State = state
        self._job = job
        self._insertion: Insertion | None = None
        self._index = 0

    @classmethod
    def of_inserted(cls, inserted: Inserted) -> JobHandle:
        """Return a handle for the result of a completed insert."""
        return cls(inserted.job_id, state=inserted.state, duplicate=inserted.duplicate)

    @classmethod
    def of_insertion(cls, insertion: Insertion, index: int = 0) -> JobHandle:
        """Return a handle for one row of an insert that may be deferred until commit."""
        result = insertion.results[index]
        handle = cls(result.job_id, state=result.state, duplicate=result.duplicate)
        if insertion.deferred is not None:
            handle._insertion, handle._index = insertion, index
        return handle

    @classmethod
    def of_job(cls, job: Job) -> JobHandle:
        """Return a handle for a row that has already been read."""
        return cls(job.id, state=job.state, job=job)

    @property
    def id(self) -> int:
        """The job's ID."""
        if self._insertion is not None:
            _require_ids(self._insertion)
        self._resolve_insert()
        return self._id

    @property
    def duplicate(self) -> bool | None:
        """Whether enqueueing found a job with the same unique or debounce key, or ``None`` if not yet known."""
        if self._insertion is not None:
            self._insertion.wait()
        self._resolve_insert()
        return self._duplicate

    @property
    def state(self) -> State:
        """The job's state when it was last read. Call ``refresh()`` to update it."""
        self._resolve_insert()
        return self._state

    @property
    def is_finished(self) -> bool:
        """Whether the job had succeeded, failed or been cancelled when it was last read."""
        return is_terminal(self.state)

    @property
    def job(self) -> Job:
        """The job's row, loaded on first access and cached until ``refresh()``."""
        if self._job is None:
            self.refresh()
        assert self._job is not None
        return self._job

    def refresh(self) -> Self:
        """Reload the job and return this handle.

        Raises:
            JobNotFound: The job was pruned or rolled back.
            StillDeferred: The job is debounced or in the journal, and its transaction has not committed.
        """
        self._require_insert()
        self._job = control.get_latest(self.id)
        self._state = self._job.state
        return self

    def result(self, timeout: Duration | None = None) -> JSON:
        """Wait for the job to finish and return its result. See ``client.await_result()``.

        Args:
            timeout: The longest duration to wait, or ``None`` to wait indefinitely.

        Raises:
            JobError: The job failed, was cancelled, or did not finish in time.
            PayloadErased: The job's result was erased.
        """
        return results.await_result(self.id, timeout=timeout)

    def typed_result(self, timeout: Duration | None = None) -> R_co:
        """Wait as ``result()`` does, and convert the result to the job function's annotated return type.

        Raises:
            JobError: The job failed, was cancelled, or did not finish in time.
            InvalidInput: The stored result does not match the annotation.
            ConfigurationError: The annotation is undefined or unsupported, or the job is a chunk job.
            UnknownKind: The job's function is not registered in this process.
        """
        return cast(R_co, results.decode_typed_result(results.poll_until_finished(self.id, timeout)))

    def cancel(
        self, reason: str = "", *, tree: bool = False, interrupt: bool = False, join: bool = False
    ) -> Controlled | Deferred[Controlled]:
        """Cancel the job, and its descendants if ``tree`` is true. See ``client.cancel()``."""
        return self._control(Cancel(reason=reason, tree=tree, interrupt=interrupt), join)

    def retry(
        self,
        *,
        budget: Budget | None = None,
        after_compensations: bool = False,
        confirm: bool = False,
        deadline: datetime | Duration | None = KEEP,
        join: bool = False,
    ) -> Controlled | Deferred[Controlled]:
        """Retry the job if it failed or was cancelled. See ``client.retry()``."""
        return self._control(
            Retry.with_budget(
                budget,
                force=True,
                after_compensations=after_compensations,
                confirm=confirm,
                deadline=to_new_deadline(deadline),
            ),
            join,
        )

    def fork(
        self,
        from_step: str | None = None,
        *,
        budget: Budget | None = None,
        force: bool = False,
        replace: bool = False,
        confirm: bool = False,
    ) -> JobHandle[R_co]:
        """Enqueue a copy of the job that keeps the steps before ``from_step``. See ``client.fork()``."""
        self._require_insert()
        return JobHandle.of_insertion(
            running.insert_fork(
                control.resolve_id(self.id), from_step, budget, force=force, replace=replace, confirm=confirm
            )
        )

    def replay(self) -> Replay:
        """Run the current code against the job's step history as a dry run. See ``client.replay()``."""
        return running.replay(self.id)

    def reschedule(self, at: datetime | Duration, *, join: bool = False) -> Controlled | Deferred[Controlled]:
        """Change when the job runs or when its wait times out. See ``client.reschedule()``."""
        return self._apply(
            lambda pk: control.apply(Reschedule(ready_at=resolve_timestamp(at)), pk, join=join)
        )

    def move(
        self, *, queue: str | None = None, priority: int | None = None, join: bool = False
    ) -> Controlled | Deferred[Controlled]:
        """Change the job's queue or priority. See ``client.move()``."""
        return self._control(Move(queue=queue, priority=priority), join)

    def freeze(self, *, join: bool = False) -> Controlled | Deferred[Controlled]:
        """Prevent the job from running until ``unfreeze()`` is called."""
        return self._control(Freeze(), join)

    def unfreeze(
        self, *, confirm: bool = False, deadline: datetime | Duration | None = KEEP, join: bool = False
    ) -> Controlled | Deferred[Controlled]:
        """Allow the frozen job to run again. See ``client.unfreeze()``."""
        return self._control(Unfreeze(confirm=confirm, deadline=to_new_deadline(deadline)), join)

    def accept_divergence(
        self, *, confirm: bool = False, deadline: datetime | Duration | None = KEEP
    ) -> Controlled | Deferred[Controlled]:
        """Let the job continue past the divergence that froze it. See ``client.accept_divergence()``."""
        new_deadline = to_new_deadline(deadline)
        return self._apply(
            lambda job_id: running.accept_divergence(job_id, confirm=confirm, deadline=new_deadline)
        )

    def erase_payload(self, *, join: bool = False) -> Controlled | Deferred[Controlled]:
        """Erase the finished job's application data. See ``client.erase_payload()``."""
        return self._control(Erase(), join)

    def signal(
        self, name: str, payload: JSON = None, *, join: bool = False
    ) -> list[int] | Deferred[list[int]]:
        """Send a signal to the job. See ``client.signal()``."""
        payload = copy_value(payload)  # The call may be repeated after the commit.
        return self._apply(lambda job_id: control.signal(job_id, name, payload, join=join))

    def send(self, payload: JSON = None, *, key: str | None = None) -> Receipt:
        """Queue a message for the job. See ``client.send()``."""
        return send_message(lambda: self.id, payload, key)

    def steer(self, payload: JSON, *, join: bool = False) -> list[int] | Deferred[list[int]]:
        """Send a payload that the job can read with ``ctx.steering()``."""
        payload = copy_value(payload)
        return self._apply(lambda job_id: control.steer(job_id, payload, join=join))

    def clear_signal(self, name: str) -> bool | Deferred[bool]:
        """Delete a signal that was sent to the job, and return whether it existed."""
        return self._apply(lambda job_id: control.clear_signal(job_id, name))

    def signals(self) -> list[Signal]:
        """Return the signals that were sent to the job, ordered by name."""
        return control.signals(self.id)

    def published(self) -> JSON:
        """Return the latest value that the job passed to ``ctx.publish()``, or ``None`` if there is none."""
        return control.get_published(self.id)

    def steps(self) -> list[StepRecord]:
        """Return the job's recorded steps in order, with decoded values and without nesting markers."""
        keys = remember_keys(conf.get().encryption_keys)
        return [
            StepRecord.of(replace(step, value=reveal_step(step.name, step.value, keys)))
            for step in control.get_steps(control.resolve_id(self.id))
            if not step.name.startswith(HIDDEN_STEPS)
        ]

    def events(self, *, after: int = 0, limit: int = 1000) -> list[Event]:
        """Return up to ``limit`` events with a sequence number greater than ``after``, from the row with this ID."""
        return control.get_events(self.id, after=after, limit=limit)

    async def arefresh(self) -> Self:
        """Async variant of ``refresh()``."""
        return await sync_to_async(self.refresh)()

    async def aresult(self, timeout: Duration | None = None) -> JSON:
        """Async variant of ``result()``. It does not occupy a thread while waiting."""
        return await results.aawait_result(self.id, timeout=timeout)

    async def atyped_result(self, timeout: Duration | None = None) -> R_co:
        """Async variant of ``typed_result()``. It does not occupy a thread while waiting."""
        job = await results.apoll_until_finished(self.id, timeout)
        return cast(R_co, await sync_to_async(results.decode_typed_result)(job))

    async def afork(
        self,
        from_step: str | None = None,
        *,
        budget: Budget | None = None,
        force: bool = False,
        replace: bool = False,
        confirm: bool = False,
    ) -> JobHandle[R_co]:
        """Async variant of ``fork()``."""
        return await sync_to_async(self.fork)(
            from_step, budget=budget, force=force, replace=replace, confirm=confirm
        )

    acancel = make_async_method(cancel)
    aretry = make_async_method(retry)
    areplay = make_async_method(replay)
    areschedule = make_async_method(reschedule)
    amove = make_async_method(move)
    afreeze = make_async_method(freeze)
    aunfreeze = make_async_method(unfreeze)
    aaccept_divergence = make_async_method(accept_divergence)
    aerase_payload = make_async_method(erase_payload)
    asignal = make_async_method(signal)
    asend = make_async_method(send)
    asteer = make_async_method(steer)
    aclear_signal = make_async_method(clear_signal)
    asignals = make_async_method(signals)
    apublished = make_async_method(published)
    asteps = make_async_method(steps)
    aevents = make_async_method(events)

    def _resolve_insert(self) -> None:
        """Update the handle with the result of its deferred insert, if the insert has run."""
        if self._insertion is None:
            return
        result = _insert_results(self._insertion)[self._index]
        if result.duplicate is not None:
            self._insertion = None
            self._id, self._state, self._duplicate = result.job_id, result.state, result.duplicate

    def _control(self, action: Action, join: bool) -> Controlled | Deferred[Controlled]:
        return self._apply(lambda job_id: control.apply(action, job_id, join=join))

    def _apply[T](self, operation: Callable[[int], T | Deferred[T]]) -> T | Deferred[T]:
        """Call ``operation`` with the job's final ID, which a deferred insert may still change."""
        result = operation(self.id)
        if self._insertion is not None and issubclass(type(result), Deferred):  # Keeps a lazy result lazy.
            # After the commit, the operation returns its result directly rather than a Deferred.
            # The commit may be in another schema than the call.
            cast(Any, result).replace(reach.every_schema()(lambda: operation(self.id)))
        return result

    def _require_insert(self) -> None:
        """Raise an exception if the job's deferred insert has not run or has failed."""
        if self._insertion is not None and (deferred := self._insertion.deferred) is not None:
            _catch_up(deferred)
            if deferred.is_done or not deferred.is_delayed:  # A job in the outbox can be read.
                deferred.get()

    def __repr__(self) -> str:
        self._resolve_insert()
        duplicate = ", duplicate" if self._duplicate else ""
        return f"<JobHandle {self._id}: {self.state}{duplicate}>"

    def __eq__(self, other: object) -> bool:
        return self.id == other.id if isinstance(other, JobHandle) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.id)


@dataclass(frozen=True, slots=True)
class Duplicate:
    """An input that ``enqueue_many()`` skipped, with the ID and state of the job that has its unique key."""

    index: int
    job_id: int
    state: State


@dataclass(frozen=True, slots=True)
class EnqueueReport:
    """The result of ``enqueue_many()``. All lists are in input order.

    On the journal backend, duplicates enqueued inside ``atomic()`` are detected only after the commit. For a
    debounced job, reading the lists before the commit raises ``StillDeferred`` on both backends.
    """

    insertion: Insertion

    @property
    def inserted(self) -> list[Inserted]:
        """The ``job_id``, ``state`` and ``duplicate`` flag for each input."""
        self.insertion.wait()
        _require_ids(self.insertion)
        return _insert_results(self.insertion)

    def __len__(self) -> int:
        return len(_insert_results(self.insertion))

    @property
    def ids(self) -> list[int]:
        """The job ID for each input. For a duplicate, this is the ID of the existing job."""
        _require_ids(self.insertion)
        return [result.job_id for result in _insert_results(self.insertion)]

    @property
    def new_ids(self) -> list[int]:
        """The IDs of the newly inserted jobs."""
        return [result.job_id for result in self.inserted if not result.duplicate]

    @property
    def duplicates(self) -> list[Duplicate]:
        """The inputs that were skipped because their unique key was in use."""
        return [
            Duplicate(index, result.job_id, result.state)
            for index, result in enumerate(self.inserted)
            if result.duplicate
        ]

    def handles(self) -> list[JobHandle]:
        """Return a job handle for each input."""
        return [JobHandle.of_insertion(self.insertion, index) for index in range(len(self))]

    def __repr__(self) -> str:
        duplicates = sum(bool(result.duplicate) for result in _insert_results(self.insertion))
        return f"<EnqueueReport: {len(self) - duplicates} inserted, {duplicates} duplicates>"


def _require_ids(insertion: Insertion) -> None:
    if insertion.is_debounced:
        insertion.wait()
    if insertion.is_debounced and _insert_results(insertion)[0].duplicate is None:
        raise StillDeferred(
            "A debounced job has no ID until its transaction commits, because the call may be merged into "
            "another job. Use the result after the atomic() block, or in transaction.on_commit()."
        )


def _insert_results(insertion: Insertion) -> list[Inserted]:
    if insertion.deferred is not None:
        _catch_up(insertion.deferred)
    return insertion.results


def _catch_up(deferred: Deferred[list[Inserted]]) -> None:
    """In a ``TestCase``, finish the inserts whose ``atomic()`` blocks have ended."""
    storage_for_client()
    if isinstance(deferred, WithheldResult):
        deferred.catch_up()
