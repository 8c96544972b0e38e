"""Tell a job from a later one that has the same ID.

A promoted standby reissues the IDs of the jobs that it never received, while their runs may still be going.
A job is therefore identified by its ID and its insertion time, which no SDK changes.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime
from types import MappingProxyType
from typing import Any, NamedTuple, Self

from django_belay.contract.job import Job
from django_belay.storage.postgres.rows import EARLIEST, LATEST
from django_belay.storage.postgres.session import StoreMixin


class Pin(NamedTuple):
    """A job ID, and the insertion time that its row must have. ``None`` accepts any row."""

    job_id: int
    pinned_at: datetime | None

    @property
    def params(self) -> dict[str, Any]:
        """The parameters of ``_same_job.sql``."""
        return {"job_id": self.job_id, "pinned_at": self.pinned_at}


UNPINNED = Pin(0, None)


class PinMixin(StoreMixin):
    _pins: Mapping[int, datetime] = MappingProxyType({})

    def pinned_to(self, jobs: Iterable[Job]) -> Self:
        view = object.__new__(type(self))  # This is faster than copy().
        view.__dict__ = self.__dict__.copy()
        # A timestamp that was clamped when it was loaded would never match its row.
        view._pins = {job.id: job.inserted_at for job in jobs if EARLIEST < job.inserted_at < LATEST}
        return view

    def _pin(self, job_id: int) -> Pin:
        return Pin(job_id, self._pins.get(job_id))

    def _find_pin(self, job_ids: Iterable[int | None]) -> Pin:
        """Return the pin of the first of these jobs that has one."""
        return next((self._pin(job_id) for job_id in job_ids if job_id and job_id in self._pins), UNPINNED)


def array_params(pins: Iterable[Pin]) -> dict[str, Any]:
    """Return the parameters of a statement that reads the rows of several jobs."""
    pins = list(pins)
    return {"job_ids": [pin.job_id for pin in pins], "pinned_ats": [pin.pinned_at for pin in pins]}
