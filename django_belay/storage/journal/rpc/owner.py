"""The journal owner, which opens a store, serves it to clients and runs its maintenance."""

import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final, Literal, Protocol, Self

from django_belay.exceptions import JournalError, JournalFull
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.journal.files.filesystem import Durability
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.files.recovery import ReadBudgets
from django_belay.storage.journal.files.tail import ROTATION_TARGET_BYTES
from django_belay.storage.journal.store.capacity import JOB_BYTES
from django_belay.storage.journal.store.retention import to_manifest_period
from django_belay.storage.journal.store.store import JournalStore
from django_belay.storage.journal.store.timestamps import floor_ms, to_datetime
from django_belay.utils.log import get_logger

from .directory import JournalDirectory, StartupStatus
from .maintenance import Maintenance, Policy, recheck
from .server import Server

logger = get_logger("django_belay.journal")

#: How long shutdown waits for a stalled disk.
SHUTDOWN_TIMEOUT_S: Final = 10.0
# How often the status file and the log report progress while the store is being opened.
_STATUS_EVERY_S: Final = 1.0
_LOG_EVERY_S: Final = 5.0
_LOGGED_SCHEDULES: Final = 10


class Closable(Protocol):
    """A resource that is closed when the owner shuts down."""

    def close(self) -> None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnerOptions:
    """Configuration for a journal owner.

    Attributes:
        segment_bytes: The size at which a segment is sealed and a new segment is started.
        retention: How long finished jobs are kept. Manifests record the longest period.
        lease_ttl: How long workers have after a takeover to renew the leases of running jobs.
        idle_exit_s: :meth:`Owner.join_until_idle` returns after this long without clients. ``None`` disables
            the timeout.
        index: Opens the store's inspection index at the given path. The owner closes it on shutdown.
        relay: Starts to deliver the outbox, before clients are served. The owner closes it on shutdown.
        policy: The thresholds for automatic compaction.
        clock: The clock that compactions are timed by. Defaults to the store's clock.
        max_state_bytes: The budget for unfinished jobs, or ``None`` for no limit.
        max_history_bytes: The budget for segment files, or ``None`` for no limit.
    """

    durability: Durability = "sync"
    validated_filesystem: bool = False
    segment_bytes: int = ROTATION_TARGET_BYTES
    profile: Literal["belay", "strict"] = "belay"
    retention: RetentionPolicy = field(default_factory=RetentionPolicy)
    lease_ttl: timedelta = timedelta(seconds=30)
    idle_exit_s: float | None = None
    index: Callable[[JournalStore, Path], Closable] | None = None
    relay: Callable[[JournalStore], Closable] | None = None
    policy: Policy = field(default_factory=Policy)
    clock: Callable[[], datetime] | None = None
    max_state_bytes: int | None = None
    max_history_bytes: int | None = None
    read_budgets: ReadBudgets = field(default_factory=ReadBudgets)


def ensure_store(journal_dir: JournalDirectory, options: OwnerOptions, *, now: datetime) -> None:
    """Create the store if it doesn't exist."""
    journal_dir.create_store(
        now_ms=floor_ms(now),
        retention=to_manifest_period(options.retention),
        durability=options.durability,
        validated_filesystem=options.validated_filesystem,
    )


