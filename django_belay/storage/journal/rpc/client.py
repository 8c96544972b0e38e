"""The storage backend used by processes that don't own the journal.

Each connection carries one request at a time. If the connection is lost, the request is resent with the same
number, so that the journal owner (or its successor) can recognize it as a duplicate.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from datetime import datetime
from functools import partial, wraps
from itertools import compress
from typing import Concatenate, Final, ParamSpec, TypeVar

from django_belay.contract.admission import Limits
from django_belay.contract.error_entry import storable_entry
from django_belay.contract.job import Job, Lease, NewJob
from django_belay.contract.outcome import Cancelled, Failed, Retried
from django_belay.exceptions import ConfigurationError, JournalFull
from django_belay.storage.base import (
    Ack,
    AckResult,
    Backoff,
    Capabilities,
    Claimed,
    ClaimRound,
    Controlled,
    Demand,
    FollowUps,
    Inserted,
    JobFilter,
    Listener,
    NewStep,
    Reclaimed,
    Renewal,
    Storage,
    no_follow_ups,
)
from django_belay.storage.journal.store import read
from django_belay.storage.journal.store.acks import ack_and_claim
from django_belay.storage.journal.store.ids import MAX_JOB_ID
from django_belay.storage.journal.store.served import MAX_RESERVED_IDS
from django_belay.storage.journal.store.store import ATOMIC_STEP_ERROR, CAPABILITIES, JournalStore

from .connection import ClientSession, Connect, SessionPool, UnknownOperation
from .frames import REQUEST_BYTES, TooMuch, encode_frame
from .handshake import DEFAULT_WRITE_SETTINGS, WriteSettings
from .leases import HeldLeases
from .listener import RemoteListener
from .operations import get_operation

P = ParamSpec("P")
T = TypeVar("T")

_MARK: Final = struct.Struct(">Q")
#: Expired leases are fetched up to this multiple of the limit, because some may fail to be reclaimed.
_EXPIRED_OVERFETCH: Final = 20


def _remote(method: Callable[Concatenate[JournalStore, P], T]) -> Callable[Concatenate[RemoteStore, P], T]:
    """Return a ``RemoteStore`` method that calls ``method`` in the journal owner's process."""

    @wraps(method)
    def forward(self: RemoteStore, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._call(method, *args, **kwargs)

    return forward


class RemoteStore:
    """A :class:`~django_belay.storage.base.Storage` that forwards calls to the journal owner over a socket.

    Thread-safe and fork-safe.

    Args:
        connect: Takes a timeout in seconds and returns a connected socket, or raises ``Unavailable``.
        connections: The maximum number of connections. Further calls wait for a free connection.
        timeout_s: How long a call may take to connect and get a response before it raises ``Unavailable``.
        write_settings: The durability and profile that the owner must provide. Calls raise ``Unavailable``
            if it doesn't.
    """

    def __init__(
        self,
        connect: Connect,
        *,
        connections: int = 64,
        timeout_s: float = 10.0,
        write_settings: WriteSettings = DEFAULT_WRITE_SETTINGS,
    ) -> None:
        self._held_leases = HeldLeases()
        self._can_ack_and_claim = True
        self._pool = SessionPool(
            connect, max_size=connections, timeout_s=timeout_s, write_settings=write_settings
        )
        self._pool.on_take_over = self._send_held_leases

    def _send_held_leases(self, session: ClientSession) -> None:
        """Send this process's leases to a new owner, because lease holders of core jobs aren't persisted."""
        self._can_ack_and_claim = True  # The new owner may run a newer version.
        leases = self._held_leases.all()
        if leases:
            operation = get_operation(JournalStore.adopt_leases)
            session.call(operation, operation.encode_call([leases], {}))

    def _call(
        self, method: Callable[Concatenate[JournalStore, P], T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        operation = get_operation(method)
        result: T = self._pool.call(operation, operation.encode_call(args, kwargs))
        return result

    @property
    def capabilities(self) -> Capabilities:
        return CAPABILITIES

    def listener(self) -> Listener | None:
        return RemoteListener(self._pool)

    def close(self) -> None:
        self._pool.close()

    def pinned_to(self, jobs: Iterable[Job]) -> Storage:
        return self  # The journal's IDs come from the clock, so they are never reissued.

    def atomic_step(self) -> AbstractContextManager[Storage]:
        raise ConfigurationError(ATOMIC_STEP_ERROR)

    def insert_jobs(self, jobs: Sequence[NewJob], *, now: datetime) -> list[Inserted]:
        """Insert jobs, giving each a random marker so that a resent request doesn't insert it twice."""
        marks = [mark for (mark,) in _MARK.iter_unpack(os.urandom(_MARK.size * len(jobs)))]
        return self._insert(JournalStore.insert_marked, jobs, marks, now)

    def _insert(
        self,
        method: Callable[..., list[Inserted]],
        jobs: Sequence[NewJob],
        ids: Sequence[int],
        now: datetime,
        done: int = 0,
    ) -> list[Inserted]:
        """Insert jobs in one request, or split them in half recursively if the request is too large."""
        try:
            return self._call(method, jobs, ids, now=now)
        except JournalFull as error:
            if done:
                error.args = (f"Only the first {done:,} of the jobs were enqueued. {error}",)
            raise
        except TooMuch:
            if len(jobs) == 1:
                raise
        half = len(jobs) // 2
        first = self._insert(method, jobs[:half], ids[:half], now, done)
        return first + self._insert(method, jobs[half:], ids[half:], now, done + half)

    def reclaim_expired(
        self,
        *,
        now: datetime,
        backoff: Backoff,
        follow_ups: FollowUps = no_follow_ups,
        limit: int = 200,
    ) -> list[Reclaimed]:
        expired = self.find_expired(now=now, limit=_EXPIRED_OVERFETCH * limit)
        delays = {lease.job_id: backoff(lease.attempt) for lease in expired}
        follow_up_jobs = {
            lease.job_id: jobs for lease in expired if (jobs := follow_ups(lease.job_id, lease.kind))
        }
        return self.reclaim(delays, follow_up_jobs, now=now, limit=limit) if delays else []

    def ack(self, ack: Ack, *, now: datetime) -> AckResult:
        result = self._call(JournalStore.ack, _sanitize_ack(ack), now=now)
        self._held_leases.drop([ack.lease])
        return result

    def ack_group(self, acks: Sequence[Ack], *, now: datetime) -> list[AckResult]:
        results = self._call(JournalStore.ack_group, [_sanitize_ack(ack) for ack in acks], now=now)
        self._held_leases.drop([ack.lease for ack in acks])
        return results

    def reserve_ids(self, count: int, *, now: datetime) -> list[int]:
        ids: list[int] = []
        while len(ids) < count:
            ids += self._call(JournalStore.reserve_ids, min(count - len(ids), MAX_RESERVED_IDS), now=now)
        return ids

    def insert_reserved(self, jobs: Sequence[NewJob], ids: Sequence[int], *, now: datetime) -> list[Inserted]:
        return self._insert(JournalStore.insert_reserved, jobs, ids, now)

    def list_jobs(self, jobs: JobFilter, *, limit: int) -> list[Job]:
        return read.list_jobs(self.scan_jobs, jobs, limit=limit)

    def claim(
        self, round_: ClaimRound, *, demands: Sequence[Demand], limited: Sequence[str] = (), now: datetime
    ) -> Claimed:
        claimed = self._call(JournalStore.claim, round_, demands=demands, limited=limited, now=now)
        self._held_leases.add(claimed.jobs)
        return claimed

    def ack_and_claim(
        self,
        acks: Sequence[Ack],
        round_: ClaimRound,
        *,
        demands: Sequence[Demand],
        limited: Sequence[str] = (),
        now: datetime,
    ) -> tuple[list[AckResult | None], Claimed]:
        if self._can_ack_and_claim:
            try:
                results, claimed = ack_and_claim(
                    partial(self.succeed_and_claim, round_, demands, limited, now), acks
                )
            except UnknownOperation:
                self._can_ack_and_claim = False
            except TooMuch:
                pass  # The results are too large for one request, so nothing was sent.
            else:
                self._held_leases.drop(ack.lease for ack in compress(acks, results))
                self._held_leases.add(claimed.jobs)
                return results, claimed
        return [None] * len(acks), self.claim(round_, demands=demands, limited=limited, now=now)

    def claim_limited(
        self, round_: ClaimRound, *, demand: Demand, limits: Limits, local_limit: int, now: datetime
    ) -> list[Job]:
        jobs = self._call(
            JournalStore.claim_limited, round_, demand=demand, limits=limits, local_limit=local_limit, now=now
        )
        self._held_leases.add(jobs)
        return jobs

    def renew_leases(self, leases: Sequence[Lease], *, until: datetime) -> Renewal:
        renewal = self._call(JournalStore.renew_leases, leases, until=until)
        self._held_leases.drop([lease for lease in leases if lease.key in renewal.lost])
        return renewal

    def release(self, leases: Sequence[Lease], *, now: datetime) -> list[AckResult]:
        results = self._call(JournalStore.release, leases, now=now)
        self._held_leases.drop(leases)
        return results

    def request_cancel(
        self, job_id: int, *, reason: str, tree: bool = False, now: datetime
    ) -> list[Controlled]:
        return self._call(
            JournalStore.request_cancel, job_id, reason=_sanitize_reason(reason), tree=tree, now=now
        )

    def cancel_many(self, job_ids: Sequence[int], *, reason: str, now: datetime) -> list[Controlled]:
        return self._call(JournalStore.cancel_many, job_ids, reason=_sanitize_reason(reason), now=now)

    def clear_read_signal(
        self, lease: Lease, scope: str, name: str, *, sent_at: datetime, step: str, now: datetime
    ) -> bool | None:
        try:
            return self._call(
                JournalStore.clear_read_signal, lease, scope, name, sent_at=sent_at, step=step, now=now
            )
        except UnknownOperation:
            # An older owner cannot compare and delete atomically.
            if self.find_signal([scope], name, newer_than=sent_at) is not None:
                name = ""  # No signal has this name, so only the step is recorded.
            return self.clear_signal_in_run(lease, scope, name, step=step, now=now)

    durable_sequence = _remote(JournalStore.durable_sequence)
    check_schema = _remote(JournalStore.check_schema)
    read_clock = _remote(JournalStore.read_clock)
    stats = _remote(JournalStore.stats)
    insert_fork = _remote(JournalStore.insert_fork)
    insert_members = _remote(JournalStore.insert_members)
    get_job = _remote(JournalStore.get_job)
    scan_jobs = _remote(JournalStore.scan_jobs)
    find_by_unique_key = _remote(JournalStore.find_by_unique_key)
    children = _remote(JournalStore.children)
    has_incomplete_child = _remote(JournalStore.has_incomplete_child)
    find_spawned = _remote(JournalStore.find_spawned)
    child_outcomes = _remote(JournalStore.child_outcomes)
    has_retry_ahead = _remote(JournalStore.has_retry_ahead)
    workflow_jobs = _remote(JournalStore.workflow_jobs)
    workflow_states = _remote(JournalStore.workflow_states)
    has_open_member = _remote(JournalStore.has_open_member)
    queue_stats = _remote(JournalStore.queue_stats)
    register_waiter = _remote(JournalStore.register_waiter)
    succeed_and_claim = _remote(JournalStore.succeed_and_claim)
    find_claimed = _remote(JournalStore.find_claimed)
    adopt_leases = _remote(JournalStore.adopt_leases)
    find_expired = _remote(JournalStore.find_expired)
    reclaim = _remote(JournalStore.reclaim)
    retry = _remote(JournalStore.retry)
    retry_with_budget = _remote(JournalStore.retry_with_budget)
    retry_many = _remote(JournalStore.retry_many)
    reschedule = _remote(JournalStore.reschedule)
    move = _remote(JournalStore.move)
    freeze = _remote(JournalStore.freeze)
    unfreeze = _remote(JournalStore.unfreeze)
    erase_payload = _remote(JournalStore.erase_payload)
    get_run_status = _remote(JournalStore.get_run_status)
    get_run_statuses = _remote(JournalStore.get_run_statuses)
    get_steps = _remote(JournalStore.get_steps)
    get_short_histories = _remote(JournalStore.get_short_histories)
    find_step = _remote(JournalStore.find_step)
    put_step = _remote(JournalStore.put_step)
    put_shared_step = _remote(JournalStore.put_shared_step)
    append_event = _remote(JournalStore.append_event)
    list_events = _remote(JournalStore.list_events)
    find_signal = _remote(JournalStore.find_signal)
    list_signals = _remote(JournalStore.list_signals)
    put_signal = _remote(JournalStore.put_signal)
    write_signal = _remote(JournalStore.write_signal)
    wake_awaiting = _remote(JournalStore.wake_awaiting)
    clear_signal = _remote(JournalStore.clear_signal)
    clear_signal_in_run = _remote(JournalStore.clear_signal_in_run)
    debit_rate = _remote(JournalStore.debit_rate)
    prune_jobs = _remote(JournalStore.prune_jobs)
    prune_signals = _remote(JournalStore.prune_signals)
    prune_rate = _remote(JournalStore.prune_rate)
    prune_nodes = _remote(JournalStore.prune_nodes)
    resettle_parents = _remote(JournalStore.resettle_parents)
    resettle_signals = _remote(JournalStore.resettle_signals)
    resettle_workflows = _remote(JournalStore.resettle_workflows)
    put_queue = _remote(JournalStore.put_queue)
    delete_queue = _remote(JournalStore.delete_queue)
    list_queues = _remote(JournalStore.list_queues)
    pause_queue = _remote(JournalStore.pause_queue)
    resume_queue = _remote(JournalStore.resume_queue)
    put_cron = _remote(JournalStore.put_cron)
    delete_cron = _remote(JournalStore.delete_cron)
    list_crons = _remote(JournalStore.list_crons)
    pause_cron = _remote(JournalStore.pause_cron)
    resume_cron = _remote(JournalStore.resume_cron)
    last_cron_slots = _remote(JournalStore.last_cron_slots)
    fire_cron = _remote(JournalStore.fire_cron)
    heartbeat = _remote(JournalStore.heartbeat)
    list_nodes = _remote(JournalStore.list_nodes)


def check_workflow_size(jobs: Sequence[NewJob], *, workflow_id: str, now: datetime) -> None:
    """Raise ``StorageError`` if a workflow is too large to send in one request.

    A workflow is inserted atomically, so its jobs can't be split across requests.
    """
    operation = get_operation(JournalStore.insert_members)
    arguments = operation.encode_call(
        [jobs, [MAX_JOB_ID] * len(jobs)], {"workflow_id": workflow_id, "now": now}
    )
    encode_frame([MAX_JOB_ID, operation.name, arguments, False], limit=REQUEST_BYTES)


def check_fork_size(job: NewJob, steps: Sequence[NewStep], *, now: datetime) -> None:
    """Raise ``StorageError`` if a fork is too large to send in one request."""
    operation = get_operation(JournalStore.insert_fork)
    arguments = operation.encode_call([job, MAX_JOB_ID, steps], {"now": now})
    try:
        encode_frame([MAX_JOB_ID, operation.name, arguments, False], limit=REQUEST_BYTES)
    except TooMuch as error:
        raise TooMuch("The kept steps exceed one journal request. Fork from an earlier step.") from error


def _sanitize_ack(ack: Ack) -> Ack:
    """Return the ack with its error or cancel reason sanitized, so that it can be encoded and stored."""
    match ack.outcome:
        case Retried() | Failed() as outcome:
            return replace(ack, outcome=replace(outcome, error=storable_entry(outcome.error)))
        case Cancelled(reason=reason):
            return replace(ack, outcome=Cancelled(reason=_sanitize_reason(reason)))
    return ack


def _sanitize_reason(reason: str) -> str:
    return str(storable_entry({"reason": reason})["reason"])
