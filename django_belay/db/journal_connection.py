"""Connects a Django process to the journal owner, starting an owner if none is running.

A client that cannot start a process (see ``auto_serve_blocker()``) opens the journal itself for the duration
of each operation. With ``dedicated_owner``, every process waits for ``belay_journal serve`` instead.
See :mod:`django_belay.db.store_client` for how the policies in this module are used.
"""

import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from contextlib import closing, contextmanager, suppress
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final

from django.conf import ENVIRONMENT_VARIABLE
from django.db import Error

from django_belay import conf, db
from django_belay._compat.django import is_setting_up
from django_belay._platform import processes
from django_belay.db.outbox.relay import WAIT_S, Relay, deliver, own_connection
from django_belay.db.outbox.table import Chain
from django_belay.db.store_client import Call, Policy, StoreClient
from django_belay.db.transactions import call_in_thread
from django_belay.engine.outage import wait_for_disk_space
from django_belay.engine.processes.launcher import IDLE_EXIT_VARIABLE, child_environment
from django_belay.exceptions import BelayError, JobNotFound, JournalError, JournalLocked, Unavailable
from django_belay.registry import registry
from django_belay.storage.base import Listener
from django_belay.storage.journal.files.tail import ROTATION_TARGET_BYTES
from django_belay.storage.journal.index.indexer import start_index
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import QUICK_OPEN_S, Connector, StartOwner, wait_for_owner
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.handshake import WriteSettings
from django_belay.storage.journal.rpc.owner import Owner, OwnerOptions, ensure_store
from django_belay.storage.journal.store.store import JournalOperations, JournalStore
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.journal")


#: The largest store that a client opens for a single operation. A larger one is too slow for a web request.
MAX_ON_DEMAND_BYTES: Final = 32 * 2**20
#: How long to wait for a killed or exiting owner to release the journal's lock.
LOCK_TIMEOUT_S: Final = 5.0
REQUEST_TIMEOUT_S: Final = 10.0 * processes.TIMEOUT_FACTOR
#: How long a worker process waits for its supervisor to take over before it starts a separate owner.
SUPERVISOR_TAKEOVER_S: Final = 1.0
#: An owner that a client started exits after this long without connections.
IDLE_EXIT_S: Final = 60
#: Set in an owner that a client started, whose ``sys.argv`` may be that of its parent's program.
_OWNER_VARIABLE: Final = "BELAY_IS_JOURNAL_OWNER"
_SETUP_HINT: Final = (
    "This call was made while Django was starting, as in AppConfig.ready(), so the commands that repair "
    'the journal may fail too. Define schedules in BELAY["CRONS"], and make other calls in a post_migrate receiver.'
)

#: The owner processes that this process has started, including any that are not serving yet.
started_owners: Final[list[subprocess.Popen[bytes]]] = []
#: The owner that this process became while Django was starting, for ``belay_journal serve`` to continue with.
early_owners: Final[list[Owner]] = []


def journal_directory(options: conf.JournalOptions) -> JournalDirectory:
    return JournalDirectory(Path(options.directory))


def owner_options(options: conf.JournalOptions, *, idle_exit_s: float | None = None) -> OwnerOptions:
    """Build the journal owner's options from the settings."""
    config = conf.get()
    return OwnerOptions(
        durability=options.durability,
        validated_filesystem=options.validated_filesystem,
        profile=options.profile,
        retention=registry.add_retention(config.retention_policy),
        lease_ttl=timedelta(seconds=config.lease_ttl_s),
        idle_exit_s=idle_exit_s,
        index=start_index,
        relay=None if options.profile == "strict" else partial(Relay, alias=options.transaction_alias),
        max_state_bytes=options.max_state_bytes,
        max_history_bytes=options.max_history_bytes,
        read_budgets=options.read_budgets,
        segment_bytes=ROTATION_TARGET_BYTES if options.segment_bytes is None else options.segment_bytes,
    )


