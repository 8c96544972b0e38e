"""Batches: groups of independent jobs, with an optional job that runs when all of them have finished.

A batch is stored as a workflow in which the completion job depends on every other member, so
any SDK can run it.
"""

from collections.abc import Iterable, Mapping, Sized
from dataclasses import dataclass, replace
from typing import Any, Final

from asgiref.sync import sync_to_async

from django_belay import conf
from django_belay._api.async_wrappers import make_async, make_async_method
from django_belay._api.enqueue import JobBuilder
from django_belay.contract.actions import Cancel
from django_belay.contract.job import JSON, NewJob
from django_belay.contract.refusals import recurring
from django_belay.contract.state import State, is_terminal
from django_belay.contract.workflow_graph import IGNORABLE
from django_belay.deferred import Deferred
from django_belay.engine.enqueueing.rows import add_order
from django_belay.exceptions import InvalidInput, InvalidWorkflow
from django_belay.handles import JobHandle
from django_belay.inputs.containers import copy_value
from django_belay.jobs import JobFunction
from django_belay.records.batch import BATCH_ID, COMPLETION_NAMES
from django_belay.registry import JobOptions, registry
from django_belay.storage.base import Controlled
from django_belay.workflows._calls import AnyCall, ForeignCall, as_call, foreign_rows
from django_belay.workflows._handle import Group, WorkflowHandle, check_member_count, check_text

__all__ = ["ON_COMPLETE", "Batch", "BatchHandle", "BatchProgress", "aget", "get"]

#: The member name of the completion job. The other members are named "0", "1" and so on.
ON_COMPLETE: Final = COMPLETION_NAMES[0]


class Batch(Group):
    """A group of jobs to enqueue together. Nothing is stored until you call ``enqueue()``.

    Args:
        on_complete: A job function, or a ``call()``, to run once every other job has succeeded, failed
            or been cancelled. If it has a ``batch_id`` parameter, it receives the batch's ID, which it
            can pass to ``batches.get()``. A ``call_kind()`` always receives ``batch_id``.
        name: A readable prefix for the generated ID.
        id: An ID to use instead of a generated one. It must be unique among batches and workflows.
    """

    def __init__(
        self,
        on_complete: JobFunction[..., Any] | AnyCall | None = None,
        *,
        name: str | None = None,
        id: str | None = None,
    ) -> None:
        super().__init__(name, id)
        self._now = conf.clock().now()
        self._rows: list[NewJob] = []
        self._completion_job = (
            None if on_complete is None else self._build_completion_job(as_call(on_complete, (), {}))
        )

    def add(self, job: JobFunction[..., Any] | AnyCall, /, *args: Any, **kwargs: Any) -> int:
        """Add a job with the given arguments and return its index, which is also its member name.

        Raises:
            InvalidInput: The arguments do not match the job's signature.
        """
        index, member = len(self._rows), as_call(job, args, kwargs)
        self._append(member.row(self._now, path=f"jobs[{index}].input"), member.options)
        return index

    def add_many(self, job: JobFunction[..., Any] | ForeignCall, inputs: Iterable[Mapping[str, Any]]) -> None:
        """Add one job for each dictionary of keyword arguments in ``inputs``.

        If ``job`` is a ``call_kind()``, its input provides the defaults for each of the inputs.

        Raises:
            InvalidInput: An input is invalid. The inputs before it remain in the batch. If an iterator is
                too long, the batch is left unchanged.
            InvalidWorkflow: The batch would have too many jobs.
        """
        start = len(self._rows)
        if isinstance(inputs, Sized):
            check_member_count(start + len(inputs))
        if isinstance(job, ForeignCall):
            rows = foreign_rows(job, inputs, self._now)
        else:
            rows = JobBuilder(job.definition, job.options, self._now).make_many(inputs)
        try:
            for row in rows:
                self._append(row, job.options)
        except InvalidInput as error:
            if error.path == "inputs":  # The iterator is too long.
                del self._rows[start:]
            raise

    def enqueue(self) -> BatchHandle:
        """Enqueue all the jobs atomically, in the current transaction, and return the batch's handle.

        If the batch has only a completion job, that job is ready immediately.

        Raises:
            InvalidWorkflow: The batch is empty, or its ID or a job's unique key is already in use.
        """
        rows = [
            *self._rows,
            *([] if self._completion_job is None else [self._with_dependencies(self._completion_job)]),
        ]
        if not rows:
            raise recurring(InvalidWorkflow("The batch has no jobs. Call add() before enqueue()."))
        return BatchHandle(self._insert(rows))

    aenqueue = make_async_method(enqueue)

    def _append(self, row: NewJob, options: JobOptions) -> None:
        name = str(len(self._rows))
        self._note_member(name, options)
        self._rows.append(replace(row, workflow_id=self._id, wf_name=name))

    def _build_completion_job(self, call: AnyCall) -> NewJob:
        # The caller can fill an untyped argument while it adds the members, so enqueue() makes the copy.
        call = call.with_argument(BATCH_ID, self._id)
        row = call.row(self._now, path="on_complete.input", copy=False)
        self._note_member(ON_COMPLETE, call.options)
        return replace(row, workflow_id=self._id, wf_name=ON_COMPLETE)

    def _with_dependencies(self, job: NewJob) -> NewJob:
        # Keep all dependencies on one row. With intermediate jobs that each wait for a few dozen members,
        # every ack would find a dependent and read the whole workflow.
        names = tuple(str(row.wf_name) for row in self._rows)
        job = add_order(replace(job, input=copy_value(job.input)), registry.find(job.kind))
        return replace(job, wf_deps=names, wf_ignore=IGNORABLE, state="held" if names else "ready")

    def __len__(self) -> int:
        return len(self._rows)

    def __repr__(self) -> str:
        return f"<Batch {self._id}: {len(self)} jobs>"


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchProgress:
    """The job counts of a batch, excluding its completion job.

    ``on_complete`` is the state of the completion job, or ``None`` if the batch has none.
    """

    batch_id: str
    total: int
    succeeded: int
    failed: int
    cancelled: int
    on_complete: State | None

    @property
    def done(self) -> int:
        """The number of jobs that have succeeded, failed or been cancelled."""
        return self.succeeded + self.failed + self.cancelled

    @property
    def pending(self) -> int:
        """The number of unfinished jobs."""
        return self.total - self.done

    @property
    def progress(self) -> float:
        """The fraction of jobs that have finished, from 0 to 1."""
        return self.done / self.total if self.total else 1.0

    @property
    def is_complete(self) -> bool:
        """Whether all jobs other than the completion job have finished."""
        return not self.pending

    @property
    def is_finished(self) -> bool:
        """Whether all jobs, including the completion job, have finished."""
        return self.is_complete and (self.on_complete is None or is_terminal(self.on_complete))


