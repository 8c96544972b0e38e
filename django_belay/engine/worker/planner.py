"""Decide how many jobs the claim loop requests from each queue.

The planner makes no claims and starts no jobs. ``producer`` does both, and reports what each claim returned, from
which the planner learns which queues are busy, empty or at a limit. See that module for an example of a round.
"""

import logging
import math
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime

from django_belay.contract.backoff import ExponentialBackoff
from django_belay.engine.chunk_run import ChunkCollector
from django_belay.engine.options import QueueOptions
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import worker_log
from django_belay.engine.worker.executor import Executor
from django_belay.engine.worker.slots import AdaptiveLimits, Slots, get_capacities, rotate_queues, share_slots
from django_belay.exceptions import Contended
from django_belay.records.turns import Turns
from django_belay.storage.base import ClaimRound, Demand, LimitedDemand

# The pause for a queue whose shared limits admitted no jobs. It is skipped while this process has
# pending acks, because writing them may free capacity.
THROTTLE_PAUSE_S = 0.25
# Pausing wastes part of a strict limit's allowance, so pause for at most this share of the period.
THROTTLE_SHARE = 0.02
# The maximum backoff for a queue whose claim lock is contended. Each try delays the other queues, but
# the backoff starts small because concurrent claims also hold the lock briefly.
MAX_LOCK_BACKOFF_S = 10.0
# A queue that was empty in this many rounds in a row gets at most one slot while other queues are busy.
QUIET_AFTER = 2
# The maximum number of jobs to claim from a chunk queue at once, which keeps claim rounds short.
MAX_ROWS = 1000


@dataclass(slots=True, kw_only=True)
class Round:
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


