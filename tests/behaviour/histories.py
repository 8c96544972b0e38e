"""A Hypothesis state machine that applies random ``Storage`` operations to several backends.

If the backends diverge, Hypothesis shrinks the sequence of operations to a short example.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from django_belay.contract import names
from django_belay.contract.actions import Cancel, Erase, Freeze, Move, Reschedule, Retry, Unfreeze
from django_belay.contract.admission import Limits, Partition, Rate, window_start
from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import (
    Awaiting,
    Cancelled,
    Continued,
    Failed,
    Outcome,
    Retried,
    Snoozed,
    Succeeded,
)
from django_belay.contract.state import STATES
from django_belay.records import debounce, lines, messages, step_limits
from django_belay.records.messages import Inbox
from django_belay.records.quotas import Quota
from django_belay.records.reserved import CLEANUP, FIRST_KEY, SERIAL_KEY
from django_belay.records.retention import RetentionPolicy
from django_belay.records.slices import hash_key, to_ms
from django_belay.records.wait_record import wait_record
from django_belay.storage.base import Ack, ClaimRound, CronRow, Demand, JobFilter, NewStep
from django_belay.storage.postgres.store import PostgresStore
from tests.behaviour.comparison import SCHEDULES, Backend, Comparison, claim_order
from tests.behaviour.operations import claim_under_limits, claim_unlimited

MS = timedelta(milliseconds=1)
LEASE_TTL = timedelta(seconds=30)
QUEUES = ("north", "south")
WORKFLOWS = ("flow", "other")
MEMBERS = ("a", "b", "c", "d")
SIGNALS = ("go", "stop", "$children")
STEPS = ("one", "two", "$await:go:1:until", "$await:go:2:until")
KEYS = ("u", "v")


job_numbers = st.integers(0, 30)
job_number_lists = st.lists(job_numbers, min_size=1, max_size=4)
queues = st.sampled_from(QUEUES)
scopes = st.one_of(
    st.sampled_from(["wf:flow", "wf:other", "room"]), st.builds("job#{}".format, st.integers(0, 9))
)
signals = st.sampled_from(SIGNALS)
json_values = st.sampled_from(
    [{}, {"n": 1}, {"text": "grün"}, [1, 2], None, True, "word", 7, {"deep": {"er": [None, 1.5]}}]
)
payloads = st.sampled_from([{}, {"n": 1}, {"text": "grün"}, {"deep": {"er": [None, 1.5]}}])
tenants = st.sampled_from(
    ["x", "y", "", 1, 2, True, 1.5, 1e20, None, {"b": 1, "a": 2}, {"a": 2, "b": 1}, ["x"], "é"]
)
envelopes = st.sampled_from(
    [
        b"1",
        b'{"sum": 3}',
        b'"text"',
        b"null",
        b"[1.0, 1e2]",
        b"\x83a\x07",
        b"12345678901234567890123",
        b'"\\u0000"',
    ]
)
# Milliseconds from now. The range is wide, so that few jobs are tied in claim order.
offsets = st.one_of(st.none(), st.integers(-2_000, 2_000), st.sampled_from([30_000, 90_000]))
rates = st.builds(
    Rate,
    allowed=st.integers(0, 6),
    period_s=st.sampled_from([1, 60]),
    estimate=st.integers(0, 3),
    resource=st.sampled_from([None, "api"]),
)
partitions = st.builds(Partition, column=st.sampled_from(["input", "meta"]), key=st.just("tenant"))
limits = st.builds(
    Limits,
    global_limit=st.one_of(st.none(), st.integers(0, 3)),
    rate=st.one_of(st.none(), rates),
    partition=st.one_of(st.none(), st.none(), partitions),
).filter(lambda limits: limits.is_limited)


@st.composite
def new_jobs(draw: st.DrawFn) -> dict[str, Any]:
    """Draw the fields of a job. Few have extra fields, so that the journal stores many as core jobs."""
    fields: dict[str, Any] = {
        "kind": draw(st.sampled_from(["k", "l"])),
        "queue": draw(queues),
        "max_attempts": draw(st.sampled_from([1, 2, 3, 20])),
        "ready_at": draw(offsets),
    }
    extras = draw(st.sets(st.sampled_from(sorted(_EXTRAS)), max_size=2))
    for extra in sorted(extras):
        fields.update(draw(_EXTRAS[extra]))
    if "unique_key" in fields or "spawned" in fields:
        # PostgreSQL prefers the keyed job when a batch repeats a cron slot. No caller sends such a batch.
        fields.pop("cron_name", None)
        fields.pop("cron_slot", None)
    return fields


def _member(name: str, deps: list[str], ignore: list[str], workflow_id: str | None, *, named: bool) -> Any:
    return {
        "workflow_id": workflow_id,
        "wf_name": name if named else None,
        "wf_deps": tuple(deps),
        "wf_ignore": tuple(ignore),
        "state": "held" if deps and workflow_id else "ready",
    }


_EXTRAS: dict[str, st.SearchStrategy[dict[str, Any]]] = {
    "input": st.builds(lambda value, extra: {"input": {"tenant": value, **extra}}, tenants, payloads),
    "meta": st.builds(lambda value: {"meta": {"tenant": value}}, tenants),
    "priority": st.builds(lambda value: {"priority": value}, st.sampled_from([-1, 1, 5])),
    "partition_key": st.just({"partition_key": "p"}),
    "workflow": st.builds(
        _member,
        st.sampled_from(MEMBERS),
        st.lists(st.sampled_from([*MEMBERS, "missing"]), max_size=2, unique=True),
        st.lists(st.sampled_from(["failed", "cancelled"]), max_size=2, unique=True),
        st.sampled_from(WORKFLOWS),
        named=st.sampled_from([True, True, True, False]),
    ),
    "unique": st.builds(
        lambda key, mode: {"unique_key": f"{key}@7" if mode == "window" else key, "unique_mode": mode},
        st.sampled_from(["u", "v"]),
        st.sampled_from(["incomplete", "incomplete", "window", "always"]),
    ),
    "cron": st.builds(
        lambda name, slot: {"cron_name": name, "cron_slot": slot},
        st.sampled_from(SCHEDULES),
        st.integers(-2, 2),
    ),
    "parent": st.builds(lambda number: {"parent_id": number}, job_numbers),
    "spawned": st.builds(lambda number, index: {"spawned": (number, index)}, job_numbers, st.integers(0, 2)),
    "budget": st.builds(
        lambda usd, tokens: {"budget_usd_micros": usd, "budget_tokens": tokens},
        st.sampled_from([None, 100]),
        st.sampled_from([None, 0, 10]),
    ),
}

outcomes = st.one_of(
    st.tuples(st.just("succeeded"), st.one_of(st.none(), envelopes)),
    st.tuples(st.just("succeeded"), st.none()),
    st.tuples(st.just("retried"), st.sampled_from([-5, 1, 1000, 20_000])),
    st.tuples(st.just("failed"), st.sampled_from(["boom", "grün \ud800", "nul \0"])),
    st.tuples(st.just("cancelled"), st.sampled_from(["cancelled", "why not"])),
    st.tuples(st.just("snoozed"), st.sampled_from([-5, 0, 1000, 20_000])),
    st.tuples(st.just("awaiting"), st.tuples(signals, st.one_of(st.none(), scopes), offsets, st.booleans())),
)

keys = st.sampled_from(KEYS)
step_rates = st.sampled_from(
    [
        step_limits.StepLimit(name="single", key_hash=hash_key(""), quotas=(Quota(allowed=2, period_s=1),)),
        step_limits.StepLimit(
            name="double",
            key_hash=hash_key("x"),
            quotas=(
                Quota(allowed=3, period_s=60),
                Quota(allowed=1, period_s=1),
            ),
        ),
    ]
)


class StorageMachine(RuleBasedStateMachine):
    """A random sequence of storage operations. A subclass supplies the backends."""

    make_comparison: Callable[[], Comparison]
    tear_down: Callable[[Comparison], None]

    def __init__(self) -> None:
        super().__init__()
        self.comparison = type(self).make_comparison()
        self.rounds = 0
        self.used_times: set[datetime] = set()
        self.tickets: dict[tuple[str, int], int] = {}

    def teardown(self) -> None:
        try:
            if not self.comparison.has_diverged:
                self.comparison.compare_all()
        finally:
            type(self).tear_down(self.comparison)

    def tick(self) -> datetime:
        """Advance the clock, so that each operation has its own timestamp."""
        self.comparison.clock.advance(MS)
        return self.comparison.now()

    def unique_time(self, offset: int, now: datetime) -> datetime:
        """Return an unused timestamp at least ``offset`` milliseconds after ``now``."""
        timestamp = now + offset * MS
        while timestamp in self.used_times:
            timestamp += MS
        self.used_times.add(timestamp)
        return timestamp

    def job(self, number: int, *states: str) -> int:
        """Map a random number to a job in one of ``states``, or to -1 for a nonexistent job."""
        numbers = self.comparison.numbers(*states)
        return numbers[number % len(numbers)] if numbers and number < 30 else -1

    def pick_parent(self, number: int) -> tuple[int, list[int]]:
        """Return a parent and its children, or sometimes an arbitrary job and an empty list."""
        children: dict[int, list[int]] = {}
        for child, job in self.comparison.jobs.items():
            if isinstance(job["parent_id"], str):
                children.setdefault(int(job["parent_id"][1:]), []).append(child)
        parents = sorted(children)
        if not parents or number % 5 == 0:
            return self.job(number), []
        parent = parents[number % len(parents)]
        return parent, children[parent]

    def job_builder(self, drawn: dict[str, Any], now: datetime) -> Callable[[Backend], NewJob]:
        """Return a function that builds the job with a backend's own IDs."""
        fields = dict(drawn)
        if fields["ready_at"] is not None:
            fields["ready_at"] = self.unique_time(fields["ready_at"], now)
        if "cron_slot" in fields:
            noon = datetime(2030, 1, 1, 12, tzinfo=UTC)
            fields["cron_slot"] = noon + timedelta(minutes=fields["cron_slot"])
        spawned = fields.pop("spawned", None)
        parent = fields.pop("parent_id", None if spawned is None else spawned[0])
        number = None if parent is None else self.job(parent)

        def build(backend: Backend) -> NewJob:
            values = dict(fields)
            if number is not None:
                values["parent_id"] = backend.id(number)
            if spawned is not None:
                values["unique_key"] = names.spawn_key(values["parent_id"], "fan", spawned[1])
                values["unique_mode"] = "always"
            return NewJob(**values)

        return build

    def outcome(self, drawn: tuple[str, Any], lease: Lease, now: datetime) -> Callable[[Backend], Outcome]:
        name, argument = drawn
        if name == "retried":
            retried = Retried(
                ready_at=self.unique_time(argument, now), error={"error": "boom", "attempt": lease.attempt}
            )
            return lambda backend: retried
        if name == "snoozed":
            snoozed = Snoozed(until=self.unique_time(argument, now))
            return lambda backend: snoozed
        if name == "awaiting":
            return self.park(lease, now, *argument)
        terminal = {
            "succeeded": lambda: Succeeded(argument),
            "failed": lambda: Failed(error={"error": argument, "attempt": lease.attempt}),
            "cancelled": lambda: Cancelled(reason=argument),
        }[name]()
        return lambda backend: terminal

    def park(
        self, lease: Lease, now: datetime, name: str, scope: str | None, deadline: int | None, newer: bool
    ) -> Callable[[Backend], Outcome]:
        until = None if deadline is None else self.unique_time(deadline, now)

        def build(backend: Backend) -> Outcome:
            job_id = backend.id(lease.job_id)
            explicit = None if scope is None else backend.scope(scope)
            return Awaiting(
                scope=names.job_scope(job_id) if explicit is None else explicit,
                name=name,
                read_scopes=names.read_scopes(job_id, lease.workflow_id, explicit),
                deadline=until,
                newer_than=now - 500 * MS if newer else None,
            )

        return build

    def lease(self, number: int, *, stale: bool = False) -> Lease | None:
        """Return a current lease or, if ``stale`` is true, any lease issued so far."""
        leases = self.comparison.leases if stale else self.comparison.running()
        return leases[number % len(leases)] if leases else None

    @rule(drawn=st.lists(new_jobs(), min_size=1, max_size=4))
    def insert(self, drawn: list[dict[str, Any]]) -> None:
        now = self.tick()
        builders = [self.job_builder(fields, now) for fields in drawn]
        self.comparison.apply(
            f"insert {drawn}", lambda b: b.store.insert_jobs([build(b) for build in builders], now=now)
        )

    @initialize(drawn=st.lists(new_jobs(), min_size=2, max_size=6))
    def begin(self, drawn: list[dict[str, Any]]) -> None:
        self.insert(drawn)

    @rule(
        due=st.dictionaries(st.sampled_from(SCHEDULES), st.tuples(new_jobs(), st.integers(-2, 3)), min_size=1)
    )
    def fire_crons(self, due: dict[str, tuple[dict[str, Any], int]]) -> None:
        now = self.tick()
        builders = [
            self.job_builder({**drawn, "cron_name": name, "cron_slot": slot}, now)
            for name, (drawn, slot) in due.items()
        ]
        self.comparison.apply(
            f"fire {due}", lambda b: b.store.fire_crons([build(b) for build in builders], now=now)
        )
        self.comparison.compare("the last slots", lambda b: b.reader().last_cron_slots(SCHEDULES))

    def round(self, now: datetime) -> ClaimRound:
        self.rounds += 1
        return ClaimRound(leased_by=f"node:1:{self.rounds}", lease_until=now + LEASE_TTL)

    @rule(
        takes=st.tuples(st.integers(0, 4), st.integers(0, 4)), limited=st.sets(queues), reverse=st.booleans()
    )
    def claim(self, takes: tuple[int, int], limited: set[str], reverse: bool) -> None:
        now = self.tick()
        order = QUEUES[::-1] if reverse else QUEUES
        take_by_queue = {
            queue: self.comparison.extend_over_ties(queue, take)
            for queue, take in zip(order, takes, strict=True)
        }
        demands = [
            Demand(queue=queue, take=take) for queue, take in take_by_queue.items() if queue not in limited
        ]
        order_keys = self._get_order_keys()
        round_ = self.round(now)
        result = self.comparison.apply(
            f"claim {[(demand.queue, demand.take) for demand in demands]} limited {sorted(limited)}",
            lambda b: claim_unlimited(b.store, round_, demands=demands, limited=sorted(limited), now=now),
            sort=lambda result: _sort_ties(result, order_keys),
        )
        self.comparison.remember_claimed(result["jobs"])

    @rule(takes=st.tuples(st.integers(1, 5), st.integers(1, 5)))
    def claim_more(self, takes: tuple[int, int]) -> None:
        self.claim(takes, set(), False)

    @rule(queue=queues, take=st.integers(0, 4), limits=limits, local_limit=st.integers(1, 2))
    def claim_limited(self, queue: str, take: int, limits: Limits, local_limit: int) -> None:
        now = self.tick()
        if self.comparison.has_ties(queue):
            return
        order_keys = self._get_order_keys()
        round_ = self.round(now)
        result = self.comparison.apply(
            f"claim {take} of {queue} under {limits}, {local_limit}",
            lambda b: claim_under_limits(
                b.store,
                round_,
                demand=Demand(queue=queue, take=take),
                limits=limits,
                local_limit=local_limit,
                now=now,
            ),
            sort=lambda result: _sort_ties(result, order_keys),
        )
        if isinstance(result, list):
            self.comparison.remember_claimed(result)

    def _get_order_keys(self) -> dict[str, Any]:
        return {f"#{number}": claim_order(job) for number, job in self.comparison.jobs.items()}

    @rule(
        number=job_numbers,
        drawn=outcomes,
        stale=st.sampled_from([False] * 6 + [True]),
        extra=st.lists(new_jobs(), max_size=1),
    )
    def ack(self, number: int, drawn: tuple[str, Any], stale: bool, extra: list[dict[str, Any]]) -> None:
        lease = self.lease(number, stale=stale)
        if lease is None:
            return
        now = self.tick()
        outcome = self.outcome(drawn, lease, now)
        builders = [self.job_builder(fields, now) for fields in extra]
        self.comparison.apply(
            f"ack #{lease.job_id} {lease.attempt} {drawn} then {extra}",
            lambda b: b.store.ack(
                Ack(lease=b.lease(lease), outcome=outcome(b), enqueue=tuple(build(b) for build in builders)),
                now=now,
            ),
        )
        self.compare_after_ack(lease)

    @rule(
        takes=st.tuples(st.integers(1, 5), st.integers(1, 5)),
        drawn=st.lists(outcomes, min_size=1, max_size=3),
    )
    def work(self, takes: tuple[int, int], drawn: list[tuple[str, Any]]) -> None:
        """Claim jobs, then ack several of the running jobs."""
        self.claim(takes, set(), True)
        for number, spec in enumerate(drawn):
            self.ack(number, spec, False, [])

    @rule(
        takes=st.tuples(st.integers(1, 5), st.integers(1, 5)),
        drawn=st.lists(outcomes, min_size=4, max_size=10),
        seconds=st.sampled_from([0, 1, 25]),
    )
    def wait_and_work(self, takes: tuple[int, int], drawn: list[tuple[str, Any]], seconds: int) -> None:
        self.comparison.clock.advance(seconds)
        self.work(takes, drawn)

    @rule(
        workflow_id=st.sampled_from(WORKFLOWS),
        members=st.lists(
            st.tuples(
                st.lists(st.sampled_from(MEMBERS), max_size=2, unique=True),
                st.lists(st.sampled_from(["failed", "cancelled"]), max_size=2, unique=True),
                queues,
            ),
            min_size=2,
            max_size=4,
        ),
        parent=st.one_of(st.none(), job_numbers),
    )
    def begin_workflow(self, workflow_id: str, members: list[tuple[Any, ...]], parent: int | None) -> None:
        """Insert a workflow whose dependencies may be out of order or missing."""
        drawn = [
            {
                "kind": "k", "queue": queue, "ready_at": None, "max_attempts": 2, "input": {"tenant": "x"},
                **_member(name, deps, ignore, workflow_id, named=True),
                **({} if parent is None else {"parent_id": parent}),
            }
            for name, (deps, ignore, queue) in zip(MEMBERS, members, strict=False)
        ]  # fmt: skip
        self.insert(drawn)

    @rule(number=job_numbers, count=st.integers(1, 3), drawn=new_jobs())
    def spawn(self, number: int, count: int, drawn: dict[str, Any]) -> None:
        """Insert child jobs with spawn keys, so that repeating the operation reports duplicates."""
        parent = self.lease(number)
        if parent is None:
            return
        now = self.tick()
        index = list(self.comparison.numbers()).index(parent.job_id)
        plain = {key: drawn[key] for key in ("kind", "queue", "max_attempts", "ready_at")}
        builders = [self.job_builder({**plain, "spawned": (index, n)}, now) for n in range(count)]
        self.comparison.apply(
            f"spawn {count} of #{parent.job_id}",
            lambda b: b.store.insert_jobs([build(b) for build in builders], now=now),
        )

    @rule(number=job_numbers, drawn=outcomes)
    def ack_current(self, number: int, drawn: tuple[str, Any]) -> None:
        self.ack(number, drawn, False, [])

    @rule(drawn=st.lists(st.tuples(job_numbers, outcomes), min_size=1, max_size=4))
    def ack_group(self, drawn: list[tuple[int, tuple[str, Any]]]) -> None:
        now = self.tick()
        leases = self.comparison.running()
        chosen = (
            {
                leases[number % len(leases)].job_id: (leases[number % len(leases)], spec)
                for number, spec in drawn
            }
            if leases
            else {}
        )
        if not chosen:
            return
        acks = [(lease, self.outcome(spec, lease, now)) for lease, spec in chosen.values()]
        self.comparison.apply(
            f"ack group {[(lease.job_id, spec) for lease, spec in chosen.values()]}",
            lambda b: b.store.ack_group(
                [Ack(lease=b.lease(lease), outcome=outcome(b)) for lease, outcome in acks], now=now
            ),
        )

    def compare_after_ack(self, lease: Lease) -> None:
        self.comparison.compare(
            f"the steps of #{lease.job_id}", lambda b: b.reader().get_steps(b.id(lease.job_id))
        )
        if lease.parent_id is not None and lease.parent_id >= 0:
            parent = lease.parent_id
            self.comparison.compare(
                f"the signals of #{parent}",
                lambda b: [
                    (signal.name, signal.payload)
                    for signal in b.reader().list_signals(b.scope(f"job#{parent}"))
                ],
            )

    @rule(chosen=job_number_lists, seconds=st.integers(1, 40))
    def renew(self, chosen: list[int], seconds: int) -> None:
        now = self.tick()
        leases = [
            lease for number in chosen if (lease := self.lease(number, stale=number % 3 == 0)) is not None
        ]
        if not leases:
            return
        self.comparison.apply(
            f"renew {[(held.job_id, held.leased_by) for held in leases]}",
            lambda b: b.store.renew_leases(
                [b.lease(held) for held in leases], until=now + timedelta(seconds=seconds)
            ),
        )

    @rule(seconds=st.sampled_from([0, 29, 31, 60]))
    def reclaim(self, seconds: int) -> None:
        self.comparison.clock.advance(seconds)
        now = self.tick()
        self.comparison.apply(
            "reclaim",
            lambda b: b.store.reclaim_expired(now=now, backoff=lambda attempt: timedelta(seconds=2**attempt)),
            sort=lambda result: sorted(result, key=lambda job: job["job_id"]),
        )

    @rule(chosen=job_number_lists)
    def release(self, chosen: list[int]) -> None:
        now = self.tick()
        leases = {lease.job_id: lease for number in chosen if (lease := self.lease(number)) is not None}
        if not leases:
            return
        self.comparison.apply(
            f"release {list(leases)}",
            lambda b: b.store.release([b.lease(held) for held in leases.values()], now=now),
        )

    @rule(seconds=st.sampled_from([0.001, 0.5, 1, 5, 60, 200]))
    def wait(self, seconds: float) -> None:
        self.comparison.clock.advance(timedelta(seconds=seconds))

    @rule(number=job_numbers)
    def retry(self, number: int) -> None:
        now = self.tick()
        chosen = self.job(number, "failed", "cancelled") if number % 4 else self.job(number)
        self.comparison.apply(
            f"retry #{chosen}", lambda b: b.store.control(Retry(), [b.id(chosen)], now=now)[0]
        )

    @rule(chosen=job_number_lists)
    def retry_many(self, chosen: list[int]) -> None:
        now = self.tick()
        numbers = list(dict.fromkeys(self.job(number, "failed", "cancelled") for number in chosen))
        if not numbers:
            return
        self.comparison.apply(
            f"retry {numbers}",
            lambda b: b.store.control(Retry(), [b.id(number) for number in numbers], now=now),
        )

    @rule(number=job_numbers, tree=st.booleans(), reason=st.sampled_from(["cancelled", "why not"]))
    def cancel(self, number: int, tree: bool, reason: str) -> None:
        now = self.tick()
        chosen = self.job(number)
        self.comparison.apply(
            f"cancel #{chosen} tree={tree} {reason!r}",
            lambda b: b.store.control(Cancel(reason=reason, tree=tree), [b.id(chosen)], now=now),
        )

    @rule(chosen=job_number_lists)
    def cancel_many(self, chosen: list[int]) -> None:
        now = self.tick()
        numbers = list(dict.fromkeys(self.job(number) for number in chosen))
        if not numbers:
            return
        self.comparison.apply(
            f"cancel {numbers}",
            lambda b: b.store.control(Cancel(reason="many"), [b.id(number) for number in numbers], now=now),
        )

    @rule(
        number=job_numbers,
        action=st.sampled_from([Reschedule, Move, Freeze, Unfreeze, Erase]),
        offset=st.integers(-3_000, 3_000),
        queue=st.one_of(st.none(), queues),
        priority=st.one_of(st.none(), st.sampled_from([-2, 0, 3])),
    )
    def operate(
        self, number: int, action: type, offset: int, queue: str | None, priority: int | None
    ) -> None:
        now = self.tick()
        valid_states = {Unfreeze: ("paused",), Erase: ("succeeded", "failed", "cancelled")}
        chosen = (
            self.job(number, *valid_states.get(action, ("ready", "awaiting", "held")))
            if number % 5
            else self.job(number)
        )
        arguments: dict[str, Any] = {}
        if action is Reschedule:
            arguments = {"ready_at": self.unique_time(offset, now)}
        if action is Move:
            arguments = {"queue": queue, "priority": priority}
        self.comparison.apply(
            f"{action.name} #{chosen} {arguments}",
            lambda b: b.store.control(action(**arguments), [b.id(chosen)], now=now),
        )

    @rule(
        number=job_numbers,
        name=st.sampled_from(STEPS),
        value=envelopes,
        usd=st.sampled_from([0, 0, 60]),
        tokens=st.sampled_from([0, 7]),
        newer=st.integers(-1500, 500),
    )
    def put_step(self, number: int, name: str, value: bytes, usd: int, tokens: int, newer: int) -> None:
        now = self.tick()
        chosen = self.job(number)
        if name.endswith(":until"):
            record = wait_record(until=None, newer_than=now + newer * MS)
            value = f'{{"until": null, "newer_than": "{record["newer_than"]}"}}'.encode()
        step = NewStep(name=name, value=value, usd_micros=usd, tokens=tokens)
        self.comparison.apply(
            f"step of #{chosen} {step}", lambda b: b.store.put_step(b.id(chosen), step, now=now)
        )
        self.comparison.compare(f"step {name}", lambda b: b.reader().find_step(b.id(chosen), name))

    @rule(number=job_numbers, payload=payloads)
    def append_event(self, number: int, payload: Any) -> None:
        now = self.tick()
        chosen = self.job(number)
        self.comparison.apply(
            f"event of #{chosen}", lambda b: b.store.append_event(b.id(chosen), payload, now=now)
        )

    @rule(scope=scopes, name=signals, payload=payloads, to_job=st.booleans(), deferred=st.booleans())
    def signal(self, scope: str, name: str, payload: Any, to_job: bool, deferred: bool) -> None:
        now = self.tick()
        self.comparison.scopes[scope] = None
        action = f"signal {name} to {scope} {payload} to_job={to_job}"
        if not deferred:
            self.comparison.apply(
                action, lambda b: b.store.put_signal(b.scope(scope), name, payload, to_job=to_job, now=now)
            )
            return
        self.comparison.apply(
            f"{action}, written",
            lambda b: b.store.write_signal(b.scope(scope), name, payload, to_job=to_job, now=now),
        )
        now = self.tick()
        self.comparison.apply(
            f"wake {name} of {scope}", lambda b: b.store.wake_awaiting(b.scope(scope), name, now=now)
        )

    @rule(scope=scopes, name=signals)
    def clear_signal(self, scope: str, name: str) -> None:
        self.comparison.apply(
            f"clear {name} of {scope}", lambda b: b.store.clear_signal(b.scope(scope), name)
        )

    @rule(
        number=job_numbers,
        scope=scopes,
        name=signals,
        step=st.sampled_from([None, "$clear:go:1"]),
        stale=st.booleans(),
    )
    def clear_in_run(self, number: int, scope: str, name: str, step: str | None, stale: bool) -> None:
        lease = self.lease(number, stale=stale)
        if lease is None:
            return
        now = self.tick()
        self.comparison.apply(
            f"clear {name} of {scope} by #{lease.job_id} {lease.leased_by} step={step}",
            lambda b: b.store.clear_signal_in_run(b.lease(lease), b.scope(scope), name, step=step, now=now),
        )

    @rule(
        chosen=st.lists(scopes, max_size=3), name=signals, ago=st.one_of(st.none(), st.integers(-10, 3_000))
    )
    def find_signal(self, chosen: list[str], name: str, ago: int | None) -> None:
        newer_than = None if ago is None else self.comparison.now() - ago * MS
        self.comparison.compare(
            f"find {name} of {chosen} newer than {newer_than}",
            lambda b: b.reader().find_signal(
                [b.scope(scope) for scope in chosen], name, newer_than=newer_than
            ),
        )
        self.comparison.compare_signals()

    @rule(
        bucket=st.sampled_from(["queue:north", "queue:south", "resource:api"]),
        amount=st.integers(-4, 4),
        period_s=st.sampled_from([1, 60]),
    )
    def debit_rate(self, bucket: str, amount: int, period_s: int) -> None:
        now = self.tick()
        self.comparison.apply(
            f"debit {bucket} {amount} {period_s}",
            lambda b: b.store.debit_counters([(bucket, window_start(now, period_s), amount)], now=now),
        )

    def run_queue(self, drawn: tuple[str, Any] | None) -> None:
        """Claim the due jobs of the first queue, and ack the last one unless ``drawn`` is ``None``."""
        self.claim((5, 0), set(), False)
        if drawn is not None:
            self.ack(-1, drawn, False, [])

    @rule(
        limit=step_rates,
        calls=st.lists(
            st.tuples(
                st.sampled_from(["take"] * 5 + ["replace", "drop", "pause", "lift"]),
                st.integers(0, 3),
                st.sampled_from([0, 0, 0, 0.5, 1, 3, 61]),
            ),
            min_size=3,
            max_size=8,
        ),
    )
    def use_step_limit(self, limit: step_limits.StepLimit, calls: list[tuple[str, int, float]]) -> None:
        """Compare ``records.step_limits`` with its SQL. A caller keeps its ticket until it gets a unit."""
        for action, caller, seconds in calls:
            self.comparison.clock.advance(timedelta(seconds=seconds))
            self.call_step_limit(limit, action, caller)

    def call_step_limit(self, limit: step_limits.StepLimit, action: str, caller: int) -> None:
        now = self.tick()
        previous = self.tickets.pop((limit.name, caller), 0)
        replaces = previous if action == "replace" else 0
        ticket = previous if previous and not replaces else step_limits.make_ticket(caller, now)
        lifetime_s = step_limits.get_ticket_lifetime_s(ticket, now + 2 * step_limits.RENEWAL)
        pause = (limit.pause_bucket, to_ms(now) + 1_000 * (caller + 1), 1)
        calls: dict[str, Callable[[Backend], Any]] = {
            "drop": lambda b: b.store.drop_step_ticket(limit, ticket, now=now),
            "pause": lambda b: b.store.debit_counters([pause], now=now),
            "lift": lambda b: b.store.lift_step_pauses(step_limits.get_pause_prefix(limit.name), now=now),
        }

        def take(backend: Backend) -> step_limits.Refusal | None:
            return backend.store.take_step_unit(
                [limit], ticket, lifetime_s=lifetime_s, replaces=replaces, now=now
            )

        self.comparison.log.append(f"{now:%H:%M:%S.%f} {action} {limit.name} with ticket {ticket}")
        if isinstance(self.comparison.compare(action, calls.get(action, take)), dict):
            self.tickets[limit.name, caller] = ticket

    @rule(
        key=keys,
        calls=st.lists(
            st.tuples(
                payloads,
                st.sampled_from([0, 1, 5]),
                st.sampled_from([None, 1, 3]),
                st.sampled_from([0, 2, 6]),
            ),
            min_size=1,
            max_size=3,
        ),
        drawn=st.one_of(st.none(), outcomes),
    )
    def debounce(self, key: str, calls: list[tuple[Any, ...]], drawn: tuple[str, Any] | None) -> None:
        """Compare ``records.debounce`` with its SQL, before and after the key's current job starts."""
        *earlier, last = calls
        for call in earlier:
            self.call_debounced(key, *call)
        self.run_queue(None)
        self.call_debounced(key, *last)
        self.run_queue(drawn)

    def call_debounced(self, key: str, input: Any, delay: int, max_delay: int | None, seconds: int) -> None:
        now = self.tick()
        job = NewJob(kind="k", queue=QUEUES[0], input=input, max_attempts=2)
        rows = [debounce.make_call(job, key, delay=delay, max_delay=max_delay)]

        def insert(backend: Backend) -> Any:
            inserted = backend.store.insert_jobs(rows, now=now)
            if isinstance(backend.store, PostgresStore):  # The journal merges a call as it inserts it.
                return backend.store.merge_calls(rows, inserted, now=now)
            return inserted

        self.comparison.apply(f"debounce {key} {input} by {delay} up to {max_delay}", insert)
        self.comparison.clock.advance(seconds)

    @rule(
        key=keys,
        kinds=st.lists(st.sampled_from(["k", "k", f"{CLEANUP}k"]), min_size=1, max_size=3),
        drawn=st.one_of(st.none(), outcomes),
    )
    def join_line(self, key: str, kinds: list[str], drawn: tuple[str, Any] | None) -> None:
        """Compare ``records.lines`` with its SQL."""
        now = self.tick()
        meta = {SERIAL_KEY: lines.digest_key(key)}
        rows = [
            lines.join_line(NewJob(kind=kind, queue=QUEUES[0], meta=meta, max_attempts=2)) for kind in kinds
        ]
        self.comparison.apply(
            f"serial {key} {kinds}", lambda b: [one.job_id for one in b.store.insert_jobs(rows, now=now)]
        )
        last = max(self.comparison.jobs)
        self.run_queue(drawn)
        self.comparison.compare(f"the turn in {key}", lambda b: b.reader().find_turn_holder(b.id(last)))

    @rule(
        key=keys,
        sent=st.lists(
            st.tuples(st.sampled_from(["key", "start", "start", "job"]), payloads, st.booleans()),
            min_size=1,
            max_size=3,
        ),
        then=st.sampled_from(["receive", "succeed", "fail", "continue"]),
    )
    def send_messages(self, key: str, sent: list[tuple[str, Any, bool]], then: str) -> None:
        """Compare ``records.messages`` with its SQL. The last job at the address reads its messages or finishes."""
        address = f"inbox-{key}"
        for message in sent:
            self.send_message(address, *message)
        self.run_queue(None)
        for lease in self.comparison.running():
            if self.comparison.jobs[lease.job_id]["unique_key"] == address:
                self.run_recipient(lease, then)
        now = self.tick()

        def resettle(backend: Backend) -> None:
            backend.store.resettle_messages(address=address, now=now)  # Only PostgreSQL counts wake-ups.

        self.comparison.apply(f"resettle {address}", resettle)
        self.comparison.compare(
            f"the last job at {address}",
            lambda b: getattr(b.reader().find_last_job(Inbox(address)), "id", None),
        )

    def send_message(self, address: str, target: str, payload: Any, is_keyed: bool) -> None:
        now = self.tick()
        message_id = "repeated" if is_keyed else f"at-{now:%H%M%S}-{now:%f}"
        start = NewJob(kind="k", queue=QUEUES[0], unique_key=address, unique_mode="incomplete")

        def send(backend: Backend) -> Any:
            job = backend.reader().find_last_job(Inbox(address)) if target == "job" else None
            inbox = Inbox.of(job) if job else Inbox(address)
            inserted = backend.store.put_message(
                inbox,
                message_id,
                payload,
                is_keyed=is_keyed,
                start=start if target == "start" else None,
                now=now,
            )
            # For a job that has continued, PostgreSQL returns the last link and the journal the first.
            return inserted and [
                (messages.get_first_id(backend.reader().get_job(one.job_id)), one.state, one.duplicate)
                for one in inserted
            ]

        self.comparison.apply(f"message {message_id} to the {target} at {address} {payload}", send)

    def run_recipient(self, lease: Lease, action: str) -> None:
        now = self.tick()

        def run(backend: Backend) -> Any:
            own = backend.lease(lease)
            job = backend.reader().get_job(own.job_id)
            inbox = Inbox.of(job)
            if action == "receive":
                received: list[Any] = []
                while message := backend.store.find_message(inbox):
                    step = NewStep(name=f"message {len(received)} at {now}", value=b"1")
                    assert backend.store.take_message(own, message.name, step, now=now)
                    # The number in a message's name differs between backends.
                    received.append([message.payload[name] for name in ("id", "to", "payload")])
                return received
            if action == "continue":
                row = NewJob(
                    kind="k", queue=QUEUES[0], unique_key=inbox.address, unique_mode="incomplete",
                    meta={FIRST_KEY: inbox.first_id},
                )  # fmt: skip
                ack = Ack(
                    lease=own, outcome=Continued(messages.CONTINUED), enqueue=(messages.link_to(job, row),)
                )
            else:
                outcome = (
                    Succeeded(None) if action == "succeed" else Failed(error={"error": "boom", "attempt": 1})
                )
                ack = Ack(lease=own, outcome=outcome)
            return backend.store.ack(ack, now=now)

        self.comparison.apply(f"recipient #{lease.job_id} {action}", run)

    @rule(
        kept=st.dictionaries(
            st.sampled_from(["succeeded", "failed", "cancelled"]),
            st.one_of(st.none(), st.integers(0, 100)),
            min_size=1,
        ),
        wait=st.sampled_from([0, 60]),
        keeps_problems=st.booleans(),
    )
    def prune_jobs(self, kept: dict[Any, int | None], wait: int, keeps_problems: bool = False) -> None:
        self.comparison.clock.advance(wait)
        now = self.tick()
        retention = {state: None if age is None else timedelta(seconds=age) for state, age in kept.items()}
        policy = RetentionPolicy(retention, keeps_problems)
        self.comparison.apply(f"prune {policy}", lambda b: b.store.prune_jobs(policy, now=now))

    @rule(
        action=st.sampled_from(["signals", "rate", "parents", "resettle", "workflows"]),
        seconds=st.integers(0, 100),
    )
    def maintain(self, action: str, seconds: int) -> None:
        now = self.tick()
        older_than = now - timedelta(seconds=seconds)
        calls: dict[str, Callable[[Backend], Any]] = {
            "signals": lambda b: b.store.prune_signals(older_than=older_than),
            "rate": lambda b: b.store.prune_rate(older_than=older_than),
            "parents": lambda b: b.store.resettle_parents(now=now),
            "resettle": lambda b: b.store.resettle_signals(now=now),
            "workflows": lambda b: b.store.resettle_workflows(now=now),
        }
        self.comparison.apply(f"maintain {action} {seconds}", calls[action])

    @rule(
        action=st.sampled_from(["put_queue", "delete_queue", "pause_queue", "resume_queue"]),
        name=queues,
        node=st.sampled_from([None, "n1", "n2"]),
    )
    def set_queue(self, action: str, name: str, node: str | None) -> None:
        now = self.tick()
        calls: dict[str, Callable[[Backend], Any]] = {
            "put_queue": lambda b: b.store.put_queue(name, {"limit": 3}, now=now),
            "delete_queue": lambda b: b.store.delete_queue(name),
            "pause_queue": lambda b: b.store.pause_queue(name, node=node, now=now),
            "resume_queue": lambda b: b.store.resume_queue(name, node=node, now=now),
        }
        self.comparison.log.append(f"{action} {name} {node}")
        self.comparison.compare(action, calls[action])
        self.comparison.compare_queues()

    @rule(
        action=st.sampled_from(["put_cron", "delete_cron", "pause_cron", "resume_cron"]),
        name=st.sampled_from(SCHEDULES),
        paused=st.booleans(),
        timezone=st.sampled_from([None, "Europe/Berlin"]),
        catch_up=st.sampled_from([None, "all"]),
    )
    def set_cron(self, action: str, name: str, paused: bool, timezone: Any, catch_up: Any) -> None:
        now = self.tick()
        row = CronRow(
            name=name, expression="* * * * *", kind="k", input={"n": 1}, opts={"queue": "north"},
            paused=paused, timezone=timezone, catch_up=catch_up,
        )  # fmt: skip
        calls: dict[str, Callable[[Backend], Any]] = {
            "put_cron": lambda b: b.store.put_cron(row, now=now),
            "delete_cron": lambda b: b.store.delete_cron(name),
            "pause_cron": lambda b: b.store.pause_cron(name, now=now),
            "resume_cron": lambda b: b.store.resume_cron(name, now=now),
        }
        self.comparison.log.append(f"{action} {row if action == 'put_cron' else name}")
        self.comparison.compare(action, calls[action])
        self.comparison.compare("the schedules", lambda b: b.reader().list_crons())
        self.comparison.compare("the last slots", lambda b: b.reader().last_cron_slots(SCHEDULES))

    @rule(
        ids=st.one_of(st.none(), job_number_lists),
        states=st.one_of(st.none(), st.sets(st.sampled_from(STATES), max_size=3)),
        queue=st.one_of(st.none(), queues),
        workflow_id=st.one_of(st.none(), st.sampled_from(WORKFLOWS)),
        parent=st.one_of(st.none(), job_numbers),
        since=st.one_of(st.none(), st.integers(0, 5_000)),
        before=st.one_of(st.none(), job_numbers),
        limit=st.integers(0, 5),
    )
    def list_jobs(
        self,
        ids: Any,
        states: Any,
        queue: Any,
        workflow_id: Any,
        parent: Any,
        since: Any,
        before: Any,
        limit: int,
    ) -> None:
        now = self.comparison.now()

        def call(backend: Backend) -> list[int]:
            jobs = JobFilter(
                ids=None if ids is None else [backend.id(number) for number in ids],
                states=states,
                queue=queue,
                workflow_id=workflow_id,
                parent_id=None if parent is None else backend.id(parent),
                since=None if since is None else now - since * MS,
                before_id=None if before is None or backend.id(before) < 1000 else backend.id(before),
            )
            return [job.id for job in backend.reader().list_jobs(jobs, limit=limit)]

        self.comparison.compare(
            f"list {ids} {states} {queue} {workflow_id} {parent} {since} {before} {limit}", call
        )

    @rule(number=job_numbers, key=st.sampled_from(["u", "v", "u@7", "v@7", "w"]), chosen=job_number_lists)
    def relations(self, number: int, key: str, chosen: list[int]) -> None:
        parent, children = self.pick_parent(number)
        chosen = [*chosen, *children]
        now = self.comparison.now()
        compare = self.comparison.compare
        compare(f"the holder of {key}", lambda b: getattr(b.reader().find_by_unique_key(key), "id", None))
        compare(
            f"an unfinished child of #{parent} of fan",
            lambda b: b.reader().has_incomplete_child(b.id(parent), spawns=["fan"]),
        )
        compare(
            f"the jobs spawned by #{parent}",
            lambda b: b.reader().find_spawned(
                b.id(parent), [names.spawn_key(b.id(parent), "fan", index) for index in range(3)]
            ),
        )
        compare(
            f"the outcomes of the children {chosen} of #{parent}",
            lambda b: sorted(
                b.reader().child_outcomes(b.id(parent), [b.id(child) for child in chosen]),
                key=lambda outcome: outcome.job_id,
            ),
        )
        compare("a pending retry", lambda b: b.reader().has_retry_ahead(["north"], now=now))
        compare("the first priority", lambda b: b.reader().find_first_priority("north", now=now))
        compare("the used queues", lambda b: b.reader().list_used_queues())
        compare("the queue stats", lambda b: b.reader().queue_stats(now=now))
        self.comparison.compare_job(parent)


def _sort_ties(result: Any, order_keys: dict[str, Any]) -> Any:
    """Sort each run of tied jobs in a claim result by number, without hiding other order differences."""
    if isinstance(result, str):
        return result
    jobs = result if isinstance(result, list) else result["jobs"]
    ordered: list[Any] = []
    group: list[Any] = []
    for job in jobs:
        key = (job["queue"], order_keys.get(job["id"]))
        if group and (group[0]["queue"], order_keys.get(group[0]["id"])) != key:
            ordered += sorted(group, key=lambda tied: tied["id"])
            group = []
        group.append(job)
    ordered += sorted(group, key=lambda tied: tied["id"])
    if isinstance(result, list):
        return ordered
    return {**result, "jobs": ordered, "claimable": sorted(result["claimable"])}


def make_state_machine(
    make_comparison: Callable[[], Comparison], tear_down: Callable[[Comparison], None]
) -> type[StorageMachine]:
    """Return a state machine class that creates new backends for each example."""
    return type(
        "BackendEquivalence",
        (StorageMachine,),
        {"make_comparison": staticmethod(make_comparison), "tear_down": staticmethod(tear_down)},
    )