class Owner:
    """Exclusive ownership of a journal directory. Use :meth:`open` to create an instance.

    Attributes:
        storage: The store, for direct use within this process.
        epoch: A random ID that distinguishes this owner from earlier and later owners.
        failure: The exception that forced the owner to shut down, if any.
        stopped: Set once the owner has stopped serving, for any reason.
    """

    def __init__(
        self,
        journal_dir: JournalDirectory,
        options: OwnerOptions,
        storage: JournalStore,
        status: StartupStatus,
    ) -> None:
        self.journal_dir = journal_dir
        self.options = options
        self.storage = storage
        self.epoch = os.urandom(8).hex()
        self.failure: BaseException | None = None
        self.stopped = threading.Event()
        self._startup_status = status
        self._journal = storage.journal
        self._close_lock = threading.Lock()
        self._server: Server | None = None
        self._thread: threading.Thread | None = None
        self._maintenance: Maintenance | None = None
        self._index: Closable | None = None
        self._relay: Closable | None = None
        self._unsubscribe: Callable[[], None] | None = None

    @classmethod
    def open(
        cls, journal_dir: JournalDirectory, options: OwnerOptions, *, now: datetime, wait_s: float = 0.0
    ) -> Owner:
        """Lock and open the store, creating it if needed. Call :meth:`start` to serve clients.

        Args:
            wait_s: How long to wait for a previous owner or its writer process to release the lock. There is
                no wait if an owner is accepting connections.

        Raises:
            JournalLocked: Another owner is running or didn't release the lock within ``wait_s``.
            JournalError: The store is invalid or its file system is unsupported.
            ConfigurationError: The directory belongs to another user.
            StorageError: An import into the journal didn't finish.
        """
        ensure_store(journal_dir, options, now=now)
        journal_dir.prepare()
        journal_dir.check_import_finished()
        reporter = _ProgressReporter(journal_dir)
        journal_options = JournalOptions(
            durability=options.durability,
            validated_filesystem=options.validated_filesystem,
            rotation_target_bytes=options.segment_bytes,
            lock_wait_s=wait_s,
            budgets=options.read_budgets,
        )
        with ExitStack() as on_error:
            on_error.callback(reporter.status.clear)
            journal = open_journal(
                str(journal_dir.store), journal_options, progress=reporter, has_owner=journal_dir.has_owner
            )
            on_error.callback(journal.close)
            reporter.publish("building its indexes")
            storage = JournalStore(
                journal,
                now=now,
                # No worker could renew a lease while the store was loading.
                lease_ttl=options.lease_ttl + timedelta(seconds=reporter.elapsed_s),
                profile=options.profile,
                max_state_bytes=options.max_state_bytes,
                max_history_bytes=options.max_history_bytes,
            )
            storage.prune_on_startup(options.retention, now=now)
            ready_at = now + timedelta(seconds=reporter.elapsed_s)
            storage.restored_at_ms = journal_dir.read_restore_time()
            storage.memory.ids.take = journal_dir.take_ids
            with suppress(JournalError):  # The store must open on a full disk.
                storage.memory.ids.allocate(floor_ms(ready_at))  # Moves the counter past the stored IDs.
            # A claim or renewal that was sent before the takeover may set an expiry time in the past.
            storage.memory.indexes.postpone_expiry(floor_ms(ready_at + options.lease_ttl))
            on_error.pop_all()
        logger.info(
            "Process %s now owns the journal at %s (records: %s, loaded in %.1f s).",
            os.getpid(), journal_dir.directory, f"{journal.recovered.records:,}", reporter.elapsed_s,
        )  # fmt: skip
        return cls(journal_dir, options, storage, reporter.status)

    def start(self) -> None:
        """Start the indexer, server and maintenance threads."""
        self._prepare_for_sweeps()
        if self.options.index is not None:
            self._index = self.options.index(self.storage, self.journal_dir.index)
        self._journal.recheck()
        self._log_startup_warnings()
        if self.options.relay is not None:
            self._relay = self.options.relay(self.storage)
        listener = self._listen()
        self._server = Server(self.storage, listener, epoch=self.epoch)
        self._unsubscribe = self._journal.subscribe(self._on_batch)
        self._thread = threading.Thread(target=self._serve, name="belay-journal-server", daemon=True)
        self._thread.start()
        self._maintenance = Maintenance(
            self.storage,
            retention=to_manifest_period(self.options.retention),
            policy=self.options.policy,
            check_ownership=self._check_ownership,
            on_failure=self._fail,
            clock=self.options.clock,
        )
        self._maintenance.start()
        self._startup_status.clear()

    def _prepare_for_sweeps(self) -> None:
        """Make the first search for cleanups before it can block requests, because it reads every failed job."""
        started, indexes = time.monotonic(), self.storage.memory.indexes
        with suppress(Exception):  # A sweep repeats the search and logs the error.
            self.storage.find_needing_cleanup(since=to_datetime(0), limit=sys.maxsize)
        indexes.postpone_expiry(indexes.no_expiry_before + int(1000 * (time.monotonic() - started)))

    def join_until_idle(self, stop: threading.Event, is_wanted: Callable[[], bool] = lambda: False) -> None:
        """Block until ``stop`` is set or no client has been connected for ``idle_exit_s``.

        The idle timeout is cut short once ``is_wanted()`` reports that a command is waiting for the store.
        Otherwise a running compaction is completed first.

        Raises:
            JournalError: The owner shut down because it lost the store or couldn't write to it.
        """
        limit_s, server = self.options.idle_exit_s, self._server
        while not stop.wait(0.1):
            if self.stopped.is_set() or (
                limit_s is not None and not (server and server.clients) and is_wanted()
            ):
                break
            if self._journal.compaction_lock.locked():
                continue
            if limit_s is not None and server is not None and server.idle_for_s >= limit_s:
                logger.info(
                    "Closing the journal at %s after %g s without clients.",
                    self.journal_dir.directory,
                    limit_s,
                )
                break
        if self.failure is not None:
            raise self.failure

    def close(self) -> None:
        """Finish pending requests, disconnect the clients, flush writes and release the store.

        Writes still pending after :data:`SHUTDOWN_TIMEOUT_S` are left to the writer process, as if the owner
        had been killed. No client has received a confirmation for them.

        Safe to call more than once, from any thread except the owner's background threads.
        """
        failures: list[BaseException] = []

        def shut_down() -> None:
            try:
                with self._close_lock:
                    self._shut_down(grace_s=1.0)
            except BaseException as error:
                failures.append(error)

        thread = threading.Thread(target=shut_down, name="belay-journal-end", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # No thread is available, so shut down in this one without a timeout.
            shut_down()
        else:
            thread.join(SHUTDOWN_TIMEOUT_S)
        if thread.is_alive():
            logger.error(
                "The journal at %s did not finish writing to disk within %g s. It stays locked until its "
                "writer process completes the remaining writes. Check the disk and the system log.",
                self.journal_dir.directory, SHUTDOWN_TIMEOUT_S,
            )  # fmt: skip
        if failures:
            raise failures[0]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def _log_startup_warnings(self) -> None:
        with self._journal.lock:
            schedules = self._journal.state.schedules
            active = sorted(name for name, schedule in schedules.items() if schedule.cancelled_at is None)
        if active:
            logger.warning(
                "The journal at %s contains active Tay schedules (%s in total), which are preserved but will "
                "not fire: %s. To run them, define them again as django-belay schedules, which require the "
                "'belay' profile.",
                self.journal_dir.directory, len(active), ", ".join(map(repr, active[:_LOGGED_SCHEDULES])),
            )  # fmt: skip
        try:
            with self._journal.lock:
                self.storage.capacity.check(JOB_BYTES)
        except JournalFull as error:
            logger.warning("%s", error)

    def _listen(self) -> socket.socket:
        try:
            return self.journal_dir.listen()
        except OSError as error:
            raise JournalError(
                f"Could not create the socket {self.journal_dir.socket}: {error.strerror}. "
                "Check that its directory is writable and on a local file system.",
                path=str(self.journal_dir.socket),
            ) from error

    def _serve(self) -> None:
        assert self._server is not None
        try:
            self._server.serve()
        except Exception as error:
            logger.exception(
                "The server of the journal at %s stopped unexpectedly.", self.journal_dir.directory
            )
            self._fail(error)

    def _on_batch(self, through: int, error: BaseException | None) -> None:
        """Shut down after a failed write, since no later write can succeed. Runs in the writer thread."""
        if error is not None:
            self._fail(error)

    def _check_ownership(self) -> None:
        """Verify that this process still owns the store, and restore the socket file if it's missing."""
        recheck(self._journal)
        if not self.journal_dir.is_reachable():
            logger.warning(
                "Restoring the missing journal socket %s. Stop other programs from deleting files there.",
                self.journal_dir.socket,
            )
            self.journal_dir.restore_socket()

    def _fail(self, error: BaseException) -> None:
        """Shut down asynchronously after a background thread fails, so that another owner can take over."""
        if self.failure is not None or self.stopped.is_set():
            return
        self.failure = error
        logger.error(
            "Process %s is releasing the journal at %s after an error, so a new owner can take over: %s",
            os.getpid(), self.journal_dir.directory, error,
        )  # fmt: skip
        threading.Thread(target=self._close_failed, name="belay-journal-end", daemon=True).start()

    def _close_failed(self) -> None:
        with self._close_lock:
            try:
                self._shut_down(grace_s=0.0)
            except Exception as error:
                logger.error(
                    "Could not close the journal at %s cleanly. Restart this process if it stays locked: %s",
                    self.journal_dir.directory, error,
                )  # fmt: skip

    def _shut_down(self, *, grace_s: float) -> None:
        if self.stopped.is_set():
            return
        try:
            if self._relay is not None:
                self._relay.close()
            if self._maintenance is not None:
                self._maintenance.stop()
            if self._server is not None and self._thread is not None:
                self._server.stop(grace_s)
                self._thread.join()
            if self._unsubscribe is not None:
                self._unsubscribe()
            self.journal_dir.remove_socket()
            self._startup_status.clear()
            if self._index is not None:
                self._index.close()
        finally:
            try:
                self.storage.close()
            finally:
                self.stopped.set()


class _ProgressReporter:
    """Reports the progress of opening a store to the log and the startup status file."""

    def __init__(self, journal_dir: JournalDirectory) -> None:
        self._journal_dir = journal_dir
        self._started_at = time.monotonic()
        self.status = StartupStatus(journal_dir)
        self._published_at = float("-inf")
        self._logged_at = self._started_at

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._started_at

    def __call__(self, records: int, done: int, total: int) -> None:
        percent = done * 100 // total if total else 100
        now = time.monotonic()
        if now - self._published_at >= _STATUS_EVERY_S:
            self.publish("reading the store", percent=percent, records=records)
        if now - self._logged_at >= _LOG_EVERY_S:
            self._logged_at = now
            logger.info(
                "Reading the journal at %s: %s%% done (records: %s).",
                self._journal_dir.directory,
                percent,
                f"{records:,}",
            )

    def publish(self, activity: str, **details: int) -> None:
        self._published_at = time.monotonic()
        try:
            self.status.publish(activity, **details)
        except OSError as error:  # A full disk must not prevent the store from opening.
            logger.debug("Could not write the startup status file in %s: %s", self._journal_dir.run, error)
