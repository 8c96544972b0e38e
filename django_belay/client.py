"""Enqueue jobs by kind, look them up, and control them by ID.

Each function has an async variant with an ``a`` prefix, such as ``acancel()``. An invalid ID, filter or
payload raises ``InvalidInput``. The ID of a job that has continued leads to its latest continuation, except in
``get_row()``, ``get_steps()``, ``get_events()`` and ``list_jobs()``, which read single rows.

An ID can be an integer or text, such as ``"123"``. The exceptions are ``find()``, ``send()`` and the functions
for signals, where text is a unique key or a scope.

With django-tenants, a tenant lists only its own jobs, and another tenant's job counts as one that does not exist.

``cancel()``, ``retry()``, ``reschedule()``, ``move()``, ``freeze()``, ``unfreeze()``, ``dismiss()`` and
``erase_payload()`` share this behavior:

- They return a ``Controlled``. If the job could not be changed, its ``done`` attribute is false and
  ``reason`` explains why. They raise ``JobNotFound`` if the job does not exist.
- Inside ``atomic()``, they run after the commit and return a ``Deferred`` instead.
- With ``join=True``, they run immediately in the current transaction, which then holds their locks until it
  ends. The journal backend cannot join a transaction and raises ``ConfigurationError``.
- If the journal owner is unavailable, they store the change and return a lazy result, which waits when it is used.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any, Literal, Unpack, cast

from django_belay import conf
from django_belay._api import addresses, control, enqueue, messages, reach
from django_belay._api.async_wrappers import make_async
from django_belay._api.boundary import running
from django_belay._api.control import (
    check_id,
    clear_signal,
    get_events,
    get_row,
    get_steps,
    signal,
    signals,
    steer,
)
from django_belay._api.due_times import KEEP, resolve_timestamp, to_new_deadline
from django_belay._api.messages import Receipt, send
from django_belay._api.options import OF_THE_ROW, RowOptions, merge_options
from django_belay._api.queue_stats import add_unwoken_jobs
from django_belay._api.results import aawait_result, await_result
from django_belay._api.timezones import MUST_BE_AWARE, to_aware
from django_belay.contract.actions import Cancel, Dismiss, Erase, Freeze, Move, Reschedule, Retry, Unfreeze
from django_belay.contract.job import JSON
from django_belay.contract.money import Budget
from django_belay.contract.state import FROZEN, STATES, State, to_stored_state
from django_belay.contract.validation import check_name, check_number, check_text
from django_belay.db import storage_for_client
from django_belay.deferred import Deferred
from django_belay.engine.replay_report import Replay
from django_belay.exceptions import InvalidInput
from django_belay.handles import Duplicate, EnqueueReport, JobHandle, StepRecord
from django_belay.parsing.durations import Duration
from django_belay.records.messages import get_first_id
from django_belay.registry import JobOptions, registry
from django_belay.storage.base import Controlled, JobFilter, QueueStats

__all__ = [
    "Controlled",
    "Duplicate",
    "EnqueueReport",
    "JobFilter",
    "JobHandle",
    "QueueStats",
    "Receipt",
    "Replay",
    "StepRecord",
    "aaccept_divergence",
    "aawait_result",
    "acancel",
    "accept_divergence",
    "aclear_signal",
    "adismiss",
    "aenqueue_job",
    "aerase_payload",
    "afind",
    "afork",
    "afreeze",
    "aget",
    "aget_events",
    "aget_row",
    "aget_steps",
    "alist_jobs",
    "amove",
    "areplay",
    "areschedule",
    "aretry",
    "asend",
    "asignal",
    "asignals",
    "astats",
    "asteer",
    "aunfreeze",
    "await_result",
    "cancel",
    "clear_signal",
    "dismiss",
    "enqueue_job",
    "erase_payload",
    "find",
    "fork",
    "freeze",
    "get",
    "get_events",
    "get_row",
    "get_steps",
    "list_jobs",
    "move",
    "replay",
    "reschedule",
    "retry",
    "send",
    "signal",
    "signals",
    "stats",
    "steer",
    "unfreeze",
]

MAX_LISTED = 10_000


def enqueue_job(
    kind: str, input: Mapping[str, JSON] | None = None, *, foreign: bool = True, **options: Unpack[RowOptions]
) -> JobHandle:
    """Enqueue a job by kind, in the current transaction, and return its handle.

    Use this for jobs that another SDK runs, or when the input is already JSON. If the kind is registered,
    the input is validated against the job's signature and the job's options are the defaults.

    Args:
        kind: The name that identifies the job function, such as ``"shop.send_receipt"``.
        input: The job's arguments as a JSON object.
        foreign: Whether to allow a kind that is not registered in this project.
        **options: Any options of ``JobFunction.using()``.

    Raises:
        UnknownKind: The kind is not registered and ``foreign`` is false.
        InvalidInput: The input does not match the job's signature or cannot be stored.
        PayloadTooLarge: The input exceeds ``MAX_INPUT_BYTES``.
    """
    check_name("kind", kind)
    definition = registry.find(kind) if foreign else registry.get(kind)
    now = conf.clock().now()
    arguments = {} if input is None else input
    where = f"enqueue_job({kind!r})"
    if definition is not None:
        merged = merge_options(definition.options, options, where=where, allowed=OF_THE_ROW)
        job = enqueue.JobBuilder(definition, merged, now).make((), definition.codec.decode(arguments))
    else:
        merged = merge_options(JobOptions(), options, where=where, allowed=OF_THE_ROW)
        job = enqueue.build_foreign_job(kind, enqueue.check_mapping(arguments), merged, now)
    return JobHandle.of_insertion(enqueue.insert_many([job], now))


def fork(
    job_id: int | str,
    from_step: str | None = None,
    *,
    budget: Budget | None = None,
    force: bool = False,
    replace: bool = False,
    confirm: bool = False,
) -> JobHandle:
    """Enqueue a copy of a job that keeps the steps before ``from_step``, in the current transaction.

    The fork has no unique key, parent, workflow or schedule. The compensations that it keeps run only once both
    jobs have failed or been cancelled.

    Args:
        job_id: The ID of the original job.
        from_step: The name of the first step, wait, sleep, approval or spawn to run again. By default, the
            fork starts at the first step whose undo has run, or else where the original stopped.
        budget: The fork's limits. An omitted limit is the original's. Kept steps cost nothing.
        force: Keep steps although their compensations may have started. The fork never runs those.
        replace: Cancel the original without running its ``finally`` blocks. The fork starts once the original
            has stopped and has undone the work that the fork doesn't keep. Otherwise the original is unchanged.
        confirm: Repeat work whose undo was withdrawn, in the job or in its descendants. Nothing undoes it, so it is
            then done twice.

    Raises:
        JobNotFound: The job does not exist.
        InvalidInput: The name is unknown or ambiguous, the job cannot be forked at that point, or the fork needs
            ``confirm``.
        PayloadErased: The job, or a child job that the fork would keep, was erased.
    """
    return JobHandle.of_insertion(
        running.insert_fork(
            control.resolve_id(job_id), from_step, budget, force=force, replace=replace, confirm=confirm
        )
    )


def cancel(
    job_id: int | str, reason: str = "", *, tree: bool = False, interrupt: bool = False, join: bool = False
) -> Controlled | Deferred[Controlled]:
    """Cancel an unfinished job, or its latest continuation. A running job stops at its next step.

    Args:
        job_id: The job's ID.
        reason: Up to 1,000 characters to record in the job's ``errors``.
        tree: Whether to cancel the job's unfinished descendants too.
        interrupt: Whether to raise ``Cancel`` in running jobs within two seconds, wherever their code is.
        join: Inside ``atomic()``, cancel as part of the transaction instead of after the commit.
    """
    return control.apply(Cancel(reason=reason, tree=tree, interrupt=interrupt), job_id, join=join)


def retry(
    job_id: int | str,
    *,
    budget: Budget | None = None,
    after_compensations: bool = False,
    confirm: bool = False,
    deadline: datetime | Duration | None = KEEP,
    join: bool = False,
) -> Controlled | Deferred[Controlled]:
    """Retry a failed or cancelled job, allowing it at least one more attempt, or make a retrying job due.

    If its exception handler has failed or frozen the job, the failed call runs again and the handler's calls are passed
    over. Check first that they undid nothing. The job is left unchanged if the handler started a child job, if it called
    or withdrew an undo, if its payload was erased, or if another job now has its unique key.

    Args:
        job_id: The job's ID.
        budget: New limits, which include what the job has already spent. An omitted limit is unchanged. If
            the job's budget includes its children, the descendants that it stopped are retried too.
        after_compensations: Continue a job whose ``ctx.on_abort()`` calls have finished. Pass it only if they undid
            nothing, because no finished step runs again. They run again if the job fails or is cancelled again.
        confirm: Retry the job although a call has had no result for over a day. Check with the service first: if it
            has forgotten the call's idempotency key, it repeats the operation.
        deadline: A new deadline, as an aware ``datetime`` or a duration from now, or ``None`` to remove it. Without
            either, a job whose deadline has passed is left unchanged.
        join: Inside ``atomic()``, retry as part of the transaction instead of after the commit.
    """
    return control.apply(
        Retry.with_budget(
            budget,
            force=True,
            after_compensations=after_compensations,
            confirm=confirm,
            deadline=to_new_deadline(deadline),
        ),
        job_id,
        join=join,
    )


def reschedule(
    job_id: int | str, at: datetime | Duration, *, join: bool = False
) -> Controlled | Deferred[Controlled]:
    """Change when a ready job runs, or when an awaiting job times out.

    ``at`` is an aware ``datetime`` or a duration from now. A time in the past means immediately.
    A step's backoff ends at that time. A sleep or a wait for child jobs cannot be shortened: the job is left
    unchanged, and the result has a ``reason``.
    """
    return control.apply(Reschedule(ready_at=resolve_timestamp(at)), job_id, join=join)


def move(
    job_id: int | str, *, queue: str | None = None, priority: int | None = None, join: bool = False
) -> Controlled | Deferred[Controlled]:
    """Change the queue, the priority or both of an unfinished job that is not running."""
    return control.apply(Move(queue=queue, priority=priority), job_id, join=join)


def freeze(job_id: int | str, *, join: bool = False) -> Controlled | Deferred[Controlled]:
    """Prevent a ready or awaiting job from running until ``unfreeze()``. It keeps its queue position."""
    return control.apply(Freeze(), job_id, join=join)


def unfreeze(
    job_id: int | str,
    *,
    confirm: bool = False,
    deadline: datetime | Duration | None = KEEP,
    join: bool = False,
) -> Controlled | Deferred[Controlled]:
    """Allow a frozen job to run again. An awaiting job resumes its wait unless its signal has arrived.

    If an exception handler's step has stopped the job, this logs a warning, because unchanged code will freeze again.
    See ``retry()`` for ``confirm`` and ``deadline``.
    """
    return control.apply(Unfreeze(confirm=confirm, deadline=to_new_deadline(deadline)), job_id, join=join)


def accept_divergence(
    job_id: int | str, *, confirm: bool = False, deadline: datetime | Duration | None = KEEP
) -> Controlled | Deferred[Controlled]:
    """Let a job continue past the divergence that froze it, and record that on the job.

    Read the divergence in the job's last error first. The job freezes again at any other difference. It is left
    unchanged if something else froze it, or if continuing may repeat a finished call. See ``retry()`` for ``confirm``
    and ``deadline``.
    """
    return running.accept_divergence(job_id, confirm=confirm, deadline=to_new_deadline(deadline))


def dismiss(job_id: int | str, *, join: bool = False) -> Controlled | Deferred[Controlled]:
    """Stop reporting a failed job as a problem, by adding ``"dismissed": true`` to its last error.

    The job stays failed. If it is retried and fails again, it is reported again. A cleanup job can also be dismissed
    if it was cancelled. One that has not done its work is pruned only once it is dismissed.
    """
    return control.apply(Dismiss(), job_id, join=join)


def erase_payload(job_id: int | str, *, join: bool = False) -> Controlled | Deferred[Controlled]:
    """Erase a finished job's input, meta, result, step values, events, error messages, signals and log.

    Its ``on_failure`` jobs, cleanup jobs and forks are erased too. If one of them still needs its copy, a warning is
    logged. Step names are overwritten, and a unique key becomes a digest that still prevents duplicates. Counters and
    timestamps are kept. Backups and server logs are not affected.
    """
    return control.apply(Erase(), job_id, join=join)


def get(job_id: int | str) -> JobHandle:
    """Return the handle of an existing job, or raise ``JobNotFound``."""
    job_id = check_id(job_id)
    job = control.get_latest(job_id)
    # The ID of a duplicate from the journal's outbox is replaced, but that of an earlier link is kept.
    return JobHandle(job.id if get_first_id(job) == job.id else job_id, state=job.state, job=job)


def find(address: int | str) -> JobHandle | None:
    """Return the handle of the current job for an ID or a unique key, or ``None`` if there is none.

    An ID leads to the job's latest continuation. If all jobs with a key have finished, return the newest.
    """
    address = messages.check_address(address)
    job = addresses.find_job(addresses.qualify_address(address))
    return None if job is None else JobHandle.of_job(job)


def list_jobs(
    *,
    ids: Collection[int | str] | None = None,
    states: Collection[State | Literal["frozen"]] | None = None,
    queue: str | None = None,
    kind: str | None = None,
    workflow_id: str | None = None,
    parent_id: int | str | None = None,
    since: datetime | None = None,
    before_id: int | str | None = None,
    tags: Mapping[str, object] | None = None,
    limit: int = 100,
) -> list[JobHandle]:
    """Return the handles of the jobs that match all the given criteria, newest first.

    Args:
        ids: Only jobs with one of these IDs.
        states: Only jobs in one of these states. ``frozen`` means ``paused``.
        queue: Only jobs in this queue.
        kind: Only jobs of this kind.
        workflow_id: Only members of this workflow or batch.
        parent_id: Only child jobs of this job.
        since: Only jobs enqueued at or after this time.
        before_id: Only jobs with a lower ID. Pass the last ID of a page to get the next page.
        tags: Only jobs that have these values for names in ``BELAY["TAGS"]``. Values compare as text. The jobs are
            those of the caller's tenant, unless a name in ``IDENTITY_META``, or ``$schema``, chooses another.
        limit: The maximum number of jobs to return, capped at 10,000.
    """
    check_number("limit", limit, minimum=-(2**63), maximum=2**63 - 1)
    parts: dict[str, Any] = {
        "ids": ids, "states": states, "queue": queue, "kind": kind, "workflow_id": workflow_id,
        "parent_id": parent_id, "since": since, "before_id": before_id,
    }  # fmt: skip
    criteria = reach.narrow(check_filter(JobFilter(**parts), tags))
    rows = storage_for_client().storage.list_jobs(criteria, limit=max(0, min(limit, MAX_LISTED)))
    return [JobHandle.of_job(row) for row in rows]


def check_filter(jobs: JobFilter, tags: Mapping[str, object] | None = None) -> JobFilter:
    """Validate a filter, and return it with integer IDs, stored states, an aware ``since`` and the digests of ``tags``."""
    if tags is not None:
        from django_belay._api.tags import resolve_tags  # Only a project with tags loads it.

        jobs = replace(jobs, tag_digests=resolve_tags(tags))
    if isinstance(jobs.ids, str) and jobs.ids:  # Each digit would count as an ID.
        raise InvalidInput(f"must be a list of job IDs, got {jobs.ids!r:.60}.", path="ids")
    ids = None if jobs.ids is None else [check_id(job_id) for job_id in jobs.ids]
    parent_id = None if jobs.parent_id is None else check_id(jobs.parent_id)
    before_id = check_id(jobs.before_id) if isinstance(jobs.before_id, str) else jobs.before_id
    since = jobs.since
    unknown = [state for state in jobs.states or () if to_stored_state(state) not in STATES]
    if unknown:
        raise InvalidInput(
            f"unknown state {', '.join(map(repr, unknown))}. Choose from {', '.join(STATES)}.", path="states"
        )
    if FROZEN in (jobs.states or ()):
        jobs = replace(jobs, states=cast(list[State], list(map(to_stored_state, jobs.states or ()))))
    for name in ("queue", "kind", "workflow_id"):
        if (text := getattr(jobs, name)) is not None:
            jobs = replace(jobs, **{name: check_text(name, text)})  # type: ignore[arg-type]
    if before_id is not None:
        check_number("before_id", before_id, minimum=0, maximum=2**63 - 1)
    if since is not None:
        if not isinstance(since, datetime):
            raise InvalidInput(f"must be a datetime, got {type(since).__name__}.", path="since")
        if (since := to_aware(since)) is None:
            raise InvalidInput(MUST_BE_AWARE, path="since")
    return replace(jobs, ids=ids, parent_id=parent_id, before_id=before_id, since=since)


def stats() -> list[QueueStats]:
    """Return each queue's job counts by state and the age of its oldest ready job."""
    storage, now = storage_for_client().storage, conf.clock().now()
    return add_unwoken_jobs(storage.queue_stats(now=now), storage, now)


