"""The insertion code, status and handle that workflows and batches share (§8.3)."""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any

from asgiref.sync import sync_to_async

from django_belay import conf
from django_belay._api import control, enqueue, reach
from django_belay._api.async_wrappers import make_async_method
from django_belay._api.due_times import KEEP, to_new_deadline
from django_belay._api.results import (
    ASYNC_TEST_POLLS,
    arun_due_jobs,
    poll_delays,
    reject_wait_for_test_job,
    reject_wait_in_transaction,
)
from django_belay._compat.cpython import find_running_loop
from django_belay.conf import tenants
from django_belay.contract import refusals
from django_belay.contract.actions import Cancel
from django_belay.contract.doom import is_doomed
from django_belay.contract.encryption import remember_keys
from django_belay.contract.job import JSON, Job, NewJob
from django_belay.contract.names import workflow_scope
from django_belay.contract.refusals import recurring
from django_belay.contract.settlement import Member
from django_belay.contract.state import INCOMPLETE, State, is_terminal
from django_belay.contract.validation import check_name
from django_belay.contract.workflow_graph import retriable
from django_belay.db import storage_for_client
from django_belay.db.pooling import releasing_connections
from django_belay.deferred import Deferred
from django_belay.engine.enqueueing.refusals import check_new_keys
from django_belay.engine.enqueueing.rows import count_times_from, move_to_schema
from django_belay.engine.options import BaseSettings
from django_belay.exceptions import InvalidWorkflow, ResultTimeout, WorkflowNotFound
from django_belay.handles import JobHandle
from django_belay.parsing.durations import Duration, to_seconds
from django_belay.records.debounce import is_next
from django_belay.records.encrypted_data import read_result
from django_belay.records.lines import get_serial_key
from django_belay.records.reserved import SUCCESSION_KEY
from django_belay.records.tenancy import get_schema
from django_belay.registry import JobOptions
from django_belay.storage.base import Controlled, MemberState
from django_belay.storage.base.writes import CancelWorkflow, RetryWorkflow, list_members
from django_belay.utils.boundary import Real

FIRST_POLL_S = 0.01
LAST_POLL_S = 0.5


def check_text(label: str, value: object) -> str:
    return check_name(label, value, InvalidWorkflow)


class Group:
    """The base class of workflows and batches."""

    def __init__(self, name: str | None, id: str | None) -> None:
        prefix = "" if name is None or id is not None else f"{check_text('name', name)}-"
        self._id = prefix + Real.uuid4().hex if id is None else check_text("id", id)
        self._is_id_fixed = id is not None
        self._is_inserted = False
        self._options: dict[str | None, JobOptions] = {}  # By member name.
        self._added_in_loop: set[str | None] = set()

    @property
    def id(self) -> str:
        """The ID that the members are enqueued under."""
        self._is_id_fixed = True  # The caller may store it.
        return self._id

    @id.setter
    def id(self, value: str) -> None:
        self._id, self._is_id_fixed = value, True

    def _note_member(self, name: str, options: JobOptions) -> None:
        self._options[name] = options
        if find_running_loop():
            self._added_in_loop.add(name)

    def _assign_schema(self, row: NewJob, schema: str) -> NewJob:
        """Give the caller's schema to a member that async code added. An event loop can't see the ORM's schema."""
        if row.wf_name not in self._added_in_loop or get_schema(row.meta):
            return row
        return move_to_schema(schema, row, self._options[row.wf_name], conf.get(), conf.clock().now())

    def _insert(self, rows: Sequence[NewJob]) -> str:
        """Insert all members atomically, in the caller's transaction, and return the ID.

        Raises:
            InvalidWorkflow: The ID, or a member's unique key or slot, is in use. Skipping that member would
                leave the workflow incomplete. Nothing is written, and the transaction remains usable.
        """
        if self._added_in_loop and (schema := tenants.get_current_schema()):
            rows = [self._assign_schema(row, schema) for row in rows]
        now = conf.clock().now()
        rows = [count_times_from(now, row, self._options[row.wf_name]) for row in rows]
        insertion = enqueue.insert_many(
            rows,
            now,
            workflow_id=self._id,
            is_random_id=not self._is_id_fixed,
            check=_check_keys,
            is_unused_id=not (self._is_id_fixed or self._is_inserted),
        )
        self._is_inserted = True
        self._id = insertion.workflow_id or self._id
        return self._id


def check_member_count(count: int) -> None:
    if count > refusals.MAX_JOBS:
        raise recurring(
            InvalidWorkflow(
                f"A workflow or batch can have at most {refusals.MAX_JOBS:,} members, got {count:,}."
            )
        )


