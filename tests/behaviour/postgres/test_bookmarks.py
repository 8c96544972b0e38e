"""Claims that resume where the previous one stopped, with and without the index of partition keys."""

from __future__ import annotations

import math
import random
from collections import Counter
from datetime import timedelta
from itertools import count
from types import SimpleNamespace

import pytest

from django_belay.contract import admission
from django_belay.contract.admission import Limits, Rate, WindowUsage, window_start
from django_belay.contract.job import Lease
from django_belay.contract.outcome import Succeeded
from django_belay.records.slices import Slices
from django_belay.storage.base import Ack
from django_belay.storage.postgres import bookmark, claims
from django_belay.storage.postgres.pipeline import PipelinedTransaction
from tests.behaviour.postgres import bookmarks_helpers
from tests.behaviour.postgres.bookmarks_helpers import PARTITION, QUEUE

key_index = bookmarks_helpers.key_index
old_transaction = bookmarks_helpers.old_transaction
worker = bookmarks_helpers.worker

PER_TENANT = Limits(global_limit=2, partition=PARTITION)


@pytest.fixture(params=[1, 2, 10], ids="1 in {} ready".format)
def stale_statistics(request, worker, connection):
    """Statistics from a time when the table had few ready jobs. They survive ``TRUNCATE``."""
    worker.add(["x" * 300] * 300)
    connection.execute("UPDATE belay_jobs SET state = 'running' WHERE id %% %s <> 0", [request.param])
    connection.execute("ANALYZE belay_jobs; TRUNCATE belay_jobs")


def ids(jobs):
    return [job.id for job in jobs]


def expect(connection, take, limits, finished, now):
    """Return the IDs that the contract's rules pick from the whole table."""
    rows = connection.execute(
        "SELECT id, COALESCE(input ->> %s, ''), state, ready_at FROM belay_jobs"
        " ORDER BY priority, ready_at NULLS FIRST, id",
        [PARTITION.key],
    ).fetchall()
    running = Counter(key for pk, key, state, _ in rows if state == "running" and pk not in ids(finished))
    due = [
        (pk, key)
        for pk, key, state, at in rows
        if (state == "ready" and at is None) or (state in ("ready", "awaiting") and at and at <= now)
    ]
    limits = limits or Limits()
    if (rate := limits.rate) and rate.strict:
        counters = Slices(rate, QUEUE, now)

        def read(*bounds):
            query = "SELECT window_start, count FROM belay_rate WHERE bucket = %s AND window_start BETWEEN %s AND %s"
            return dict(connection.execute(query, bounds).fetchall())

        def admit(key):
            return min(take, rate.get_room(counters.count_unsliced(read) + counters.count_sliced(read, key)))

        if limits.has_key_rates:
            rooms = {key: iter(range(admit(key), 0, -1)) for key in {key for _, key in due}}
            due = [(pk, key) for pk, key in due if next(rooms[key], 0)]
        else:
            take = admit("")
    elif rate:
        counts = dict(connection.execute("SELECT window_start, count FROM belay_rate").fetchall())
        window = admission.window_start(now, rate.period_s)
        used = WindowUsage(current=counts.get(window, 0), previous=counts.get(window - rate.period_s, 0))
        take = min(take, rate.get_room(admission.units_spent(rate, used, now=now)))
    if limits.partition:
        ranks = Counter(running)
        due = [
            (pk, key) for pk, key in due if ranks.update([key]) or ranks[key] <= (limits.global_limit or 3)
        ]
    elif limits.global_limit:
        take = min(take, max(limits.global_limit - running.total(), 0))
    return [pk for pk, _ in due[:take]]


