"""The lifecycle of a worker process, and its connection to the supervisor."""

import math
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from django_belay.contract.job import Lease, LeaseKey
from django_belay.engine.endings.acks import build_fallback_ack
from django_belay.engine.execution.runner import Runner
from django_belay.engine.isolated.executor import IsolatedExecutor, Spawn
from django_belay.engine.logs.log_writer import LogWriter
from django_belay.engine.loop import Loop
from django_belay.engine.metrics import rollups
from django_belay.engine.processes import debugging
from django_belay.engine.processes.ipc import UNKNOWN_QUEUE, Channel, ChannelClosed, Message
from django_belay.engine.processes.liveness import hash_kind, list_running_steps
from django_belay.engine.processes.state_guard import guard
from django_belay.engine.queue_table import rows_from_json
from django_belay.engine.run import AsyncRun
from django_belay.engine.services import Services
from django_belay.engine.telemetry import call_hook, describe_outage, format_count, lease_log, worker_log
from django_belay.engine.waiting.in_place_waits import InPlaceWaits
from django_belay.engine.worker import interruptions
from django_belay.engine.worker.acks import AckWriter
from django_belay.engine.worker.executor import Executor
from django_belay.engine.worker.leases import LeaseTracker
from django_belay.engine.worker.producer import Producer
from django_belay.engine.worker.slots import Slots
from django_belay.engine.worker.timeouts import Watchdog
from django_belay.exceptions import LeaseLost, Shutdown, StorageError, Unavailable
from django_belay.records.reserved import SIGNAL_POKE
from django_belay.storage.base import AckGroupError, QueueRow
from django_belay.utils.log import Verbatim

STATUS_S = 1.0
# The time that jobs get to run their finally blocks after the grace period, before they are released.
CLEANUP_S = 1.0
BLOCKED_WARNING_S = 2.0
# The longest that storing the last roll-ups may delay the exit.
LAST_FLUSH_S = 2.0


def new_incarnation(node_name: str) -> str:
    """Return a globally unique name for this process, which prefixes the ``leased_by`` of its claims."""
    node = node_name.replace(":", "-")
    return f"{node}:{os.getpid()}-{secrets.token_hex(4)}"


