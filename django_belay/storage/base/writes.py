"""The changes that application code can request, as values that any storage can apply.

The journal's outbox stores writes, and the journal stores their results. See ``journal.store.layouts`` before you
change one. The journal owner applies each write in one transaction.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from operator import attrgetter
from typing import Any, ClassVar, Final, TypeAlias

from django_belay.contract.actions import (
    Action,
    Cancel,
    Erase,
    NewDeadline,
    Reschedule,
    Retry,
    Unfreeze,
    for_group,
)
from django_belay.contract.doom import is_doomed
from django_belay.contract.job import JSON, Job, NewJob
from django_belay.contract.names import job_scope
from django_belay.contract.settlement import Member
from django_belay.contract.state import is_terminal
from django_belay.contract.workflow_graph import dependencies_first, retriable
from django_belay.exceptions import ApprovalNotPending, JobNotFound, NoRecipient, WorkflowNotFound
from django_belay.records.approval_record import describe_answer
from django_belay.records.debounce import is_next
from django_belay.records.messages import Inbox
from django_belay.records.quotas import LimitKey
from django_belay.records.reserved import (
    ANSWER,
    DIVERGED_SCOPE,
    INBOX_SCOPE,
    MISSED_UNDOS_SCOPE,
    RECEIPT_SCOPE,
)
from django_belay.records.retry_reasons import CANCELLED_AGAIN
from django_belay.records.shared_budget import shares_budget
from django_belay.storage import base
from django_belay.storage.base import Controlled, Inserted, JobFilter, NewStep, reruns
from django_belay.storage.base.confirmations import reject_unconfirmed
from django_belay.storage.base.continuations import find_job, get_latest, resolve_ids
from django_belay.storage.base.missed_undos import list_missed_undos
from django_belay.storage.base.retries import list_cancelled_with, list_retrying
from django_belay.storage.base.sleeps import reject_sleeping

_get_key = attrgetter("unique_key")


class BaseWrite[T]:
    """A change with a result of type ``T``. ``str()`` describes it for messages, without its payload."""

    #: Whether PostgreSQL makes it inside the caller's transaction by default, rather than after the commit.
    joins: ClassVar[bool] = True

    def run(self, storage: base.Storage, now: datetime) -> T:
        raise NotImplementedError

    def may_start(self, address: int | str) -> bool:
        """Return whether this write may add or revive a job with this ID or unique key."""
        return False


@dataclass  # Read-only, but frozen=True would slow down every enqueue.
class Enqueue(BaseWrite[list[Inserted]]):
    """Insert jobs. Only the journal uses ``run()``, which needs their ``ids``.

    Attributes:
        workflow_id: Insert the jobs as the members of this new workflow.
        history: Insert the only job as a fork with these steps.
        is_key_optional: Insert the only job without its unique key if that is in use.
        replaces: The job that the fork cancels and replaces.
        is_unused_id: Whether ``workflow_id`` is random, and nobody has seen it.
    """

    jobs: Sequence[NewJob]
    workflow_id: str | None = None
    history: Sequence[NewStep] | None = None
    is_key_optional: bool = False
    ids: Sequence[int] = ()
    replaces: int | None = None
    is_unused_id: bool = False

    def __str__(self) -> str:
        if self.workflow_id is not None:
            return f"enqueueing workflow {self.workflow_id!r}"
        verb = "enqueueing" if self.history is None else "forking"
        return f"{verb} {self.jobs[0].kind}" if len(self.jobs) == 1 else f"{verb} {len(self.jobs):,} jobs"

    @property
    def is_debounced(self) -> bool:
        return any(map(is_next, map(_get_key, self.jobs)))

    def list_results(self, *, duplicate: bool | None) -> list[Inserted]:
        """Return the results for the case that every job is inserted as it is."""
        pairs = zip(self.ids, self.jobs, strict=True)
        return [Inserted(job_id=pk, state=job.state, duplicate=duplicate) for pk, job in pairs]

    def run(self, storage: Any, now: datetime) -> Any:
        if self.history is not None:
            return [
                storage.insert_fork(self.jobs[0], self.ids[0], self.history, replaces=self.replaces, now=now)
            ]
        if self.workflow_id is not None:
            return storage.insert_members(self.jobs, self.ids, workflow_id=self.workflow_id, now=now)
        results = storage.insert_reserved(self.jobs, self.ids, now=now)
        if self.is_key_optional and results[0].duplicate:
            job = replace(self.jobs[0], unique_key=None, unique_mode=None)
            return storage.insert_reserved([job], self.ids, now=now)
        return results

    def may_start(self, address: int | str) -> bool:
        return address in self.ids or any(job.unique_key == address for job in self.jobs)


@dataclass(frozen=True)
class Control(BaseWrite[list[Controlled]]):
    """Apply an action to a job."""

    joins = False
    target: int
    action: Action

    def __str__(self) -> str:
        return f"{self.action.verb} job {self.target}"

    def run(self, storage: base.Storage, now: datetime) -> list[Controlled]:
        results = control(storage, self.action, [self.target], now)
        if results[0].state is None:
            raise JobNotFound(self.target)
        return results

    def may_start(self, address: int | str) -> bool:
        return isinstance(self.action, Retry)


@dataclass(frozen=True)
class CancelWorkflow(BaseWrite[list[Controlled]]):
    """Cancel a workflow's unfinished members, except those named in ``keep``."""

    joins = False
    workflow_id: str
    action: Cancel
    keep: Sequence[str]

    def __str__(self) -> str:
        return f"cancelling workflow {self.workflow_id!r}"

    def run(self, storage: base.Storage, now: datetime) -> list[Controlled]:
        rows = list_members(storage, self.workflow_id)
        rows = [row for row in rows if row.state in Cancel.states and row.wf_name not in self.keep]
        # Cancel dependents first. Otherwise, cancelling their dependencies would release or doom them.
        return control(storage, self.action, dependencies_first([Member.of(row) for row in rows])[::-1], now)