def open_owner(
    journal: JournalDirectory,
    options: conf.JournalOptions,
    *,
    wait_s: float,
    idle_exit_s: float | None = None,
) -> Owner:
    """Become the journal owner without serving clients. Raise ``JournalLocked`` if it has an owner."""
    return Owner.open(
        journal, owner_options(options, idle_exit_s=idle_exit_s), now=conf.clock().now(), wait_s=wait_s
    )


def try_serve(journal: JournalDirectory, options: conf.JournalOptions) -> Owner | None:
    """Become the journal owner and serve clients. Return ``None`` if another process is the owner."""
    try:
        owner = open_owner(journal, options, wait_s=LOCK_TIMEOUT_S)
    except JournalLocked:
        return None
    try:
        owner.start()
    except BaseException:
        owner.close()
        raise
    return owner


def is_owner_process() -> bool:
    """Return whether this process runs ``belay_journal serve``, even if it is still loading the project."""
    return _OWNER_VARIABLE in os.environ or sys.argv[1:3] == ["belay_journal", "serve"]


def auto_serve_blocker(options: conf.JournalOptions) -> str | None:
    """Return the reason that this process cannot start a journal owner, or ``None`` if it can."""
    if options.dedicated_owner:
        return "dedicated_owner is on"
    if not options.auto_serve:
        return "auto_serve is off"
    if is_owner_process():  # The new owner would run the same code, and start the next.
        return "this process is itself an owner"
    for server in ("uwsgi", "mod_wsgi"):
        if server in sys.modules:
            return f"Python is embedded in {server}"
    if not sys.executable or "python" not in os.path.basename(sys.executable).lower():
        return f"sys.executable ({sys.executable!r}) is not a Python interpreter"
    if not os.environ.get(ENVIRONMENT_VARIABLE):
        return f"{ENVIRONMENT_VARIABLE} is not set"
    return None


def expects_owner(options: conf.JournalOptions) -> bool:
    """Return whether this process relies on an owner, instead of opening the journal for each operation."""
    return options.dedicated_owner or auto_serve_blocker(options) is None


def start_detached(options: conf.JournalOptions) -> subprocess.Popen[bytes]:
    """Start ``belay_journal serve`` in a new session, and return its process without waiting for it.

    Create the store first, so that an owner that starts late cannot recreate one that was moved or deleted.
    """
    journal = journal_directory(options)
    try:
        ensure_store(journal, owner_options(options), now=conf.clock().now())
    except JournalError as error:
        raise Unavailable(f"Could not create the journal at {journal.directory}: {error}") from error
    command = [sys.executable, "-P", "-m", "django_belay.management", "belay_journal", "serve", "--no-create"]
    idle_exit_s = os.environ.get(IDLE_EXIT_VARIABLE, str(IDLE_EXIT_S))
    log = journal.open_log()
    try:
        process = processes.start_detached(
            [*command, str(journal.directory), "--idle-exit", idle_exit_s],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env={**child_environment(), _OWNER_VARIABLE: "1"},
        )
    finally:
        os.close(log)
    started_owners.append(process)
    # Reap the owner if it exits before this process, so that it does not become a zombie.
    threading.Thread(target=process.wait, name="belay-journal-started", daemon=True).start()
    return process


def running_owner(options: conf.JournalOptions) -> RemoteStore:
    """Return a client that raises ``Unavailable`` at once if no owner is serving the journal."""
    connector = Connector(journal_directory(options), start=None)
    write_settings = WriteSettings(durability=options.durability, profile=options.profile)
    return _WaitingStore(lambda _: connector(0.0), timeout_s=REQUEST_TIMEOUT_S, write_settings=write_settings)


def check_owner(options: conf.JournalOptions) -> None:
    """Raise ``Unavailable`` with the reason if no owner accepts connections."""
    Connector(journal_directory(options), start=None, is_dedicated=options.dedicated_owner)(0.0).close()


