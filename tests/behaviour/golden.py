"""The histories that produced the recorded journal stores, which later versions must be able to open.

Run ``python -m tests.behaviour.golden`` to add missing fixtures to ``tests/fixtures/journal_history/``.
``<name>.zip`` holds the store, ``<name>.json`` its expected state, and ``SHA256SUMS`` their checksums.
Existing fixtures are never overwritten. To cover more, add a history with a new name.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import tempfile
import zipfile
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Final

from django_belay.contract.actions import Cancel, Erase, Freeze, Retry
from django_belay.contract.admission import Limits, Partition, Rate, window_start
from django_belay.contract.job import Lease, NewJob
from django_belay.contract.names import spawn_key
from django_belay.contract.outcome import Cancelled, Failed, Retried, Snoozed, Succeeded
from django_belay.records.wait_record import wait_record
from django_belay.storage.base import Ack, ClaimRound, CronRow, Demand, JobFilter, LimitedDemand, NewStep
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.format.manifest import Retention
from django_belay.storage.journal.store.memory import Profile
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import LEASE_TTL, add, make_ack, make_awaiting
from tests.unit.journal.expiry import compact_by_age

FOLDER: Final = Path(__file__).parent.parent / "fixtures" / "journal_history"
_SCOPES: Final = ("room", "wf:flow")
_MINUTE: Final = timedelta(minutes=1)


class Recording:
    """The store and simulated clock that a history runs against."""

    def __init__(self, root: Path, profile: Profile = "belay") -> None:
        self.root = root
        self.profile = profile
        self.clock = SimClock()
        self.rounds = 0
        create_store(
            str(root), now_ms=0, retention=Retention(), durability="write", validated_filesystem=True,
            store_id=hashlib.md5(root.name.encode(), usedforsecurity=False).digest(),
        )  # fmt: skip
        self.store = self._open()

    def _open(self) -> JournalStore:
        return open_store(self.root, now=self.clock.now(), profile=self.profile)

    def replace_owner(self) -> JournalStore:
        self.store.close()
        self.store = self._open()
        return self.store

    def claim(self, queue: str = "default", take: int = 100) -> list[Any]:
        """Claim jobs under a lease holder name that doesn't depend on other tests."""
        self.clock.advance(1)
        demand = Demand(queue=queue, take=take)
        return sorted(
            self.store.claim(self.round(), demands=[demand], now=self.clock.now()).jobs,
            key=lambda job: job.id,
        )

    def round(self) -> ClaimRound:
        self.rounds += 1
        return ClaimRound(leased_by=f"node:1:{self.rounds}", lease_until=self.clock.now() + LEASE_TTL)

    def end(self, job: Any, outcome: Any = None, *enqueue: NewJob) -> None:
        self.clock.advance(1)
        self.store.ack(make_ack(job, outcome, *enqueue), now=self.clock.now())


def open_store(root: Path, *, now: datetime, profile: Profile = "belay") -> JournalStore:
    options = JournalOptions(durability="write", validated_filesystem=True, writer="inline")
    return JournalStore(open_journal(str(root), options), now=now, profile=profile)


def dump_state(store: JournalStore, *, now: datetime) -> dict[str, Any]:
    """Return the state that is visible through the storage API, as JSON data."""
    jobs = store.list_jobs(JobFilter(), limit=100_000)
    scopes = [*_SCOPES, *(f"job:{job.id}" for job in jobs)]
    state = {
        "jobs": [
            {
                **dataclasses.asdict(job),
                "steps": store.get_steps(job.id),
                "events": store.list_events(job.id),
            }
            for job in jobs
        ],
        "signals": [signal for scope in scopes for signal in store.list_signals(scope)],
        "queues": store.list_queues(),
        "crons": store.list_crons(),
        "slots": store.last_cron_slots(["nightly"]),
        # The counting limit is not part of the stored state.
        "counts": [
            {name: count for name, count in dataclasses.asdict(stats).items() if name != "stopped_at"}
            for stats in store.queue_stats(now=now)
        ],
        "workflow": store.workflow_states("flow"),
    }
    data: dict[str, Any] = json.loads(json.dumps(state, default=_to_json))
    return data


def _to_json(value: Any) -> Any:
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return dataclasses.asdict(value)
    if isinstance(value, datetime):
        return value.isoformat()
    return value.decode("latin-1") if isinstance(value, bytes) else list(value)


def core(recording: Recording) -> None:
    """Write jobs that need only standard Store-v2 records."""
    store, clock = recording.store, recording.clock
    add(store, clock, 3, input={"n": 1, "text": "grün"})
    add(store, clock, ready_at=clock.now() + timedelta(hours=1))
    [waiting] = add(store, clock, queue="other", kind="shop.mail", max_attempts=3)
    first, second, _running = recording.claim()
    recording.end(first, Succeeded(b'{"sum":3}'))
    recording.end(second)
    store.control(Cancel(reason="cancelled"), [waiting], now=clock.now())
    store = recording.replace_owner()
    add(store, clock, 2, queue="later")
    recording.claim("later", 1)