def _check_keys(rows: Sequence[NewJob], settings: BaseSettings) -> None:
    """Reject debounced and serial members, and members that share a unique key, before anything is written."""
    check_member_count(len(rows))
    check_new_keys(rows, settings)
    names: dict[tuple[str, bool], str | None] = {}
    for row in rows:
        if get_serial_key(row.meta):
            raise recurring(
                InvalidWorkflow(
                    f"Member {row.wf_name!r} cannot be serial. Use job.using(serial=None), or call the serial "
                    "job from a member with ctx.call()."
                )
            )
        if row.unique_key is None:
            continue
        if is_next(row.unique_key):
            raise recurring(
                InvalidWorkflow(f"Member {row.wf_name!r} cannot be debounced. Use job.using(debounce=None).")
            )
        if SUCCESSION_KEY in row.meta:
            raise recurring(
                InvalidWorkflow(
                    f"Member {row.wf_name!r} cannot replace another job. Use job.using(unique=None), or enqueue "
                    "the job from a member."
                )
            )
        key = row.unique_key, row.unique_mode == "incomplete"
        if key in names:
            raise recurring(
                InvalidWorkflow(
                    f"Members {names[key]!r} and {row.wf_name!r} have the same unique key {row.unique_key!r}. "
                    "Remove one of them or change its unique option."
                )
            )
        names[key] = row.wf_name


def member_name(job_id: int, name: str | None) -> str:
    """Return a member's name, or ``#<id>`` if another SDK enqueued it without one."""
    return f"#{job_id}" if name is None else name


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkflowStatus:
    """A snapshot of a workflow. ``states`` maps each member's name to its state."""

    workflow_id: str
    states: Mapping[str, State]

    @property
    def counts(self) -> dict[State, int]:
        """The number of members in each state, omitting states with no members."""
        return dict(Counter(self.states.values()))

    @property
    def total(self) -> int:
        """The number of members."""
        return len(self.states)

    @property
    def done(self) -> int:
        """The number of members that have succeeded, failed or been cancelled."""
        return sum(is_terminal(state) for state in self.states.values())

    @property
    def is_finished(self) -> bool:
        """Whether every member has finished."""
        return self.done == self.total

    @property
    def is_successful(self) -> bool:
        """Whether every member succeeded."""
        return all(state == "succeeded" for state in self.states.values())


