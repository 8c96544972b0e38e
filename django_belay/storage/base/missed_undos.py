"""Find the stored reports of missed undos by kind."""

from django_belay.records.reserved import MISSED_UNDOS_SCOPE
from django_belay.storage import base
from django_belay.storage.base import JobFilter


def list_missed_undos(storage: base.Storage, kind: str) -> list[str]:
    """Return the names of a kind's signals in ``MISSED_UNDOS_SCOPE``, which are the IDs of its jobs."""
    ids = [int(signal.name) for signal in storage.list_signals(MISSED_UNDOS_SCOPE) if signal.name.isdecimal()]
    jobs = storage.list_jobs(JobFilter(ids=ids, kind=kind), limit=len(ids)) if ids else []
    return [str(job.id) for job in jobs]