@dataclass(frozen=True)
class RetryWorkflow(BaseWrite[list[Controlled]]):
    """Retry a workflow's failed and doomed members and, with ``cancelled``, its other cancelled members."""

    joins = False
    workflow_id: str
    cancelled: bool
    confirm: bool = False
    deadline: NewDeadline | None = None

    def __str__(self) -> str:
        return f"retrying workflow {self.workflow_id!r}"

    def run(self, storage: base.Storage, now: datetime) -> list[Controlled]:
        rows = list_members(storage, self.workflow_id)
        states = Retry.states if self.cancelled else {"failed"}
        selected = {row.id: row.state for row in rows if row.state in states or is_doomed(row)}
        order = retriable(map(Member.of, rows), selected)
        skipped = [
            Controlled(job_id=pk, state=selected[pk], reason="depends on a member that stays cancelled")
            for pk in sorted(selected.keys() - order)
        ]
        action = Retry(confirm=self.confirm, deadline=for_group(self.deadline))
        return control(storage, action, order, now) + skipped

    def may_start(self, address: int | str) -> bool:
        return True


@dataclass(frozen=True)
class PutSignal(BaseWrite[list[int]]):
    """Send a signal to a scope or to a job's latest continuation, and wake the jobs that wait for it."""

    target: int | str
    name: str
    payload: JSON

    def __str__(self) -> str:
        return f"sending signal {self.name!r}"

    def run(self, storage: base.Storage, now: datetime) -> list[int]:
        return self.store(storage, storage.put_signal, now)[1]

    def store[T](self, storage: base.Storage, operation: Callable[..., T], now: datetime) -> tuple[str, T]:
        """Store the signal with ``operation``, and return its scope and the operation's result."""
        if isinstance(self.target, str):
            return self.target, operation(self.target, self.name, self.payload, to_job=False, now=now)
        scope = job_scope(self.target)
        try:
            return scope, operation(scope, self.name, self.payload, to_job=True, now=now)
        except JobNotFound:  # The job may have continued.
            if (latest := get_latest(storage, self.target)).id == self.target:
                raise
        return replace(self, target=latest.id).store(storage, operation, now)


@dataclass(frozen=True)
class ClearSignal(BaseWrite[bool]):
    target: int | str
    name: str

    def __str__(self) -> str:
        return f"clearing signal {self.name!r}"

    def run(self, storage: base.Storage, now: datetime) -> bool:
        if self.target == DIVERGED_SCOPE:  # This ends all of a kind's "diverged" problems.
            signals = [(MISSED_UNDOS_SCOPE, name) for name in list_missed_undos(storage, self.name)]
            cleared = [storage.clear_signal(*signal) for signal in (*signals, (DIVERGED_SCOPE, self.name))]
            return any(cleared)
        if self.target == INBOX_SCOPE and self.name.isdecimal():  # A job's ID names its unread messages.
            unread = [one for one in storage.list_signals(INBOX_SCOPE) if one.payload["to"] == int(self.name)]
            cleared = [storage.clear_signal(INBOX_SCOPE, one.name) for one in unread]
            return any(cleared)
        if isinstance(self.target, str):
            return storage.clear_signal(self.target, self.name)
        latest = find_job(storage, self.target)
        return storage.clear_signal(job_scope(latest.id if latest else self.target), self.name)


@dataclass(frozen=True)
class Sent:
    """The result of ``Send``. ``inserted`` is ``None`` if the message was dropped as a duplicate."""

    inbox: Inbox
    message_id: str
    inserted: list[Inserted] | None


