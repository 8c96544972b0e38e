"""Renewing leases (§6)."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta
from typing import Any

import psycopg
import pytest

from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Succeeded
from django_belay.storage.base import Ack, Applied, ClaimRound, Demand, Renewal, Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import claim_unlimited

TTL = timedelta(seconds=30)


def claim(store: Storage, clock: SimClock, count: int, name: str = "node:1:1") -> list[Lease]:
    store.insert_jobs([NewJob(kind="k") for _ in range(count)], now=clock.now())
    round_ = ClaimRound(leased_by=name, lease_until=clock.now() + TTL)
    result = claim_unlimited(store, round_, demands=[Demand(queue="default", take=count)], now=clock.now())
    return [Lease.from_job(job) for job in result.jobs]


def renewal(renewed: Iterable[Lease] = (), lost: Iterable[Lease] = ()) -> Renewal:
    return Renewal(
        renewed=frozenset(lease.key for lease in renewed), lost=frozenset(lease.key for lease in lost)
    )


def test_find_claimed_returns_unchanged_leases_of_claim_round(store: Storage, clock: SimClock) -> None:
    unchanged, renewed, finished = claim(store, clock, 3, "node:1:1")
    claim(store, clock, 1, "node:1:2")
    rounds = [ClaimRound(leased_by=f"node:1:{n}", lease_until=clock.now() + TTL) for n in (1, 3)]
    store.ack(Ack(lease=finished, outcome=Succeeded()), now=clock.now())
    store.renew_leases([renewed], until=clock.now() + 2 * TTL)
    assert store.find_claimed(rounds) == [unchanged]
    assert store.find_claimed([]) == []


def test_renewal_changes_only_lease_until(store: Storage, clock: SimClock) -> None:
    [lease] = claim(store, clock, 1)
    before = store.get_job(lease.job_id)
    until = clock.now() + 2 * TTL
    assert store.renew_leases([lease], until=until) == renewal({lease})
    before.lease_until = until
    assert store.get_job(lease.job_id) == before


def test_superseded_lease_is_lost_and_current_lease_is_renewed(store: Storage, clock: SimClock) -> None:
    """A worker can claim a job again while its earlier attempt is still running."""
    [lease] = claim(store, clock, 1)
    older = Lease(job_id=lease.job_id, attempt=1, leased_by="node:1:0")
    result = store.renew_leases([older, lease, older], until=clock.now() + 2 * TTL)
    assert result == renewal({lease}, {older})


def test_superseded_lease_is_lost_even_if_row_is_locked(
    store: Storage, clock: SimClock, behaviour_params: dict[str, str]
) -> None:
    [lease] = claim(store, clock, 1)
    older = Lease(job_id=lease.job_id, attempt=1, leased_by="node:1:0")
    with psycopg.connect(**behaviour_params) as other:  # type: ignore[arg-type]
        other.execute("SELECT 1 FROM belay_jobs FOR UPDATE")
        assert store.renew_leases([older, lease], until=clock.now() + 2 * TTL) == renewal(lost={older})


def test_renewal_matches_job_id_and_holder_together(store: Storage, clock: SimClock) -> None:
    [first] = claim(store, clock, 1, "node:1:1")
    [second] = claim(store, clock, 1, "node:1:2")
    swapped = [
        Lease(job_id=first.job_id, attempt=1, leased_by=second.leased_by),
        Lease(job_id=second.job_id, attempt=1, leased_by=first.leased_by),
    ]
    until = clock.now() + 2 * TTL
    assert store.renew_leases(swapped, until=until) == renewal(lost=swapped)
    assert store.get_job(first.job_id).lease_until != until


@pytest.mark.parametrize("state", ["ready", "succeeded", "awaiting"])
def test_lease_is_lost_when_job_is_not_running(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any], state: str
) -> None:
    left, kept = claim(store, clock, 2)
    connection.execute("UPDATE belay_jobs SET state = %s WHERE id = %s", (state, left.job_id))
    result = store.renew_leases([left, kept], until=clock.now() + 2 * TTL)
    assert result == renewal({kept}, {left})


def test_lease_is_lost_when_job_is_deleted(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    [lease] = claim(store, clock, 1)
    connection.execute("DELETE FROM belay_jobs")
    assert store.renew_leases([lease], until=clock.now()) == renewal(lost={lease})


def test_locked_row_is_skipped_without_losing_lease(
    store: Storage, clock: SimClock, behaviour_params: dict[str, str]
) -> None:
    locked, free = claim(store, clock, 2)
    until = clock.now() + 2 * TTL
    with psycopg.connect(**behaviour_params) as acker:
        acker.execute("SELECT FROM belay_jobs WHERE id = %s FOR UPDATE", (locked.job_id,))
        result = store.renew_leases([locked, free], until=until)
        assert result == renewal({free})
    assert store.renew_leases([locked], until=until) == renewal({locked})


def test_foreign_key_lock_does_not_block_renewal_or_ack(
    store: Storage, clock: SimClock, behaviour_params: dict[str, str]
) -> None:
    """A foreign key check locks the row until its transaction ends, which may take as long as the job."""
    [lease] = claim(store, clock, 1)
    with psycopg.connect(**behaviour_params) as referring:  # type: ignore[arg-type]
        referring.execute("SELECT FROM belay_jobs WHERE id = %s FOR KEY SHARE", (lease.job_id,))
        assert store.renew_leases([lease], until=clock.now() + 2 * TTL) == renewal({lease})
        assert store.ack(Ack(lease=lease, outcome=Succeeded()), now=clock.now()) == Applied(
            lease.job_id, "succeeded"
        )


def test_renewing_no_leases(store: Storage, clock: SimClock) -> None:
    assert store.renew_leases([], until=clock.now()) == renewal()


def test_lease_renewed_while_its_row_is_locked_is_not_reclaimed(
    store: Storage, make_postgres_store: Any, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    """A second worker sweeps as soon as the lock is released, before the holder's next renewal."""
    other = make_postgres_store()

    def reclaim() -> list[int]:
        return [job.job_id for job in other.reclaim_expired(now=clock.now(), backoff=lambda _: TTL)]

    healthy, dead = claim(store, clock, 2)
    with connection.transaction():
        connection.execute("UPDATE belay_jobs SET priority = 1")
        for _ in range(6):
            store.renew_leases([healthy], until=clock.advance(TTL / 3) + TTL)
    assert reclaim() == [dead.job_id]
    clock.advance(TTL)
    assert reclaim() == [healthy.job_id]