def replay(job_id: int | str) -> Replay:
    """Run a job's current code against its step history and report where they diverge.

    The replay stops before any step, wait, spawn or sleep that was not recorded. Events and debits are
    discarded, and changes to Django databases are rolled back. Other side effects outside steps, such as
    HTTP requests, do happen. The code runs in the calling thread, even with ``isolation="process"``.

    If the job is unfinished, a stored compensation that the code can no longer call is also a divergence.

    Raises:
        JobNotFound: The job does not exist.
        UnknownKind: The job's kind is not registered.
        NotReplayable: The job is a chunk job, a cleanup job or a Celery task.
        PayloadErased: The job's input and step values were erased.
        ForeignReservedStep: Another SDK started the job.
        ReplayFailed: An error in django_belay or the storage backend stopped the replay. See its ``__cause__``.
    """
    return running.replay(job_id)


acancel = make_async(cancel)
aclear_signal = make_async(clear_signal)
adismiss = make_async(dismiss)
aenqueue_job = make_async(enqueue_job)
aerase_payload = make_async(erase_payload)
afind = make_async(find)
afork = make_async(fork)
afreeze = make_async(freeze)
aget = make_async(get)
aget_events = make_async(get_events)
aget_row = make_async(get_row)
aget_steps = make_async(get_steps)
alist_jobs = make_async(list_jobs)
amove = make_async(move)
areplay = make_async(replay)
areschedule = make_async(reschedule)
aretry = make_async(retry)
asend = make_async(send)
asignal = make_async(signal)
asignals = make_async(signals)
astats = make_async(stats)
asteer = make_async(steer)
aaccept_divergence = make_async(accept_divergence)
aunfreeze = make_async(unfreeze)
