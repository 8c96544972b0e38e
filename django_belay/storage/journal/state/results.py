"""Track the results of core jobs. Once a result is on disk, only its record position stays in memory."""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping
from typing import TypeAlias

from django_belay.storage.journal.format.event_v2 import ResultRecorded
from django_belay.storage.journal.format.snapshot import Job

from . import finished

Jobs: TypeAlias = dict[bytes, Job | bytes]


class Results(MutableMapping[bytes, int | ResultRecorded]):
    """A mapping of job IDs to result records or their positions on disk.

    If the job is packed, the position is stored in its bytes, because a separate dict entry would use as much
    memory as the job itself. Reading is safe while another thread writes, because a position is added to the
    packed job before its separate entry is removed.
    """

    def __init__(self, jobs: Jobs) -> None:
        self._jobs = jobs
        self._unpacked: dict[bytes, int | ResultRecorded] = {}

    def __getitem__(self, job_id: bytes) -> int | ResultRecorded:
        result = self._unpacked.get(job_id)
        if result is None:
            result = self._packed_position(job_id)
            if not result:
                raise KeyError(job_id)
        return result

    def __setitem__(self, job_id: bytes, result: int | ResultRecorded) -> None:
        job = self._jobs.get(job_id)
        if isinstance(result, int) and isinstance(job, bytes):
            self._jobs[job_id] = finished.with_result_position(job, result)
            self._unpacked.pop(job_id, None)
        else:
            self._unpacked[job_id] = result

    def __delitem__(self, job_id: bytes) -> None:
        job = self._jobs.get(job_id)
        if isinstance(job, bytes) and finished.get_result_position(job):
            self._jobs[job_id] = finished.with_result_position(job, 0)
        else:
            del self._unpacked[job_id]

    def __iter__(self) -> Iterator[bytes]:
        """Yield the IDs of jobs with a result. A job that is packed during iteration may appear twice."""
        unpacked_ids = list(self._unpacked)  # Copy these first so that a job being packed is not missed.
        yield from unpacked_ids
        yield from (job_id for job_id in list(self._jobs) if self._packed_position(job_id))

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def pack(self, job_id: bytes) -> None:
        """Move a result's position into the bytes of a job that has just been packed."""
        result = self._unpacked.get(job_id)
        if isinstance(result, int):
            self[job_id] = result

    def _packed_position(self, job_id: bytes) -> int:
        job = self._jobs.get(job_id)
        return finished.get_result_position(job) if isinstance(job, bytes) else 0
