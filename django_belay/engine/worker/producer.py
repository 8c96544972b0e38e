"""The claim loop, which fills a worker process's free slots with jobs (§6)."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from datetime import datetime, timedelta
from typing import NamedTuple

from django_belay.contract.backoff import ExponentialBackoff, add_jitter
from django_belay.contract.job import Job, Lease
from django_belay.contract.outcome import Snoozed
from django_belay.engine.chunk_run import ChunkCollector
from django_belay.engine.execution.runner import Runner, build_start_failure
from django_belay.engine.isolation import IsolatedRun
from django_belay.engine.options import QueueOptions
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import worker_log
from django_belay.engine.worker.acks import AckWriter
from django_belay.engine.worker.executor import Executor
from django_belay.engine.worker.isolated_executor import SHORT_S, START_S
from django_belay.engine.worker.leases import LeaseTracker
from django_belay.engine.worker.refills import THREADS, Refills
from django_belay.engine.worker.slots import (
    AdaptiveLimits,
    Slots,
    get_capacities,
    rotate_queues,
    share_slots,
)
from django_belay.engine.worker.timeouts import Watchdog
from django_belay.exceptions import Contended, StorageError, Unavailable
from django_belay.records.lines import get_line, get_serial_key
from django_belay.storage.base import (
    Ack,
    AckGroupError,
    AckResult,
    Claimed,
    ClaimRound,
    Demand,
    LimitedDemand,
)

# The pause for a queue whose shared limits admitted no jobs. It is skipped while this process has
# pending acks, because writing them may free capacity.
THROTTLE_PAUSE_S = 0.25
# Pausing wastes part of a strict limit's allowance, so pause for at most this share of the period.
THROTTLE_SHARE = 0.02
# The maximum backoff for a queue whose claim lock is contended. Each try delays the other queues, but
# the backoff starts small because concurrent claims also hold the lock briefly.
MAX_LOCK_BACKOFF_S = 10.0
# The longest wait for short jobs to finish before the next claim from a backlog.
MAX_CLAIM_DELAY_S = 0.01
# Do not claim ahead for this long after jobs that were claimed ahead had to be released.
AHEAD_PAUSE_S = 0.25
# The longest that the next claim waits for such a release.
RELEASE_TIMEOUT_S = 5.0
QUIET_AFTER = 2
# Report liveness this often during a long wait, so that the process is not considered stuck.
ALIVE_INTERVAL_S = 10.0
# Step histories are prefetched if a claim contains at least this many resumed jobs.
MIN_PREFETCH = 2
# The maximum number of jobs to claim from a chunk queue at once, which keeps claim rounds short.
MAX_ROWS = 1000


class _Plan(NamedTuple):
    """How one round divides the free slots. ``skipped`` lists the queues that had capacity but got no slot."""

    queues: Mapping[str, QueueOptions]
    shares: dict[str, int]
    capacities: dict[str, int]
    skipped: list[str]


class Producer:
    """Claims jobs from all queues to fill the free slots, and starts them.

    One storage call claims from the queues without shared limits and from one busy queue with limits, and reports
    which other limited queues have jobs. Each of those then gets a call of its own. The call also writes the
    deferred acks if they make room under a limit, or if the storage could not write them meanwhile. Rounds run one at
    a time, but ``Refills`` lets their calls overlap.

    A claim takes about as long as a short isolated task, so such tasks are claimed ahead, while their
    predecessors run. Only an extension's tasks wait for a slot, because a crash does not use up their retries.
    """

    def __init__(
        self,
        services: Services,
        runner: Runner,
        executor: Executor,
        *,
        acks: AckWriter,
        leases: LeaseTracker,
        slots: Slots,
        watchdog: Watchdog,
        incarnation: str,
    ) -> None:
        self._services = services
        self._runner = runner
        self._executor = executor
        self._acks = acks
        self._leases = leases
        self._slots = slots
        self._watchdog = watchdog
        self._incarnation = incarnation
        self._queues: Mapping[str, QueueOptions] = {}  # A snapshot for the current round.
        self._limits: Mapping[str, int] = {}
        self._has_full_queue = False
        self._skipped_have_jobs = False
        self._adaptive = AdaptiveLimits()
        # A chunk kind does not share its queue with other kinds.
        self._chunk_sizes = {
            definition.options.queue: definition.options.chunk.size
            for definition in services.registry
            if definition.options.chunk is not None
        }
        self.chunks = ChunkCollector(max_wait_s=services.options.lease_ttl.total_seconds() / 2)
        self._empty_rounds: dict[str, int] = {}
        self._throttled_until: dict[
            str, float
        ] = {}  # Queues at a shared limit. A finished job ends the pause.
        self._paused_until: dict[str, float] = {}  # Pauses that a finished job does not end.
        self._lock_backoffs: defaultdict[str, ExponentialBackoff] = defaultdict(
            lambda: ExponentialBackoff(0.25, MAX_LOCK_BACKOFF_S)
        )
        self._busy_limited: set[str] = set()  # Limited queues whose last claim returned jobs.
        self._awaits_acks = False  # Whether this round's limited claims counted jobs that have finished.
        self._turns: set[int] = set()  # The claimed jobs that have the turn in a line.
        self._ahead: dict[str, int] = {}  # The number of jobs to claim beyond each queue's free slots.
        self._ahead_paused_until = 0.0
        self._waiting: list[Run] = []  # This round's runs from those queues.
        self._lock = threading.Lock()  # Held by a thread that runs a round, except in _unlocked().
        self._has_parallel_writes = services.storage.capabilities.parallel_writes
        self.refills = Refills(slots, threads=THREADS if self._has_parallel_writes else 0)
        self._rounds = 0
        # Rounds whose response was lost. They may have leased jobs that this process never received.
        self._unconfirmed: list[ClaimRound] = []
        self._outage_backoff = ExponentialBackoff(0.1, 5.0)
        self._last_success_at = time.monotonic()
        self._idle_backoff = ExponentialBackoff(services.options.busy_poll_s, services.options.idle_poll_s)
        self.is_down = False
        self._is_paused = False
        self.is_idle = False
        self.claimed = 0
        #: Called periodically during a long wait.
        self.report_alive: Callable[[], object] = lambda: None

    def set_paused(self, is_paused: bool) -> None:
        """Pause or resume claiming from all queues in this process."""
        self._is_paused = is_paused
        self._slots.poke()

    def acks_written(self, leases: Sequence[Lease]) -> None:
        """Claim at once if written acks may have made room under a limit, or released the next job of a line."""
        turns = {lease.job_id for lease in leases if lease.job_id in self._turns}
        self._turns.difference_update(turns)
        if turns or self._awaits_acks:
            self._slots.poke()

    def run_once(self) -> None:
        """Run one claim round, then wait until the next is due."""
        with self._lock:
            self._apply_releases()
            self.start_due()
            free = self._free_slots()
            if self._is_blocked() or (free <= 0 and not self.chunks.is_open and not self._ahead):
                self._pause(add_jitter(self._services.options.idle_poll_s), completions=1)
                return
            started, was_ahead = time.monotonic(), bool(self._ahead)
            try:
                if self.is_down:
                    self._leave_time_to_renew()
                counts, requested = self._claim_round(free)
            except Unavailable as error:
                self._begin_outage(error)
                self._pause(self._outage_backoff.next_s(), completions=0)
                return
            self._end_outage()
            if not (self._ahead or was_ahead):  # Waiting for a slot may have consumed a notification.
                self._wait(counts, requested, round_s=time.monotonic() - started)

    def refill_once(self) -> None:
        """Wait for a free slot that ``run_once()`` is not waiting for, and run a claim round for it."""
        if not self.refills.wait():
            return
        needs_round = True  # The claim loop may be asleep, and does not see the slots that this leaves free.
        with self._lock:
            try:
                if self.refills.is_on:
                    free = self._free_slots() if self._apply_releases() else 0
                    counts, requested = self._claim_round(free) if free else (Counter(), {})
                    left_slots_free = counts.total() < free <= sum(requested.values())
                    needs_round = left_slots_free or not self.refills.is_on
            except Unavailable as error:
                self._begin_outage(error)
            finally:
                if needs_round:
                    self._slots.poke()

    @contextmanager
    def _unlocked(self) -> Iterator[None]:
        self._lock.release()
        try:
            yield
        finally:
            self._lock.acquire()

    @contextmanager
    def _overlapping(self, requested: Mapping[str, int]) -> Iterator[None]:
        """Let other rounds claim for the slots that become free during a storage call."""
        with self._slots.reserve(requested), self._unlocked():
            yield

    def _apply_releases(self) -> set[str]:
        for queue in (queues := self._slots.apply_releases()):
            if self._throttled_until.pop(queue, None) is not None:
                self._idle_backoff.reset()  # The queue has capacity again as soon as the ack is written.
        return queues

    def _is_blocked(self) -> bool:
        """Return whether claiming is paused, either on request or because too many acks are pending."""
        return self._is_paused or self._acks.pending >= 4 * self._services.options.concurrency + 400

    def _free_slots(self) -> int:
        return 0 if self._is_blocked() else self._services.options.concurrency - self._slots.total

    def _claim_round(self, free: int) -> tuple[Counter[str], dict[str, int]]:
        """Claim and start jobs. Return the numbers claimed and requested, by queue."""
        self._release_unconfirmed()
        self._rounds += 1
        self._awaits_acks = False
        self._queues = queues = self._services.queues.served
        self._limits = self._adaptive.get_limits(queues)
        plan = self._allocate_slots(free)
        requested = {queue: self._jobs_for_slots(queue, slots) for queue, slots in plan.shares.items()}
        limited = [queue for queue in requested if queues[queue].limits.is_limited]
        demands = [
            Demand(queue=queue, take=take) for queue, take in requested.items() if queue not in limited
        ]
        self._skipped_have_jobs = False
        if not requested:
            self._ahead = {}
            self._make_room()
            return Counter(), {}
        started, now = time.monotonic(), self._services.clock.now()
        round_ = ClaimRound(
            leased_by=f"{self._incarnation}:{self._rounds}",
            lease_until=now + self._services.options.lease_ttl,
        )
        # Limited queues that were empty are first only checked for jobs, like the queues that got no slot.
        due = [queue for queue in limited if queue in self._busy_limited]
        checked = [*(queue for queue in limited if queue not in due), *plan.skipped]
        first = due.pop(0) if due else None
        try:
            result = self._claim(round_, requested, demands, checked, first, now)
            counts = Counter(job.queue for job in result.jobs)
            for queue in limited:
                if queue in due or queue in result.claimable:
                    counts.update(
                        job.queue for job in self._claim(round_, requested, [], [], queue, now).jobs
                    )
        except BaseException:
            self._unconfirmed.append(round_)
            self.refills.turn_off()
            raise
        finally:
            self._start_waiting()
        self._record_round(plan, counts, claimable=[*result.claimable, *due, *([first] if first else ())])
        self._make_room()
        is_backlog = not self._skipped_have_jobs and all(counts[name] == requested[name] for name in counts)
        is_backlog = is_backlog and bool(counts) and counts.keys().isdisjoint(limited)
        can_claim_ahead = is_backlog and self._are_short(result.jobs)
        self._ahead = counts if can_claim_ahead and time.monotonic() >= self._ahead_paused_until else {}
        can_overlap = is_backlog and not can_claim_ahead and queues.keys().isdisjoint(self._chunk_sizes)
        self.refills.record_round(time.monotonic() - started, is_backlog=can_overlap)
        return counts, requested

    def _make_room(self) -> None:
        if self._services.in_place_waits:
            self._services.in_place_waits.park_if_full()

    def _are_short(self, jobs: Sequence[Job]) -> bool:
        isolation = self._executor.isolation
        return isolation is not None and all(job.kind in isolation.short_kinds for job in jobs)

    def _start_waiting(self) -> None:
        """Start the runs that were claimed ahead as slots become free. Release those that get none soon."""
        runs, self._waiting = self._waiting, []
        deadline = time.monotonic() + (SHORT_S if all(run.definition.extension for run in runs) else 0.0)
        releases: list[Ack] = []
        full_queues: set[str] = set()
        for run in runs:
            self._apply_releases()
            while not self.has_room(run.job.queue) and (wait_s := deadline - time.monotonic()) > 0:
                self._slots.wait(wait_s, completions=1)
                self._apply_releases()
            if self.has_room(run.job.queue) and run.job.queue not in full_queues:
                self._start(run)
                self.start_due()
            else:  # It keeps its place in the queue, so the runs behind it are released too.
                full_queues.add(run.job.queue)
                outcome = Snoozed(until=run.job.ready_at or run.claimed_at)
                releases.append(Ack(lease=run.lease, outcome=outcome))
        if releases:  # Until they are written, a claim would skip these jobs.
            self._acks.put_and_wait(releases, RELEASE_TIMEOUT_S)
            self._ahead_paused_until = time.monotonic() + AHEAD_PAUSE_S

    def _claim(
        self,
        round_: ClaimRound,
        requested: Mapping[str, int],
        demands: list[Demand],
        checked: list[str],
        limited: str | None,
        now: datetime,
    ) -> Claimed:
        """Claim for ``demands`` and from the ``limited`` queue, and start the jobs."""
        wanted = None if limited is None else self._build_limited_demand(limited, requested[limited])
        acks = [] if limited is None and self._has_parallel_writes else self._acks.take_deferred()
        self._awaits_acks |= limited is not None and self._acks.pending > len(acks)
        results: Sequence[AckResult | None] = ()
        # A round is unconfirmed while it retries after contention, and another round would release its jobs.
        may_overlap = self.refills.is_on and limited is None and not self._unconfirmed
        try:
            with self._overlapping(requested) if may_overlap else nullcontext():
                results, claimed = self._services.storage.ack_and_claim(
                    acks, round_, demands=demands, limited=checked, limited_demand=wanted, now=now
                )
        except Contended as error:
            if limited is None:
                raise
            self._back_off(limited, error)
            self._unconfirmed.append(round_)  # On the journal, the other queues' jobs are already claimed.
            claimed = None
        finally:
            self._acks.complete(acks, results)
        if claimed is None:
            return self._claim(round_, requested, demands, checked, None, now)
        counts = Counter(job.queue for job in claimed.jobs)
        if limited is not None:
            self._awaits_acks |= not all(results)
            self._record_limited(limited, has_jobs=limited in counts)
        is_full = any(counts[demand.queue] == demand.take for demand in demands)
        self._acks.set_deferring(limited in counts or is_full)
        self._start_claimed(claimed.jobs, now, ahead=() if may_overlap else self._ahead)
        return claimed

    def _build_limited_demand(self, queue: str, take: int) -> LimitedDemand:
        return LimitedDemand(
            demand=Demand(queue=queue, take=take),
            limits=self._queues[queue].limits,
            local_limit=self._limits[queue] * self._chunk_sizes.get(queue, 1),
        )

    def _release_unconfirmed(self) -> None:
        """Release jobs whose claim response was lost, so that lease expiry does not cost them an attempt."""
        now, storage = self._services.clock.now(), self._services.storage
        self._unconfirmed = [round_ for round_ in self._unconfirmed if round_.lease_until > now]
        if not self._unconfirmed:
            return
        leases = storage.find_claimed(self._unconfirmed)
        held = {lease.key for lease in self._leases.all()}
        lost = [lease for lease in leases if lease.key not in held]
        if lost:
            with suppress(AckGroupError):  # Jobs that cannot be released are reclaimed later.
                storage.release(lost, now=now)
        self._unconfirmed = []

    def _jobs_for_slots(self, queue: str, slots: int) -> int:
        """Return the number of jobs needed to fill ``slots``. A whole chunk occupies one slot."""
        size = self._chunk_sizes.get(queue)
        if size is None:
            return slots
        return min(slots * size, max(MAX_ROWS, size)) + self.chunks.capacity(queue)

    def _allocate_slots(self, free: int) -> _Plan:
        now = time.monotonic()
        self._throttled_until = {queue: at for queue, at in self._throttled_until.items() if at > now}
        paused = self._services.queues.paused
        order = [
            queue
            for queue in self._queues
            if queue not in paused
            and queue not in self._throttled_until
            and self._paused_until.get(queue, 0.0) <= now
        ]
        quiet = {queue for queue in order if self._empty_rounds.get(queue, 0) >= QUIET_AFTER}
        capacities = get_capacities(self._limits, self._slots.running, order)
        self._has_full_queue = any(capacity <= 0 for _, capacity in capacities)
        by_queue = dict(capacities)
        capacities = rotate_queues(capacities, self._rounds, quiet=quiet)
        shares = share_slots(free, capacities, quiet=quiet)
        for queue in self._ahead.keys() & order:
            if not self._queues[queue].limits.is_limited and (running := self._slots.running.get(queue)):
                shares[queue] = shares.get(queue, 0) + min(self._ahead[queue], running)
        # An open chunk already has a slot and can accept more jobs.
        shares |= {queue: 0 for queue in order if queue not in shares and self.chunks.capacity(queue)}
        skipped = [
            queue
            for queue, capacity in capacities
            if (min(capacity, free) > 0 or self._ahead) and queue not in shares
        ]
        return _Plan(self._queues, shares, by_queue, skipped)

    def _back_off(self, queue: str, error: Contended) -> None:
        pause_s = self._lock_backoffs[queue].next_s()
        worker_log.log(
            logging.WARNING if pause_s > MAX_LOCK_BACKOFF_S / 2 else logging.INFO,
            "Cannot claim from queue %r; retrying in %.1f s: %s", queue, pause_s, error,
        )  # fmt: skip
        self._paused_until[queue] = time.monotonic() + pause_s
        self._busy_limited.discard(queue)

    def _record_limited(self, queue: str, *, has_jobs: bool) -> None:
        self._lock_backoffs.pop(queue, None)
        if has_jobs:
            self._busy_limited.add(queue)
        elif queue in self._busy_limited:
            self._busy_limited.remove(queue)  # It may be empty. The next round's check tells.
        elif not self._awaits_acks:
            pause_s = min(THROTTLE_PAUSE_S, self._get_strict_period_s(queue) * THROTTLE_SHARE)
            self._throttled_until[queue] = time.monotonic() + pause_s

    def _get_strict_period_s(self, queue: str) -> float:
        """Return the period of a queue's strict rate limit, or infinity if it has none."""
        rate = self._services.queues.get_limits(queue).rate
        return rate.period_s if rate is not None and rate.strict else math.inf

    def _record_round(self, plan: _Plan, counts: Counter[str], *, claimable: Sequence[str]) -> None:
        """Track which queues were empty in this round, and update adaptive concurrency."""
        filled = {queue: -(-counts[queue] // self._chunk_sizes.get(queue, 1)) for queue in plan.shares}
        for queue, requested in plan.shares.items():
            self._empty_rounds[queue] = 0 if filled[queue] else self._empty_rounds.get(queue, 0) + 1
            if not requested:
                continue
            self._adaptive.record_round(
                queue,
                plan.queues[queue],
                capacity=plan.capacities.get(queue, 0),
                requested=requested,
                claimed=filled[queue],
                is_idle=not filled[queue] and queue not in claimable,
            )
        for queue in plan.skipped:
            self._empty_rounds[queue] = 0 if queue in claimable else self._empty_rounds.get(queue, 0) + 1
        self._skipped_have_jobs = any(queue in claimable for queue in plan.skipped)

    def _start_claimed(self, jobs: list[Job], now: datetime, *, ahead: Container[str]) -> None:
        """Publish the leases of claimed jobs and start them. An invalid row fails only its own job."""
        if not jobs:
            return
        self.claimed += len(jobs)
        self._acks.forget({job.id for job in jobs})
        self._turns.update(job.id for job in jobs if get_line(job.unique_key, get_serial_key(job.meta)))
        prepared = [self._prepare(job, now) for job in jobs]
        self._leases.hold(jobs[0].leased_by or "", [self._renewal(item) for item in prepared])
        resumed: list[Run] = []
        for item in prepared:
            if not isinstance(item, Run):
                self._acks.put(item)
            elif item.job.queue in ahead:
                self._waiting.append(item)
            elif _needs_history(item):
                resumed.append(item)
            else:
                self._start(item)
        self._prefetch_steps(resumed)
        for run in resumed:
            self._start(run)
        self.start_due()

    def _prefetch_steps(self, runs: Sequence[Run]) -> None:
        """Load the step histories of several resumed jobs in one query."""
        if len(runs) < MIN_PREFETCH:
            return
        self._executor.start_queued()  # Other jobs do not wait for this query.
        try:
            storage = self._services.storage.pinned_to(run.job for run in runs)
            histories = storage.get_short_histories([run.job.id for run in runs])
        except StorageError:
            return  # Each run falls back to loading its own history.
        for run in runs:
            run.prefetched_steps = histories.get(run.job.id)

    def _start(self, run: Run) -> None:
        if run.definition.options.chunk is None:
            if not self._has_slot(run.job.queue):
                until = self._services.clock.now() + timedelta(seconds=THROTTLE_PAUSE_S)
                self._acks.put(Ack(lease=run.lease, outcome=Snoozed(until=until)))
                return
            self._slots.take(run.job.queue)
            self._executor.add(run)
        elif self.chunks.add(run, max_wait_s=self._get_strict_period_s(run.job.queue) / 2):
            self._slots.take(run.job.queue)

    def _has_slot(self, queue: str) -> bool:
        """Return whether a slot is free for a job that is not part of a chunk.

        Claims from a chunk queue exceed the free slots, and may include jobs of other kinds moved there.
        """
        return queue not in self._chunk_sizes or self.has_room(queue)

    def has_room(self, queue: str) -> bool:
        """Return whether another job could start in a queue. Any thread may call this."""
        has_room = self._slots.running.get(queue, 0) < self._limits.get(queue, 1)
        return has_room and self._slots.total < self._services.options.concurrency

    def start_due(self, *, all_: bool = False) -> None:
        """Start the queued runs, and the chunks that are full or whose gather time has passed."""
        for chunk in self.chunks.pop_due(all_=all_):
            self._executor.add(chunk)
        self._executor.start_queued()

    def _prepare(self, job: Job, now: datetime) -> Run | Ack:
        try:
            prepared = self._runner.prepare(job, claimed_at=now)
            if isinstance(prepared, Run) and self._executor.isolation is not None:
                return self._executor.isolation.isolate_suspect(prepared)
            return prepared
        except Exception as error:
            worker_log.exception("Could not start job %s; marking it as failed.", job.id)
            self._services.rollups.count_failure(job, is_final=True)
            return build_start_failure(job, error, now=now)

    def _renewal(self, item: Run | Ack) -> tuple[Lease, float | None]:
        if not isinstance(item, Run):
            return item.lease, None
        options = item.definition.options
        renew_for_s = self._watchdog.renew_for_s(options.timeout)
        if renew_for_s is not None and options.chunk is not None:
            renew_for_s += options.chunk.gather_s
        if renew_for_s is not None and options.is_isolated:
            renew_for_s += START_S
        return item.lease, renew_for_s

    def _wait(self, counts: Counter[str], requested: dict[str, int], *, round_s: float) -> None:
        options = self._services.options
        is_empty = not counts and not self._skipped_have_jobs
        self.is_idle = is_empty and not self._slots.total and not self._acks.pending
        if is_empty:
            # If a queue or the process is full, jobs may be waiting, so claim as soon as a slot is free.
            is_full = (
                self._free_slots() <= 0
                or self._has_full_queue
                or any(
                    self._slots.running.get(name)
                    for name, queue in self._queues.items()
                    if queue.limits.is_limited
                )
            )
            retries_s = [
                max(until - time.monotonic(), 0.0)
                for queue, until in self._throttled_until.items()
                if self._get_strict_period_s(queue) < math.inf
            ]
            self._pause(min([self._idle_backoff.next_s(), *retries_s]), completions=1 if is_full else 0)
            return
        self._idle_backoff.reset()
        backlogged = [
            queue for queue, take in requested.items() if counts[queue] >= take or queue in self._busy_limited
        ]
        if not backlogged and not self._skipped_have_jobs:
            # Free slots would not help, so wait for a notification or the next poll.
            self._pause(add_jitter(options.busy_poll_s), completions=0)
            return
        # A claim costs about as much for one job as for ten. Let short jobs finish first, but do not keep
        # free slots waiting for longer than a round takes.
        if not self.refills.is_on and self._sleep(min(round_s, MAX_CLAIM_DELAY_S), self._slots.total):
            return
        if counts != requested or self._free_slots() <= 0:
            running = sum(self._slots.running.get(queue, 0) for queue in backlogged)
            self._pause(add_jitter(options.busy_poll_s), completions=max(running // 10, 1))

    def _pause(self, seconds: float, *, completions: int) -> None:
        """Wait up to ``seconds``, or until enough jobs finish, a notification arrives or a chunk is due."""
        gathered_s = self.chunks.seconds_until_due()
        remaining_s = seconds if gathered_s is None else min(seconds, gathered_s)
        while (
            not self._sleep(min(remaining_s, ALIVE_INTERVAL_S), completions)
            and remaining_s > ALIVE_INTERVAL_S
        ):
            remaining_s -= ALIVE_INTERVAL_S
            self.report_alive()

    def _sleep(self, seconds: float, completions: int) -> bool:
        with self._unlocked():
            return self._slots.wait(seconds, completions=completions)

    def _leave_time_to_renew(self) -> None:
        """Delay claims from queues with global or partition concurrency after a long outage.

        Running jobs whose leases expired do not count toward those limits until the leases are renewed.
        """
        options = self._services.options
        if time.monotonic() - self._last_success_at < options.lease_ttl.total_seconds() / 2:
            return
        self._services.storage.read_clock()  # Raises Unavailable if the outage continues.
        until = time.monotonic() + options.renew_interval_s
        for name, queue in self._services.queues.served.items():
            if queue.limits.global_limit is not None or queue.limits.partition is not None:
                self._paused_until[name] = until

    def _begin_outage(self, error: Unavailable) -> None:
        self.is_idle = False
        if not self.is_down:
            self.is_down = True
            worker_log.warning("Storage is unavailable; paused claiming jobs: %s", error)

    def _end_outage(self) -> None:
        self._last_success_at = time.monotonic()
        if self.is_down:
            self.is_down = False
            self._outage_backoff.reset()
            worker_log.warning("Storage is available again; resumed claiming jobs.")


def _needs_history(run: Run) -> bool:
    """Return whether a run will start by loading its step history in this process."""
    return not run.is_first and run.definition.options.chunk is None and not isinstance(run, IsolatedRun)
