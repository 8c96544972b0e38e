"""Acks that are written in the same request and transaction as a claim."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from django_belay.contract.job import Job
from django_belay.contract.outcome import Succeeded
from django_belay.storage.base import Ack, AckResult, Applied, ClaimRound, Demand
from django_belay.storage.journal.rpc import connection
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import LEASE_TTL, add, add_running, claim_one, get_states, make_ack
from tests.behaviour.rpc_server import ServerThread


class Journal:
    """A client and a replaceable journal owner."""

    def __init__(self, own: Callable[[], JournalStore], path: Path, clock: SimClock) -> None:
        self._own, self._clock = own, clock
        self.owner = ServerThread(own(), path)
        self.client = RemoteStore(self.owner.connect, timeout_s=30.0)

    def close(self) -> None:
        self.owner.stop()
        self.owner.store.close()

    def replace_owner(self) -> None:
        self.close()
        self.owner = ServerThread(self._own(), self.owner.path)

    def ack_and_claim(self, *acks: Ack) -> tuple[list[AckResult | None], list[Job]]:
        now = self._clock.now()
        round_ = ClaimRound(leased_by="next", lease_until=now + LEASE_TTL)
        demands = [Demand(queue="default", take=1)]
        results, claimed = self.client.ack_and_claim(acks, round_, demands=demands, now=now)
        return results, list(claimed.jobs)


@pytest.fixture
def journal(
    own_journal: Callable[[], JournalStore], tmp_path_factory: pytest.TempPathFactory, clock: SimClock
) -> Iterator[Journal]:
    journal = Journal(own_journal, tmp_path_factory.mktemp("s") / "s", clock)
    with closing(journal), closing(journal.client):
        add(journal.client, clock, 3, input={"n": [1]})
        yield journal


def test_acks_and_claim_share_one_write_and_survive_a_takeover(journal: Journal, clock: SimClock) -> None:
    store = journal.client
    [core], [extended] = add_running(store, clock), add_running(store, clock, priority=1)
    writes: list[int] = []
    journal.owner.store.watch(lambda sequence, *_: writes.append(sequence))
    results, [job] = journal.ack_and_claim(make_ack(core, Succeeded(b"1")), make_ack(extended))
    assert results == [Applied(core.id, "succeeded"), Applied(extended.id, "succeeded")]
    assert writes == [journal.owner.store.journal.durable_sequence]
    assert job == store.get_job(job.id)
    journal.replace_owner()
    assert get_states(store, [core.id, extended.id]) == ["succeeded", "succeeded"]
    assert (store.get_job(core.id).result, store.get_job(extended.id).result) == (b"1", None)
    assert journal.ack_and_claim(make_ack(job))[0] == [Applied(job.id, "succeeded")]


def test_stale_and_repeated_acks_are_not_written(journal: Journal, clock: SimClock) -> None:
    stale, held = map(make_ack, add_running(journal.client, clock, 2))
    journal.client.release([stale.lease], now=clock.now())
    claim_one(journal.client, clock, queue="running")
    assert journal.ack_and_claim(stale, held, held)[0] == [
        None,
        Applied(held.lease.job_id, "succeeded"),
        None,
    ]
    assert journal.ack_and_claim(held)[0] == [None]
    assert get_states(journal.client, [stale.lease.job_id]) == ["running"]


def test_ack_resent_to_a_new_owner_is_reported_as_applied(
    journal: Journal, clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_response(self: connection.Connection, **kwargs: Any) -> None:
        patch.undo()
        self.receive(**kwargs)
        journal.replace_owner()
        raise connection.ConnectionLost

    [job] = add_running(journal.client, clock)
    with monkeypatch.context() as patch:
        patch.setattr(connection.Connection, "receive", lose_response)
        assert journal.ack_and_claim(make_ack(job))[0] == [Applied(job.id, "succeeded")]


@pytest.mark.parametrize("limit", ["rpc.connection.REQUEST_BYTES", "store.acks.MAX_JOURNAL_RESULT_BYTES"])
def test_oversized_result_does_not_block_the_claim(
    journal: Journal, clock: SimClock, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    small, large = add_running(journal.client, clock, 2)
    monkeypatch.setattr(f"django_belay.storage.journal.{limit}", 1000)
    results, [job] = journal.ack_and_claim(make_ack(small), make_ack(large, Succeeded(b"1" * 1001)))
    assert results == [None, None]
    assert get_states(journal.client, [small.id, large.id, job.id]) == ["running"] * 3