@pytest.mark.first_case
@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=pytest.mark.release) if n % 7 else n for n in range(42)]
)
def test_claims_follow_the_rules_of_the_contract(request, worker, connection, clock, monkeypatch, seed):
    """Without late commits, neither a bookmark nor the index changes which jobs are claimed."""
    rng = random.Random(seed)
    if seed % 2:
        request.getfixturevalue("key_index")
    monkeypatch.setattr(claims, "WIDTH_FACTOR", 1)
    monkeypatch.setattr(claims, "WIDTH_GROWTH", 2)
    if seed % 5:
        monkeypatch.setattr(bookmark, "MIN_ENTRIES", 0)
        monkeypatch.setattr(bookmark, "TIME_PER_ENTRY", timedelta(seconds=rng.choice([0.1, 60])))
    if seed % 3:
        monkeypatch.setattr(bookmark, "MIN_DEAD_ENTRIES", -math.inf)
    rate = rng.choice([None, Rate(allowed=rng.randint(10, 40), period_s=3, estimate=rng.randint(0, 3))])
    partition = rng.choice([None, PARTITION, PARTITION])
    if seed >= 30:
        flags = {"strict": True, "per_key": seed % 3 < 2}
        rate = Rate(allowed=rng.randint(4, 12), period_s=3, estimate=rng.randint(1, 3), **flags)
    limits = Limits(global_limit=rng.choice([None, 1, 2, 7]), rate=rate, partition=partition)
    limits = limits if limits.is_limited else None

    def add(earliest):
        keys = rng.choice([["a"] * 25, ["b"] * 12, rng.choices(["a", "b", "c", "", "de"], k=4)])
        ready_at = clock.now() + timedelta(seconds=rng.randint(earliest, 3))
        worker.add(keys, priority=rng.choice([-1, 0, 0, 5]), ready_at=ready_at)

    for _ in range(12):
        add(-9)
    connection.execute("UPDATE belay_jobs SET input = '{}' WHERE id % 17 = 0")
    connection.execute("UPDATE belay_jobs SET ready_at = NULL WHERE id % 23 = 0")
    connection.execute("UPDATE belay_jobs SET state = 'awaiting' WHERE id % 6 = 0")
    running = []
    for _ in range(50):
        clock.advance(timedelta(seconds=rng.choice([0.001, 0.25, 0.9])))
        if rng.random() < 0.2:
            add(0)
        if rng.random() < 0.1:
            worker.store.debit_counters(
                [(f"queue:{QUEUE}", window_start(clock.now(), 3), rng.randint(-30, 9))], now=clock.now()
            )
        if limits and rng.random() < 0.3:
            is_due = bool(expect(connection, 1, None, [], clock.now()))
            assert worker.call(limited=[QUEUE]).claimable == (QUEUE,) * is_due
        finished = [job for job in running if rng.random() < 0.6]
        take = rng.randint(1, 8)
        expected = expect(connection, take, limits, finished, clock.now())
        claimed = worker.claim(take, limits, finished)
        assert ids(claimed) == expected
        running = [job for job in running if job not in finished] + claimed


def test_jobs_behind_full_partition_are_claimed_in_order(worker, key_index):
    rows = worker.add("a" * 600 + "bcbb")
    assert ids(worker.claim(9, PER_TENANT)) == [*rows[:2], *rows[600:603]]
    assert worker.claim(9, PER_TENANT) == []


def test_job_behind_a_backlog_without_ready_at_is_claimed(worker, connection, monkeypatch):
    monkeypatch.setattr(claims, "MAX_WIDTH", 20)
    rows = worker.add("a" * 100 + "b")
    connection.execute("UPDATE belay_jobs SET ready_at = NULL")
    assert ids(worker.claim(3, PER_TENANT)) == [*rows[:2], rows[-1]]


def test_long_search_returns_its_jobs_before_their_leases_expire(worker, monkeypatch):
    rows = worker.add("a" * 100 + "b")
    monkeypatch.setattr(claims, "time", SimpleNamespace(monotonic=count(step=3600).__next__))
    assert ids(worker.claim(3, PER_TENANT)) == rows[:2]
    monkeypatch.undo()
    assert ids(worker.claim(3, PER_TENANT)) == rows[-1:]


@pytest.mark.release
def test_backlog_of_full_partition_is_not_read(worker, stale_statistics, key_index, clock):
    worker.add("a" * 10_000 + "b")
    clock.advance(timedelta(seconds=1))
    assert worker.count_reads(lambda: worker.claim(5, PER_TENANT)) < 1_000


@pytest.mark.release
@pytest.mark.parametrize("has_index", [True, False])
def test_claim_behind_a_noisy_tenant_visits_neither_its_backlog_nor_every_key(
    request, worker, stale_statistics, clock, monkeypatch, has_index
):
    if has_index:
        request.getfixturevalue("key_index")
    noisy, others = worker.add("a" * 3_000), worker.add(map(str, range(3_000)))
    clock.advance(timedelta(seconds=1))
    first = worker.claim(5, PER_TENANT)
    round_trips, flush, second = [], PipelinedTransaction._flush, []

    def claim():
        with monkeypatch.context() as patch:
            patch.setattr(PipelinedTransaction, "_flush", lambda *a, **k: round_trips.append(flush(*a, **k)))
            second.extend(worker.claim(5, PER_TENANT, first))

    assert worker.count_reads(claim) < 200
    assert len(round_trips) == 1
    assert ids(first + second) == [*noisy[:2], *others[:3], *noisy[2:4], *others[3:6]]


@pytest.mark.parametrize("limits", [None, Limits(rate=Rate(allowed=10**6, period_s=60))])
def test_claim_beside_an_old_transaction_rescans_dead_entries_only_now_and_then(
    worker, stale_statistics, old_transaction, connection, clock, monkeypatch, limits
):
    monkeypatch.setattr(claims, "time", SimpleNamespace(monotonic=lambda: 0))
    [first, *_] = worker.add("a" * 5_000, priority=-1)
    rows = worker.add("a" * 5_010)
    finish = "UPDATE belay_jobs SET state = 'succeeded' WHERE id > %s AND id < %s"
    connection.execute(finish, [first, rows[-10]])
    enqueued_at = clock.now()
    clock.advance(timedelta(seconds=5))
    assert worker.count_reads(lambda: worker.claim(3, limits)) > 9_000
    assert worker.count_reads(lambda: worker.claim(2, limits)) < 100
    # A late commit waits for the next scan from the start, and a new urgent job does not.
    [late], [urgent] = (
        worker.add("a", ready_at=enqueued_at - timedelta(seconds=1)),
        worker.add("a", priority=-1),
    )
    assert ids(worker.claim(2, limits)) == [urgent, rows[-6]]
    clock.advance(timedelta(milliseconds=45))  # Four seconds for a million entries.
    assert ids(worker.claim(2, limits)) == [late, rows[-5]]


