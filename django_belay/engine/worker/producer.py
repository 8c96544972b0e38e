"""The claim loop of a process: free slots in, running jobs out (§6, rules 4, 12, 15)."""

from __future__ import annotations

import logging
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta

from django_belay.contract.backoff import Patience, spread
from django_belay.contract.job import Job, Lease
from django_belay.contract.outcome import Snoozed
from django_belay.engine.chunk_run import Gatherer
from django_belay.engine.execution.runner import Runner, unreadable
from django_belay.engine.isolation import IsolatedRun
from django_belay.engine.options import QueueOptions
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import worker_log
from django_belay.engine.worker.acks import Acknowledger
from django_belay.engine.worker.adaptive import AdaptiveLimits
from django_belay.engine.worker.executor import Executor
from django_belay.engine.worker.fairness import in_turn, rooms_of, share_slots
from django_belay.engine.worker.isolated_executor import START_S
from django_belay.engine.worker.leases import LeaseBook
from django_belay.engine.worker.slots import Slots
from django_belay.engine.worker.timeouts import Watch
from django_belay.exceptions import Contended, StorageError, Unavailable
from django_belay.storage.base import Ack, AckGroupError, ClaimRound, Demand

# A limited queue that had rows but admitted none is not asked again at the hot cadence: jobs of others fill it.
# While this process has ends to write, its own may have filled it; then no pause is made.
REFUSED_PAUSE_S = 0.25
# Nor is one whose lock somebody keeps, and less often each time: each try holds up the other queues. Many claimers at
# once keep it for a moment, too.
HELD_PAUSE_S = 10.0
QUIET_AFTER = 2
# A loop that says nothing for much longer counts as stuck.
HEARD_S = 10.0
# Resumed jobs of one claim whose journals are read together.
MANY = 2
# Of a chunk queue in one round; more only make the round long.
MAX_ROWS = 1000