@dataclass(frozen=True)
class Send(BaseWrite[Sent]):
    """Queue a message for the job with an ID or unique key. If there is none, insert ``start``."""

    target: int | str
    start: NewJob | None
    message_id: str
    payload: JSON
    is_keyed: bool

    def __str__(self) -> str:
        return "sending a message"

    def run(self, storage: base.Storage, now: datetime, *, wake: bool = True) -> Sent:
        inbox, is_finished = self.find_inbox(storage)
        if is_finished:
            return Sent(inbox, self.message_id, None)
        inserted = storage.put_message(
            inbox, self.message_id, self.payload, is_keyed=self.is_keyed, start=self.start, wake=wake, now=now
        )
        return Sent(inbox, self.message_id, inserted)

    def find_inbox(self, storage: base.Storage, *, was_sent: bool = False) -> tuple[Inbox, bool]:
        """Return the inbox and whether its job has finished. Raise ``NoRecipient`` if the message is too late."""
        if self.start is not None:
            return Inbox(str(self.target)), False
        if (job := find_job(storage, self.target)) is None:
            raise NoRecipient(f"No job has the ID or unique key {self.target!r:.120}.")
        inbox, is_finished = Inbox.of(job), is_terminal(job.state)
        if is_finished and not (
            was_sent or storage.find_signal([RECEIPT_SCOPE], inbox.prefix + self.message_id)
        ):
            raise NoRecipient(f"Job {job.id} cannot receive a message because it has finished.")
        return inbox, is_finished

    def may_start(self, address: int | str) -> bool:
        return self.start is not None and self.target == address


@dataclass(frozen=True)
class Answer(BaseWrite[None]):
    """Record the decision on an approval request, unless it has another."""

    job_id: int
    call: str
    value: bytes

    def __str__(self) -> str:
        return f"answering {self.call!r} of job {self.job_id}"

    def run(self, storage: base.Storage, now: datetime) -> None:
        stored = storage.put_step(self.job_id, NewStep(name=ANSWER + self.call, value=self.value), now=now)
        if stored.value != self.value:
            outcome = describe_answer(stored.value)
            raise ApprovalNotPending(
                f"Request {self.call!r} of job {self.job_id} has already been decided: it {outcome}."
            )


@dataclass(frozen=True)
class RecordStep(BaseWrite[None]):
    job_id: int
    step: NewStep
    ancestor_ids: Sequence[int]

    def __str__(self) -> str:
        return f"recording step {self.step.name!r} of job {self.job_id}"

    def run(self, storage: base.Storage, now: datetime) -> None:
        storage.put_step(self.job_id, self.step, ancestor_ids=self.ancestor_ids, now=now)


@dataclass(frozen=True)
class PutCap(BaseWrite[None]):
    key: LimitKey
    usd_micros: int | None
    tokens: int | None

    def __str__(self) -> str:
        return f"changing cap {self.key.name!r}"

    def run(self, storage: base.Storage, now: datetime) -> None:
        storage.put_cap(self.key, usd_micros=self.usd_micros, tokens=self.tokens, now=now)


@dataclass(frozen=True)
class EraseUsage(BaseWrite[None]):
    joins = False  # The caller's transaction would lock the rows that steps charge.
    key: LimitKey

    def __str__(self) -> str:
        return f"erasing usage of cap {self.key.name!r}"

    def run(self, storage: base.Storage, now: datetime) -> None:
        storage.erase_cap_usage(self.key, now=now)


Write: TypeAlias = (
    Enqueue
    | Control
    | CancelWorkflow
    | RetryWorkflow
    | PutSignal
    | ClearSignal
    | Send
    | Answer
    | RecordStep
    | PutCap
    | EraseUsage
)


@dataclass(frozen=True, slots=True)
class Entry:
    """A write and its identity. The journal keeps the result of each sender's latest request."""

    sender: str
    request: int
    write: Write

    @property
    def key(self) -> str:
        return f"{self.sender}/{self.request}"


def control(storage: base.Storage, action: Action, job_ids: Sequence[int], now: datetime) -> list[Controlled]:
    """Apply a validated action to the last link of each job. The results have the IDs of those links."""
    if isinstance(action, Retry) and action.has_budget:  # It can change a row that it does not retry.
        last = resolve_ids(storage, job_ids)
        job_ids = list(dict.fromkeys(last.get(pk, pk) for pk in job_ids))
    results = _control_rows(storage, action, job_ids, now)
    # Resolving only the refused IDs costs other jobs nothing, and covers a job that has only just continued.
    refused = {result.job_id for result in results if not result.done and result.state in ("succeeded", None)}
    last = resolve_ids(storage, list(refused))
    results = [
        Controlled.missing(pk) if pk in refused and pk not in last else result
        for result in results
        if last.get(pk := result.job_id, pk) == pk
    ]
    remaining = sorted(set(last.values()).difference(result.job_id for result in results), reverse=True)
    return control(storage, action, remaining, now) + results if remaining else results


