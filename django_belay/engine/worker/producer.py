"""The claim loop, which fills a worker process's free slots with jobs (§6).

The loop works in rounds. A round divides the free slots among the queues, claims that many jobs and starts them.
The loop then waits for the event that makes another round worthwhile: a free slot if there is a backlog, and
otherwise a notification or the next poll.

A *limited* queue has a limit that all workers share, such as a rate limit. A claim from it takes the queue's
lock, so one storage call claims from at most one limited queue. The same call claims from all unlimited queues,
and checks without a lock which other queues have due jobs.

For example, a process has nine free slots and three queues. ``mail`` is unlimited, and ``api`` and ``export`` are
limited. The last claim from ``api`` returned jobs, and ``export`` was empty.

1. Each queue gets a share of three slots.
2. The first call claims three jobs from ``mail`` and three from ``api``, and checks ``export``. The six jobs start.
3. The check found a due job, so a second call locks ``export`` and claims it. Had the queue still been empty, the
   round would have taken one call.
4. ``mail`` and ``api`` filled their shares and probably have more jobs, so the next round begins as soon as a job
   finishes.

Rounds run one at a time, under a lock. While a backlog is limited by slots, ``Refills`` lets other threads run a
round during this one's storage call, so that a free slot need not wait for the response.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from django_belay.contract.backoff import ExponentialBackoff, add_jitter
from django_belay.contract.job import Job, Lease
from django_belay.contract.outcome import Snoozed
from django_belay.engine.chunk_run import ChunkCollector
from django_belay.engine.execution.runner import Runner, build_release, build_start_failure
from django_belay.engine.isolation import IsolatedRun
from django_belay.engine.options import QueueOptions
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import worker_log
from django_belay.engine.worker.acks import AckWriter
from django_belay.engine.worker.executor import Executor
from django_belay.engine.worker.isolated_executor import ROOM_S, START_S
from django_belay.engine.worker.leases import LeaseTracker
from django_belay.engine.worker.refills import THREADS, Refills
from django_belay.engine.worker.slots import (
    AdaptiveLimits,
    Slots,
    get_capacities,
    rotate_queues,
    share_slots,
)
from django_belay.engine.worker.successors import count_ahead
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
from django_belay.utils import cores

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
# The same, in a process that saturates the core that --cpu-affinity gave it.
SATURATED_DELAY_S = 0.05
# Do not claim ahead for this long after jobs that were claimed ahead had to be released.
AHEAD_PAUSE_S = 0.25
# The longest that the next claim waits for such a release.
RELEASE_TIMEOUT_S = 5.0
# A queue that was empty in this many rounds in a row gets at most one slot while other queues are busy.
QUIET_AFTER = 2
# Report liveness this often during a long wait, so that the process is not considered stuck.
ALIVE_INTERVAL_S = 10.0
# Step histories are prefetched if a claim contains at least this many resumed jobs.
MIN_PREFETCH = 2
# The maximum number of jobs to claim from a chunk queue at once, which keeps claim rounds short.
MAX_ROWS = 1000


@dataclass(slots=True, kw_only=True)
class _Round:
    """What one round requests, and what it has received so far. The mappings are keyed by queue.

    Attributes:
        identity: The lease holder and expiry of the round's jobs, by which they can be found after an error.
        queues: The options of the served queues when the round began.
        capacities: The number of further jobs that each queue's concurrency allows in this process.
        shares: The slots that each queue may fill.
        requested: The number of jobs that would fill a share. Only for chunks does it differ from the share.
        skipped: The queues that had capacity but got no slot. They are only checked for due jobs.
        ahead: The claimed runs of the queues whose shares exceed their free slots. See ``successors``.
        claimed: The number of jobs that were claimed. A queue that returned none has no entry.
        claimable: The checked queues that have due jobs, and the limited queues that were assumed to.
    """

    now: datetime
    identity: ClaimRound
    queues: Mapping[str, QueueOptions]
    capacities: dict[str, int]
    shares: dict[str, int]
    requested: dict[str, int]
    skipped: list[str]
    ahead: dict[str, list[Run]]
    claimed: Counter[str] = field(default_factory=Counter)
    claimable: set[str] = field(default_factory=set)

    def is_limited(self, queue: str) -> bool:
        return self.queues[queue].limits.is_limited

    def is_filled(self, queue: str) -> bool:
        """Return whether a queue returned all the jobs that were requested, and so probably has more."""
        return self.claimed[queue] >= self.requested[queue]

    def skipped_due_jobs(self) -> bool:
        """Return whether a queue that got no slot has due jobs."""
        return not self.claimable.isdisjoint(self.skipped)

    def found_plain_backlog(self) -> bool:
        """Return whether only the number of slots held this round back, and no other queue is waiting for one."""
        if not self.claimed or self.skipped_due_jobs():
            return False
        return all(self.is_filled(queue) and not self.is_limited(queue) for queue in self.claimed)


class Producer:
    """Claims jobs from all queues to fill the free slots, and starts them.

    Attributes:
        chunks: The claimed jobs that are waiting for their chunk to fill up.
        claimed: The number of jobs that this process has claimed.
        is_down: Whether the last round found the storage unavailable.
        is_idle: Whether the last round found no jobs, and no job is running or waiting for its ack.
        report_alive: Called periodically during a long wait.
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
        options = services.options

        self.claimed = 0
        self.is_down = False
        self.is_idle = False
        self.report_alive: Callable[[], object] = lambda: None

        # Rounds. The thread that runs one holds the lock, except in _unlocked().
        self._lock = threading.Lock()
        self._rounds = 0
        self._is_paused = False
        self._idle_backoff = ExponentialBackoff(options.busy_poll_s, options.idle_poll_s)
        self._has_parallel_writes = services.storage.capabilities.parallel_writes
        self.refills = Refills(slots, threads=THREADS if self._has_parallel_writes else 0)

        # The queues, as the latest round saw them.
        self._queues: Mapping[str, QueueOptions] = {}
        self._adaptive = AdaptiveLimits()
        self._concurrency: Mapping[str, int] = {}
        self._has_full_queue = False
        self._empty_rounds: Counter[str] = Counter()  # The number of rounds in a row without a job.

        # Limited queues. A job that finishes ends its queue's throttling, but not a pause.
        self._busy_limited: set[str] = set()  # Those whose last claim returned jobs.
        self._throttled_until: dict[str, float] = {}
        self._paused_until: dict[str, float] = {}
        self._lock_backoffs: defaultdict[str, ExponentialBackoff] = defaultdict(
            lambda: ExponentialBackoff(0.25, MAX_LOCK_BACKOFF_S)
        )

        # Reasons to claim as soon as an ack is written.
        self._limits_await_acks = False  # This round's limits counted finished jobs as still running.
        self._jobs_in_lines: set[int] = set()  # Serial and debounced jobs, whose acks release the next job.

        # Chunks. A chunk kind does not share its queue with other kinds.
        self.chunks = ChunkCollector(max_wait_s=options.lease_ttl.total_seconds() / 2)
        self._chunk_sizes = {
            definition.options.queue: definition.options.chunk.size
            for definition in services.registry
            if definition.options.chunk is not None
        }

        # Claiming ahead.
        self._successors = executor.successors
        self._ahead: dict[str, int] = {}  # How many to claim for each queue once its successors have started.
        self._ahead_paused_until = 0.0

        # Outages.
        self._outage_backoff = ExponentialBackoff(0.1, 5.0)
        self._last_success_at = time.monotonic()
        # Rounds whose response was lost. They may have leased jobs that this process never received.
        self._unconfirmed: list[ClaimRound] = []

    def run_once(self) -> None:
        """Run one claim round, then wait until the next is due."""
        with self._lock:
            self.release_overdue()
            self._apply_releases()
            self._start_successors()
            self.start_due()
            free = self._count_free_slots()
            has_use_for_jobs = free > 0 or self.chunks.is_open or bool(self._list_due_ahead())
            if self._is_blocked() or not has_use_for_jobs:
                self._free_held_slots()
                self._pause(add_jitter(self._services.options.idle_poll_s), completions=1)
                return
            started_at = time.monotonic()
            try:
                if self.is_down:
                    self._leave_time_to_renew()
                round_ = self._run_round(free)
            except Unavailable as error:
                self._begin_outage(error)
                self._pause(self._outage_backoff.next_s(), completions=0)
                return
            self._end_outage()
            self._free_held_slots()
            if not self._list_due_ahead():
                self._wait_after(round_, round_s=time.monotonic() - started_at)

    def refill_once(self) -> None:
        """Wait for a free slot that ``run_once()`` is not waiting for, and run a claim round for it."""
        if not self.refills.wait():
            return
        is_handled = False
        with self._lock:
            try:
                is_handled = self._refill()
            except Unavailable as error:
                self._begin_outage(error)
            finally:
                if not is_handled:
                    self._slots.poke()  # The claim loop may be asleep, and has not seen the free slots.

    def set_paused(self, is_paused: bool) -> None:
        """Pause or resume claiming from all queues in this process."""
        self._is_paused = is_paused
        self._slots.poke()

    def acks_written(self, leases: Sequence[Lease]) -> None:
        """Claim at once if written acks may have made room under a limit, or released the next job of a line."""
        left_lines = {lease.job_id for lease in leases if lease.job_id in self._jobs_in_lines}
        self._jobs_in_lines.difference_update(left_lines)
        if left_lines or self._limits_await_acks:
            self._slots.poke()

    def has_room(self, queue: str) -> bool:
        """Return whether another job could start in a queue. Any thread may call this."""
        queue_has_room = self._slots.running.get(queue, 0) < self._concurrency.get(queue, 1)
        return queue_has_room and self._slots.total < self._services.options.concurrency

    def check_held_slots(self) -> None:
        """Wake the claim loop if waiting steps hold too many slots. Any thread may call this."""
        if self._find_excess_runs():
            self._slots.poke()

    def start_due(self, *, all_: bool = False) -> None:
        """Start the queued runs, and the chunks that are full or whose gather time has passed."""
        for chunk in self.chunks.pop_due(all_=all_):
            self._executor.add(chunk)
        self._executor.start_queued()

    # Running a round

    def _refill(self) -> bool:
        """Claim for the slots that have become free. Return false if the claim loop must take over."""
        if not self.refills.is_on:
            return False
        if not self._apply_releases():
            return True  # Another round has taken the slot.
        free = self._count_free_slots()
        if not free:
            return True
        round_ = self._run_round(free)
        requested_all_slots = sum(round_.requested.values()) >= free
        ran_out_of_jobs = requested_all_slots and round_.claimed.total() < free
        return self.refills.is_on and not ran_out_of_jobs

    def _run_round(self, free: int) -> _Round:
        """Claim and start jobs for ``free`` slots."""
        self._release_unconfirmed()
        self._rounds += 1
        self._limits_await_acks = False
        round_ = self._plan_round(free)
        if not round_.requested:
            self._park_waiting_run_if_full()
            return round_

        started_at = time.monotonic()
        try:
            jobs = self._claim_from_all_queues(round_)
        except BaseException:
            self._unconfirmed.append(round_.identity)
            self.refills.turn_off()
            raise
        finally:
            for queue, runs in round_.ahead.items():
                self._start_or_keep(queue, runs)
        self._record_demand(round_)
        self._park_waiting_run_if_full()

        # A refill reserves one slot per requested job, which would be wrong for a chunk.
        serves_chunks = not round_.queues.keys().isdisjoint(self._chunk_sizes)
        can_overlap = round_.found_plain_backlog() and not serves_chunks
        self._plan_ahead(round_, jobs)
        if self._ahead or self._successors.list_queues():
            can_overlap = False
        self.refills.record_round(time.monotonic() - started_at, is_backlog=can_overlap)
        return round_

    def _apply_releases(self) -> set[str]:
        """Free the slots of the jobs that have finished, and return their queues."""
        queues = self._slots.apply_releases()
        for queue in queues:
            if queue in self._throttled_until:  # It has capacity again as soon as the ack is written.
                del self._throttled_until[queue]
                self._idle_backoff.reset()
        return queues

    def _is_blocked(self) -> bool:
        """Return whether claiming is paused, either on request or because acks are not being written."""
        max_pending_acks = 4 * self._services.options.concurrency + 400
        return self._is_paused or self._acks.pending >= max_pending_acks

    def _count_free_slots(self) -> int:
        if self._is_blocked():
            return 0
        return max(self._services.options.concurrency - self._slots.total, 0)

    def _park_waiting_run_if_full(self) -> None:
        """Keep a run that waits in place from holding the slot that the next job needs."""
        if self._services.in_place_waits:
            self._services.in_place_waits.park_if_full()

    def _find_excess_runs(self) -> dict[str, Run]:
        """Return the run that must give up its held slot for each queue, if that queue has due jobs."""
        held, concurrency = self._services.held_slots, self._services.options.concurrency
        in_process = held.find_excess(concurrency) if self._slots.total >= concurrency else None
        found = {}
        for name, queue in self._queues.items():
            running, slots = self._slots.running.get(name, 0), self._concurrency.get(name, 1)
            # Under a limit that all workers share, a process has only the slots that it has filled.
            is_capped = queue.limits.queue_limit is not None and not self._limits_await_acks
            run = held.find_excess(running, name) if running >= slots or is_capped else None
            run = run or (in_process if running < slots else None)
            if run and name not in self._services.queues.paused:
                found[name] = run
        return found

    def _free_held_slots(self) -> None:
        """Park a run for each queue whose due jobs are waiting for held slots. See ``held_slots``."""
        runs = self._find_excess_runs() if self._services.held_slots and not self._is_blocked() else {}
        if not runs:
            return
        now = self._services.clock.now()
        identity = ClaimRound(leased_by=self._incarnation, lease_until=now)  # It claims nothing.
        with suppress(Unavailable):
            _, checked = self._services.storage.ack_and_claim(
                [], identity, demands=[], limited=list(runs), now=now
            )
            for run in {runs[queue] for queue in checked.claimable}:
                self._services.held_slots.park(run)

    # Dividing the slots

    def _plan_round(self, free: int) -> _Round:
        """Read the queues' current options, and divide ``free`` slots among the queues."""
        self._queues = self._services.queues.served
        limits = self._adaptive.get_limits(self._queues)
        # An adaptive limit could never grow if inherited slots filled it.
        for queue in self._slots.inherited.keys() & limits:
            limits[queue] = min(limits[queue] + self._slots.inherited[queue], self._queues[queue].limit)
        isolation = self._executor.isolation
        self._concurrency = isolation.crowded_queues.reduce(limits) if isolation else limits
        active = self._list_active_queues()
        capacities = get_capacities(self._concurrency, self._slots.running, active)
        self._has_full_queue = any(capacity <= 0 for _, capacity in capacities)

        # The order changes in every round, so that each queue gets its part of scarce slots.
        quiet = {queue for queue in active if self._empty_rounds[queue] >= QUIET_AFTER}
        candidates = rotate_queues(capacities, self._rounds, quiet=quiet)
        shares = share_slots(free, candidates, quiet=quiet)
        ahead = self._take_shares_ahead(active)
        for queue, share in ahead.items():
            shares[queue] = shares.get(queue, 0) + share
        for queue in active:
            if queue not in shares and self.chunks.capacity(queue):
                shares[queue] = 0  # An open chunk already has a slot, and accepts more jobs.

        has_slots = free > 0 or bool(ahead)
        now = self._services.clock.now()
        identity = ClaimRound(
            leased_by=f"{self._incarnation}:{self._rounds}",
            lease_until=now + self._services.options.lease_ttl,
        )
        return _Round(
            now=now,
            identity=identity,
            queues=self._queues,
            capacities=dict(capacities),
            shares=shares,
            requested={queue: self._count_jobs_to_fill(queue, slots) for queue, slots in shares.items()},
            skipped=[queue for queue, _ in candidates if has_slots and queue not in shares],
            ahead={queue: [] for queue in ahead},
        )

    def _list_active_queues(self) -> list[str]:
        """Return the served queues that are neither paused nor throttled, and have no successors waiting."""
        now = time.monotonic()
        self._throttled_until = {queue: at for queue, at in self._throttled_until.items() if at > now}
        with_successors = self._successors.list_queues()
        paused_by_operator = self._services.queues.paused
        return [
            queue
            for queue in self._queues
            if queue not in paused_by_operator
            and queue not in with_successors
            and queue not in self._throttled_until
            and self._paused_until.get(queue, 0.0) <= now
        ]

    def _count_jobs_to_fill(self, queue: str, slots: int) -> int:
        """Return the number of jobs needed to fill ``slots``. A whole chunk occupies one slot."""
        chunk_size = self._chunk_sizes.get(queue)
        if chunk_size is None:
            return slots
        max_jobs = max(MAX_ROWS, chunk_size)
        for_new_chunks = min(slots * chunk_size, max_jobs)
        return for_new_chunks + self.chunks.capacity(queue)

    def _record_demand(self, round_: _Round) -> None:
        """Note which queues were empty in a round, and adjust their adaptive concurrency."""
        for queue, share in round_.shares.items():
            filled_slots = math.ceil(round_.claimed[queue] / self._chunk_sizes.get(queue, 1))
            self._count_empty_round(queue, is_empty=not filled_slots)
            if share:
                self._adaptive.record_round(
                    queue,
                    round_.queues[queue],
                    capacity=round_.capacities.get(queue, 0),
                    requested=share,
                    claimed=filled_slots,
                    is_idle=not filled_slots and queue not in round_.claimable,
                )
        for queue in round_.skipped:
            self._count_empty_round(queue, is_empty=queue not in round_.claimable)

    def _count_empty_round(self, queue: str, *, is_empty: bool) -> None:
        if is_empty:
            self._empty_rounds[queue] += 1
        else:
            self._empty_rounds[queue] = 0

    # Claiming

    def _claim_from_all_queues(self, round_: _Round) -> list[Job]:
        """Make a round's storage calls, and return the jobs of the first."""
        unlimited = [queue for queue in round_.requested if not round_.is_limited(queue)]
        limited = [queue for queue in round_.requested if round_.is_limited(queue)]
        # A limited queue is worth locking only if its last claim returned jobs, or a check has found some.
        busy = [queue for queue in limited if queue in self._busy_limited]
        to_check = [queue for queue in limited if queue not in busy] + round_.skipped
        first_limited = busy[0] if busy else None

        first = self._claim(round_, unlimited=unlimited, limited=first_limited, to_check=to_check)
        round_.claimable.update(busy, first.claimable)
        for queue in limited:
            if queue != first_limited and queue in round_.claimable:
                self._claim(round_, limited=queue)
        return first.jobs

    def _claim(
        self,
        round_: _Round,
        *,
        unlimited: Sequence[str] = (),
        limited: str | None = None,
        to_check: Sequence[str] = (),
    ) -> Claimed:
        """Claim from the ``unlimited`` queues and the ``limited`` one in one storage call, and start the jobs."""
        try:
            claimed = self._call_storage(round_, unlimited, limited, to_check)
        except Contended as error:
            if limited is None:
                raise
            self._back_off(limited, error)
            self._unconfirmed.append(round_.identity)  # The journal has claimed the other queues' jobs.
            return self._claim(round_, unlimited=unlimited, to_check=to_check)

        counts = Counter(job.queue for job in claimed.jobs)
        round_.claimed.update(counts)
        if limited is not None:
            self._record_limited_claim(limited, has_jobs=limited in counts)
        # If another claim is about to follow, it can write the acks of the jobs that finish meanwhile.
        has_more_jobs = limited in counts or any(round_.is_filled(queue) for queue in unlimited)
        self._acks.set_deferring(has_more_jobs or bool(self._ahead))
        self._start_claimed(claimed.jobs, round_.now, ahead=round_.ahead)
        return claimed

    def _call_storage(
        self, round_: _Round, unlimited: Sequence[str], limited: str | None, to_check: Sequence[str]
    ) -> Claimed:
        """Send a claim, together with the deferred acks if that helps."""
        demands = [Demand(queue=queue, take=round_.requested[queue]) for queue in unlimited]
        limited_demand = None if limited is None else self._build_limited_demand(round_, limited)

        # Acks make a claim slower. They are worth it if they make room under a limit, if no slot is waiting
        # for the claim, or if the storage could not write them at the same time anyway.
        sends_acks = limited is not None or bool(round_.ahead) or not self._has_parallel_writes
        acks = self._acks.take_deferred() if sends_acks else []
        if limited is not None and self._acks.pending > len(acks):
            self._limits_await_acks = True

        # A round is unconfirmed while it retries after contention, and another round would release its jobs.
        may_overlap = self.refills.is_on and limited is None and not self._unconfirmed
        ack_results: Sequence[AckResult | None] = ()
        try:
            with self._overlapping(round_.requested) if may_overlap else nullcontext():
                ack_results, claimed = self._services.storage.ack_and_claim(
                    acks,
                    round_.identity,
                    demands=demands,
                    limited=to_check,
                    limited_demand=limited_demand,
                    now=round_.now,
                )
        finally:
            self._acks.complete(acks, ack_results)  # The ack writer sends those that have no result.
        if limited is not None and not all(ack_results):
            self._limits_await_acks = True
        return claimed

    @contextmanager
    def _overlapping(self, requested: Mapping[str, int]) -> Iterator[None]:
        """Let other rounds claim for the slots that become free during a storage call."""
        with self._slots.reserve(requested), self._unlocked():
            yield

    @contextmanager
    def _unlocked(self) -> Iterator[None]:
        self._lock.release()
        try:
            yield
        finally:
            self._lock.acquire()

    # Limited queues

    def _build_limited_demand(self, round_: _Round, queue: str) -> LimitedDemand:
        return LimitedDemand(
            demand=Demand(queue=queue, take=round_.requested[queue]),
            limits=self._queues[queue].limits,
            local_limit=self._concurrency[queue] * self._chunk_sizes.get(queue, 1),
        )

    def _record_limited_claim(self, queue: str, *, has_jobs: bool) -> None:
        """Decide whether the next round locks a limited queue at once, checks it first, or leaves it out."""
        self._lock_backoffs.pop(queue, None)
        if has_jobs:
            self._busy_limited.add(queue)
        elif queue in self._busy_limited:
            self._busy_limited.remove(queue)  # It may be empty or at its limit. The next check tells which.
        elif not self._limits_await_acks:  # The check found due jobs, so the queue is at its limit.
            pause_s = min(THROTTLE_PAUSE_S, self._get_strict_period_s(queue) * THROTTLE_SHARE)
            self._throttled_until[queue] = time.monotonic() + pause_s

    def _back_off(self, queue: str, error: Contended) -> None:
        """Pause a queue whose lock another transaction has held for too long."""
        pause_s = self._lock_backoffs[queue].next_s()
        level = logging.WARNING if pause_s > MAX_LOCK_BACKOFF_S / 2 else logging.INFO
        worker_log.log(level, "Cannot claim from queue %r; retrying in %.1f s: %s", queue, pause_s, error)
        self._paused_until[queue] = time.monotonic() + pause_s
        self._busy_limited.discard(queue)

    def _get_strict_period_s(self, queue: str) -> float:
        """Return the period of a queue's strict rate limit, or infinity if it has none."""
        rate = self._services.queues.get_limits(queue).rate
        if rate is None or not rate.strict:
            return math.inf
        return rate.period_s

    # Claiming ahead

    def _plan_ahead(self, round_: _Round, jobs: Sequence[Job]) -> None:
        """Decide how many tasks to claim before they have slots. That needs a backlog of short tasks alone."""
        if not round_.claimed and not round_.skipped_due_jobs():
            return
        durations_s = self._executor.isolation.durations_s if self._executor.isolation else {}
        if not durations_s or not round_.found_plain_backlog() or time.monotonic() < self._ahead_paused_until:
            self._ahead = {}
            return
        longest_s = max(durations_s.get(job.kind, math.inf) for job in jobs)
        for queue in round_.claimed:
            if count := count_ahead(self._slots.running.get(queue, 0), longest_s):
                self._ahead[queue] = count

    def _list_due_ahead(self) -> list[str]:
        """Return the queues that claim ahead and have run out of successors."""
        return [queue for queue in self._ahead if queue not in self._successors.list_queues()]

    def _take_shares_ahead(self, active: Sequence[str]) -> dict[str, int]:
        shares = {queue: self._ahead.pop(queue) for queue in self._list_due_ahead()}
        return {
            queue: share
            for queue, share in shares.items()
            if queue in active
            and not self._queues[queue].limits.is_limited
            and self._slots.running.get(queue, 0) <= self._concurrency[queue]  # It may have been lowered.
        }

    def _start_or_keep(self, queue: str, runs: list[Run]) -> None:
        """Start the runs that have room. Keep the others if they are all tasks, and otherwise release them."""
        self._apply_releases()
        while runs and self.has_room(queue):
            self._start(runs.pop(0))
        self.start_due()
        if not all(run.definition.extension for run in runs):
            self._release(runs, RELEASE_TIMEOUT_S)
        elif runs:
            self._successors.add(queue, runs)

    def _start_successors(self) -> None:
        """Fill the free slots that no job has passed on."""
        for queue in self._successors.list_queues():
            while self.has_room(queue) and self._successors.start_next(queue, self._start):
                pass

    def release_overdue(self, *, timeout_s: float = RELEASE_TIMEOUT_S) -> None:
        """Release the tasks that were claimed ahead and got no slot in time."""
        if runs := self._successors.pop_overdue():
            self._release(runs, timeout_s)

    def _release(self, runs: Sequence[Run], timeout_s: float) -> None:
        """Return jobs to their places in the queue. Wait for that, because a claim would skip them meanwhile."""
        self._acks.put_and_wait([build_release(run) for run in runs], timeout_s)
        self._ahead = {}
        self._ahead_paused_until = time.monotonic() + AHEAD_PAUSE_S

    # Starting jobs

    def _start_claimed(self, jobs: list[Job], now: datetime, *, ahead: Mapping[str, list[Run]]) -> None:
        """Publish the leases of claimed jobs and start them. An invalid row fails only its own job."""
        if not jobs:
            return
        self.claimed += len(jobs)
        self._acks.forget({job.id for job in jobs})
        self._jobs_in_lines.update(job.id for job in jobs if _is_in_line(job))
        prepared = [self._prepare(job, now) for job in jobs]
        # The supervisor must know of a lease before the job starts, because the job may block this process.
        renewals = [(item.lease, self._get_renewal_limit_s(item)) for item in prepared]
        self._leases.hold(jobs[0].leased_by or "", renewals)

        resumed: list[Run] = []
        for item in prepared:
            if not isinstance(item, Run):
                self._acks.put(item)
            elif item.job.queue in ahead:
                ahead[item.job.queue].append(item)
            elif _needs_history(item):
                resumed.append(item)
            else:
                self._start(item)
        self._prefetch_steps(resumed)
        for run in resumed:
            self._start(run)
        self.start_due()

    def _prepare(self, job: Job, now: datetime) -> Run | Ack:
        """Return the run of a claimed job, or its ack if it will not run."""
        isolation = self._executor.isolation
        try:
            prepared = self._runner.prepare(job, claimed_at=now)
            if isinstance(prepared, Run) and isolation is not None:
                return isolation.isolate_suspect(prepared)
            return prepared
        except Exception as error:
            worker_log.exception("Could not start job %s; marking it as failed.", job.id)
            self._services.rollups.count_failure(job, is_final=True)
            return build_start_failure(job, error, now=now)

    def _get_renewal_limit_s(self, item: Run | Ack) -> float | None:
        """Return for how long the supervisor renews a job's lease, or ``None`` for as long as it is held."""
        if not isinstance(item, Run):
            return None
        options = item.definition.options
        limit_s = self._watchdog.renew_for_s(options.timeout)
        if limit_s is None:
            return None
        # The timeout begins only when the job starts.
        if options.chunk is not None:
            limit_s += options.chunk.gather_s
        if options.is_isolated:
            limit_s += ROOM_S + START_S
        return limit_s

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
        """Give a run a slot, or add it to a chunk. ``start_due()`` then starts it."""
        queue = run.job.queue
        if run.definition.options.chunk is not None:
            is_new_chunk = self.chunks.add(run, max_wait_s=self._get_strict_period_s(queue) / 2)
            if is_new_chunk:
                self._slots.take(queue)
        elif queue in self._chunk_sizes and not self.has_room(queue):
            # A claim from a chunk queue exceeds the free slots, and may include other kinds that were moved there.
            until = self._services.clock.now() + timedelta(seconds=THROTTLE_PAUSE_S)
            self._acks.put(Ack(lease=run.lease, outcome=Snoozed(until=until)))
        else:
            self._slots.take(queue)
            self._executor.add(run)

    # Waiting between rounds

    def _wait_after(self, round_: _Round, *, round_s: float) -> None:
        """Wait until another round is likely to start a job. ``round_s`` is the time that this one took."""
        found_jobs = bool(round_.claimed) or round_.skipped_due_jobs()
        self.is_idle = not found_jobs and not self._slots.total and not self._acks.pending
        if not found_jobs:
            self._wait_after_empty_round()
            return

        self._idle_backoff.reset()
        poll_s = add_jitter(self._services.options.busy_poll_s)
        backlogged = [
            queue for queue in round_.requested if round_.is_filled(queue) or queue in self._busy_limited
        ]
        if not backlogged and not round_.skipped_due_jobs():
            self._pause(poll_s, completions=0)  # The queues are drained, so free slots would not help.
            return

        # A claim costs about as much for one job as for ten. Let short jobs finish first, but do not keep
        # free slots waiting for longer than a round takes.
        if not self.refills.is_on and self._let_jobs_finish(round_, round_s):
            return
        filled_all_shares = all(round_.is_filled(queue) for queue in round_.requested)
        if filled_all_shares and self._count_free_slots() > 0:
            return
        # Wait for a tenth of the backlog's running jobs, so that the next claim is not for one job of hundreds.
        running = sum(self._slots.running.get(queue, 0) for queue in backlogged)
        self._pause(poll_s, completions=max(running // 10, 1))

    def _let_jobs_finish(self, round_: _Round, round_s: float) -> bool:
        """Wait briefly for the running jobs. Return false on timeout."""
        if cores.is_saturated() and round_.found_plain_backlog():
            # More jobs could not run any sooner. Leave a fifth of the recent ones to run during the next claim.
            since = round_.now - timedelta(seconds=SATURATED_DELAY_S)
            released = self._slots.count_releases()  # First, so that no job is counted twice.
            recent = released + sum(run.claimed_at >= since for run in self._executor.active())
            if recent:
                return self._sleep(SATURATED_DELAY_S, completions=recent - recent // 5)
        return self._sleep(min(round_s, MAX_CLAIM_DELAY_S), completions=self._slots.total)

    def _wait_after_empty_round(self) -> None:
        # A queue that is at a limit may have jobs although the round got none, so a free slot ends the wait.
        runs_limited_jobs = any(
            self._slots.running.get(name) for name, queue in self._queues.items() if queue.limits.is_limited
        )
        may_be_held_back = self._count_free_slots() <= 0 or self._has_full_queue or runs_limited_jobs

        # A strict rate limit loses the allowance that is not used in time, so it cannot wait for the next poll.
        pause_s = self._idle_backoff.next_s()
        for queue, until in self._throttled_until.items():
            if self._get_strict_period_s(queue) < math.inf:
                remaining_s = max(until - time.monotonic(), 0.0)
                pause_s = min(pause_s, remaining_s)
        self._pause(pause_s, completions=1 if may_be_held_back else 0)

    def _pause(self, seconds: float, *, completions: int) -> None:
        """Wait up to ``seconds``, or until enough jobs finish, a notification arrives or a chunk is due."""
        chunk_due_s = self.chunks.seconds_until_due()
        remaining_s = seconds if chunk_due_s is None else min(seconds, chunk_due_s)
        while remaining_s > ALIVE_INTERVAL_S:
            if self._sleep(ALIVE_INTERVAL_S, completions=completions):
                return
            remaining_s -= ALIVE_INTERVAL_S
            self.report_alive()
        self._sleep(remaining_s, completions=completions)

    def _sleep(self, seconds: float, *, completions: int) -> bool:
        """Wait for a notification or, if nonzero, for ``completions`` jobs to finish. Return false on timeout."""
        if (due_s := self._successors.seconds_until_due()) is not None:
            seconds, completions = min(seconds, due_s), 1
        with self._unlocked():
            return self._slots.wait(seconds, completions=completions)

    # Outages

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

    def _leave_time_to_renew(self) -> None:
        """Delay claims from queues with global or partition concurrency after a long outage.

        Running jobs whose leases expired do not count toward those limits until the leases are renewed.
        """
        options = self._services.options
        outage_s = time.monotonic() - self._last_success_at
        if outage_s < options.lease_ttl.total_seconds() / 2:
            return
        self._services.storage.read_clock()  # Raises Unavailable if the outage continues.
        until = time.monotonic() + options.renew_interval_s
        for name, queue in self._services.queues.served.items():
            if queue.limits.global_limit is not None or queue.limits.partition is not None:
                self._paused_until[name] = until

    def _release_unconfirmed(self) -> None:
        """Release jobs whose claim response was lost, so that lease expiry does not cost them an attempt."""
        now = self._services.clock.now()
        storage = self._services.storage
        self._unconfirmed = [identity for identity in self._unconfirmed if identity.lease_until > now]
        if not self._unconfirmed:
            return
        leased = storage.find_claimed(self._unconfirmed)
        received = {lease.key for lease in self._leases.all()}
        lost = [lease for lease in leased if lease.key not in received]
        if lost:
            with suppress(AckGroupError):  # Jobs that cannot be released are reclaimed later.
                storage.release(lost, now=now)
        self._unconfirmed = []


def _is_in_line(job: Job) -> bool:
    """Return whether a job is serial or debounced, so that another may be waiting for it to finish."""
    return bool(get_line(job.unique_key, get_serial_key(job.meta)))


def _needs_history(run: Run) -> bool:
    """Return whether a run will start by loading its step history in this process."""
    is_chunk = run.definition.options.chunk is not None
    return not run.is_first and not is_chunk and not isinstance(run, IsolatedRun)