class Producer:
    """Asks for as many rows as there are free slots, for all queues at once.

    Unlimited queues go into one statement that also says which limited queues have a
    claimable row; only those are asked, each under its lock.
    """

    def __init__(
        self,
        services: Services,
        runner: Runner,
        executor: Executor,
        *,
        acks: Acknowledger,
        leases: LeaseBook,
        slots: Slots,
        watch: Watch,
        incarnation: str,
    ) -> None:
        self._services = services
        self._runner = runner
        self._executor = executor
        self._acks = acks
        self._leases = leases
        self._slots = slots
        self._watch = watch
        self._incarnation = incarnation
        self._queues: Mapping[str, QueueOptions] = {}  # of this round
        self._limits: Mapping[str, int] = {}
        self._rooms: Mapping[str, int] = {}
        self._left_out: Sequence[str] = ()  # had room, and found no slot left
        self._has_left_work = False
        self._adaptive = AdaptiveLimits()
        # A chunk kind has its queue alone (rule 12).
        self._sizes = {
            definition.options.queue: definition.options.chunk.size
            for definition in services.registry
            if definition.options.chunk is not None
        }
        self.gatherer = Gatherer(longest_s=services.options.lease_ttl.total_seconds() / 2)
        self._misses: dict[str, int] = {}
        self._refused_until: dict[str, float] = {}  # by their limits
        self._kept_until: dict[str, float] = {}  # whatever ends meanwhile
        self._kept_for: defaultdict[str, Patience] = defaultdict(lambda: Patience(0.25, HELD_PAUSE_S))
        self._rounds = 0
        # Rounds that an outage cut off: what they took runs under leases that nobody here knows.
        self._cut_off: list[ClaimRound] = []
        self._outage = Patience(0.1, 5.0)
        self._answered_at = time.monotonic()
        self._idle = Patience(services.options.busy_poll_s, services.options.idle_poll_s)
        self.is_down = False
        self._is_held = False
        self.is_idle = False
        self.claimed = 0
        #: Called now and then in a long wait.
        self.say_alive: Callable[[], object] = lambda: None

    def hold(self, is_on: bool) -> None:
        """Stop claims from all queues in this process, or let them go on."""
        self._is_held = is_on
        self._slots.poke()

    def turn(self) -> None:
        """One round, then the wait until the next is due."""
        for queue in self._slots.settle():
            if self._refused_until.pop(queue, None) is not None:
                self._idle.reset()  # its limits have room as soon as the end is written
        self._executor.staff()
        self.start_gathered()
        free = self._free()
        if self._is_blocked() or (free <= 0 and not self.gatherer.is_open):
            self._pause(spread(self._services.options.idle_poll_s), ends=1)
            return
        try:
            if self.is_down:
                self._leave_time_to_renew()
            found, wanted = self._round(free)
        except Unavailable as error:
            self._went_down(error)
            self._pause(self._outage.next_s(), ends=0)
            return
        self._came_up()
        self._wait(found, wanted)

    # -- one round ---------------------------------------------------------------

    def _is_blocked(self) -> bool:
        """Whether nothing is to be claimed: on request, or while results pile up faster than they are written."""
        return self._is_held or self._acks.pending >= 4 * self._services.options.concurrency + 400

    def _free(self) -> int:
        """Free slots."""
        return 0 if self._is_blocked() else self._services.options.concurrency - self._slots.total

    def _round(self, free: int) -> tuple[Counter[str], dict[str, int]]:
        """Claim and start; by queue, how many rows were claimed and how many were asked for."""
        self._return_cut_off()
        self._rounds += 1
        self._queues = self._services.queues.served
        self._limits = self._adaptive.of(self._queues)
        shares = self._shares(free)
        takes = {queue: self._rows(queue, slots) for queue, slots in shares.items()}
        limited = [queue for queue in shares if self._queues[queue].limits.is_limited]
        demands = [Demand(queue=queue, take=take) for queue, take in takes.items() if queue not in limited]
        self._has_left_work = False
        if not shares:
            return Counter(), {}
        now = self._services.clock.now()
        round_ = ClaimRound(
            leased_by=f"{self._incarnation}:{self._rounds}",
            lease_until=now + self._services.options.lease_ttl,
        )
        self._cut_off.append(round_)
        # Of queues that no slot is left for it is only asked whether they have work.
        answer = self._services.storage.claim(
            round_, demands=demands, limited=[*limited, *self._left_out], now=now
        )
        claimed = self._take(answer.jobs, now)
        for queue in limited:
            if queue not in answer.claimable:
                continue
            jobs = self._ask_limited(round_, Demand(queue=queue, take=takes[queue]), now)
            claimed += self._take(jobs, now)
        self._cut_off.pop()
        found = Counter(job.queue for job in claimed)
        self._learn(shares, found, claimable=answer.claimable)
        return found, takes

    def _return_cut_off(self) -> None:
        """Hand back what was claimed and never heard of; else it would burn an attempt when its lease runs out."""
        now, storage = self._services.clock.now(), self._services.storage
        self._cut_off = [round_ for round_ in self._cut_off if round_.lease_until > now]
        if not self._cut_off:
            return
        found = storage.find_claimed(self._cut_off)
        held = {lease.key for lease in self._leases.all()}
        lost = [lease for lease in found if lease.key not in held]
        if lost:
            with suppress(AckGroupError):  # of what cannot be written the lease runs out
                storage.hand_back(lost, now=now)
        self._cut_off = []

    def _rows(self, queue: str, slots: int) -> int:
        """How many rows fill so many slots, a call of a chunk kind being one."""
        size = self._sizes.get(queue)
        if size is None:
            return slots
        return min(slots * size, max(MAX_ROWS, size)) + self.gatherer.room(queue)

    def _shares(self, free: int) -> dict[str, int]:
        now = time.monotonic()
        paused = self._services.queues.paused
        order = [
            queue
            for queue in self._queues
            if queue not in paused
            and max(self._refused_until.get(queue, 0.0), self._kept_until.get(queue, 0.0)) <= now
        ]
        quiet = {queue for queue in order if self._misses.get(queue, 0) >= QUIET_AFTER}
        rooms = rooms_of(self._limits, self._slots.running, order)
        self._rooms = dict(rooms)
        rooms = in_turn(rooms, self._rounds, quiet=quiet)
        shares = share_slots(free, rooms, quiet=quiet)
        # A call that gathers has its slot, and takes more rows without another.
        shares |= {queue: 0 for queue in order if queue not in shares and self.gatherer.room(queue)}
        self._left_out = [queue for queue, room in rooms if min(room, free) > 0 and queue not in shares]
        return shares

    def _ask_limited(self, round_: ClaimRound, demand: Demand, now: datetime) -> list[Job]:
        queue = self._queues[demand.queue]
        is_settled = not self._acks.pending
        try:
            jobs = self._services.storage.claim_limited(
                round_,
                demand=demand,
                limits=queue.limits,
                local_limit=self._limits[demand.queue] * self._sizes.get(demand.queue, 1),
                now=now,
            )
        except Contended as error:
            pause_s = self._kept_for[demand.queue].next_s()
            worker_log.log(
                logging.WARNING if pause_s > HELD_PAUSE_S / 2 else logging.INFO,
                "no claims from queue %r for %.1f s: %s", demand.queue, pause_s, error,
            )  # fmt: skip
            self._kept_until[demand.queue] = time.monotonic() + pause_s
            return []
        self._kept_for.pop(demand.queue, None)
        if not jobs and is_settled:
            self._refused_until[demand.queue] = time.monotonic() + REFUSED_PAUSE_S
        return jobs

    def _learn(self, shares: dict[str, int], found: Counter[str], *, claimable: Sequence[str]) -> None:
        """Remember which queues had work: empty ones are asked for less, adaptive limits follow."""
        got = {queue: -(-found[queue] // self._sizes.get(queue, 1)) for queue in shares}
        for queue, asked in shares.items():
            self._misses[queue] = 0 if got[queue] else self._misses.get(queue, 0) + 1
            if not asked:
                continue
            self._adaptive.note_round(
                queue,
                self._queues[queue],
                room=self._rooms.get(queue, 0),
                asked=asked,
                got=got[queue],
                is_idle=not got[queue] and queue not in claimable,
            )
        for queue in self._left_out:
            self._misses[queue] = 0 if queue in claimable else self._misses.get(queue, 0) + 1
        self._has_left_work = any(queue in claimable for queue in self._left_out)

    # -- starting ------------------------------------------------------------------

    def _take(self, jobs: list[Job], now: datetime) -> list[Job]:
        """Publish, then start each in its own try: one bad row strands no other (rule 4)."""
        if not jobs:
            return jobs
        self.claimed += len(jobs)
        self._acks.forget({job.id for job in jobs})
        prepared = [self._prepare(job, now) for job in jobs]
        self._leases.hold(jobs[0].leased_by or "", [self._renewal(one) for one in prepared])
        resumed: list[Run] = []
        for one in prepared:
            if not isinstance(one, Run):
                self._acks.put(one)
            elif _reads_journal(one):
                resumed.append(one)
            else:
                self._start(one)
        self._read_journals(resumed)
        for run in resumed:
            self._start(run)
        self.start_gathered()
        return jobs

    def _read_journals(self, runs: Sequence[Run]) -> None:
        """Read at once what each would ask for first; one alone does so itself."""
        if len(runs) < MANY:
            return
        try:
            journals = self._services.storage.get_short_journals([run.job.id for run in runs])
        except StorageError:
            return  # each run asks, and meets what it must
        for run in runs:
            run.journal = journals.get(run.job.id)

    def _start(self, run: Run) -> None:
        if run.definition.options.chunk is None:
            if not self._has_slot(run.job.queue):
                until = self._services.clock.now() + timedelta(seconds=REFUSED_PAUSE_S)
                self._acks.put(Ack(lease=run.lease, outcome=Snoozed(until=until)))
                return
            self._slots.take(run.job.queue)
            self._executor.start(run)
        elif self.gatherer.add(run):
            self._slots.take(run.job.queue)

    def _has_slot(self, queue: str) -> bool:
        """Whether a job may start. In a chunk kind's queue so many are claimed as fill whole calls, and others
        may have come there at run time."""
        if queue not in self._sizes:
            return True
        has_room = self._slots.running.get(queue, 0) < self._limits.get(queue, 1)
        return has_room and self._slots.total < self._services.options.concurrency

    def start_gathered(self, *, all_: bool = False) -> None:
        """Start the calls over chunks that are full or have gathered for long enough."""
        for call in self.gatherer.due(all_=all_):
            self._executor.start(call)

    def _prepare(self, job: Job, now: datetime) -> Run | Ack:
        try:
            prepared = self._runner.prepare(job, claimed_at=now)
            if isinstance(prepared, Run) and self._executor.isolation is not None:
                return self._executor.isolation.isolate_suspect(prepared)
            return prepared
        except Exception as error:
            worker_log.exception("job %s could not be started", job.id)
            return unreadable(job, error, now=now)

    def _renewal(self, one: Run | Ack) -> tuple[Lease, float | None]:
        if not isinstance(one, Run):
            return one.lease, None
        options = one.definition.options
        renew_for_s = self._watch.renew_for_s(options.timeout)
        if renew_for_s is not None and options.chunk is not None:
            renew_for_s += options.chunk.gather
        if renew_for_s is not None and options.is_isolated:
            renew_for_s += START_S
        return one.lease, renew_for_s

    # -- waiting -------------------------------------------------------------------

    def _wait(self, found: Counter[str], wanted: dict[str, int]) -> None:
        options = self._services.options
        is_empty = not found and not self._has_left_work
        self.is_idle = is_empty and not self._slots.total and not self._acks.pending
        if is_empty:
            # An end makes room where a queue, or the process, has none; there may be more.
            is_full = (
                self._free() <= 0
                or any(room <= 0 for room in self._rooms.values())
                or any(self._slots.running.get(queue) for queue in self._refused_until)
            )
            self._pause(self._idle.next_s(), ends=1 if is_full else 0)
            return
        self._idle.reset()
        if found == wanted and self._free() > 0:
            return  # there is surely more
        # A round for every single slot would cost a statement a job: let a batch come free. Where every
        # queue gave less than it was asked for, no slot is missed: only a poke or the cadence calls.
        has_more = self._has_left_work or any(found[queue] >= rows for queue, rows in wanted.items())
        ends = max(self._slots.total // 2, 1) if has_more else 0
        self._pause(spread(options.busy_poll_s), ends=ends)

    def _pause(self, seconds: float, *, ends: int) -> None:
        """Wait for ends of jobs or a poke; at most until a gathered call is due."""
        gathered_s = self.gatherer.next_s()
        left_s = seconds if gathered_s is None else min(seconds, gathered_s)
        while not self._slots.wait(min(left_s, HEARD_S), ends=ends) and left_s > HEARD_S:
            left_s -= HEARD_S
            self.say_alive()

    def _leave_time_to_renew(self) -> None:
        """In a long outage the leases of living runs ran out: until they are renewed they count for no limit."""
        options = self._services.options
        if time.monotonic() - self._answered_at < options.lease_ttl.total_seconds() / 2:
            return
        self._services.storage.read_clock()  # raises while it is away
        until = time.monotonic() + options.renew_interval_s
        for name, queue in self._services.queues.served.items():
            if queue.limits.global_limit is not None or queue.limits.partition is not None:
                self._kept_until[name] = until

    def _went_down(self, error: Unavailable) -> None:
        self.is_idle = False
        if not self.is_down:
            self.is_down = True
            worker_log.warning("no claims until the storage answers: %s", error)

    def _came_up(self) -> None:
        self._answered_at = time.monotonic()
        if self.is_down:
            self.is_down = False
            self._outage.reset()
            worker_log.warning("claims go on")


def _reads_journal(run: Run) -> bool:
    """Whether a run asks for its job's steps, in this process, before anything else."""
    return not run.is_first and run.definition.options.chunk is None and not isinstance(run, IsolatedRun)