def _control_rows(
    storage: base.Storage, action: Action, job_ids: Sequence[int], now: datetime
) -> list[Controlled]:
    if isinstance(action, Erase):
        from django_belay.storage.base.erasure import erase  # A process that only enqueues doesn't need it.

        return erase(storage, job_ids, now)
    if not isinstance(action, Reschedule | Retry | Unfreeze):
        return storage.control(action, job_ids, now=now)
    results = {result.job_id: result for result in find_rejections(storage, action, job_ids, now)}
    allowed = [pk for pk in job_ids if pk not in results]
    applied = storage.control(action, allowed, now=now) if allowed else []
    if isinstance(action, Retry):
        applied = [_complete_retry(storage, action, result, now) for result in applied]
        _resume_descendants(storage, action, applied, now)
        applied += [] if action.has_budget else _end_backoffs(storage, action, applied, now)
    results |= {result.job_id: result for result in applied}
    return [results[pk] for pk in job_ids]


def find_rejections(
    storage: base.Storage, action: Action, job_ids: Sequence[int], now: datetime
) -> Iterator[Controlled]:
    """Yield the results for the jobs that are refused before the backend sees them. This changes nothing."""
    if isinstance(action, Reschedule):
        yield from reject_sleeping(storage, job_ids, max(action.ready_at, now))
    if isinstance(action, Retry | Unfreeze):
        yield from reject_unconfirmed(storage, action, job_ids, now)
    if isinstance(action, Retry):
        yield from _reject_retries(storage, action, job_ids)


def _complete_retry(storage: base.Storage, action: Retry, result: Controlled, now: datetime) -> Controlled:
    if result.code == "undone":  # The backends give one reason for handlers and cleanups.
        rejection = reruns.reject_failed(storage, result.job_id, action)
        return result if rejection is None else rejection
    if action.force and result.state == "paused" and not result.done:
        return reruns.rerun_frozen(storage, action, result, now)
    if result.done and result.state == "cancelled":
        return replace(result, reason=CANCELLED_AGAIN)
    return result


def _resume_descendants(
    storage: base.Storage, action: Retry, results: Sequence[Controlled], now: datetime
) -> None:
    """Retry the jobs that were cancelled with these. One that has begun to undo its work stays cancelled."""
    retried = [result.job_id for result in results if result.done and result.state in ("ready", "held")]
    if ids := list_cancelled_with(storage, retried):
        # The ancestor's own check has covered their old calls.
        control(storage, replace(action.for_relatives(), confirm=True), ids, now)


def _end_backoffs(
    storage: base.Storage, action: Retry, results: Sequence[Controlled], now: datetime
) -> list[Controlled]:
    """Make the jobs due that a retry has refused because they already wait for one."""
    ready = [result.job_id for result in results if result.code == "wrong_state" and result.state == "ready"]
    jobs = storage.list_jobs(JobFilter(ids=ready), limit=len(ready)) if ready else []
    ids = list_retrying(storage, jobs, now)
    reschedule = Reschedule(ready_at=now, keeps_waits=True, deadline=action.deadline)
    return storage.control(reschedule, ids, now=now) if ids else []


def _reject_retries(storage: base.Storage, action: Retry, job_ids: Sequence[int]) -> Iterator[Controlled]:
    for pk in job_ids:
        rejection = _reject_unshared(storage, pk) if action.include_children else None
        if rejection is None and action.force:
            rejection = reruns.reject_failed(storage, pk, action)
        if rejection is not None:
            yield rejection


def _reject_unshared(storage: base.Storage, job_id: int) -> Controlled | None:
    """Return a result that rejects extending a job's budget to children that it does not track."""
    try:
        job = storage.get_job(job_id)
    except JobNotFound:
        return Controlled.missing(job_id)
    has_budget = job.budget_usd_micros is not None or job.budget_tokens is not None
    if shares_budget(job) or not (has_budget or storage.list_jobs(JobFilter(parent_id=job_id), limit=1)):
        return None
    return Controlled(job_id=job_id, state=job.state, reason="enqueued without include_children")


def list_members(storage: base.Storage, workflow_id: str) -> list[Job]:
    if not (rows := storage.workflow_jobs(workflow_id)):
        raise WorkflowNotFound(workflow_id)
    return rows


#: The class names of the writes and actions for which ``may_start()`` is true whatever the address.
REVIVING_NAMES: Final = (Retry.__name__, RetryWorkflow.__name__)
