"""Track a worker process's leases from before a job's code starts until its ack is written."""

import threading
from collections.abc import Callable, Iterable, Sequence

from django_belay.contract.job import Lease, LeaseKey
from django_belay.engine.processes.ipc import Message
from django_belay.engine.run import Run


class LeaseTracker:
    """The leases that a worker process holds. ``send`` reports them to the supervisor, which renews them."""

    def __init__(self, send: Callable[[Message], None]) -> None:
        self._send = send
        self._lock = threading.Lock()
        self._held: dict[LeaseKey, Lease] = {}

    def hold(self, leased_by: str, leases: Iterable[tuple[Lease, float | None]]) -> None:
        """Track and publish newly claimed leases, each with the seconds for which it may be renewed."""
        entries = []
        with self._lock:
            for lease, renew_for_s in leases:
                self._held[lease.job_id, lease.leased_by] = lease
                entries.append((lease.job_id, lease.attempt, renew_for_s))
        self._send({"t": "held", "r": leased_by, "j": entries})

    def release(self, leases: Sequence[Lease]) -> None:
        """Stop tracking and renewing these leases."""
        keys = [lease.key for lease in leases]
        with self._lock:
            for key in keys:
                self._held.pop(key, None)
        self._send({"t": "done", "j": keys})

    def delay(self, leases: Sequence[Lease]) -> None:
        """Report leases whose acks are delayed, so that they are renewed only for the ack retry period."""
        if leases:
            self._send({"t": "late", "j": [lease.key for lease in leases]})

    def extend(self, run: Run, seconds: float) -> None:
        """Have a run's leases renewed for ``seconds`` more, because its timeout has moved."""
        self._send({"t": "extend", "j": [lease.key for lease in run.leases], "s": seconds})

    def all(self) -> list[Lease]:
        with self._lock:
            return list(self._held.values())
