"""The claim loop, which fills a worker process's free slots with jobs (§6).

The loop works in rounds. In each, ``Planner`` divides the free slots, and the loop claims and starts that many jobs. The
same storage call usually writes the simple acks and the logs of the jobs that have finished.

A claim costs almost as much for one job as for ten, so the next round waits until few claimed jobs are unstarted. It
then waits for the event that makes it worthwhile: room if there is a backlog, and otherwise a notification or the next
poll. Room is a free slot or, for short Celery tasks, a place among the ``Successors``.

A *limited* queue has a limit that all workers share, such as a rate limit. A claim from it takes the queue's
lock, so one storage call claims from at most one limited queue. The same call claims from all unlimited queues,
and checks without a lock which other queues have due jobs.

For example, a process has nine free slots and three queues. ``mail`` is unlimited, and ``api`` and ``export`` are
limited. The last claim from ``api`` returned jobs, and ``export`` was empty.

1. Each queue gets a share of three slots.
2. The first call claims three jobs from ``mail`` and three from ``api``, and checks ``export``. The six jobs start.
3. The check found a due job, so a second call locks ``export`` and claims it. Had the queue still been empty, the
   round would have taken one call.
4. ``mail`` and ``api`` filled their shares and probably have more jobs, so the next round begins as soon as the
   jobs have started and one has finished.
"""

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta

from django_belay.contract.backoff import ExponentialBackoff, add_jitter
from django_belay.contract.job import Job, Lease
from django_belay.contract.outcome import Failed, Snoozed
from django_belay.engine.chunk_run import ChunkCollector, get_environment
from django_belay.engine.clock import LeadCheck
from django_belay.engine.endings.acks import build_ack, build_start_failure
from django_belay.engine.execution.runner import DecidedRun, Runner
from django_belay.engine.isolated.executor import ROOM_S, START_S
from django_belay.engine.isolation import IsolatedRun
from django_belay.engine.limits.debits import refund_unstarted
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import describe_outage, worker_log
from django_belay.engine.worker.acks import DEFER_S, AckWriter
from django_belay.engine.worker.executor import Executor
from django_belay.engine.worker.held_slot_monitor import HeldSlotMonitor
from django_belay.engine.worker.leases import LeaseTracker
from django_belay.engine.worker.planner import THROTTLE_PAUSE_S, Planner, Round
from django_belay.engine.worker.slots import Slots
from django_belay.engine.worker.timeouts import Watchdog
from django_belay.exceptions import Contended, StorageError, Unavailable
from django_belay.records.lines import get_line, get_serial_key
from django_belay.storage.base import Ack, AckGroupError, AckResult, Claimed, ClaimRound, Demand

