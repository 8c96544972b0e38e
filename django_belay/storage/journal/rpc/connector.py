"""Connect to the journal owner, starting one on demand."""

import socket
import time
from collections.abc import Callable
from subprocess import Popen
from typing import Final, TypeAlias

from django_belay._platform import permissions, processes
from django_belay.exceptions import Unavailable
from django_belay.utils.log import get_logger

from .directory import NOT_LISTENING, JournalDirectory

logger = get_logger("django_belay.journal")

#: The delay before starting another owner if the last one didn't come up. It doubles after each try.
RESTART_S: Final = 2.0
_MAX_RESTART_S: Final = 60.0
#: A process that takes longer than this to start an owner is assumed to be stalled. If two owners are
#: started as a result, only one gets the store's lock.
START_TIMEOUT_S: Final = 15.0 * processes.TIMEOUT_FACTOR
#: How long an owner that is started on demand has to open the store, before callers that may not wait give up.
QUICK_OPEN_S: Final = 2.0
# Polling starts with a short interval, because a handover between owners may be in progress.
_FIRST_WAIT_S: Final = 0.002
_MAX_WAIT_S: Final = 0.05
UNRESPONSIVE: Final = "Check whether it is suspended, overloaded or blocked on the disk, then try again."

#: Starts an owner. Returns its subprocess, or None if the owner runs in this process.
StartOwner: TypeAlias = Callable[[], Popen[bytes] | None]