@pytest.mark.parametrize("limits", [None, Limits(global_limit=1_000)])
def test_bookmark_outlasts_a_slow_scan(worker, old_transaction, connection, clock, monkeypatch, limits):
    """On an overloaded server, repeating the scan in every claim would add to the overload."""
    monkeypatch.setattr(bookmark, "MIN_ENTRIES", 200)
    monkeypatch.setattr(bookmark, "CLAIMS_PER_SLOW_SCAN", 5)
    monkeypatch.setattr(claims, "time", SimpleNamespace(monotonic=count().__next__))  # A claim takes seconds.
    rows = worker.add("a" * 520)
    connection.execute("UPDATE belay_jobs SET state = 'succeeded' WHERE id < %s", [rows[500]])

    def is_rescan(after_s):
        clock.advance(after_s)
        return worker.count_reads(lambda: worker.claim(1, limits)) >= 500

    assert [is_rescan(2) for _ in range(10)] == [True, False, False, False, False] * 2
    # A worker that rarely claims doesn't make a late commit wait for several claims.
    assert [is_rescan(60) for _ in range(2)] == [True, True]


def test_passed_keys_are_looked_up_without_their_dead_entries(
    worker, key_index, old_transaction, connection, clock
):
    worker.add("abc" * 500)
    connection.execute("UPDATE belay_jobs SET state = 'succeeded'")
    clock.advance(5)
    noisy, others = worker.add("a" * 600), worker.add("bc")
    clock.advance(5)
    first, second = [], []
    # Only the scan from the start passes them.
    assert 1_500 < worker.count_reads(lambda: first.extend(worker.claim(4, PER_TENANT))) < 2_200
    assert worker.count_reads(lambda: second.extend(worker.claim(4, PER_TENANT, first))) < 100
    assert ids(first + second) == [*noisy[:2], *others, *noisy[2:4]]


def test_released_member_does_not_wait_for_a_scan_from_the_start(worker, clock, monkeypatch):
    monkeypatch.setattr(bookmark, "MIN_ENTRIES", 0)
    worker.add("a", workflow_id="w", wf_name="first")
    second = worker.add("a", workflow_id="w", wf_name="second", wf_deps=("first",), state="held")
    worker.add("abc")
    clock.advance(timedelta(seconds=5))
    [first, _] = worker.claim(2)
    worker.store.ack(Ack(Lease.from_job(first), Succeeded()), now=clock.now())
    monkeypatch.setattr(bookmark, "TIME_PER_ENTRY", timedelta(hours=1))
    assert ids(worker.claim(1)) == second


def test_late_commit_is_claimed_first_while_the_start_of_the_queue_is_cheap_to_read(worker, clock):
    enqueued_at = clock.now()
    rows = worker.add("abc", ready_at=clock.advance(timedelta(seconds=5)))
    clock.advance(timedelta(seconds=5))
    assert ids(worker.claim(1)) == rows[:1]
    late = worker.add("a", ready_at=enqueued_at)
    assert ids(worker.claim(1)) == late


def test_key_longer_than_index_entry_limit(worker, key_index):
    """The table is shared with other SDKs, so an extra index must never cause an insert to fail."""
    rng = random.Random(1)
    rows = worker.add(["".join(chr(rng.randrange(0x4E00, 0x9FFF)) for _ in range(2_000))])
    assert ids(worker.claim(9, PER_TENANT)) == rows


@pytest.mark.release
@pytest.mark.parametrize("tenants", [1, 300])
def test_claim_behind_tenants_at_their_rate_limit_does_not_read_their_backlog(
    worker, key_index, stale_statistics, clock, monkeypatch, tenants
):
    limits = Limits(rate=Rate(allowed=1, period_s=86_400, strict=True, per_key=True), partition=PARTITION)
    worker.add([f"noisy {number % tenants}" for number in range(6_000)])
    assert len(worker.claim(tenants, limits)) == tenants
    clock.advance(timedelta(hours=2))  # Their leases expire.
    others = worker.add("abcdef")
    clock.advance(timedelta(seconds=5))
    claimed, round_trips, flush = [], [], PipelinedTransaction._flush

    def claim():
        with monkeypatch.context() as patch:
            patch.setattr(PipelinedTransaction, "_flush", lambda *a, **k: round_trips.append(flush(*a, **k)))
            claimed.extend(worker.claim(2, limits))

    assert worker.count_reads(claim) < 3_000  # A scan from the start visits each key.
    round_trips.clear()
    assert worker.count_reads(claim) < 50
    assert len(round_trips) == 1
    assert ids(claimed) == others[:4]