class _WaitingStore(RemoteStore):
    """An RPC client whose calls from a job, through its context or not, wait while the disk is full."""

    def _call(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return wait_for_disk_space(partial(super()._call, method, *args, **kwargs))


def deliver_outbox(
    store: JournalOperations, options: conf.JournalOptions, *, timeout_s: float | None = WAIT_S
) -> None:
    """Try to deliver the outbox on another connection, whatever the state of the caller's."""

    def run() -> None:
        try:
            with own_connection(alias := options.transaction_alias):
                deliver(store, Chain(alias, journal_directory(options).read_store_id()))
        except (BelayError, Error, OSError) as error:
            logger.warning("Could not deliver the outbox to the journal: %s", error)

    if options.profile != "strict":
        wait([call_in_thread(run)], timeout_s)


class WaitForOwner:
    """Sends calls to the journal owner. If there is none, it starts one if it may, and waits.

    Args:
        start: Starts an owner. The default starts a separate process, unless ``auto_serve_blocker()`` objects.
        after_s: How long there must have been no owner before one is started.
    """

    def __init__(
        self,
        options: conf.JournalOptions,
        *,
        connections: int = 64,
        start: StartOwner | None = None,
        after_s: float = 0.0,
    ) -> None:
        self._options = options
        if start is None and auto_serve_blocker(options) is None:
            start = partial(start_detached, options)
        connector = Connector(
            journal_directory(options),
            start=start,
            after_s=after_s,
            is_dedicated=options.dedicated_owner,
            may_wait=db.waits_for_owner.get,
        )
        write_settings = WriteSettings(durability=options.durability, profile=options.profile)
        self._remote = _WaitingStore(
            connector, connections=connections, timeout_s=REQUEST_TIMEOUT_S, write_settings=write_settings
        )

    def run[T](self, call: Call[T]) -> T:
        if call.method is JournalOperations.get_job:
            with suppress(JobNotFound):
                return call.run_on(self._remote)
            deliver_outbox(self._remote, self._options)  # Another process may just have committed the job.
        return call.run_on(self._remote)

    def listener(self) -> Listener | None:
        return self._remote.listener()

    def close(self) -> None:
        self._remote.close()


class OpenPerCall:
    """Sends a call to the journal owner if there is one, or else opens the store for that call."""

    def __init__(self, options: conf.JournalOptions) -> None:
        self._options = options
        self._journal = journal_directory(options)
        self._remote = WaitForOwner(options, start=self._start_temporary_owner)
        self._ownership_lock = threading.Lock()
        self._temporary_owner: Owner | None = None
        self._has_owned = False

    def run[T](self, call: Call[T]) -> T:
        deadline = time.monotonic() + REQUEST_TIMEOUT_S
        while True:
            if self._options.dedicated_owner or self._journal.has_owner():
                try:
                    return self._remote.run(call)
                finally:
                    self._stop_temporary_owner()
            if not db.waits_for_owner.get() and not self._is_unlocked_soon():
                check_owner(self._options)  # Raises, unless the lock's holder has started to serve.
                continue
            try:
                with self._ownership_lock, self._open_store() as store:
                    return call.run_on(store)
            except JournalLocked:  # Another process opened the store first.
                if time.monotonic() >= deadline:
                    raise

    def listener(self) -> Listener | None:
        if not self._journal.has_owner():
            return None
        # Not self._remote: listening alone must not make this process the owner.
        return WaitForOwner(self._options).listener()

    def close(self) -> None:
        self._remote.close()

    def _is_unlocked_soon(self) -> bool:
        """Wait briefly for the store's lock, which another client may be holding for a single operation."""
        deadline = time.monotonic() + QUICK_OPEN_S
        while self._journal.is_locked():
            if time.monotonic() >= deadline or store_bytes(self._journal) > MAX_ON_DEMAND_BYTES:
                return False
            time.sleep(0.005)
        return True

    def _start_temporary_owner(self) -> None:
        """Replace an owner that exited mid-request, to serve the resent request without applying it twice."""
        self._check_store()
        owner = try_serve(self._journal, self._options)
        if owner is not None:
            self._temporary_owner = owner

    def _stop_temporary_owner(self) -> None:
        """Stop the temporary owner. Any other thread that is still using it starts a new one."""
        owner, self._temporary_owner = self._temporary_owner, None
        if owner is not None:
            owner.close()

    @contextmanager
    def _open_store(self) -> Iterator[JournalStore]:
        self._check_store()
        with open_owner(self._journal, self._options, wait_s=LOCK_TIMEOUT_S) as owner:
            self._has_owned = True
            deliver_outbox(owner.storage, self._options)
            yield owner.storage

    def _check_store(self) -> None:
        if self._has_owned:
            self._journal.check_store_exists()
        size = store_bytes(self._journal)
        if size > MAX_ON_DEMAND_BYTES:
            raise Unavailable(
                f"The journal {self._journal.directory} has no owner and is too large ({size // 2**20} MiB) to "
                "open for a single operation. An owner cannot be started automatically because "
                f"{auto_serve_blocker(self._options)}. "
                "Run 'manage.py belay_worker' or 'manage.py belay_journal serve'."
            )


class DuringSetup:
    """Wraps a policy to handle calls made during ``django.setup()``, which every owner and command repeats.

    An owner process starts to serve at its first call, instead of waiting for itself. No call leaves a connection
    open, because an owner that has one neither times out nor releases the store for ``belay_journal``.
    """

    def __init__(self, make_policy: Callable[[], Policy], options: conf.JournalOptions) -> None:
        self._make_policy = make_policy
        self._policy = make_policy()
        self._options = options

    def run[T](self, call: Call[T]) -> T:
        if not is_setting_up():
            return self._policy.run(call)
        try:
            # Another thread could still be opening the store when the command looks for an early owner.
            is_main_thread = threading.current_thread() is threading.main_thread()
            if is_owner_process() and is_main_thread and not early_owners:
                self._serve()
            with closing(self._make_policy()) as policy:
                return policy.run(call)
        except (Unavailable, JournalError) as error:
            error.args = (f"{error} {_SETUP_HINT}",)
            raise

    def listener(self) -> Listener | None:
        return self._policy.listener()

    def close(self) -> None:
        self._policy.close()

    def _serve(self) -> None:
        journal = journal_directory(self._options)
        if _OWNER_VARIABLE in os.environ or "--no-create" in sys.argv:
            journal.check_store_exists()
        owner = try_serve(journal, self._options)
        if owner is not None:
            early_owners.append(owner)


def store_bytes(journal: JournalDirectory) -> int:
    """Return the total size of the store's files."""
    total = 0
    for folder, _, names in os.walk(journal.store):
        for name in names:
            with suppress(FileNotFoundError):  # a compaction has just removed it
                total += os.stat(os.path.join(folder, name)).st_size
    return total


class TakeOver:
    """Makes this process the journal owner whenever possible, unless ``dedicated_owner`` is on.

    While another process is the owner, calls are sent to it. The first call after it exits takes over.
    """

    def __init__(self, options: conf.JournalOptions) -> None:
        self._options = options
        self._journal = journal_directory(options)
        self._owner: Owner | None = None
        self._remote = WaitForOwner(options, connections=6, start=self._take_over)
        if options.dedicated_owner:
            wait_for_owner(self._journal)
        else:
            self._take_over()

    def run[T](self, call: Call[T]) -> T:
        if call.method is JournalOperations.reclaim_expired:
            self._deliver_steps_of_dead_workers(now=call.kwargs["now"])
        owner = self._owner
        # An owner can stop by itself, for example when the disk is full or its writer process dies.
        if owner is None or owner.stopped.is_set():
            return self._remote.run(call)
        return call.run_on(owner.storage)

    def listener(self) -> Listener | None:
        return self._remote.listener()  # Unlike a local listener, it keeps working when the owner changes.

    def close(self) -> None:
        """Close the connections and release ownership of the journal."""
        self._remote.close()
        if self._owner is not None:
            self._owner.close()

    def _deliver_steps_of_dead_workers(self, *, now: datetime) -> None:
        """Deliver the outbox if a job is about to be reclaimed. Its next run must find its committed steps."""
        store = StoreClient(self)
        if store.find_expired(now=now, limit=1):
            deliver_outbox(store, self._options)

    def _take_over(self) -> None:
        if self._owner is not None:
            self._journal.check_store_exists()
        owner = try_serve(self._journal, self._options)
        if owner is not None:  # Otherwise another process is the owner, and the connection is retried.
            self._owner = owner
