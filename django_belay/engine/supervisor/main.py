"""The main process of ``belay_worker``, which manages worker processes and runs no job code."""

import contextlib
import math
import selectors
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

from django_belay.contract.job import Lease
from django_belay.contract.notification import Poke
from django_belay.engine.clock import LeadCheck, SystemClock
from django_belay.engine.loop import Loop
from django_belay.engine.processes.ipc import ChannelClosed, Message
from django_belay.engine.processes.launcher import OrphanReaper, rss_bytes
from django_belay.engine.processes.liveness import hash_kind
from django_belay.engine.processes.programs import kill_programs
from django_belay.engine.queue_table import rows_to_json
from django_belay.engine.services import Services
from django_belay.engine.supervisor.handover import hand_over_slots
from django_belay.engine.supervisor.heartbeats import Heartbeats
from django_belay.engine.supervisor.process_pool import CannotStart, PoolMember, ProcessPool, Spawn
from django_belay.engine.supervisor.renewal import HeldLeases, Renewer
from django_belay.engine.supervisor.scheduler import Scheduler
from django_belay.engine.supervisor.stopping import Signals, Stopping, format_stop_message
from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.engine.supervisor.until_empty import EmptyCheck
from django_belay.engine.supervisor.waker import Waker
from django_belay.engine.telemetry import (
    cron_log,
    format_count,
    lease_log,
    notify_log,
    sweeper_log,
    worker_log,
)
from django_belay.exceptions import Unavailable
from django_belay.extensions import WorkerState
from django_belay.storage.base import Listener

TICK_S = 0.25
# Read the messages of worker processes in batches, instead of waking up for each claim and ack.
READ_INTERVAL_S = 0.01
CHECK_S = 1.0
# Print a notice if storage has not responded this long after startup.
STARTUP_NOTICE_S = 2.0
# How long the first sweep waits for the scheduler's first tick.
FIRST_TICK_S = 5.0


@dataclass(slots=True, kw_only=True, frozen=True)
class SupervisorOptions:
    """The command-line options that control the supervisor."""

    max_jobs: int | None = None
    max_rss_bytes: int | None = None
    until_empty: bool = False
    once: bool = False
    alive_file: Path | None = None


