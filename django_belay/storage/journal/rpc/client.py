"""The storage backend used by processes that don't own the journal.

Each connection carries one request at a time. If the connection is lost, the request is resent with the same
number, so that the journal owner (or its successor) can recognize it as a duplicate.
"""

import math
import os
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import replace
from datetime import datetime
from functools import wraps
from itertools import compress
from typing import Any, Final, Self

from django_belay.contract.actions import Action, Cancel
from django_belay.contract.error_entry import storable_entry
from django_belay.contract.job import JSON, Job, Lease, NewJob
from django_belay.contract.outcome import Cancelled, Failed, Frozen, Retried
from django_belay.exceptions import JournalFull
from django_belay.storage.base import (
    Ack,
    AckResult,
    Claimed,
    ClaimRound,
    Controlled,
    Demand,
    Inserted,
    LimitedDemand,
    Listener,
    Renewal,
)
from django_belay.storage.journal.store.insert import MAX_RESERVED_IDS
from django_belay.storage.journal.store.store import JournalOperations

from .connection import ClientSession, Connect, SessionPool
from .frames import TooMuch
from .handshake import DEFAULT_WRITE_SETTINGS, WriteSettings
from .listener import RemoteListener
from .operations import OPERATIONS, prepare_call

_MARKER: Final = struct.Struct(">Q")


class HeldLeases:
    """The leases of claimed jobs, kept for a new owner until the job is acked or the lease is lost.

    Thread-safe because each dictionary operation is atomic. A lock could be left held after a fork.
    """

    def __init__(self) -> None:
        self._leases: dict[tuple[int, int, str], Lease] = {}

    def add(self, jobs: Iterable[Job]) -> None:
        for lease in map(Lease.from_job, jobs):
            self._leases[lease.job_id, lease.attempt, lease.leased_by] = lease

    def drop(self, leases: Iterable[Lease]) -> None:
        """Remove these leases, keeping any newer lease on the same job."""
        for lease in leases:
            self._leases.pop((lease.job_id, lease.attempt, lease.leased_by), None)

    def all(self) -> list[Lease]:
        return list(self._leases.values())


class _Forwarder(JournalOperations):
    """The journal's operations, each replaced below by a method that sends the call to the owner.

    The methods declared ``local`` are inherited as they are.
    """


def _forward(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def forward(self: RemoteStore, /, *args: Any, **kwargs: Any) -> Any:
        return self._call(method, *args, **kwargs)

    return forward


for _name in OPERATIONS:
    setattr(_Forwarder, _name, _forward(getattr(JournalOperations, _name)))


class RemoteStore(_Forwarder):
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
        self._pool = SessionPool(
            connect, max_size=connections, timeout_s=timeout_s, write_settings=write_settings
        )
        self._pool.on_take_over = self._send_held_leases
        self._deadline = math.inf

    def with_deadline(self, deadline: float) -> Self:
        """Return a client that shares these connections and raises ``Unavailable`` after ``deadline``.

        Args:
            deadline: A ``time.monotonic()`` value.
        """
        client = copy(self)
        client._deadline = deadline
        return client

    def _send_held_leases(self, session: ClientSession) -> None:
        """Send this process's leases to a new owner, because lease holders of core jobs aren't persisted."""
        leases = self._held_leases.all()
        if leases:
            session.call(*prepare_call(JournalOperations.adopt_leases, leases), self._pool.timeout_s)

    def _call(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return self._pool.call(*prepare_call(method, *args, **kwargs), self._deadline)

    def listener(self) -> Listener | None:
        return RemoteListener(self._pool)

    def close(self) -> None:
        self._pool.close()

    def insert_jobs(self, jobs: Sequence[NewJob], *, now: datetime) -> list[Inserted]:
        """Insert jobs, giving each a random marker so that a resent request doesn't insert it twice."""
        markers = [marker for (marker,) in _MARKER.iter_unpack(os.urandom(_MARKER.size * len(jobs)))]
        return self._insert(self.insert_marked, jobs, markers, now)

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
            return method(jobs, ids, now=now)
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

    def ack(self, ack: Ack, *, now: datetime) -> AckResult:
        result = super().ack(_sanitize_ack(ack), now=now)
        self._held_leases.drop([ack.lease])
        return result

    def ack_group(self, acks: Sequence[Ack], *, now: datetime) -> list[AckResult]:
        results = super().ack_group([_sanitize_ack(ack) for ack in acks], now=now)
        self._held_leases.drop([ack.lease for ack in acks])
        return results

    def reserve_ids(self, count: int, *, now: datetime) -> list[int]:
        ids: list[int] = []
        while len(ids) < count:
            ids += super().reserve_ids(min(count - len(ids), MAX_RESERVED_IDS), now=now)
        return ids

    def insert_reserved(self, jobs: Sequence[NewJob], ids: Sequence[int], *, now: datetime) -> list[Inserted]:
        return self._insert(super().insert_reserved, jobs, ids, now)

    def claim(
        self, round_: ClaimRound, *, demands: Sequence[Demand], limited: Sequence[str] = (), now: datetime
    ) -> Claimed:
        claimed = super().claim(round_, demands=demands, limited=limited, now=now)
        self._held_leases.add(claimed.jobs)
        return claimed

    def _ack_and_claim(
        self,
        acks: Sequence[Ack],
        logs: Mapping[Lease, JSON] | None,
        round_: ClaimRound,
        demands: Sequence[Demand],
        limited: Sequence[str],
        now: datetime,
    ) -> tuple[list[AckResult | None], Claimed]:
        try:
            results, claimed = super()._ack_and_claim(acks, logs, round_, demands, limited, now)
        except TooMuch:  # The results are too large for one request, so nothing was sent.
            return [None] * len(acks), self.claim(round_, demands=demands, limited=limited, now=now)
        self._held_leases.drop(ack.lease for ack in compress(acks, results))
        self._held_leases.add(claimed.jobs)
        return results, claimed

    def claim_limited(self, round_: ClaimRound, wanted: LimitedDemand, *, now: datetime) -> list[Job]:
        jobs = super().claim_limited(round_, wanted, now=now)
        self._held_leases.add(jobs)
        return jobs

    def renew_leases(self, leases: Sequence[Lease], *, until: datetime) -> Renewal:
        renewal = super().renew_leases(leases, until=until)
        self._held_leases.drop([lease for lease in leases if lease.key in renewal.lost])
        return renewal

    def release(self, leases: Sequence[Lease], *, now: datetime) -> list[AckResult]:
        results = super().release(leases, now=now)
        self._held_leases.drop(leases)
        return results

    def control(self, action: Action, job_ids: Sequence[int], *, now: datetime) -> list[Controlled]:
        if isinstance(action, Cancel):
            action = replace(action, reason=_sanitize_reason(action.reason))
        return super().control(action, job_ids, now=now)


def _sanitize_ack(ack: Ack) -> Ack:
    """Return the ack with its error or cancel reason sanitized, so that it can be encoded and stored."""
    match ack.outcome:
        case Retried() | Failed() | Frozen() as outcome:
            return replace(ack, outcome=replace(outcome, error=storable_entry(outcome.error)))
        case Cancelled(reason=reason):
            return replace(ack, outcome=Cancelled(reason=_sanitize_reason(reason)))
    return ack


def _sanitize_reason(reason: str) -> str:
    return str(storable_entry({"reason": reason})["reason"])
