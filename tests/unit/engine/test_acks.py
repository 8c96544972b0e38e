"""The ack writer's handling of each failure that the storage protocol allows."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from datetime import datetime
from itertools import chain, repeat
from typing import Any
from unittest import mock

import pytest

from django_belay.contract.backoff import ExponentialBackoff
from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Failed, Succeeded
from django_belay.engine.logs.log_writer import LogWriter
from django_belay.engine.worker.acks import LOG_PAUSE_S, AckWriter
from django_belay.exceptions import Contended, StorageError, Unavailable
from django_belay.storage.base import Ack, AckGroupError, AckResult, Applied, Stale
from django_belay.testing.clock import SimClock
from tests.unit.engine.factories import make_lease


class FakeStorage:
    """The storage methods that the ack writer uses, with switches to make them fail."""

    def __init__(self) -> None:
        self.is_down = False
        self.poison: set[int] = set()
        self.stale: set[int] = set()
        self.locked: set[int] = set()
        self.reports_each_failure = True
        self.rejects_follow_ups = False
        self.written: list[Ack] = []
        self.groups: list[int] = []

    def ack(self, ack: Ack, *, now: datetime) -> AckResult:
        job_id = ack.lease.job_id
        if self.is_down:
            raise Unavailable("down")
        if job_id in self.locked:
            raise Contended("held")
        if self._rejects(ack):
            raise StorageError("rejected")
        if job_id in self.stale:
            return Stale(job_id)
        self.written.append(ack)
        return Applied(job_id, "succeeded")

    def _rejects(self, ack: Ack) -> bool:
        if ack.enqueue and self.rejects_follow_ups:
            return True
        return ack.lease.job_id in self.poison and isinstance(ack.outcome, Succeeded)

    def ack_group(self, acks: Sequence[Ack], *, now: datetime) -> list[AckResult]:
        self.groups.append(len(acks))
        if self.is_down:
            raise Unavailable("down")
        if not self.reports_each_failure and any(self._rejects(ack) for ack in acks):
            raise StorageError("rejected")
        results: list[AckResult | None] = []
        failures: dict[int, Exception] = {}
        for index, ack in enumerate(acks):
            try:
                results.append(self.ack(ack, now=now))
            except StorageError as error:
                results.append(None)
                failures[index] = error
        if failures:
            raise AckGroupError(results, failures)
        return [result for result in results if result is not None]


@pytest.fixture
def storage() -> FakeStorage:
    return FakeStorage()


@pytest.fixture
def done() -> list[Lease]:
    return []


@pytest.fixture
def late() -> list[Lease]:
    return []


def simplify(ack: Ack, error: Exception) -> Ack:
    return Ack(lease=ack.lease, outcome=Failed(error={"error": str(error)}), enqueue=(NewJob(kind="after"),))


MakeAcks = Callable[..., AckWriter]


@pytest.fixture
def make_acks(storage: FakeStorage, done: list[Lease], late: list[Lease]) -> MakeAcks:
    def make(retry_s: float = 900.0, simplify: Callable[[Ack, Exception], Ack] = simplify) -> AckWriter:
        fake: Any = storage
        return AckWriter(
            fake,
            SimClock(),
            LogWriter(fake, SimClock()),
            retry_s=retry_s,
            simplify=simplify,
            on_done=done.extend,
            on_delayed=late.extend,
        )

    return make


def put(acks: AckWriter, *job_ids: int) -> None:
    for job_id in job_ids:
        acks.put(Ack(lease=make_lease(job_id), outcome=Succeeded(b"1")))


def run_until_written(acks: AckWriter, max_iterations: int = 200) -> None:
    for _ in range(max_iterations):
        if not acks.pending:
            return
        acks.run_once()
    raise AssertionError(f"Acks still pending: {acks.pending}")


def test_pending_acks_are_written_as_one_group(
    make_acks: MakeAcks, storage: FakeStorage, done: list[Lease]
) -> None:
    acks = make_acks()
    put(acks, 1, 2, 3)
    acks.run_once()
    assert storage.groups == [3]
    assert [lease.job_id for lease in done] == [1, 2, 3]
    assert acks.pending == 0


@pytest.mark.parametrize(
    ("follow_ups", "stale", "expected"),
    [((), (), 0), ([NewJob(kind="k")], (), 1), ([NewJob(kind="k")], [1], 0)],
)
def test_ack_that_may_release_a_job_is_reported(follow_ups: Any, stale: Any, expected: int) -> None:
    storage: Any = FakeStorage()
    storage.stale = stale
    calls: list[None] = []
    acks = AckWriter(
        storage,
        SimClock(),
        LogWriter(storage, SimClock()),
        retry_s=1,
        simplify=simplify,
        on_done=len,
        on_released=lambda: calls.append(None),
    )
    acks.put(Ack(make_lease(1), Succeeded(), tuple(follow_ups)))
    acks.run_once()
    assert len(calls) == expected


def test_stale_acks_are_discarded_silently(
    make_acks: MakeAcks, storage: FakeStorage, done: list[Lease], caplog: pytest.LogCaptureFixture
) -> None:
    acks = make_acks()
    storage.stale = {2}
    put(acks, 1, 2)
    acks.run_once()
    assert (acks.pending, len(storage.written), len(done)) == (0, 1, 2)
    assert not caplog.records


def test_outage_delays_acks_and_is_logged_once(
    make_acks: MakeAcks, storage: FakeStorage, late: list[Lease], caplog: pytest.LogCaptureFixture
) -> None:
    acks = make_acks()
    storage.is_down = True
    put(acks, 1, 2)
    acks.run_once()
    put(acks, 3)
    acks.run_once()
    acks.run_once()
    assert acks.pending == 3
    assert {lease.job_id for lease in late} == {1, 2, 3}
    storage.is_down = False
    run_until_written(acks)
    assert sorted(ack.lease.job_id for ack in storage.written) == [1, 2, 3]
    assert caplog.text.count("keeping job outcomes in memory") == 1


def test_acks_are_dropped_after_retry_period(
    make_acks: MakeAcks, storage: FakeStorage, done: list[Lease], caplog: pytest.LogCaptureFixture
) -> None:
    acks = make_acks(retry_s=0.0)
    storage.is_down = True
    put(acks, 1)
    run_until_written(acks)
    assert not storage.written
    assert [lease.job_id for lease in done] == [1]
    assert "Dropped the outcome of 1 job" in caplog.text


def test_contended_ack_is_retried_with_zero_retry_period(make_acks: MakeAcks, storage: FakeStorage) -> None:
    """With ACK_RETRY=0, a lease renewal that briefly locks the row must not make the job run again."""
    acks = make_acks(retry_s=0.0)
    storage.locked, storage.poison = {1}, {2}
    put(acks, 1, 2)
    acks.run_once()
    storage.locked = set()
    run_until_written(acks)
    outcomes = {ack.lease.job_id: type(ack.outcome) for ack in storage.written}
    assert outcomes == {1: Succeeded, 2: Failed}


@pytest.mark.parametrize("reports_each_failure", [True, False])
def test_rejected_ack_fails_only_its_own_job(
    make_acks: MakeAcks, storage: FakeStorage, reports_each_failure: bool
) -> None:
    acks = make_acks()
    storage.poison, storage.reports_each_failure = {2}, reports_each_failure
    put(acks, 1, 2, 3)
    run_until_written(acks)
    outcomes = {ack.lease.job_id: (type(ack.outcome), len(ack.enqueue)) for ack in storage.written}
    assert outcomes == {1: (Succeeded, 0), 3: (Succeeded, 0), 2: (Failed, 1)}


def test_failure_is_stored_without_rejected_follow_up(make_acks: MakeAcks, storage: FakeStorage) -> None:
    acks = make_acks()
    storage.poison, storage.rejects_follow_ups = {1}, True
    put(acks, 1)
    run_until_written(acks)
    assert [(type(ack.outcome), ack.enqueue) for ack in storage.written] == [(Failed, ())]


def test_fallback_ack_is_retried_after_outage(make_acks: MakeAcks, storage: FakeStorage) -> None:
    errors = [Unavailable("down")]

    def simplify_later(ack: Ack, error: Exception) -> Ack:
        if errors:
            raise errors.pop()
        return simplify(ack, error)

    acks = make_acks(simplify=simplify_later)
    storage.poison = {1}
    put(acks, 1)
    run_until_written(acks)
    assert [type(ack.outcome) for ack in storage.written] == [Failed]


def test_a_job_claimed_again_drops_its_pending_ack(
    make_acks: MakeAcks, storage: FakeStorage, done: list[Lease]
) -> None:
    acks = make_acks()
    storage.is_down = True
    put(acks, 1, 2)
    acks.run_once()
    acks.forget({1})
    storage.is_down = False
    run_until_written(acks)
    assert [ack.lease.job_id for ack in storage.written] == [2]
    assert sorted(lease.job_id for lease in done) == [1, 2]


def test_locked_row_does_not_delay_other_acks(
    make_acks: MakeAcks, storage: FakeStorage, late: list[Lease], caplog: pytest.LogCaptureFixture
) -> None:
    """A row that another session has locked with FOR UPDATE does not count as an outage."""
    acks = make_acks()
    storage.locked = {1}
    put(acks, 1, 2)
    acks.run_once()
    put(acks, 3)
    acks.run_once()
    assert [ack.lease.job_id for ack in storage.written] == [2, 3]
    assert [lease.job_id for lease in late] == [1]
    assert not caplog.records
    storage.locked = set()
    run_until_written(acks)
    assert [ack.lease.job_id for ack in storage.written] == [2, 3, 1]


def test_further_locked_rows_do_not_postpone_a_retry(make_acks: MakeAcks, storage: FakeStorage) -> None:
    acks = make_acks()
    acks._contention_backoff = ExponentialBackoff(600, 600)
    storage.locked = {1, 2}
    put(acks, 1)
    acks.run_once()
    retry_at, acks._contention_backoff = acks._retry_at, ExponentialBackoff(6000, 6000)
    put(acks, 2)
    acks.run_once()
    assert acks._retry_at == retry_at
    put(acks, 2)
    with mock.patch("time.monotonic", side_effect=chain([retry_at - 1], repeat(retry_at + 1))):
        acks.run_once()  # The retry becomes due during this write.
    assert acks._retry_at == retry_at


def test_locked_row_does_not_postpone_the_retry_of_a_log(make_acks: MakeAcks, storage: FakeStorage) -> None:
    acks = make_acks()
    acks._contention_backoff = ExponentialBackoff(600, 600)
    storage.locked = {2}
    put(acks, 1, 2)
    with (
        mock.patch.object(acks.logs, "write_closed", return_value={1}),
        mock.patch("time.monotonic", return_value=100.0),
    ):
        acks.run_once()
    assert acks._retry_at == 100.0 + LOG_PAUSE_S


def test_single_locked_row_is_not_an_outage(make_acks: MakeAcks, storage: FakeStorage) -> None:
    acks = make_acks()
    storage.locked = {1}
    put(acks, 1)
    acks.run_once()
    put(acks, 2)
    acks.run_once()
    assert [ack.lease.job_id for ack in storage.written] == [2]


def test_locked_row_does_not_delay_other_acks_after_outage(make_acks: MakeAcks, storage: FakeStorage) -> None:
    acks = make_acks()
    storage.is_down = True
    put(acks, 1, 2)
    acks.run_once()
    storage.is_down, storage.locked = False, {1}
    while not storage.written:
        acks.run_once()
    put(acks, 3)
    for _ in range(20):
        acks.run_once()
        if acks.pending == 1:
            break
    assert [ack.lease.job_id for ack in storage.written] == [2, 3]


def test_writer_returns_from_a_very_short_wait(make_acks: MakeAcks, monkeypatch: pytest.MonkeyPatch) -> None:
    """A wait is very short when the deferred acks are almost due."""

    monkeypatch.setattr("django_belay.engine.worker.acks.IDLE_WAIT_S", 1e-9)

    def wait_briefly() -> None:
        for _ in range(20_000):
            make_acks().run_once()

    thread = threading.Thread(target=wait_briefly, daemon=True)
    thread.start()
    thread.join(30)
    assert not thread.is_alive()