# The longest wait for claimed jobs to start. It ends before the acks of the first ones need a write of their own.
MAX_STARTS_S = 0.9 * DEFER_S
# Report liveness this often during a long wait, so that the process is not considered stuck.
ALIVE_INTERVAL_S = 10.0
# Step histories are prefetched if a claim contains at least this many resumed jobs.
MIN_PREFETCH = 2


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
        options = services.options

        self.claimed = 0
        self.is_down = False
        self.is_idle = False
        self.report_alive: Callable[[], object] = lambda: None

        self._is_paused = False
        self._lead_check = LeadCheck(services.clock, services.storage.read_clock)
        self._idle_backoff = ExponentialBackoff(options.busy_poll_s, options.idle_poll_s)
        self._jobs_in_lines: set[int] = set()  # Serial and debounced jobs, whose acks release the next job.

        self.chunks = ChunkCollector(max_wait_s=options.lease_ttl.total_seconds() / 2)
        self._successors = executor.successors
        self.planner = Planner(services, executor, slots=slots, chunks=self.chunks, incarnation=incarnation)
        self._held_slots = HeldSlotMonitor(services, self.planner, slots, self._is_blocked)

        # Outages.
        self._outage_backoff = ExponentialBackoff(0.1, 5.0)
        self._last_success_at = time.monotonic()
        # Rounds whose response was lost. They may have leased jobs that this process never received.
        self._unconfirmed: list[ClaimRound] = []

    def run_once(self) -> None:
        """Run one claim round, then wait until the next is due."""
        self._successors.release_overdue()
        self._apply_releases()
        self._start_successors()
        self.start_due()
        free = self._count_free_slots()
        has_use_for_jobs = free > 0 or self.chunks.is_open or bool(self._successors.list_due())
        if self._is_blocked() or not has_use_for_jobs:
            self._held_slots.free()
            self._pause(add_jitter(self._services.options.idle_poll_s), completions=1)
            return
        try:
            if self.is_down:
                self._leave_time_to_renew()
            round_ = self._run_round(free)
        except Unavailable as error:
            self._begin_outage(error)
            self._pause(self._outage_backoff.next_s(), completions=0)
            return
        self._end_outage()
        self._held_slots.free()
        self._wait_after(round_)

    def set_paused(self, is_paused: bool) -> None:
        """Pause or resume claiming from all queues in this process."""
        self._is_paused = is_paused
        self._slots.poke()

    def acks_written(self, leases: Sequence[Lease]) -> None:
        """Claim at once if written acks may have made room under a limit, or released the next job of a line."""
        left_lines = {lease.job_id for lease in leases if lease.job_id in self._jobs_in_lines}
        self._jobs_in_lines.difference_update(left_lines)
        if left_lines or self.planner.limits_await_acks:
            self._slots.poke()

    def start_due(self, *, all_: bool = False) -> None:
        """Start the queued runs, and the chunks that are full or whose gather time has passed."""
        for chunk in self.chunks.pop_due(all_=all_):
            self._executor.add(chunk)
        self._executor.start_queued()

    # Running a round

    def _run_round(self, free: int) -> Round:
        """Claim and start jobs for ``free`` slots."""
        self._lead_check.run()
        self._release_unconfirmed()
        round_ = self.planner.plan_round(free)
        if not round_.requested:
            self._park_waiting_run_if_full()
            return round_

        self._held_slots.advance_unwoken_jobs(round_.requested)
        try:
            jobs = self._claim_from_all_queues(round_)
        except BaseException:
            self._unconfirmed.append(round_.identity)
            raise
        finally:
            for queue, runs in round_.ahead.items():
                self._start_or_keep(queue, runs)
        self.planner.record_demand(round_)
        self._park_waiting_run_if_full()

        if round_.claimed or round_.skipped_due_jobs():
            durations_s = self._executor.isolation.durations_s if self._executor.isolation else {}
            self._successors.plan(round_.claimed, jobs, durations_s, is_backlog=round_.found_plain_backlog())
        return round_

    def _apply_releases(self) -> None:
        """Free the slots of the jobs that have finished."""
        if self.planner.end_throttling(self._slots.apply_releases()):
            self._idle_backoff.reset()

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

    # Claiming

    def _claim_from_all_queues(self, round_: Round) -> list[Job]:
        """Make a round's storage calls, and return the jobs of the first."""
        unlimited = [queue for queue in round_.requested if not round_.is_limited(queue)]
        limited = [queue for queue in round_.requested if round_.is_limited(queue)]
        # A limited queue is worth locking only if its last claim returned jobs, or a check has found some.
        busy = [queue for queue in limited if queue in self.planner.busy_limited]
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
        round_: Round,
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
            self.planner.back_off(limited, error)
            self._unconfirmed.append(round_.identity)  # The journal has claimed the other queues' jobs.
            return self._claim(round_, unlimited=unlimited, to_check=to_check)

        counts = Counter([job.queue for job in claimed.jobs])
        round_.claimed.update(counts)
        if limited is not None:
            self.planner.record_limited_claim(limited, has_jobs=limited in counts)
        # If another claim is about to follow, it can write the acks of the jobs that finish meanwhile.
        has_more_jobs = limited in counts or any(round_.is_filled(queue) for queue in unlimited)
        self._acks.set_deferring(has_more_jobs or bool(self._successors.room))
        self._start_claimed(claimed.jobs, round_.now, ahead=round_.ahead)
        return claimed

    def _call_storage(
        self, round_: Round, unlimited: Sequence[str], limited: str | None, to_check: Sequence[str]
    ) -> Claimed:
        """Send a claim, usually together with the deferred acks."""
        demands = [Demand(queue=queue, take=round_.requested[queue]) for queue in unlimited]
        limited_demand = None if limited is None else self.planner.build_limited_demand(round_, limited)

        # Acks make a claim slower. If the threads are waiting for this claim, leave the acks to the ack writer.
        is_waiting_for_jobs = (
            limited is None and not round_.ahead and not self._executor.threads.is_saturated()
        )
        acks = (
            []
            if is_waiting_for_jobs and self._services.storage.capabilities.parallel_writes
            else self._acks.take_deferred()
        )
        if limited is not None and self._acks.pending > len(acks):
            self.planner.limits_await_acks = True

        ack_results: Sequence[AckResult | None] = ()
        try:
            ack_results, claimed = self._services.storage.ack_and_claim(
                acks,
                round_.identity,
                logs=self._acks.logs.get_closed(acks),
                demands=demands,
                limited=to_check,
                limited_demand=limited_demand,
                now=round_.now,
            )
        finally:
            self._acks.complete(acks, ack_results)  # The ack writer sends those that have no result.
        if limited is not None and not all(ack_results):
            self.planner.limits_await_acks = True
        return claimed

    # Claiming ahead

    def _start_or_keep(self, queue: str, runs: list[Run]) -> None:
        """Start the runs that were claimed ahead and have room."""
        self._apply_releases()
        while runs and self.planner.has_room(queue):
            self._start(runs.pop(0))
        self.start_due()
        self._successors.add(queue, runs)

    def _start_successors(self) -> None:
        """Fill the free slots that no job has passed on."""
        for queue in self._successors.list_queues():
            while self.planner.has_room(queue) and self._successors.start_next(queue, self._start):
                pass

    # Starting jobs

    def _start_claimed(self, jobs: list[Job], now: datetime, *, ahead: Mapping[str, list[Run]]) -> None:
        """Publish the leases of claimed jobs and start them. An invalid row fails only its own job."""
        if not jobs:
            return
        self.claimed += len(jobs)
        self._acks.forget({job.id for job in jobs})
        self._jobs_in_lines.update(job.id for job in jobs if _is_in_line(job))
        prepared = [self._prepare(job, now) for job in jobs]
        self._services.held_slots.note_claimed(prepared)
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
        unstarted = [
            job for job, item in zip(jobs, prepared, strict=True) if isinstance(item, Ack | DecidedRun)
        ]
        refund_unstarted(unstarted, self._services, charged_at=now)

    def _prepare(self, job: Job, now: datetime) -> Run | Ack:
        """Return the run of a claimed job, or its ack if it will not run."""
        isolation = self._executor.isolation
        try:
            prepared = self._runner.prepare(job, claimed_at=now)
            if isinstance(prepared, Run) and isolation is not None:
                return isolation.isolate_suspect(prepared)
            return prepared
        except Exception as error:
            ack = build_start_failure(self._services, job, error, now=now)
            has_failed = isinstance(ack.outcome, Failed)
            action = "marking it as failed" if has_failed else "freezing it"
            worker_log.exception("Could not start job %s; %s.", job.id, action)
            self._services.rollups.count_failure(job, type(ack.outcome))
            return ack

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
            if get_environment(item.job) is not None:  # The chunks of other environments may run first.
                limit_s *= options.chunk.size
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
            is_new_chunk = self.chunks.add(run, max_wait_s=self.planner.get_strict_period_s(queue) / 2)
            if is_new_chunk:
                self._slots.take(queue)
        elif queue in self.planner.chunk_sizes and not self.planner.has_room(queue):
            # A claim from a chunk queue exceeds the free slots, and may include other kinds that were moved there.
            until = self._services.clock.now() + timedelta(seconds=THROTTLE_PAUSE_S)
            if not isinstance(run, DecidedRun):  # That one is refunded with its claim's other unstarted jobs.
                refund_unstarted([run.job], self._services, charged_at=run.charged_at)
            self._acks.put(build_ack(run, Snoozed(until=until), self._services))
        else:
            self._slots.take(queue)
            self._executor.add(run)

    # Waiting between rounds

    def _wait_after(self, round_: Round) -> None:
        """Wait until few claimed jobs are unstarted, and another round has room and is likely to find a job."""
        self._executor.threads.wait_for_starts(MAX_STARTS_S)
        if self._successors.list_due():
            return
        found_jobs = bool(round_.claimed) or round_.skipped_due_jobs()
        self.is_idle = not found_jobs and not self._slots.total and not self._acks.pending
        if not found_jobs:
            self._wait_after_empty_round()
            return

        self._idle_backoff.reset()
        poll_s = add_jitter(self._services.options.busy_poll_s)
        backlogged = [
            queue
            for queue in round_.requested
            if round_.is_filled(queue) or queue in self.planner.busy_limited
        ]
        if not backlogged and not round_.skipped_due_jobs():
            self._pause(poll_s, completions=0)  # The queues are drained, so free slots would not help.
            return

        filled_all_shares = all(round_.is_filled(queue) for queue in round_.requested)
        if filled_all_shares and self._count_free_slots() > 0:
            return
        # Wait for some of the backlog's running jobs, so that the next claim is not for one job of hundreds. Steps
        # are written in about three batches, and the other two keep the process busy.
        parts = 3 if self._services.gate.is_in_use() else 10
        running = sum(self._slots.running.get(queue, 0) for queue in backlogged)
        self._pause(poll_s, completions=max(running // parts, 1))

    def _wait_after_empty_round(self) -> None:
        # A queue that is at a limit may have jobs although the round got none, so a free slot ends the wait.
        runs_limited_jobs = any(
            self._slots.running.get(name)
            for name, queue in self.planner.queues.items()
            if queue.limits.is_limited
        )
        may_be_held_back = self._count_free_slots() <= 0 or self.planner.has_full_queue or runs_limited_jobs

        # A strict rate limit loses the allowance that is not used in time, so it cannot wait for the next poll.
        pause_s = min(self._idle_backoff.next_s(), self.planner.seconds_until_strict_claim())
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
        return self._slots.wait(seconds, completions=completions)

    # Outages

    def _begin_outage(self, error: Unavailable) -> None:
        self.is_idle = False
        if not self.is_down:
            self.is_down = True
            worker_log.warning("%s; paused claiming jobs: %s", describe_outage(error), error)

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
                self.planner.pause_until(name, until)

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
    return bool((job.unique_key or job.meta) and get_line(job.unique_key, get_serial_key(job.meta)))


def _needs_history(run: Run) -> bool:
    """Return whether a run will start by loading its step history in this process."""
    is_chunk = run.definition.options.chunk is not None
    return not run.is_first and not is_chunk and not isinstance(run, IsolatedRun)
