"""The boundaries at which the API loads more than it takes to define jobs.

``writes`` comes with the storage backend, which is opened for the first call that needs it. Use ``running`` only if
the caller is in a job, or is about to replay or fork one, or to accept its divergence. Workers and ``drain()`` load it
beforehand.
"""

from __future__ import annotations

from types import ModuleType
from typing import TYPE_CHECKING

from django_belay.engine.caller.current import current_job_run, join_submitter
from django_belay.utils.boundary import Boundary

__all__ = ["find_running_job", "running", "writes"]


def _load_running() -> ModuleType:
    from django_belay._api import running

    return running


def _load_writes() -> ModuleType:
    from django_belay.storage.base import writes

    return writes


if TYPE_CHECKING:
    from django_belay._api import running
    from django_belay.storage.base import writes
else:
    running, writes = Boundary(_load_running), Boundary(_load_writes)


def find_running_job() -> running.RunningJob | None:
    """Return the job whose code is the caller, or that submitted the caller to a thread pool."""
    job_run = current_job_run.get() or join_submitter()
    return None if job_run is None else running.RunningJob(job_run)