class Supervisor:
    """Starts worker processes, renews their leases, forwards notifications, sweeps and writes heartbeats.

    ``echo`` prints messages that must reach the terminal regardless of the logging configuration.
    ``deliver_outbox`` brings in the committed writes that the storage backend has not received yet.
    """

    def __init__(
        self,
        services: Services,
        spawn: Spawn,
        plan: SupervisorOptions,
        *,
        scheduler: Scheduler | None = None,
        echo: Callable[[str], object] = lambda _text: None,
        deliver_outbox: Callable[[], object] = lambda: None,
    ) -> None:
        self._services = services
        self._options = services.options
        self._plan = plan
        self._echo = echo
        self._warned_of_rss = False
        self._pool = ProcessPool(spawn, services.options.processes)
        self._orphans = OrphanReaper()
        self._leases = HeldLeases()
        self._rows: list[list[Any]] | None = None
        self._was_paused = False
        self._selector = selectors.DefaultSelector()
        self._signals = Signals()
        self._stopping = Stopping(self._pool, self._signals, grace_s=services.options.shutdown_grace_s)
        self._exit_code = 0
        self._check_at = 0.0
        self._has_started = False
        self._announced: set[WorkerState] = set()
        self._listener: Listener | None = None
        self._lead_check = LeadCheck(services.clock, services.storage.read_clock)
        self._sweeper = Sweeper(services)
        self._heartbeats = Heartbeats(services, self._pool, self._sweeper)
        self._scheduler = scheduler
        self._first_tick = threading.Event()
        self._ticked_at = -math.inf
        self._cron_lock, self._sweep_lock = threading.RLock(), threading.Lock()
        duties = (deliver_outbox, self._tick_if_stale, self._finish_sweeping)
        self._empty_check = EmptyCheck(services, duties)
        self._loops = self._make_loops()

    def _make_loops(self) -> list[Loop]:
        options = self._options
        self._renewer = Renewer(
            self._services.storage,
            self._services.clock,
            self._leases,
            ttl=options.lease_ttl,
            on_lost=self._send_lost,
        )
        loops = [
            Loop(
                "renew",
                self._renewer.run_once,
                interval_s=options.renew_interval_s,
                # Retry quickly, because leases are close to expiry after an outage.
                max_delay_s=options.renew_interval_s / 2,
                log=lease_log,
            ),
            Loop("reclaim", self._reclaim, interval_s=options.sweep_interval_s, log=sweeper_log),
            Loop(
                "sweep",
                self._sweep,
                interval_s=options.sweep_interval_s,
                meanwhile=self._catch_up,
                log=sweeper_log,
            ),
            Loop("beat", self._heartbeats.write, interval_s=lambda: self._heartbeats.interval_s),
            Loop("sync", self._sync, interval_s=options.sync_interval_s),
            Loop("listen", self._listen, log=notify_log),
        ]
        if self._scheduler is not None:
            loops.append(Loop("cron", self._tick, interval_s=self._scheduler.get_delay_s, log=cron_log))
        waker = Waker(self._services)
        loops.append(Loop("wake", waker.run, interval_s=waker.get_delay_s))
        if self._plan.until_empty:
            loops.append(Loop("until-empty", self._check_empty, interval_s=CHECK_S))
        return loops

    def run(self) -> int:
        """Supervise the worker processes until shutdown, and return the exit code."""
        self._signals.install()
        self._selector.register(self._signals.wake_in, selectors.EVENT_READ, None)
        if not self._await_schema():
            return self._exit_code
        worker_log.debug(
            "Starting worker (queues: %s; processes: %d; concurrency: %d).",
            ", ".join(self._options.queues),
            self._options.processes,
            self._options.concurrency,
        )
        self._announce("starting")
        for loop in self._loops:
            loop.start()
        try:
            self._supervise()
        finally:
            self._pool.kill_all()
            self._stop_loops()
            self._announce("stopped")
            SystemClock.lead = timedelta(0)  # The caller may be a test.
        worker_log.info("Worker stopped.")
        return self._exit_code

    def _announce(self, state: WorkerState) -> None:
        if state not in self._announced:
            self._announced.add(state)
            for extension in self._services.registry.extensions:
                extension.on_worker_state(state, self._services.storage)

    def _await_schema(self) -> bool:
        """Check the schema, waiting out an outage unless ``--once`` is set. Return false if interrupted."""
        ready = threading.Event()

        def check() -> None:
            try:
                self._services.storage.check_schema()
            except Unavailable as error:
                if not self._plan.once:
                    self._sweeper.reclaimer.record_outage()
                    raise
                failures.append(error)
            except Exception as error:  # Re-raised below, instead of being logged and retried by the loop.
                failures.append(error)
            ready.set()
            self._signals.wake()
            loop.stop()

        failures: list[Exception] = []
        loop = Loop("schema", check)
        loop.start()
        notice_at = time.monotonic() + STARTUP_NOTICE_S
        while not ready.is_set() and not self._signals.stops:
            self._receive(TICK_S)
            if time.monotonic() > notice_at and not ready.is_set():
                notice_at = math.inf
                self._echo("Waiting for storage to become available. Press Ctrl-C to quit.")
        loop.stop()
        if not ready.is_set() and self._plan.until_empty:
            self._exit_code = 1
        if failures:
            raise failures[0]
        return ready.is_set()

    def _supervise(self) -> None:
        while True:
            try:
                self._receive(TICK_S)
                self._reap()
                self._handle_signals()
                self._stop_if_empty()
                if self._stopping.has_begun:
                    if not self._pool.members:
                        return
                    if self._stopping.enforce():
                        self._exit_code = 1
                    continue
                self._maintain_pool()
                time.sleep(READ_INTERVAL_S)
            except CannotStart as error:
                worker_log.critical("Stopping the worker. %s", error)
                self._exit_code = 1
                self._begin_stop()

    def _maintain_pool(self) -> None:
        self._broadcast_pause()
        hand_over_slots(self._pool.members, self._leases, lease_ttl_s=self._options.lease_ttl_s)
        if self._plan.once:
            self._start_once()
        else:
            self._register(self._pool.fill())
        if time.monotonic() < self._check_at:
            return
        self._check_at = time.monotonic() + CHECK_S
        for member in list(self._pool.members):
            reason = self._recycle_reason(member)
            replacement = self._pool.recycle(member, reason) if reason else None
            if replacement is not None:
                self._register([replacement])

    def _start_once(self) -> None:
        """Start the worker processes for ``--once``, and stop when they have all exited."""
        if not self._has_started:
            self._has_started = True
            self._register(self._pool.fill())
        elif not self._pool.members:
            self._begin_stop()

    def _register(self, members: Sequence[PoolMember]) -> None:
        for member in members:
            self._selector.register(member.channel, selectors.EVENT_READ, member)

    def _reap(self) -> None:
        before = list(self._pool.members)
        try:
            self._pool.reap()
        finally:
            for member in before:
                if member not in self._pool.members:
                    self._unregister(member)

    def _unregister(self, member: PoolMember) -> None:
        with contextlib.suppress(KeyError, ValueError):  # _receive_from() may have seen the channel close.
            self._selector.unregister(member.channel)
        if member.process.returncode:
            kill_programs(member.process.marker)
        # Let the leases expire rather than release them, so a job that kills its process uses an attempt.
        lost = self._leases.drop_owner(member.number)
        if lost:
            lease_log.warning(
                "%s left %s unfinished, to be reclaimed when %s.",
                member,
                format_count(lost, "job"),
                "its lease expires" if lost == 1 else "their leases expire",
            )
        if self._plan.once and member.state == "starting":
            self._exit_code = 1

    def _recycle_reason(self, member: PoolMember) -> str | None:
        if member.state != "ready" or member.is_replaced:
            return None
        plan, status = self._plan, member.status
        if plan.max_jobs and status.get("ran", 0) >= plan.max_jobs:
            return f"it ran {format_count(status['ran'], 'job')} and reached --max-jobs"
        if plan.max_rss_bytes and self._exceeds_memory(member, plan.max_rss_bytes):
            return "its memory use exceeds --max-rss"
        # Replace one process at a time unless it is urgent: long jobs would keep each old process alive.
        is_draining = any(other.state == "draining" for other in self._pool.members)
        if status.get("stuck", 0) >= (self._options.concurrency / 2 if is_draining else 1):
            return f"it has {format_count(status['stuck'], 'stuck thread')}"
        if status.get("blocked"):
            return "its event loop is blocked"
        return None

    def _exceeds_memory(self, member: PoolMember, limit: int) -> bool:
        """Return whether a process exceeds ``limit``. Exempt unused processes to avoid a restart loop."""
        rss, status = rss_bytes(member.process.pid) or 0, member.status
        if rss <= limit:
            return False
        if status.get("ran") or status.get("running"):
            return True
        if not self._warned_of_rss:
            self._warned_of_rss = True
            worker_log.error(
                "--max-rss is %d MB, but a worker process uses %d MB before running any job, so it will be "
                "replaced after its first jobs. Set --max-rss to at least twice the initial usage.",
                limit >> 20,
                rss >> 20,
            )
        return False

    def _check_empty(self) -> None:
        """Look for remaining work if all processes are idle."""
        claimed_before = self._empty_check.claimed
        members = list(self._pool.members)
        if self._stopping.has_begun or not members:
            return
        if not all(member.state == "ready" and member.status.get("idle") for member in members):
            return
        with self._cron_lock:  # Otherwise, a short interval could start a job during every check.
            is_empty = self._empty_check.run(claimed_before)
        if is_empty:
            self._signals.wake()

    def _stop_if_empty(self) -> None:
        leftovers = self._empty_check.confirm(read_messages=partial(self._receive, 0))
        if leftovers is not None:
            leftovers.log()
            self._begin_stop()

    def _receive(self, timeout_s: float) -> None:
        if self._plan.alive_file is not None:
            self._heartbeats.touch(self._plan.alive_file, every_s=CHECK_S)
        self._orphans.reap(keep=(member.process.pid for member in self._pool.members))
        for key, _ in self._selector.select(timeout_s):
            if key.data is not None:
                self._receive_from(key.data)
            else:
                self._signals.clear_wakes()

    def _receive_from(self, member: PoolMember) -> None:
        try:
            messages = member.channel.receive_some()
        except ChannelClosed:
            self._selector.unregister(member.channel)
            return
        for message in messages:
            self._handle(member, message)

    def _handle(self, member: PoolMember, message: Message) -> None:
        match message:
            case {"t": "held", "r": leased_by, "j": entries}:
                self._leases.add(member.number, leased_by, entries)
                self._empty_check.claimed += len(entries)
            case {"t": "done", "j": pairs}:
                self._leases.remove(map(tuple, pairs))
            case {"t": "late", "j": pairs}:
                self._leases.limit(map(tuple, pairs), duration_s=self._options.ack_retry_s)
            case {"t": "extend", "j": pairs, "s": seconds}:
                self._leases.limit(map(tuple, pairs), duration_s=seconds)
            case {"t": "status"}:
                member.status = message
                member.claimed_at = self._services.clock.now()
            case {"t": "occupied", "s": slots}:
                member.occupied = [(queue, set(map(tuple, pairs))) for queue, pairs in slots]
            case {"t": "leaving"}:
                member.state = "draining"
                if "cause" in message:
                    self._pool.add_cause(member, message["cause"])
                if message.get("down"):
                    self._exit_code = 1
            case {"t": "ready", "incarnation": incarnation}:
                member.kinds = message.get("kinds")
                self._services.queues.include(message.get("queues", {}))
                self._on_ready(member, incarnation)

    def _on_ready(self, member: PoolMember, incarnation: str) -> None:
        worker_log.info("%s is ready.", member)
        known = set(member.kinds or ())
        if missing := sorted(one.kind for one in self._services.registry if hash_kind(one.kind) not in known):
            hint = "Import their modules from an app's jobs.py."
            worker_log.warning("%s cannot run these job kinds: %s. %s", member, ", ".join(missing), hint)
        member.incarnation = incarnation
        member.ready_at = member.claimed_at = self._services.clock.now()
        if self._rows is not None:
            member.send({"t": "queues", "q": self._rows})
        if self._signals.is_paused:
            member.send({"t": "hold", "on": True})
        if self._stopping.has_begun:
            member.send({"t": "stop", "grace": self._options.shutdown_grace_s})
            return
        self._pool.mark_ready(member)
        self._announce("ready")

    def _broadcast(self, message: Message) -> None:
        for member in list(self._pool.members):
            if member.state == "ready":
                member.send(message)

    def _send_lost(self, owner: int, leases: Sequence[Lease]) -> None:
        for member in list(self._pool.members):
            if member.number == owner:
                member.send({"t": "lost", "j": [lease.key for lease in leases]})

    def _listen(self) -> None:
        if self._listener is None:
            self._listener = self._services.storage.listener()
        if self._listener is None:
            time.sleep(1.0)  # Notifications are disabled, so worker processes rely on polling.
            return
        notifications = self._listener.wait(1.0)
        if notifications is None:
            self._broadcast({"t": "poke"})
        elif queues := sorted({item.queue for item in notifications if isinstance(item, Poke)}):
            self._broadcast({"t": "poke", "q": queues})

    def _tick(self) -> None:
        assert self._scheduler is not None
        try:
            with self._cron_lock:
                self._scheduler.tick()
                self._ticked_at = time.monotonic()
        finally:
            self._first_tick.set()

    def _tick_if_stale(self) -> None:
        """Fire the due schedules."""
        # Skip this after a recent tick, or a schedule with a short interval would keep the worker running.
        if self._scheduler is not None and time.monotonic() - self._ticked_at > CHECK_S:
            self._tick()

    def _reclaim(self) -> None:
        self._renew_overdue()
        if self._sweeper.reclaimer.run_once():
            self._services.rollups.flush()  # The worker may stop before its next sweep.

    def _renew_overdue(self) -> None:
        """Keep this worker's running jobs from being reclaimed, for example after the machine was suspended."""
        try:
            self._renewer.catch_up()
        except Unavailable:
            self._sweeper.reclaimer.record_outage()
            raise

    def _sweep(self) -> None:
        if self._scheduler is not None:
            # After a long downtime, the sweep would prune the records from which schedules catch up.
            self._first_tick.wait(FIRST_TICK_S)
            self._first_tick.set()
        with self._sweep_lock:
            self._sweeper.maintain()

    def _catch_up(self) -> bool:
        with self._sweep_lock:
            return self._sweeper.catch_up()

    def _finish_sweeping(self) -> None:
        with self._sweep_lock:
            self._renew_overdue()
            self._sweeper.finish()

    def _sync(self) -> None:
        """Reload the stored queue options and send any changes to the worker processes (§3)."""
        self._lead_check.run()
        stored = self._services.storage.list_queues()
        self._services.queues.apply(stored)
        rows = rows_to_json(stored, node=self._options.node_name)
        if rows != self._rows:
            self._rows = rows
            self._broadcast({"t": "queues", "q": rows})

    def _stop_loops(self) -> None:
        for loop in self._loops:
            loop.stop()
        if self._listener is not None:  # Close it only now, because a running loop would spin on it.
            self._listener.close()
        for loop in self._loops:
            loop.join(1.0)
        self._heartbeats.write_last()

    def _broadcast_pause(self) -> None:
        if self._signals.is_paused == self._was_paused:
            return
        self._was_paused = self._signals.is_paused
        worker_log.warning(
            "Paused claiming jobs. Send SIGUSR2 to resume."
            if self._signals.is_paused
            else "Resumed claiming jobs."
        )
        self._broadcast({"t": "hold", "on": self._signals.is_paused})

    def _handle_signals(self) -> None:
        if self._signals.stops and not self._stopping.has_begun:
            text = format_stop_message(len(self._leases), self._options.shutdown_grace_s)
            worker_log.debug("%s", text)
            self._echo(text)
            self._begin_stop()

    def _begin_stop(self) -> None:
        if not self._stopping.has_begun:
            self._announce("stopping")
            self._stopping.begin()