class Planner:
    """Divides the free slots among the queues. Except for ``has_room()``, only the claim loop may use it.

    Attributes:
        rounds: The number of rounds that have been planned.
        queues: The options of the served queues.
        concurrency: The current concurrency of each queue in this process.
        has_full_queue: Whether a queue had reached that concurrency in the latest round.
    """

    def __init__(
        self,
        services: Services,
        executor: Executor,
        *,
        slots: Slots,
        chunks: ChunkCollector,
        incarnation: str,
    ) -> None:
        self._services = services
        self._executor = executor
        self._slots = slots
        self._chunks = chunks
        self.incarnation = incarnation
        self.rounds = 0

        # The queues, as the latest round saw them.
        self.queues: Mapping[str, QueueOptions] = {}
        self._adaptive = AdaptiveLimits()
        self._turns = Turns(services.queues.weights)
        self.concurrency: Mapping[str, int] = {}
        self.has_full_queue = False
        self._empty_rounds: Counter[str] = Counter()  # The number of rounds in a row without a job.

        # Limited queues. A job that finishes ends its queue's throttling, but not a pause.
        self.busy_limited: set[str] = set()  # Those whose last claim returned jobs.
        self.limits_await_acks = False  # This round's limits counted finished jobs as still running.
        self._throttled_until: dict[str, float] = {}
        self._paused_until: dict[str, float] = {}
        self._lock_backoffs: defaultdict[str, ExponentialBackoff] = defaultdict(
            lambda: ExponentialBackoff(0.25, MAX_LOCK_BACKOFF_S)
        )

        # A chunk kind does not share its queue with other kinds.
        self.chunk_sizes = {
            definition.options.queue: definition.options.chunk.size
            for definition in services.registry
            if definition.options.chunk is not None
        }

    def has_room(self, queue: str) -> bool:
        """Return whether another job could start in a queue. Any thread may call this."""
        queue_has_room = self._slots.running.get(queue, 0) < self.concurrency.get(queue, 1)
        return queue_has_room and self._slots.total < self._services.options.concurrency

    # Dividing the slots

    def plan_round(self, free: int) -> Round:
        """Read the queues' current options, and divide ``free`` slots among the queues."""
        self.limits_await_acks = False
        self.rounds += 1
        self.queues = self._services.queues.served
        limits = self._adaptive.get_limits(self.queues)
        # An adaptive limit could never grow if inherited slots filled it.
        for queue in self._slots.inherited.keys() & limits:
            limits[queue] = min(limits[queue] + self._slots.inherited[queue], self.queues[queue].limit)
        isolation = self._executor.isolation
        self.concurrency = isolation.crowded_queues.reduce(limits) if isolation else limits
        active = self._list_active_queues()
        capacities = get_capacities(self.concurrency, self._slots.running, active)
        self.has_full_queue = any(capacity <= 0 for _, capacity in capacities)

        # The order changes in every round, so that each queue gets its part of a rate that it shares.
        quiet = {queue for queue in active if self._empty_rounds[queue] >= QUIET_AFTER}
        candidates = rotate_queues(capacities, self.rounds, quiet=quiet)
        shares = share_slots(free, candidates, self._turns, quiet=quiet)
        ahead = self._take_shares_ahead(active)
        for queue, share in ahead.items():
            shares[queue] = shares.get(queue, 0) + share
        for queue in active:
            if queue not in shares and self._chunks.capacity(queue):
                shares[queue] = 0  # An open chunk already has a slot, and accepts more jobs.

        has_slots = free > 0 or bool(ahead)
        now = self._services.clock.now()
        identity = ClaimRound(
            leased_by=f"{self.incarnation}:{self.rounds}",
            lease_until=now + self._services.options.lease_ttl,
        )
        return Round(
            now=now,
            identity=identity,
            queues=self.queues,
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
        with_successors = self._executor.successors.list_queues()
        paused_by_operator = self._services.queues.paused
        return [
            queue
            for queue in self.queues
            if queue not in paused_by_operator
            and queue not in with_successors
            and queue not in self._throttled_until
            and self._paused_until.get(queue, 0.0) <= now
        ]

    def _take_shares_ahead(self, active: Sequence[str]) -> dict[str, int]:
        return {
            queue: share
            for queue, share in self._executor.successors.take_due().items()
            if queue in active
            and not self.queues[queue].limits.is_limited
            and self._slots.running.get(queue, 0) <= self.concurrency[queue]  # It may have been lowered.
        }

    def _count_jobs_to_fill(self, queue: str, slots: int) -> int:
        """Return the number of jobs needed to fill ``slots``. A whole chunk occupies one slot."""
        chunk_size = self.chunk_sizes.get(queue)
        if chunk_size is None:
            return slots
        max_jobs = max(MAX_ROWS, chunk_size)
        for_new_chunks = min(slots * chunk_size, max_jobs)
        return for_new_chunks + self._chunks.capacity(queue)

    def record_demand(self, round_: Round) -> None:
        """Note which queues were empty in a round, and adjust their adaptive concurrency."""
        for queue, share in round_.shares.items():
            filled_slots = math.ceil(round_.claimed[queue] / self.chunk_sizes.get(queue, 1))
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

    # Limited queues

    def build_limited_demand(self, round_: Round, queue: str) -> LimitedDemand:
        return LimitedDemand(
            demand=Demand(queue=queue, take=round_.requested[queue]),
            limits=self.queues[queue].limits,
            local_limit=self.concurrency[queue] * self.chunk_sizes.get(queue, 1),
        )

    def record_limited_claim(self, queue: str, *, has_jobs: bool) -> None:
        """Decide whether the next round locks a limited queue at once, checks it first, or leaves it out.

        With ``limits_await_acks``, an empty result proves nothing.
        """
        self._lock_backoffs.pop(queue, None)
        if has_jobs:
            self.busy_limited.add(queue)
        elif queue in self.busy_limited:
            self.busy_limited.remove(queue)  # It may be empty or at its limit. The next check tells which.
        elif not self.limits_await_acks:  # The check found due jobs, so the queue is at its limit.
            pause_s = min(THROTTLE_PAUSE_S, self.get_strict_period_s(queue) * THROTTLE_SHARE)
            self._throttled_until[queue] = time.monotonic() + pause_s

    def back_off(self, queue: str, error: Contended) -> None:
        """Pause a queue whose lock another transaction has held for too long."""
        pause_s = self._lock_backoffs[queue].next_s()
        level = logging.WARNING if pause_s > MAX_LOCK_BACKOFF_S / 2 else logging.INFO
        worker_log.log(level, "Cannot claim from queue %r; retrying in %.1f s: %s", queue, pause_s, error)
        self.pause_until(queue, time.monotonic() + pause_s)
        self.busy_limited.discard(queue)

    def get_strict_period_s(self, queue: str) -> float:
        """Return the period of a queue's strict rate limit, or infinity if it has none."""
        rate = self._services.queues.get_limits(queue).rate
        if rate is None or not rate.strict:
            return math.inf
        return rate.period_s

    def pause_until(self, queue: str, until: float) -> None:
        """Leave a queue out of the rounds until a monotonic time, even if its jobs finish."""
        self._paused_until[queue] = until

    def end_throttling(self, queues: Iterable[str]) -> bool:
        """Let the next round claim from the queues in which a job has finished. Return whether any was throttled."""
        was_throttled = False
        for queue in queues:
            if queue in self._throttled_until:  # It has capacity again as soon as the ack is written.
                del self._throttled_until[queue]
                was_throttled = True
        return was_throttled

    def seconds_until_strict_claim(self) -> float:
        """Return the time until the throttling of a queue with a strict rate limit ends, or infinity."""
        ends = (
            at for queue, at in self._throttled_until.items() if self.get_strict_period_s(queue) < math.inf
        )
        return max(min(ends, default=math.inf) - time.monotonic(), 0.0)