class WorkflowHandle:
    """A reference to an enqueued workflow, with methods to inspect and control it.

    Methods that read or change members raise ``WorkflowNotFound`` if the workflow does not exist. Inside
    ``atomic()``, changes return a ``Deferred`` unless ``join`` is true, as in ``django_belay.client``.
    Each method has an async variant with an ``a`` prefix, such as ``acancel()``.
    """

    __slots__ = ("id",)

    def __init__(self, workflow_id: str) -> None:
        self.id = workflow_id

    @property
    def scope(self) -> str:
        """The signal scope that all members read, ``wf:<id>``."""
        return workflow_scope(self.id)

    def status(self) -> WorkflowStatus:
        """Return the current state of each member."""
        states = {member_name(row.job_id, row.name): row.state for row in self._states()}
        return WorkflowStatus(workflow_id=self.id, states=states)

    def wait(self, timeout: Duration | None = None) -> WorkflowStatus:
        """Wait for every member to finish and return the workflow's status.

        Args:
            timeout: The longest duration to wait, or ``None`` to wait indefinitely.

        Raises:
            ResultTimeout: The workflow did not finish in time. It is not cancelled.
            ConfigurationError: There is no timeout inside a transaction or for jobs only a test can see.
        """
        if timeout is None:
            reject_wait_in_transaction()
        self._require_reach()
        for index, delay in enumerate(poll_delays(timeout, first_s=FIRST_POLL_S, last_s=LAST_POLL_S)):
            if not self._is_unfinished():
                return self.status()
            if index == 1 and timeout is None:
                self._reject_wait_in_test()
            time.sleep(delay)
        raise self._timeout_error(timeout)

    async def await_end(self, timeout: Duration | None = None) -> WorkflowStatus:
        """Async variant of ``wait()``. ``await handle`` is a shortcut for calling it without a timeout."""
        if timeout is None:
            await sync_to_async(reject_wait_in_transaction)()
        if tenants.is_installed():
            await sync_to_async(self._require_reach)()
        for index, delay in enumerate(poll_delays(timeout, first_s=FIRST_POLL_S, last_s=LAST_POLL_S)):
            if not await sync_to_async(self._is_unfinished)():
                return await self.astatus()
            if index == ASYNC_TEST_POLLS and timeout is None:
                await sync_to_async(self._reject_wait_in_test)()
            await asyncio.sleep(delay)
            if delay:
                await arun_due_jobs()
        raise await sync_to_async(self._timeout_error)(timeout)

    @releasing_connections()
    def _reject_wait_in_test(self) -> None:
        reject_wait_for_test_job(self._states()[-1].job_id)

    def __await__(self) -> Any:
        return self.await_end().__await__()

    def jobs(self) -> list[JobHandle]:
        """Return the members' handles, ordered by ID. A member's name is ``handle.job.wf_name``."""
        return [JobHandle.of_job(row) for row in self._rows()]

    def job(self, name: str) -> JobHandle:
        """Return the handle of the named member, or raise ``InvalidWorkflow`` if there is none."""
        names = self._get_stored_names(name)
        matches = [row for row in self._states() if member_name(row.job_id, row.name) in names]
        if not matches:
            raise recurring(InvalidWorkflow(f"Workflow {self.id!r} has no member {name!r}."))
        return JobHandle(matches[-1].job_id, state=matches[-1].state)

    def results(self) -> dict[str, JSON]:
        """Return the results of the members that have succeeded so far, keyed by name."""
        return self._read_results()

    def cancel(
        self, reason: str = "", *, interrupt: bool = False, join: bool = False
    ) -> list[Controlled] | Deferred[list[Controlled]]:
        """Cancel all unfinished members and return a ``Controlled`` for each.

        See ``client.cancel()`` for ``reason`` and ``interrupt``.
        """
        return self._cancel(Cancel(reason=reason, interrupt=interrupt), join=join)

    def retry_failed(
        self,
        *,
        cancelled: bool = False,
        confirm: bool = False,
        deadline: datetime | Duration | None = KEEP,
        join: bool = False,
    ) -> list[Controlled] | Deferred[list[Controlled]]:
        """Retry the failed members and the dependents that were cancelled because of them.

        Retried members wait for their dependencies again. Explicitly cancelled members and their dependents
        stay cancelled, unless you pass ``cancelled=True``. See ``client.retry()`` for ``confirm``, and for ``deadline``,
        which applies to the members whose deadline has passed.

        Returns:
            A ``Controlled`` for each selected member, with dependencies first.
        """
        write = RetryWorkflow(self.id, bool(cancelled), bool(confirm), to_new_deadline(deadline))
        self._require_reach()
        return control.submit(write, list, join=join)

    def signal(
        self, name: str, payload: JSON = None, *, join: bool = False
    ) -> list[int] | Deferred[list[int]]:
        """Send a signal that every member can receive. See ``client.signal()``."""
        return control.signal(self.scope, name, payload, join=join)

    astatus = make_async_method(status)
    aresults = make_async_method(results)
    ajobs = make_async_method(jobs)
    ajob = make_async_method(job)
    acancel = make_async_method(cancel)
    aretry_failed = make_async_method(retry_failed)
    asignal = make_async_method(signal)

    def _get_stored_names(self, name: str) -> tuple[str, ...]:
        """Return the names under which a member may be stored."""
        return (name,)

    @releasing_connections()
    def _require_reach(self) -> None:
        if reach.hides_workflow(self.id):
            raise WorkflowNotFound(self.id)

    @releasing_connections()
    def _states(self) -> list[MemberState]:
        if reach.get_tenant():
            return [MemberState(job_id=row.id, name=row.wf_name, state=row.state) for row in self._rows()]
        states = storage_for_client().storage.workflow_states(self.id)
        if not states:
            raise WorkflowNotFound(self.id)
        return states

    def _rows(self) -> list[Job]:
        rows = list_members(storage_for_client().storage, self.id)
        if not all(map(reach.allows, rows)):
            raise WorkflowNotFound(self.id)
        return rows

    def _read_results(self, exclude: Collection[str] = ()) -> dict[str, JSON]:
        rows = [row for row in self._rows() if row.state == "succeeded" and row.wf_name not in exclude]
        keys = remember_keys(conf.get().encryption_keys)
        return {member_name(row.id, row.wf_name): read_result(row.result, keys) for row in rows}

    @releasing_connections()
    def _is_unfinished(self) -> bool:
        return storage_for_client().storage.has_open_member(self.id)

    def _cancel(
        self, action: Cancel, *, join: bool, keep: Collection[str] = ()
    ) -> list[Controlled] | Deferred[list[Controlled]]:
        action = action.clean()
        write = CancelWorkflow(self.id, action, list(keep))
        self._require_reach()
        return control.submit(write, partial(control.follow_up, action), join=join)

    def _timeout_error(self, timeout: Duration | None) -> ResultTimeout:
        states = self._states()
        open_ids = [row.job_id for row in states if row.state in INCOMPLETE]
        seconds = to_seconds(timeout or 0)
        return ResultTimeout(
            f"Workflow {self.id!r} did not finish within {seconds:g} s (unfinished members: {len(open_ids)} "
            f"of {len(states)}). Wait longer, or check that workers are processing their queues.",
            job_id=open_ids[0] if open_ids else states[0].job_id,
        )

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}>"

    def __eq__(self, other: object) -> bool:
        return self.id == other.id if isinstance(other, WorkflowHandle) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.id)


def find_doomed_dependents(workflow_id: str, job_ids: Collection[int]) -> list[Job]:
    """Return the other members that were cancelled because of these jobs, and can run if these are retried."""
    rows = storage_for_client().storage.workflow_jobs(workflow_id)
    dependents: defaultdict[str | None, list[Job]] = defaultdict(list)
    for row in rows:
        for name in row.wf_deps if is_doomed(row) else ():
            dependents[name].append(row)
    given = set(job_ids)
    unvisited = [row for row in rows if row.id in given]
    found = {row.id: row for row in unvisited}
    while unvisited:
        for row in dependents[unvisited.pop().wf_name]:
            if row.id not in found:
                found[row.id] = row
                unvisited.append(row)
    return [found[job_id] for job_id in retriable(map(Member.of, rows), found) if job_id not in given]