class WorkerProcess:
    """A process that claims, runs and acks jobs under a supervisor."""

    def __init__(
        self,
        services: Services,
        channel: Channel,
        *,
        incarnation: str,
        once: bool = False,
        inherits_slots: bool = False,
        spawn_isolated: Spawn | None = None,
        fork_server: socket.socket | None = None,
    ) -> None:
        self.slots = Slots()
        self.in_place_waits = InPlaceWaits(
            services.storage, services.clock, services.queues, services.options
        )
        services = self._services = replace(
            services, in_place_waits=self.in_place_waits, wake_claims=self.slots.poke
        )
        self._options = services.options
        self._channel = channel
        self._stop = threading.Event()
        self._deadline = math.inf
        self._once = once
        self._is_orphan = threading.Lock()
        self._status_at = 0.0
        self._queues_lock = threading.Lock()
        self._queues_loaded = False
        self._was_blocked = False
        self._reported_as_stuck: bool | None = None  # The event loop's state in the last "occupied" message.
        self._causes: set[str] = set()  # Those for which this process or an earlier one has left.
        self.incarnation = incarnation
        if inherits_slots:  # Claim nothing until the supervisor sends the real counts.
            self.slots.inherit({UNKNOWN_QUEUE: self._options.concurrency})

        self.watchdog = Watchdog(grace_s=self._options.timeout_grace_s)
        self.leases = LeaseTracker(self._send)
        self.watchdog.on_postponed = self.leases.extend
        self._logs = LogWriter(
            services.storage, services.clock, services.options.encryption_keys, keeps_closed=True
        )
        self.acks = AckWriter(
            services.storage,
            services.clock,
            self._logs,
            retry_s=self._options.ack_retry_s,
            simplify=partial(build_fallback_ack, services),
            on_done=self._acks_done,
            on_delayed=self.leases.delay,
            on_released=self._poke,
            on_due_later=lambda due: self.slots.poke_in((due - services.clock.now()).total_seconds()),
        )
        runner = Runner(services, self.acks.submit, self._logs)
        self.executor = Executor(
            services, runner, acks=self.acks, leases=self.leases, slots=self.slots, watchdog=self.watchdog
        )
        if spawn_isolated is not None:
            self.executor.isolation = IsolatedExecutor(
                services, runner, self.watchdog.add, spawn_isolated, fork_server
            )
        self.producer = Producer(
            services,
            runner,
            self.executor,
            acks=self.acks,
            leases=self.leases,
            slots=self.slots,
            watchdog=self.watchdog,
            incarnation=incarnation,
        )
        self.producer.report_alive = self._send_status
        self.in_place_waits.has_room = self.producer.planner.has_room
        self._claim_loop = Loop("claim", self._claim, wake=self.slots.poke)
        self._ack_loop = Loop("ack", self.acks.run_once, wake=self.acks.wake)
        self._log_loop = Loop("log", self._logs.run_once, wake=self._logs.wake)
        self._timeout_loop = Loop("timeout", self.watchdog.run_once, wake=self.watchdog.wake)
        self._wait_loop = Loop("wait", self.in_place_waits.run_once, wake=self.in_place_waits.close)
        self._interrupt_loop = Loop(
            "interrupt",
            interruptions.Interruptions(services, self.executor, self.watchdog).run_once,
            interval_s=interruptions.POLL_S,
            max_delay_s=interruptions.POLL_S,
        )
        self._receive_loop = Loop("link", self._receive)
        self._rollup_loop = Loop("history", services.rollups.flush, interval_s=rollups.FLUSH_S)
        self._renew_loop = Loop(
            "renew",
            self._renew_leases,
            interval_s=self._options.renew_interval_s,
            max_delay_s=self._options.renew_interval_s / 2,
        )

    def _poke(self) -> None:
        self.in_place_waits.poke()
        self.slots.poke()

    def _acks_done(self, leases: Sequence[Lease]) -> None:
        self.leases.release(leases)
        self.producer.acks_written(leases)

    def run(self) -> bool:
        """Run jobs until stopped. Return whether all job threads have exited, which allows a clean exit."""
        for loop in (
            self._ack_loop,
            self._timeout_loop,
            self._wait_loop,
            self._interrupt_loop,
            self._receive_loop,
            self._rollup_loop,
        ):
            loop.start()
        if self._options.job_logs:
            self._log_loop.start()
        if (isolation := self.executor.isolation) is not None:
            isolation.wait_until_ready(self._stop)
            if self._services.registry.extensions:
                Loop("idle", isolation.dismiss_idle, interval_s=STATUS_S).start()
        if not self._stop.is_set():
            kinds = [hash_kind(name) for one in self._services.registry for name in (one.kind, *one.aliases)]
            queues = {name: queue.limit for name, queue in self._services.options.queues.items()}
            self._send({"t": "ready", "incarnation": self.incarnation, "kinds": kinds, "queues": queues})
            self._claim_loop.start()
        while not self._stop.wait(1.0):
            self._check_loops()
            call_hook(guard.look)
        is_clean = self._shut_down()
        if self.executor.isolation is not None:
            self.executor.isolation.close()
        self._renew_loop.stop()
        self._log_loop.stop()
        self._interrupt_loop.stop()
        return is_clean

    def stop(self, grace_s: float | None) -> None:
        """Stop claiming and shut down, giving running jobs ``grace_s`` to finish (unlimited if ``None``)."""
        if grace_s is not None:
            self._deadline = min(self._deadline, time.monotonic() + grace_s)
        self.executor.successors.close()
        self._stop.set()  # First, so that _check_loops() does not report the loops.
        for loop in (self._claim_loop, self._wait_loop):
            loop.stop()

    def leave(self, grace_s: float | None) -> None:
        """Notify the supervisor and shut down, for example after this process receives a signal."""
        self._send({"t": "leaving"})
        self.stop(grace_s)

    def leave_once(self, cause: str) -> bool:
        """Finish the running jobs and exit, unless an earlier process did for this cause. Return whether it does."""
        if cause in self._causes:
            return False
        self._causes.add(cause)
        self._send({"t": "leaving", "cause": cause})
        self.stop(None)
        return True

    def _claim(self) -> None:
        if self._stop.is_set():
            return
        if self._once:
            self._claim_once()
            return
        self._load_queues()
        self.producer.run_once()
        now = time.monotonic()
        if now - self._status_at >= STATUS_S or self.producer.is_idle:
            self._status_at = now
            self._send_status()

    def _load_queues(self) -> None:
        """Load the stored queue options, so that limits and pauses apply to the very first claim."""
        if not self._queues_loaded:
            self._apply_queues(self._services.storage.list_queues(), from_supervisor=False)

    def _claim_once(self) -> None:
        """Claim one round for ``--once`` and shut down. An outage makes the worker exit with an error."""
        try:
            self._load_queues()
            self.producer.run_once()
            is_down = self.producer.is_down
        except Unavailable as error:
            worker_log.warning("%s; no jobs were claimed: %s", describe_outage(error), error)
            is_down = True
        self.producer.start_due(all_=True)
        self._send({"t": "leaving", "down": is_down})
        self.stop(None)

    def _apply_queues(self, rows: Sequence[QueueRow], *, from_supervisor: bool) -> None:
        """Apply queue rows. Rows from the supervisor take precedence over this process's initial read."""
        with self._queues_lock:
            if not from_supervisor and self._queues_loaded:
                return
            self._queues_loaded = True
            if self._services.queues.apply(rows):
                self.slots.poke()

    def _send_status(self) -> None:
        running = self.slots.count_own()
        self._send(
            {
                "t": "status",
                "running": sum(running.values()),
                "running_by_queue": running,
                "free": self._options.concurrency - sum(running.values()),
                "stuck": self.watchdog.stuck,
                "blocked": self._is_event_loop_stuck(),
                "ran": self.slots.finished,
                "steps": list_running_steps(
                    (run.lease, list(run.running_steps)) for run in self.executor.active()
                ),
                "pending": self.acks.pending,
                "idle": self.producer.is_idle,
            }
        )

    def _is_event_loop_stuck(self) -> bool:
        return self._get_blocked_s() > max(self._options.timeout_grace_s, BLOCKED_WARNING_S)

    def _get_blocked_s(self) -> float:
        """Return for how long the event loop has been blocked, not counting the time in a debugger."""
        return min(self.executor.event_loop.blocked_s(), debugging.session.closed_s)

    def _report_occupied_slots(self) -> None:
        """Report the slots that a replacement must not use. Jobs on a stuck event loop may never free theirs."""
        is_stuck = self._is_event_loop_stuck()
        if is_stuck != self._reported_as_stuck:
            self._reported_as_stuck = is_stuck
            runs = [run for run in self.executor.active() if not (is_stuck and isinstance(run, AsyncRun))]
            slots = [(run.job.queue, [lease.key for lease in run.leases]) for run in runs]
            self._send({"t": "occupied", "s": slots})

    def _check_event_loop(self) -> None:
        is_blocked = self._get_blocked_s() > BLOCKED_WARNING_S
        if is_blocked and not self._was_blocked:
            worker_log.error(
                "A job is blocking the event loop, which stalls all async jobs in this process:\n%s",
                Verbatim(self.executor.event_loop.format_stack()),
            )
        self._was_blocked = is_blocked

    def _check_loops(self) -> None:
        self._check_event_loop()
        for loop in (self._claim_loop, self._ack_loop, self._timeout_loop, self._wait_loop):
            if not loop.is_alive and not self._stop.is_set():
                # Loops catch their own errors, so the process cannot recover from one that has died.
                worker_log.critical(
                    "The %s loop stopped unexpectedly; exiting the worker process.", loop.name
                )
                raise SystemExit(1)

    def _send(self, message: Message) -> None:
        """Send a message to the supervisor, or discard it if the supervisor is gone."""
        if self._is_orphan.locked():
            return
        try:
            self._channel.send(message)
        except ChannelClosed:
            self._supervisor_gone()

    def _receive(self) -> None:
        try:
            messages = self._channel.receive()
        except ChannelClosed:
            self._supervisor_gone()
            self._receive_loop.stop()
            return
        for message in messages:
            self._handle(message)

    def _handle(self, message: Message) -> None:
        match message:
            case {"t": "poke", "q": queues}:
                if SIGNAL_POKE in queues:
                    self.in_place_waits.poke()
                if any(queue in self._services.queues.served for queue in queues):
                    self.slots.poke()
            case {"t": "poke"}:
                self._poke()
            case {"t": "lost", "j": pairs}:
                for job_id, leased_by in pairs:
                    self._on_lease_lost((job_id, leased_by))
            case {"t": "queues", "q": rows}:
                self._apply_queues(rows_from_json(rows), from_supervisor=True)
            case {"t": "hold", "on": is_on}:
                self.producer.set_paused(is_on)
                self.in_place_waits.set_paused(is_on)
            case {"t": "position", "n": position}:
                self._causes.update(message.get("causes", ()))
                self._services.hooks.set_position(position)
            case {"t": "inherited", "q": counts}:
                self.slots.inherit(counts)
            case {"t": "drain"}:
                self.stop(None)
            case {"t": "stop", "grace": grace_s}:
                self.stop(grace_s)

    def _supervisor_gone(self) -> None:
        """Stop claiming, take over lease renewal and shut down within the grace period."""
        if not self._is_orphan.acquire(blocking=False):
            return  # Several threads can detect the closed channel.
        if not self._stop.is_set():
            worker_log.error("Lost the connection to the supervisor; finishing running jobs and exiting.")
        self._renew_loop.start()
        self.stop(self._options.shutdown_grace_s)

    def _renew_leases(self) -> None:
        leases = self.leases.all()
        if not leases:
            return
        until = self._services.clock.now() + self._options.lease_ttl
        renewal = self._services.storage.renew_leases(leases, until=until)
        for lease in leases:
            if lease.key in renewal.lost:
                self._on_lease_lost(lease.key)

    def _on_lease_lost(self, lease: LeaseKey) -> None:
        self.producer.chunks.interrupt(lease, LeaseLost)
        self.executor.interrupt(lease, LeaseLost)

    def _shut_down(self) -> bool:
        jobs_finished = self._wait_for_jobs()
        if not jobs_finished:
            self._logs.write_soon()
            for run in self.executor.active():
                run.note_shutdown()
            self._services.gate.close(CLEANUP_S)
            for run in self.executor.active():
                run.interrupt(Shutdown)
            self._wait(lambda: not self.executor.active(), CLEANUP_S)
            for run in self.executor.isolated():
                run.interrupt(Shutdown)  # A second interrupt kills the process.
            self._wait(lambda: not self.executor.isolated(), CLEANUP_S)
        self._flush_rollups()
        self._release_jobs()
        self.executor.stop_threads()
        self._ack_loop.stop()
        if not jobs_finished:
            return False  # Exit immediately, because the released jobs may already be running elsewhere.
        self._ack_loop.join(1.0)
        return not self.watchdog.stuck and self.executor.join(0.2)

    def _flush_rollups(self) -> None:
        self._rollup_loop.stop()
        if self._services.rollups.is_enabled:
            thread = threading.Thread(target=self._services.rollups.flush, name="belay-history", daemon=True)
            with suppress(RuntimeError):  # No thread is available.
                thread.start()
                thread.join(LAST_FLUSH_S)

    def _wait_for_jobs(self) -> bool:
        """Wait until all jobs are finished and acked, and return whether that happened in time."""
        while self._claim_loop.is_alive or self.executor.active() or self.acks.pending:
            if time.monotonic() >= self._deadline:
                return False
            if self.executor.is_stalled() and not self.acks.pending and not self._claim_loop.is_alive:
                return False
            self.executor.start_queued()
            if not self._claim_loop.is_alive:
                self.executor.successors.release_overdue(timeout_s=0)
                self.producer.start_due(all_=True)
                self._report_occupied_slots()
                if self._deadline == math.inf and not self._once:
                    self._services.held_slots.park_all()  # A replacement needs the slots.
            time.sleep(0.02)
        self._report_occupied_slots()
        return True

    def _wait(self, condition: Callable[[], bool], timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        while not condition() and time.monotonic() < deadline:
            time.sleep(0.01)

    def _release_jobs(self) -> None:
        """Release unfinished jobs without consuming an attempt, and make a last try at the delayed acks."""
        self._wait(lambda: not self.acks.pending, CLEANUP_S)
        # In this order, a run that ends meanwhile keeps its own outcome.
        finished = {ack.lease.key: ack for ack in (*self.executor.end_unreleasable(), *self.acks.unwritten())}
        acks = list(finished.values())
        leases = [lease for lease in self.leases.all() if lease.key not in finished]
        storage = self._services.storage
        if leases and self._write_at_shutdown(storage.release, leases, "release"):
            worker_log.info("Released %s for another worker to run.", format_count(len(leases), "job"))
            self.leases.release(leases)
        if acks:
            with suppress(Unavailable):
                self._logs.write_closed(acks)
            self._write_at_shutdown(storage.ack_group, acks, "store the outcome of")

    def _write_at_shutdown(self, write: Callable[..., object], items: Sequence[Any], action: str) -> bool:
        """Make a write during shutdown, logging storage errors. Return whether every item was written."""
        try:
            write(items, now=self._services.clock.now())
        except (StorageError, AckGroupError) as error:
            failed = len(error.failures) if isinstance(error, AckGroupError) else len(items)
            lease_log.warning(
                "Could not %s %s at shutdown. Each job will be reclaimed when its lease expires: %s",
                action,
                format_count(failed, "job"),
                error,
            )
            return False
        return True