class BatchHandle(WorkflowHandle):
    """A reference to an enqueued batch. It also has all the methods of ``WorkflowHandle``."""

    __slots__ = ()

    def progress(self) -> BatchProgress:
        """Return the current job counts. Use ``status()`` for the state of each job."""
        states = self.status().states
        completion_state = next((states[name] for name in COMPLETION_NAMES if name in states), None)
        job_states = [state for name, state in states.items() if name not in COMPLETION_NAMES]
        return BatchProgress(
            batch_id=self.id,
            total=len(job_states),
            succeeded=job_states.count("succeeded"),
            failed=job_states.count("failed"),
            cancelled=job_states.count("cancelled"),
            on_complete=completion_state,
        )

    @property
    def on_complete(self) -> JobHandle:
        """The handle of the completion job. Raises ``InvalidWorkflow`` if the batch has none."""
        return self.job(ON_COMPLETE)

    async def aon_complete(self) -> JobHandle:
        """Async variant of the ``on_complete`` property."""
        return await self.ajob(ON_COMPLETE)

    def results(self) -> dict[str, JSON]:
        """Return the results of the jobs that have succeeded so far, keyed by member name.

        The name is the job's index as a string, or ``"item-<index>"`` if the Elixir SDK created the batch.
        """
        return self._read_results(exclude=COMPLETION_NAMES)

    def cancel(
        self, reason: str = "", *, on_complete: bool = False, interrupt: bool = False, join: bool = False
    ) -> list[Controlled] | Deferred[list[Controlled]]:
        """Cancel the batch's unfinished jobs. See ``WorkflowHandle.cancel()``.

        The completion job then runs, unless you pass ``on_complete=True`` to cancel it too.
        """
        action = Cancel(reason=reason, interrupt=interrupt)
        return self._cancel(action, join=join, keep=() if on_complete else COMPLETION_NAMES)

    async def acancel(
        self, reason: str = "", *, on_complete: bool = False, interrupt: bool = False, join: bool = False
    ) -> list[Controlled] | Deferred[list[Controlled]]:
        """Async variant of ``cancel()``."""
        return await sync_to_async(self.cancel)(
            reason, on_complete=on_complete, interrupt=interrupt, join=join
        )

    aprogress = make_async_method(progress)

    def _get_stored_names(self, name: str) -> tuple[str, ...]:
        return COMPLETION_NAMES if name in COMPLETION_NAMES else (name,)


def get(batch_id: str) -> BatchHandle:
    """Return the handle of an existing batch, enqueued by any SDK, or raise ``WorkflowNotFound``."""
    handle = BatchHandle(check_text("id", batch_id))
    handle.status()
    return handle


aget = make_async(get)