class Connector:
    """A thread-safe callable that returns sockets connected to the journal owner.

    If no owner is running, one of the connecting processes starts it and the others wait. No owner is started
    while another is still opening the store.

    Args:
        start: Called when no owner is running. With ``None``, no owner is started.
        after_s: How long to wait before starting an owner, so that a faster process can take over first.
        is_dedicated: A service manager runs the owner, so wait for it and never call ``start``.
        may_wait: Returns false if the caller waits only for an owner that is being started on demand.
    """

    def __init__(
        self,
        journal_dir: JournalDirectory,
        *,
        start: StartOwner | None,
        after_s: float = 0.0,
        is_dedicated: bool = False,
        may_wait: Callable[[], bool] = lambda: True,
    ) -> None:
        self.journal_dir = journal_dir
        self._start = None if is_dedicated else start
        self._is_dedicated = is_dedicated
        self._after_s = after_s
        self._may_wait = may_wait
        self._expected_until = 0.0
        self._has_connected = False
        self._unreachable_since: float | None = None
        self._process: Popen[bytes] | None = None
        self._started_at = self._next_start = 0.0
        self._pause_s = RESTART_S
        self._other_starter_since: float | None = None

    def __call__(self, timeout_s: float) -> socket.socket:
        """Return a connected socket, or raise ``Unavailable`` if no owner accepts within the timeout."""
        deadline = time.monotonic() + timeout_s
        wait_s, is_last_try = _FIRST_WAIT_S, False
        while True:
            result = self._try_connect(max(deadline - time.monotonic(), 0.05))
            if isinstance(result, socket.socket):
                return result
            is_expected = self._is_dedicated or self._start is not None or self._is_owner_pending(result)
            if is_last_try or not is_expected or time.monotonic() >= deadline:
                raise self._unavailable_error(result)
            self._ensure_owner(result, deadline)
            is_last_try = not self._may_wait() and time.monotonic() >= self._expected_until
            time.sleep(min(wait_s, max(deadline - time.monotonic(), 0.0)))
            wait_s = min(wait_s * 1.5, _MAX_WAIT_S)

    def _try_connect(self, timeout_s: float) -> socket.socket | OSError:
        try:
            connection = self.journal_dir.connect(min(timeout_s, 1.0))
        except OSError as error:
            return error
        self._has_connected = True
        self._process = None  # It has started, and a fork of this process could not see it exit.
        self._next_start, self._pause_s = 0.0, RESTART_S
        self._other_starter_since = self._unreachable_since = None
        return connection

    def _is_owner_pending(self, connect_error: OSError) -> bool:
        """Return whether an owner exists but is busy or still opening the store."""
        return not isinstance(connect_error, NOT_LISTENING) or bool(self.journal_dir.read_startup_status())

    def _ensure_owner(self, connect_error: OSError, deadline: float) -> None:
        """Start an owner unless one is already running or starting.

        Do nothing while the store is locked. The lock holder is either about to serve the store or is a
        writer process that will exit soon.
        """
        now = time.monotonic()
        if self._unreachable_since is None:
            self._unreachable_since = now
        is_early = now < max(self._next_start, self._unreachable_since + self._after_s)
        if self._start is None or is_early or self._is_owner_pending(connect_error):
            return
        try:
            if self._has_connected:
                self.journal_dir.check_store_exists()
            with self.journal_dir.try_start_lock() as has_lock:
                may_start = has_lock or self._is_starter_stalled()
                is_free = not (
                    self.journal_dir.has_owner()
                    or self.journal_dir.read_startup_status()
                    or self.journal_dir.is_locked()
                )
                if is_free:  # Either this caller or the holder of the lock starts an owner.
                    self._expected_until = now + QUICK_OPEN_S
                if may_start and is_free:
                    self._other_starter_since = None
                    self._start_and_wait(deadline)
                    if self._is_process_starting():
                        self._expected_until = time.monotonic() + QUICK_OPEN_S
        except OSError as error:
            raise Unavailable(
                f"Could not start an owner process for the journal at {self.journal_dir.directory}: {error}. "
                "Check that the directory is writable and that this user can start processes."
            ) from error

    def _is_starter_stalled(self) -> bool:
        """Return whether this process has waited too long for another process to start an owner."""
        now = time.monotonic()
        if self._other_starter_since is None:
            self._other_starter_since = now
        return now - self._other_starter_since >= START_TIMEOUT_S

    def _is_process_starting(self) -> bool:
        """Return whether the process that was started last is alive and may still be importing the project."""
        is_alive = (process := self._process) is not None and process.poll() is None
        return is_alive and time.monotonic() < self._started_at + START_TIMEOUT_S

    def _start_and_wait(self, deadline: float) -> None:
        """Wait for an owner to come up, starting one if necessary. The caller holds the start lock."""
        assert self._start is not None
        if not self._is_process_starting():
            self._started_at = time.monotonic()
            self._next_start = self._started_at + self._pause_s
            self._pause_s = min(2 * self._pause_s, _MAX_RESTART_S)
            logger.info("Starting an owner process for the journal at %s.", self.journal_dir.directory)
            self._process = self._start()
        # After a failed start, wait for RESTART_S only, so that the growing backoff doesn't delay other processes.
        while (now := time.monotonic()) < deadline:
            has_failed = now >= self._started_at + RESTART_S and not self._is_process_starting()
            if has_failed or self.journal_dir.read_startup_status() or self.journal_dir.has_owner():
                return
            time.sleep(_MAX_WAIT_S / 5)

    def _unavailable_error(self, connect_error: OSError) -> Unavailable:
        directory = self.journal_dir.directory
        status = self.journal_dir.read_startup_status()
        if status is not None:
            return Unavailable(
                f"The journal at {directory} is not ready yet: process {status['pid']} is {_format_status(status)}. "
                "Try again later."
            )
        if isinstance(connect_error, PermissionError):
            return Unavailable(
                f"Permission to connect to the journal at {directory} was denied, and this process runs as user "
                f"{permissions.describe_user()}. Run it as the user that {self.journal_dir.run} belongs to, and check that "
                "this user can access the directory (mode 0700 on POSIX)."
            )
        if not isinstance(connect_error, NOT_LISTENING):
            return Unavailable(
                f"The owner of the journal at {directory} is not accepting connections: {connect_error}. "
                + UNRESPONSIVE
            )
        if self.journal_dir.is_locked():
            return Unavailable(
                f"The journal at {directory} is locked by a process that is not accepting connections. This "
                "may be its owner, or a previous owner's writer process (writer_process.py) finishing its "
                "last write. Try again later, and stop that process if the problem persists."
            )
        if self._start is None:
            worker = "" if self._is_dedicated else "'manage.py belay_worker' or "
            return Unavailable(
                f"No process is serving the journal at {directory}, and this process cannot start one. Run "
                f"{worker}'manage.py belay_journal serve'."
            )
        log_tail = self.journal_dir.read_log_tail()
        log_hint = f", which ends with {log_tail!r}" if log_tail else ""
        return Unavailable(
            f"An owner process was started for the journal at {directory}, but it is not accepting "
            f"connections yet. Try again later. If the problem persists, check {self.journal_dir.log}{log_hint}."
        )


def wait_for_owner(journal_dir: JournalDirectory) -> None:
    """Block until a dedicated owner accepts connections, logging the reason at growing intervals."""
    connect, timeout_s = Connector(journal_dir, start=None, is_dedicated=True), RESTART_S
    while True:
        try:
            return connect(timeout_s).close()
        except Unavailable as error:
            logger.warning("Waiting for the journal's dedicated owner. %s", error)
            timeout_s = min(2 * timeout_s, _MAX_RESTART_S)


def _format_status(status: dict[str, object]) -> str:
    activity = str(status["doing"])
    percent = status.get("percent")
    return f"{activity} ({percent}% done)" if isinstance(percent, int) else activity