def extended(recording: Recording) -> None:
    """Write jobs with workflows, signals, child jobs, budgets, unique keys, limits and schedules."""
    store, clock = recording.store, recording.clock
    _work_of_all_kinds(recording)
    recording.replace_owner()
    store = recording.store
    for job in recording.claim():
        recording.end(job, Failed(error={"error": "late", "attempt": job.attempt}))
    store.prune_rate(older_than=clock.now() - timedelta(days=1))


def compacted(recording: Recording) -> None:
    """Write extended jobs and compact twice. The first compaction removes an expired job."""
    add(recording.store, recording.clock, queue="early")
    for job in recording.claim("early"):
        recording.end(job, Succeeded(b"1"))
    recording.clock.advance(timedelta(hours=3))
    _work_of_all_kinds(recording)
    add(recording.store, recording.clock, 2, queue="plain")
    recording.end(recording.claim("plain", 1)[0], Succeeded(b"[1]"))
    _compact(recording, Retention(unit="hours", amount=1))
    add(recording.store, recording.clock, 2, meta={"after": "compaction"})
    for job in recording.claim():
        recording.end(job, Snoozed(until=recording.clock.now() + _MINUTE))
    _compact(recording, Retention(unit="hours", amount=1))
    for job_id in add(recording.store, recording.clock, 2):
        recording.store.append_event(job_id, {"n": 1}, now=recording.clock.now())


def frames(recording: Recording) -> None:
    """Write two multi-record operations: an oversized insert, and an ack with core and extended jobs."""
    store, clock = recording.store, recording.clock
    large = [NewJob(kind="large", input={"text": "x" * 3_000_000}, priority=n) for n in (1, 2, 3)]
    store.insert_jobs(large, now=clock.now())
    add(store, clock, queue="mixed")
    [job] = recording.claim("mixed")
    recording.end(job, Succeeded(b"1"), NewJob(kind="next", meta={"a": 1}), NewJob(kind="plain"))
    for claimed in recording.claim():
        store.control(Cancel(reason="enough"), [claimed.id], now=clock.now())
        recording.end(claimed, Cancelled(reason="enough"))
        store.control(Erase(), [claimed.id], now=clock.now())


def strict(recording: Recording) -> None:
    """Run, retry, release, reclaim and cancel jobs in the strict profile."""
    store, clock = recording.store, recording.clock
    add(store, clock, 5, max_attempts=2)
    done, failed, lost, released, _running = recording.claim()
    recording.end(done, Succeeded(b'"done"'))
    recording.end(failed, Retried(ready_at=clock.now(), error={"error": "boom"}))
    store.release([Lease.from_job(released)], now=clock.now())
    clock.advance(LEASE_TTL * 2)
    store.reclaim_expired(now=clock.now(), backoff=lambda attempt: timedelta(seconds=attempt))
    clock.advance(5)
    again = recording.claim()
    recording.end(again[0], Failed(error={"error": "boom"}))
    store.control(Retry(), [again[0].id], now=clock.now())
    store.control(Cancel(reason="enough"), [lost.id], now=clock.now())
    recording.replace_owner()
    _compact(recording, Retention(unit="hours", amount=1))
    add(recording.store, clock)


