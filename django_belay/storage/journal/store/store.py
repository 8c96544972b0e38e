"""The storage backend used by the process that owns the journal.

See :class:`django_belay.storage.base.Storage` for each method's contract. Most methods run a function from a
sibling module in one transaction, under the journal's lock, and return once its records are durable.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

from django_belay.contract.admission import Limits
from django_belay.contract.job import JSON, Event, Job, Lease, NewJob, RunStatus, Signal, Step
from django_belay.contract.outcome import Snoozed
from django_belay.contract.state import State
from django_belay.exceptions import BelayError, ConfigurationError
from django_belay.storage.base import (
    Ack,
    AckGroupError,
    AckResult,
    Backoff,
    Capabilities,
    ChildOutcome,
    Claimed,
    ClaimRound,
    CronRow,
    Demand,
    FollowUps,
    Inserted,
    JobFilter,
    Listener,
    MemberState,
    NewStep,
    NodeRow,
    QueueRow,
    QueueStats,
    Reclaimed,
    Renewal,
    StepWritten,
    Storage,
    marks,
    no_follow_ups,
)
from django_belay.storage.journal.files.journal import Journal
from django_belay.utils.log import get_logger

from . import claims, read, runtime, signals, steps, transitions
from .acks import RoundResult, Success, ack_and_claim, apply_ack, apply_successes, find_independent_successes
from .capacity import JOB_BYTES, Capacity
from .claims import Expired
from .control import ControlOperations
from .insert import Inserter
from .memory import Memory, Observer, Profile
from .notify import LocalListener, Notifier
from .read import ScanResult
from .retention import prune_jobs, prune_on_startup
from .row import Row, row_to_job
from .stats import collect_stats
from .timestamps import floor_ms
from .transaction import Transaction

logger = get_logger("django_belay.sweeper")


CAPABILITIES: Final = Capabilities(
    transactional_enqueue=False, notifications=True, resolution=timedelta(milliseconds=1)
)

ATOMIC_STEP_ERROR: Final = (
    "The journal backend does not support atomic steps, because it cannot share a transaction with your "
    "database. Remove atomic=True and make the step's database writes safe to repeat."
)


class JournalStore(ControlOperations):
    """A :class:`~django_belay.storage.base.Storage` backed by a journal.

    Args:
        journal: An open journal that this process owns. Closing the store closes the journal.
        now: The time at which this owner started. Running jobs keep their leases for ``lease_ttl`` from then.
        profile: ``strict`` writes only standard Store-v2 records and rejects features that need extensions.
        max_state_bytes: Reject new jobs that would take the unfinished jobs above this size.
        max_history_bytes: Reject new jobs that would take the segment files above this size.
    """

    def __init__(
        self,
        journal: Journal,
        *,
        now: datetime,
        lease_ttl: timedelta = timedelta(seconds=30),
        profile: Profile = "belay",
        max_state_bytes: int | None = None,
        max_history_bytes: int | None = None,
    ) -> None:
        self.journal = journal
        self.notifier = Notifier()
        with journal.lock:
            self.memory = Memory(
                journal,
                lease_ms=lease_ttl // timedelta(milliseconds=1),
                now_ms=floor_ms(now),
                profile=profile,
            )
            self.capacity = Capacity(
                self.memory, max_state_bytes=max_state_bytes, max_history_bytes=max_history_bytes
            )
        self._nodes: dict[str, NodeRow] = {}
        #: Returns the inspection index's lag in seconds, or ``None`` if there is no index.
        self.index_lag: Callable[[], float | None] = lambda: None

    @property
    def capabilities(self) -> Capabilities:
        return CAPABILITIES

    def check_schema(self) -> None:
        """Do nothing, because the format version is checked when the store is opened."""

    def read_clock(self) -> datetime:
        return datetime.now(UTC)

    def listener(self) -> Listener | None:
        return LocalListener(self.notifier)

    def close(self) -> None:
        self.journal.close()

    def watch(self, observer: Observer) -> Callable[[], None]:
        """Call ``observer`` after every change, and return a function that unregisters it."""
        with self.journal.lock:
            self.memory.observers = [*self.memory.observers, observer]

        def unsubscribe() -> None:
            with self.journal.lock:
                self.memory.observers = [other for other in self.memory.observers if other is not observer]

        return unsubscribe

    @marks.read()
    def durable_sequence(self) -> tuple[str, int]:
        """Return the journal's current ``(generation, sequence)``, which covers every confirmed write.

        Sequence numbers restart after a compaction, so they're only comparable within a generation.
        """
        with self.journal.lock:
            generation = self.journal.recovered.generation.current.epoch_id.hex()
            return generation, self.journal.tail.planned.next_sequence - 1

    def is_durable(self, mark: tuple[str, int]) -> bool:
        """Return whether all records up to a position from :meth:`durable_sequence` are durable.

        An earlier generation is always durable, because compaction waits for pending writes.
        """
        with self.journal.lock:
            generation, _ = self.durable_sequence()
            return generation != mark[0] or self.journal.durable_sequence >= mark[1]

    def stats(self) -> dict[str, JSON]:
        """Return the journal's statistics for monitoring."""
        with self.journal.lock:
            values = collect_stats(self.journal, self.memory)
            values["budgets"] = self.capacity.get_usage()
        return {**values, "index_lag_s": self.index_lag()}

    def insert_jobs(self, jobs: Sequence[NewJob], *, now: datetime) -> list[Inserted]:
        return self._write("insert", now, lambda txn: self._admit(txn, Inserter(txn).insert(jobs)))

    @marks.write()
    def insert_marked(self, jobs: Sequence[NewJob], marks: Sequence[int], *, now: datetime) -> list[Inserted]:
        """Insert jobs with keys that end in the caller's random 64-bit markers.

        If the request is resent, a new owner uses the markers to find the jobs that were already inserted.
        """
        inserted = self._transact(
            "insert",
            now,
            lambda txn: self._admit(txn, Inserter(txn).insert_marked(jobs, marks, is_resent=self._is_resent)),
        )
        self._wait()
        return inserted

    #: Whether a previous owner may already have applied the current request.
    _is_resent = False

    @marks.write(repeatable=True)
    def reserve_ids(self, count: int, *, now: datetime) -> list[int]:
        """Reserve IDs for jobs that will be inserted after the caller's database transaction commits.

        The resource budgets are checked now, while the caller can still roll back, and not at insertion.
        """
        with self.journal.lock:
            self.capacity.check(count * JOB_BYTES)
            return [self.memory.ids.allocate(floor_ms(now)) for _ in range(count)]

    @marks.write(repeatable=True)
    def insert_reserved(self, jobs: Sequence[NewJob], ids: Sequence[int], *, now: datetime) -> list[Inserted]:
        """Insert jobs with reserved IDs. Repeating the call doesn't insert them twice."""
        return self._write("insert", now, lambda txn: Inserter(txn).insert(jobs, ids=ids))

    @marks.write(repeatable=True)
    def insert_members(
        self, jobs: Sequence[NewJob], ids: Sequence[int], *, workflow_id: str, now: datetime
    ) -> list[Inserted]:
        """Insert a new workflow's jobs with reserved IDs, or raise ``InvalidWorkflow``."""
        return self._write(
            "insert", now, lambda txn: Inserter(txn).insert_members(jobs, ids, workflow_id=workflow_id)
        )

    @marks.write(repeatable=True)
    def insert_fork(self, job: NewJob, job_id: int, steps: Sequence[NewStep], *, now: datetime) -> Inserted:
        """Insert a job with a reserved ID, and its steps. Repeating the call has no effect."""
        return self._write("insert", now, lambda txn: Inserter(txn).insert_fork(job, job_id, steps))

    def get_job(self, job_id: int) -> Job:
        return self._read(lambda txn: row_to_job(txn.get(job_id)))

    def list_jobs(self, jobs: JobFilter, *, limit: int) -> list[Job]:
        return read.list_jobs(self.scan_jobs, jobs, limit=limit)

    @marks.read(wire_name="look_at_jobs")
    def scan_jobs(self, jobs: JobFilter, *, limit: int) -> ScanResult:
        """Run one scan for :meth:`list_jobs`, bounded so that it holds the journal's lock only briefly."""
        return self._read(lambda txn: read.scan_jobs(txn, jobs, limit=limit))

    def find_by_unique_key(self, key: str) -> Job | None:
        return self._read(lambda txn: read.find_by_unique_key(txn, key))

    def children(self, parent_id: int) -> list[Job]:
        return self._read(lambda txn: read.children(txn, parent_id))

    def has_incomplete_child(self, parent_id: int, *, spawns: Sequence[str] | None = None) -> bool:
        return self._read(lambda txn: read.has_incomplete_child(txn, parent_id, spawns=spawns))

    def find_spawned(self, parent_id: int, keys: Sequence[str]) -> dict[str, int]:
        return self._read(lambda txn: read.find_spawned(txn, parent_id, keys))

    def child_outcomes(self, parent_id: int, ids: Sequence[int]) -> list[ChildOutcome]:
        return self._read(lambda txn: read.child_outcomes(txn, parent_id, ids))

    def has_retry_ahead(self, queues: Sequence[str], *, now: datetime) -> bool:
        return self._read(lambda txn: read.has_retry_ahead(txn, queues), now)

    def workflow_jobs(self, workflow_id: str) -> list[Job]:
        return self._read(lambda txn: read.workflow_jobs(txn, workflow_id))

    def workflow_states(self, workflow_id: str) -> list[MemberState]:
        return self._read(lambda txn: read.workflow_states(txn, workflow_id))

    def has_open_member(self, workflow_id: str) -> bool:
        workflow = self.memory.indexes.workflows.get(workflow_id)
        return workflow is not None and workflow.open > 0

    def queue_stats(self, *, now: datetime) -> list[QueueStats]:
        return self._read(read.queue_stats, now)

    def register_waiter(self, job_id: int, *, until: datetime, now: datetime) -> None:
        self.notifier.register_waiter(job_id, until_ms=floor_ms(until), now_ms=floor_ms(now))

    def claim(
        self,
        round_: ClaimRound,
        *,
        demands: Sequence[Demand],
        limited: Sequence[str] = (),
        now: datetime,
    ) -> Claimed:
        return self.ack_and_claim((), round_, demands=demands, limited=limited, now=now)[1]

    def ack_and_claim(
        self,
        acks: Sequence[Ack],
        round_: ClaimRound,
        *,
        demands: Sequence[Demand],
        limited: Sequence[str] = (),
        now: datetime,
    ) -> tuple[list[AckResult | None], Claimed]:
        return ack_and_claim(partial(self.succeed_and_claim, round_, demands, limited, now), acks)

    @marks.write()
    def succeed_and_claim(
        self,
        round_: ClaimRound,
        demands: Sequence[Demand],
        limited: Sequence[str],
        now: datetime,
        successes: Sequence[Success],
    ) -> RoundResult:
        """Ack and claim in one transaction. This is the RPC form of :meth:`ack_and_claim`."""

        def run(txn: Transaction) -> RoundResult:
            acked = apply_successes(txn, successes, is_resent=self._is_resent)
            return acked, claims.claim(txn, round_, demands), claims.find_claimable(txn, limited)

        try:
            result = self._transact("claim", now, run)
        except BelayError:
            if not successes:
                raise
            # An invalid ack must not block the claim. ack_group() will report the error for that job alone.
            return self.succeed_and_claim(round_, demands, limited, now, ())
        self._wait()
        return result

    def claim_limited(
        self, round_: ClaimRound, *, demand: Demand, limits: Limits, local_limit: int, now: datetime
    ) -> list[Job]:
        return self._write(
            "claim", now, lambda txn: claims.claim_limited(txn, round_, demand, limits, local_limit)
        )

    def find_claimed(self, rounds: Sequence[ClaimRound]) -> list[Lease]:
        return self._read(lambda txn: claims.find_claimed(txn, rounds))

    def renew_leases(self, leases: Sequence[Lease], *, until: datetime) -> Renewal:
        with self.journal.lock:
            renewal = self._read(lambda txn: claims.renew(txn, leases, until))
            self._publish_leases(leases)
        return renewal

    def _publish_leases(self, leases: Sequence[Lease]) -> None:
        """Notify observers of lease changes, which aren't written to the journal."""
        if not self.memory.observers:
            return
        rows = self.memory.indexes.open
        renewed = {lease.job_id: rows[lease.job_id] for lease in leases if lease.job_id in rows}
        for observer in self.memory.observers:
            observer(0, renewed, {})

    @marks.write(repeatable=True)
    def adopt_leases(self, leases: Sequence[Lease]) -> None:
        """Restore the lease holders of running jobs after a change of journal owner."""
        with self.journal.lock:
            self._read(lambda txn: claims.adopt(txn, leases))
            self._publish_leases(leases)

    def reclaim_expired(
        self,
        *,
        now: datetime,
        backoff: Backoff,
        follow_ups: FollowUps = no_follow_ups,
        limit: int = 200,
    ) -> list[Reclaimed]:
        return self._reclaim(lambda row: backoff(row["attempt"]), follow_ups, now=now, limit=limit)

    @marks.read()
    def find_expired(self, *, now: datetime, limit: int) -> list[Expired]:
        """Return jobs with expired leases, so that a remote client can pass them to :meth:`reclaim`."""
        return self._read(lambda txn: claims.find_expired(txn, limit=limit), now)

    @marks.write(repeatable=True)
    def reclaim(
        self,
        delays: Mapping[int, timedelta],
        follow_ups: Mapping[int, Sequence[NewJob]],
        *,
        now: datetime,
        limit: int = 200,
    ) -> list[Reclaimed]:
        """Reclaim the expired leases of the jobs in ``delays``.

        This is the RPC form of :meth:`reclaim_expired`, with mappings by job ID in place of callbacks.
        """
        return self._reclaim(
            lambda row: delays.get(row["id"]),
            lambda job_id, _kind: follow_ups.get(job_id, ()),
            now=now,
            limit=limit,
        )

    def _reclaim(
        self,
        get_delay: Callable[[Row], timedelta | None],
        follow_ups: FollowUps,
        *,
        now: datetime,
        limit: int,
    ) -> list[Reclaimed]:
        reclaimed: list[Reclaimed] = []
        with self.journal.lock_for_write():
            for row in self.memory.indexes.expired(floor_ms(now)):
                if len(reclaimed) == limit:
                    break
                if (result := self._reclaim_job(row, get_delay, follow_ups, now)) is not None:
                    reclaimed.append(result)
        self._wait()
        return reclaimed

    def _reclaim_job(
        self, row: Row, get_delay: Callable[[Row], timedelta | None], follow_ups: FollowUps, now: datetime
    ) -> Reclaimed | None:
        follow_up_jobs = follow_ups(row["id"], row["kind"])
        # If the follow-up jobs can't be inserted, try without them so that the job isn't left running.
        for jobs in (follow_up_jobs, ()) if follow_up_jobs else ((),):
            try:
                delay = get_delay(row)
                if delay is None:
                    return None
                reclaim = partial(claims.reclaim_one, row=row, delay=delay, follow_ups=jobs)
                return self._apply("reclaim", now, reclaim)
            except Exception as error:
                logger.warning(
                    "Could not reclaim the expired lease of job %s (%s)%s: %s",
                    row["id"],
                    row["kind"],
                    " and enqueue its follow-up jobs" if jobs else "",
                    error,
                    extra={"belay_job_id": row["id"], "belay_kind": row["kind"]},
                )
        return None

    def ack(self, ack: Ack, *, now: datetime) -> AckResult:
        return self._write("ack", now, lambda txn: self._apply_ack(txn, ack))

    def ack_group(self, acks: Sequence[Ack], *, now: datetime) -> list[AckResult]:
        results: list[AckResult | None] = [None] * len(acks)
        failures: dict[int, Exception] = {}
        for index, result in self._ack_successes(acks, now):
            results[index] = result
        for index, ack in enumerate(acks):
            if results[index] is not None:
                continue
            try:
                results[index] = self._apply("ack", now, partial(self._apply_ack, ack=ack), part=index + 1)
            except Exception as error:
                failures[index] = error
        self._wait()
        if failures:
            raise AckGroupError(results, failures)
        return [result for result in results if result is not None]

    def _ack_successes(self, acks: Sequence[Ack], now: datetime) -> list[tuple[int, AckResult]]:
        """Ack the independent successes in one transaction, and return ``(index, result)`` pairs.

        Return an empty list if the transaction fails, so that the caller applies each ack separately.
        """
        indexes = find_independent_successes(acks)
        if len(indexes) < 2:
            return []
        try:
            results = self._transact(
                "ack", now, lambda txn: [self._apply_ack(txn, acks[index]) for index in indexes]
            )
        except Exception:
            return []
        return list(zip(indexes, results, strict=True))

    def _apply_ack(self, txn: Transaction, ack: Ack) -> AckResult:
        return apply_ack(txn, ack)

    def release(self, leases: Sequence[Lease], *, now: datetime) -> list[AckResult]:
        return self.ack_group([Ack(lease=lease, outcome=Snoozed(until=now)) for lease in leases], now=now)

    def pinned_to(self, jobs: Iterable[Job]) -> Storage:
        return self  # The journal's IDs come from the clock, so they are never reissued.

    def atomic_step(self) -> AbstractContextManager[Storage]:
        raise ConfigurationError(ATOMIC_STEP_ERROR)

    def get_run_status(self, job_id: int) -> RunStatus:
        return self._read(lambda txn: steps.to_run_status(txn.get(job_id)))

    def get_run_statuses(self, job_ids: Sequence[int]) -> Mapping[int, RunStatus]:
        return self._read(
            lambda txn: {job_id: steps.to_run_status(row) for job_id in job_ids if (row := txn.find(job_id))}
        )

    def get_steps(self, job_id: int) -> list[Step]:
        return self._read(lambda txn: steps.get_steps(txn, job_id))

    def get_short_histories(self, job_ids: Sequence[int]) -> Mapping[int, list[Step]]:
        return self._read(lambda txn: steps.get_short_histories(txn, job_ids))

    def find_step(self, job_id: int, name: str) -> Step | None:
        return self._read(lambda txn: steps.find_step(txn, job_id, name))

    def put_step(self, job_id: int, step: NewStep, *, now: datetime) -> StepWritten:
        return self.put_shared_step(job_id, step, (), now=now)

    def put_shared_step(
        self, job_id: int, step: NewStep, ancestor_ids: Sequence[int], *, now: datetime
    ) -> StepWritten:
        return self._write("put_step", now, lambda txn: steps.put_step(txn, job_id, step, ancestor_ids))

    def append_event(self, job_id: int, payload: JSON, *, now: datetime) -> int:
        return self._write("append_event", now, lambda txn: steps.append_event(txn, job_id, payload))

    def list_events(self, job_id: int, *, after: int = 0, limit: int = 1000) -> list[Event]:
        return self._read(lambda txn: steps.list_events(txn, job_id, after=after, limit=limit))

    def find_signal(
        self, scopes: Sequence[str], name: str, *, newer_than: datetime | None = None
    ) -> Signal | None:
        return self._read(lambda txn: signals.find_signal(txn, scopes, name, newer_than=newer_than))

    def list_signals(self, scope: str) -> list[Signal]:
        return self._read(lambda txn: signals.list_signals(txn, scope))

    def put_signal(
        self, scope: str, name: str, payload: JSON, *, to_job: bool = False, now: datetime
    ) -> list[int]:
        def put(txn: Transaction) -> list[int]:
            signals.check_target(txn, scope, to_job=to_job)
            return transitions.deliver(txn, scope, name, payload)

        return self._write("put_signal", now, put)

    def write_signal(
        self, scope: str, name: str, payload: JSON, *, to_job: bool = False, now: datetime
    ) -> None:
        def write(txn: Transaction) -> None:
            signals.check_target(txn, scope, to_job=to_job)
            transitions.write_signal(txn, scope, name, payload)

        self._write("put_signal", now, write)

    def wake_awaiting(self, scope: str, name: str, *, now: datetime) -> list[int]:
        def wake(txn: Transaction) -> list[int]:
            signal_present = txn.table_row("signals", transitions.signal_key(scope, name)) is not None
            return transitions.wake(txn, scope, name) if signal_present else []

        return self._write("put_signal", now, wake)

    def clear_signal(self, scope: str, name: str) -> bool:
        return self._write("clear_signal", _now(), lambda txn: signals.clear(txn, scope, name))

    def clear_signal_in_run(
        self, lease: Lease, scope: str, name: str, *, step: str | None = None, now: datetime
    ) -> bool | None:
        return self._write(
            "clear_signal", now, lambda txn: signals.clear_in_run(txn, lease, scope, name, step=step)
        )

    def clear_read_signal(
        self, lease: Lease, scope: str, name: str, *, sent_at: datetime, step: str, now: datetime
    ) -> bool | None:
        return self._write(
            "clear_signal",
            now,
            lambda txn: signals.clear_in_run(txn, lease, scope, name, step=step, sent_at=sent_at),
        )

    def debit_rate(self, bucket: str, *, amount: int, period_s: int, now: datetime) -> None:
        self._write(
            "debit_rate",
            now,
            lambda txn: claims.debit_rate(txn, bucket, amount=amount, period_s=period_s),
        )

    def prune_jobs(
        self, retention: Mapping[State, timedelta | None], *, now: datetime, limit: int = 500
    ) -> int:
        with self.journal.lock:
            return prune_jobs(self.memory, retention, now=now, limit=limit)

    def prune_on_startup(self, retention: Mapping[State, timedelta | None], *, now: datetime) -> None:
        """Repeat the previous owner's pruning, so that pruned jobs don't reappear and hold unique keys."""
        with self.journal.lock:
            prune_on_startup(self.memory, retention, now=now)

    def prune_signals(self, *, older_than: datetime, limit: int = 500) -> int:
        return self._write(
            "prune_signals",
            _now(),
            lambda txn: signals.prune(txn, older_than=older_than, limit=limit),
        )

    def prune_rate(self, *, older_than: datetime) -> int:
        return self._write("prune_rate", _now(), lambda txn: claims.prune_rate(txn, older_than=older_than))

    def prune_nodes(self, *, older_than: datetime) -> int:
        old = [name for name, node in self._nodes.items() if node.beat_at < older_than]
        for name in old:
            self._nodes.pop(name, None)
        return len(old)

    def resettle_parents(self, *, now: datetime, limit: int = 500) -> int:
        return self._write("resettle", now, lambda txn: signals.resettle_parents(txn, limit=limit))

    def resettle_signals(self, *, now: datetime, limit: int = 500) -> int:
        return self._write("resettle", now, lambda txn: signals.resettle(txn, limit=limit))

    def resettle_workflows(self, *, now: datetime, limit: int = 100) -> int:
        """Settle workflows that have held jobs. This is a safeguard, since acks settle them atomically."""
        changed = 0
        for workflow_id in self._held_workflows()[:limit]:
            changed += self._write("resettle", now, partial(transitions.resettle, workflow_id=workflow_id))
        return changed

    def _held_workflows(self) -> list[str]:
        with self.journal.lock:
            rows = self.memory.indexes.open.values()
            held = {row["workflow_id"] for row in rows if row["state"] == "held"}
        return sorted(workflow_id for workflow_id in held if workflow_id is not None)

    def put_queue(self, name: str, opts: JSON, *, now: datetime) -> None:
        self._write("put_queue", now, lambda txn: runtime.put_queue(txn, name, opts))

    def delete_queue(self, name: str) -> bool:
        return self._write("delete_queue", _now(), lambda txn: runtime.delete_queue(txn, name))

    def list_queues(self) -> list[QueueRow]:
        return self._read(runtime.list_queues)

    def pause_queue(self, name: str, *, node: str | None = None, now: datetime) -> None:
        self._write("pause_queue", now, lambda txn: runtime.pause_queue(txn, name, node))

    def resume_queue(self, name: str, *, node: str | None = None, now: datetime) -> None:
        self._write("resume_queue", now, lambda txn: runtime.resume_queue(txn, name, node))

    def put_cron(self, cron: CronRow, *, now: datetime) -> None:
        self._write("put_cron", now, lambda txn: runtime.put_cron(txn, cron))

    def delete_cron(self, name: str) -> bool:
        return self._write("delete_cron", _now(), lambda txn: runtime.delete_cron(txn, name))

    def list_crons(self) -> list[CronRow]:
        return self._read(runtime.list_crons)

    def pause_cron(self, name: str, *, now: datetime) -> bool:
        return self._write("pause_cron", now, lambda txn: runtime.set_cron_paused(txn, name, paused=True))

    def resume_cron(self, name: str, *, now: datetime) -> bool:
        return self._write("pause_cron", now, lambda txn: runtime.set_cron_paused(txn, name, paused=False))

    def last_cron_slots(self) -> dict[str, datetime]:
        return self._read(runtime.last_cron_slots)

    def fire_cron(self, job: NewJob, *, now: datetime) -> Inserted | None:
        return self._write("fire_cron", now, lambda txn: self._admit(txn, runtime.fire_cron(txn, job)))

    def heartbeat(self, node: NodeRow) -> None:
        self._nodes[node.incarnation] = node

    def list_nodes(self) -> list[NodeRow]:
        return sorted(self._nodes.values(), key=lambda node: (node.node, node.started_at, node.incarnation))


def _now() -> datetime:
    """Return the record timestamp for operations that have no ``now`` parameter."""
    return datetime.now(UTC)
