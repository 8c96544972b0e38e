from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any

import pytest

from django_belay.contract.job import Lease, LeaseKey
from django_belay.engine.supervisor.renewal import HeldLeases, Renewer
from django_belay.storage.base import Renewal
from django_belay.testing.clock import SimClock


class FakeStorage:
    def __init__(self, *responses: Renewal) -> None:
        self.responses = list(responses)
        self.requests: list[list[int]] = []
        self.until: datetime | None = None

    def renew_leases(self, leases: Sequence[Lease], *, until: datetime) -> Renewal:
        self.requests.append(sorted(lease.job_id for lease in leases))
        self.until = until
        return self.responses.pop(0)


def renewal(renewed: set[LeaseKey], lost: set[LeaseKey] | None = None) -> Renewal:
    return Renewal(renewed=frozenset(renewed), lost=frozenset(lost or ()))


def make(storage: Any, held: HeldLeases) -> tuple[Renewer, list[tuple[int, list[int]]], SimClock]:
    lost: list[tuple[int, list[int]]] = []
    clock = SimClock()

    def on_lost(owner: int, leases: Sequence[Lease]) -> None:
        lost.append((owner, [lease.job_id for lease in leases]))

    # With a zero TTL, every lease is due for renewal.
    return Renewer(storage, clock, held, ttl=timedelta(0), on_lost=on_lost), lost, clock


def test_locked_leases_are_retried_and_lost_leases_reported() -> None:
    """A lease that is reported as neither renewed nor lost had a locked row."""
    held = HeldLeases()
    held.add(7, "n:1:1", [(1, 1, None), (2, 1, None)])
    held.add(8, "n:2:1", [(3, 1, None)])
    storage = FakeStorage(renewal({(1, "n:1:1")}, {(3, "n:2:1")}), renewal({(2, "n:1:1")}))
    renewer, lost, clock = make(storage, held)
    renewer.run_once()
    assert storage.requests == [[1, 2, 3], [2]]
    assert storage.until == clock.now()
    assert lost == [(8, [3])]
    assert len(held) == 2


def test_renewal_stops_after_job_timeout() -> None:
    held = HeldLeases()
    held.add(1, "n:1:1", [(1, 1, -1.0), (2, 1, 100.0)])
    storage = FakeStorage(renewal({(2, "n:1:1")}))
    make(storage, held)[0].run_once()
    assert storage.requests == [[2]]


def test_delayed_ack_limits_renewal() -> None:
    held = HeldLeases()
    held.add(1, "n:1:1", [(1, 1, None)])
    held.limit([(1, "n:1:1")], duration_s=-1.0)
    assert [lease.job_id for lease in held.take_expired()] == [1]


@pytest.mark.parametrize("order", [1, -1])
def test_job_is_renewed_for_process_that_claimed_it_last(order: int) -> None:
    """Each worker process has its own channel, so their messages can arrive in either order."""
    held = HeldLeases()
    for owner, leased_by in [(1, "n:1:1"), (2, "n:2:5")][::order]:
        held.add(owner, leased_by, [(1, 1, None)])
    held.remove([(1, "n:1:1")])
    assert [(lease.leased_by, owner) for lease, owner in held.older_than(0)] == [("n:2:5", 2)]


def test_lost_lease_is_reported_when_sibling_process_claims_job() -> None:
    """Otherwise, both attempts would keep running."""
    held = HeldLeases()
    held.add(1, "n:1:1", [(1, 1, None)])
    held.add(2, "n:2:5", [(1, 2, None)])
    renewer, lost, _ = make(FakeStorage(renewal({(1, "n:2:5")}, {(1, "n:1:1")})), held)
    renewer.run_once()
    assert lost == [(1, [1])]
    assert [lease.leased_by for lease, _ in held.older_than(0)] == ["n:2:5"]


def test_leases_of_dead_process_are_not_renewed() -> None:
    held = HeldLeases()
    held.add(1, "n:1:1", [(1, 1, None)])
    held.add(2, "n:2:1", [(2, 1, None)])
    assert held.drop_owner(1) == 1
    assert [lease.job_id for lease, _ in held.older_than(0)] == [2]
