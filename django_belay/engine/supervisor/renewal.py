"""Renew leases from the supervisor, where job code that holds the GIL cannot delay the renewal."""

import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import timedelta

from django_belay.contract.job import Lease, LeaseKey
from django_belay.engine.clock import Clock
from django_belay.engine.telemetry import lease_log
from django_belay.storage.base import Storage

BATCH = 500
MAX_TRIES = 4


@dataclass(slots=True)
class _HeldLease:
    key: LeaseKey
    attempt: int
    owner: int
    since: float
    renew_until: float | None

    @property
    def lease(self) -> Lease:  # Most jobs finish before it is needed.
        job_id, leased_by = self.key
        return Lease(job_id, self.attempt, leased_by)


class HeldLeases:
    """A thread-safe record of the leases that the worker processes have reported.

    A job can have two entries, because the order of messages does not show which process claimed it last.
    The stale entry is removed when its process is done with it or a renewal finds that it was lost.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_lease: dict[LeaseKey, _HeldLease] = {}

    def add(self, owner: int, leased_by: str, entries: Iterable[tuple[int, int, float | None]]) -> None:
        """Add the leases of one claim round, given as ``(job id, attempt, seconds to renew for)``."""
        now = time.monotonic()
        with self._lock:
            for job_id, attempt, renew_for_s in entries:
                key = job_id, leased_by
                renew_until = None if renew_for_s is None else now + renew_for_s
                self._by_lease[key] = _HeldLease(key, attempt, owner, now, renew_until)

    def remove(self, pairs: Iterable[LeaseKey]) -> None:
        with self._lock:
            for pair in pairs:
                self._by_lease.pop(pair, None)

    def limit(self, pairs: Iterable[LeaseKey], *, duration_s: float) -> None:
        """Renew these leases for only ``duration_s`` more seconds, replacing any previous limit."""
        until = time.monotonic() + duration_s
        with self._lock:
            for pair in pairs:
                if (held := self._by_lease.get(pair)) is not None:
                    held.renew_until = until

    def drop_owner(self, owner: int) -> int:
        """Stop renewing the leases of a process that has exited, and return their number."""
        return len(self._take(lambda held: held.owner == owner))

    def get_keys(self, owner: int) -> set[LeaseKey]:
        with self._lock:
            return {key for key, held in self._by_lease.items() if held.owner == owner}

    def take_expired(self) -> list[Lease]:
        """Remove and return the leases whose renewal limit has passed."""
        now = time.monotonic()
        return self._take(lambda held: held.renew_until is not None and held.renew_until < now)

    def _take(self, is_selected: Callable[[_HeldLease], bool]) -> list[Lease]:
        with self._lock:
            keys = [key for key, held in self._by_lease.items() if is_selected(held)]
            return [self._by_lease.pop(key).lease for key in keys]

    def older_than(self, age_s: float) -> list[tuple[Lease, int]]:
        """Return the leases held for at least ``age_s``, each with the number of its worker process."""
        before = time.monotonic() - age_s
        with self._lock:
            return [(held.lease, held.owner) for held in self._by_lease.values() if held.since <= before]

    def __len__(self) -> int:
        return len(self._by_lease)


class Renewer:
    """Renews the held leases and reports lost ones to ``on_lost``."""

    def __init__(
        self,
        storage: Storage,
        clock: Clock,
        held: HeldLeases,
        *,
        ttl: timedelta,
        on_lost: Callable[[int, Sequence[Lease]], None],
    ) -> None:
        self._storage = storage
        self._clock = clock
        self._held = held
        self._ttl = ttl
        self._on_lost = on_lost
        self._renewed_at = clock.now()

    def catch_up(self) -> None:
        """Renew immediately if renewal is overdue, for example after the machine was suspended."""
        if self._is_late():
            self.run_once()

    def _is_late(self) -> bool:
        return self._clock.now() - self._renewed_at > self._ttl * 2 / 3

    def run_once(self) -> None:
        for lease in self._held.take_expired():
            lease_log.warning(
                "Stopped renewing the lease of job %s: it timed out, or its outcome could not be stored.",
                lease.job_id,
                extra={"belay_job_id": lease.job_id, "belay_attempt": lease.attempt},
            )
        # Skip new leases, because renewing them would double the writes for short jobs. The first renewal
        # still happens within half of the lease's duration.
        now = self._clock.now()
        held = self._held.older_than(0.0 if self._is_late() else self._ttl.total_seconds() / 6)
        for start in range(0, len(held), BATCH):
            self._renew(held[start : start + BATCH])
        self._renewed_at = now

    def _renew(self, held: list[tuple[Lease, int]]) -> None:
        remaining = dict(held)
        for tries in range(MAX_TRIES):
            until = self._clock.now() + self._ttl
            renewal = self._storage.renew_leases(list(remaining), until=until)
            self._report_lost([(lease, remaining[lease]) for lease in remaining if lease.key in renewal.lost])
            resolved = renewal.renewed | renewal.lost
            remaining = {lease: owner for lease, owner in remaining.items() if lease.key not in resolved}
            if not remaining:
                return
            time.sleep(0.05 * 2**tries)  # The row is locked, possibly by the job's own ack.

    def _report_lost(self, lost: list[tuple[Lease, int]]) -> None:
        self._held.remove([lease.key for lease, _ in lost])
        for owner in {owner for _, owner in lost}:
            self._on_lost(owner, [lease for lease, holder in lost if holder == owner])
