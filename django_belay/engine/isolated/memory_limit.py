"""The limit of ``Isolation(memory=...)``."""

import contextlib
import re
import threading
from dataclasses import dataclass
from pathlib import Path

from django_belay.engine.telemetry import worker_log

_has_warned = threading.Lock()


@dataclass(frozen=True, slots=True)
class RefusedLimit:
    """The system's refusal, which a job's process sends to the worker process because it runs only one job."""

    reason: str

    def warn_once(self) -> None:
        if _has_warned.acquire(blocking=False):
            worker_log.warning(
                "The system refused the limit of Isolation(memory=...): %s. Jobs run without it.", self.reason
            )


def limit_memory(memory_bytes: int) -> RefusedLimit | None:
    """Limit this process to ``memory_bytes`` more than it uses now, so that further allocations fail.

    This sets ``RLIMIT_DATA``, which covers private writable memory on Linux and varies on other systems. macOS
    refuses a limit below the address space that the process has already reserved.
    """
    import resource

    _, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)
    limit = _read_data_bytes() + memory_bytes
    if hard_limit != resource.RLIM_INFINITY:
        limit = min(limit, hard_limit)
    try:
        resource.setrlimit(resource.RLIMIT_DATA, (limit, hard_limit))
    except (OSError, ValueError) as error:  # Python reports EINVAL and EPERM as ValueError.
        return RefusedLimit(str(error))
    return None


def _read_data_bytes() -> int:
    """Return the memory that currently counts toward ``RLIMIT_DATA``, or 0 if it cannot be read."""
    with contextlib.suppress(OSError):
        match = re.search(
            r"^VmData:\s+(\d+) kB", Path("/proc/self/status").read_text("latin-1"), re.MULTILINE
        )
        return int(match[1]) * 1024 if match else 0
    return 0