def _work_of_all_kinds(recording: Recording) -> None:
    store, clock = recording.store, recording.clock
    flow = [
        NewJob(kind="a", workflow_id="flow", wf_name="a", queue="flow"),
        NewJob(kind="b", workflow_id="flow", wf_name="b", wf_deps=("a",), state="held", queue="flow"),
        NewJob(
            kind="c", workflow_id="flow", wf_name="c", wf_deps=("a", "d"), wf_ignore=("failed",), state="held"
        ),
        NewJob(kind="d", workflow_id="flow", wf_name="d", queue="flow"),
        NewJob(kind="e", workflow_id="flow", wf_name="e", wf_deps=("d",), state="held"),
    ]
    store.insert_jobs(flow, now=clock.now())
    parent, waiter, spender, plain, frozen = add(store, clock, 5, kind="work", input={"tenant": "t1"})
    jobs = {job.id: job for job in recording.claim(take=4)}
    members = recording.claim("flow")
    children = [
        NewJob(
            kind="child", parent_id=parent, unique_key=spawn_key(parent, "fan", n), unique_mode="always",
            queue="children",
        )
        for n in range(2)
    ]  # fmt: skip
    store.insert_jobs(children, now=clock.now())
    store.put_step(parent, NewStep(name="$spawn:fan", value=b"[0,1]"), now=clock.now())
    recording.end(jobs[parent], make_awaiting(jobs[parent], "$children"))
    record = wait_record(until=clock.now() + _MINUTE, newer_than=clock.now())
    store.put_step(
        waiter, NewStep(name="$await:go:1:until", value=json.dumps(record).encode()), now=clock.now()
    )
    recording.end(
        jobs[waiter],
        make_awaiting(jobs[waiter], "go", scope="room", deadline=clock.now() + timedelta(hours=1)),
    )
    store.put_step(spender, NewStep(name="pay", value=b'"paid"', usd_micros=5, tokens=7), now=clock.now())
    store.append_event(spender, {"done": 1}, now=clock.now())
    store.append_event(spender, {"done": 2}, now=clock.now())
    error = {"error": "boom", "type": "ValueError", "attempt": 1, "traceback": "…"}
    recording.end(jobs[spender], Retried(ready_at=clock.now() + _MINUTE, error=error))
    recording.end(jobs[plain], Succeeded(b"\x83a\x07"))
    store.control(Freeze(), [frozen], now=clock.now())
    for member, outcome in zip(members, (Succeeded(b"1"), Failed(error={"error": "boom"})), strict=True):
        recording.end(member, outcome)
    for child in recording.claim("children", 1):
        recording.end(child, Succeeded(b"2"))
    store.put_signal("room", "stop", {"by": "hand"}, now=clock.now())
    store.write_signal("wf:flow", "go", [1, None], now=clock.now())
    store.put_signal("room", "gone", {}, now=clock.now())
    store.clear_signal("room", "gone")
    keys = [NewJob(kind="once", unique_key=key, unique_mode=mode) for key, mode in _KEYS]
    store.insert_jobs([*keys, *keys], now=clock.now())
    slot = clock.now().replace(second=0, microsecond=0)
    for minute in (0, 1, 1):
        job = NewJob(kind="tick", cron_name="nightly", cron_slot=slot + minute * _MINUTE, queue="cron")
        store.fire_crons([job], now=clock.now())
    _limits(recording)
    store.put_queue("flow", {"limit": 3}, now=clock.now())
    store.pause_queue("flow", now=clock.now())
    store.pause_queue("other", node="n1", now=clock.now())
    cron = CronRow(
        name="nightly", expression="0 3 * * *", kind="tick", input={"n": 1}, opts={"queue": "cron"}
    )
    store.put_cron(dataclasses.replace(cron, timezone="Europe/Berlin", catch_up="all"), now=clock.now())
    store.put_cron(dataclasses.replace(cron, name="hourly"), now=clock.now())
    store.pause_cron("hourly", now=clock.now())
    clock.advance(1)


_KEYS: Final[list[tuple[str, Any]]] = [("u", "incomplete"), ("v@7", "window"), ("w", "always")]


def _limits(recording: Recording) -> None:
    store, clock = recording.store, recording.clock
    for tenant in ("x", "x", "y"):
        add(store, clock, queue="limited", meta={"tenant": tenant}, budget_usd_micros=100, priority=3)
    limits = Limits(
        global_limit=1,
        rate=Rate(allowed=5, period_s=60, estimate=2),
        partition=Partition(column="meta", key="tenant"),
    )
    clock.advance(1)
    wanted = LimitedDemand(demand=Demand(queue="limited", take=5), limits=limits, local_limit=1)
    claimed = store.claim_limited(recording.round(), wanted, now=clock.now())
    store.ack_group(
        [Ack(lease=Lease.from_job(job), outcome=Cancelled(reason="enough")) for job in claimed],
        now=clock.now(),
    )
    store.debit_counters([("resource:api", window_start(clock.now(), 60), 3)], now=clock.now())


def _compact(recording: Recording, retention: Retention) -> None:
    compact_by_age(
        recording.store.journal, now_ms=int(recording.clock.now().timestamp() * 1000), retention=retention,
    )  # fmt: skip
    recording.replace_owner()


HISTORIES: Final[Mapping[str, tuple[Callable[[Recording], None], Profile]]] = {
    "core": (core, "belay"),
    "extended": (extended, "belay"),
    "compacted": (compacted, "belay"),
    "frames": (frames, "belay"),
    "strict": (strict, "strict"),
}


def write(name: str, root: Path) -> dict[str, Any]:
    """Run a history against a new store and return the final state."""
    history, profile = HISTORIES[name]
    recording = Recording(root, profile)
    try:
        history(recording)
        store = recording.replace_owner()
        return {
            "opened_at": recording.clock.now().isoformat(),
            **dump_state(store, now=recording.clock.now()),
        }
    finally:
        recording.store.close()


def save_fixture(name: str) -> None:
    """Write the fixture files for a history."""
    FOLDER.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as parent:
        root = Path(parent) / name
        state = write(name, root)
        with zipfile.ZipFile(FOLDER / f"{name}.zip", "w", zipfile.ZIP_DEFLATED) as archive:
            for path in sorted(root.rglob("*")):
                archive.write(path, path.relative_to(root))
    (FOLDER / f"{name}.json").write_text(
        json.dumps(state, indent=1, sort_keys=True, ensure_ascii=False) + "\n"
    )


def digests() -> dict[str, str]:
    """Return the SHA-256 checksum of each fixture, by file name."""
    files = sorted(path for path in FOLDER.iterdir() if path.name != "SHA256SUMS")
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


def main() -> None:
    for name in HISTORIES:
        if not (FOLDER / f"{name}.zip").exists():
            save_fixture(name)
    (FOLDER / "SHA256SUMS").write_text("".join(f"{digest}  {name}\n" for name, digest in digests().items()))


if __name__ == "__main__":
    main()
