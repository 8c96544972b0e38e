"""Find out what a parked job is waiting for."""

from django_belay.contract.job import Job
from django_belay.contract.names import job_scope
from django_belay.contract.outcome import ANY_SIGNAL
from django_belay.db import storage_for_client
from django_belay.records.reserved import WAIT_LIST


def list_awaited_names(job: Job) -> list[str]:
    """Return the names of the signals that can end the wait of an awaiting or frozen job."""
    if job.state not in ("awaiting", "paused") or job.await_name is None:
        return []
    if job.await_name != ANY_SIGNAL:
        return [job.await_name]
    signal = storage_for_client().storage.find_signal([job_scope(job.id)], WAIT_LIST)
    return [] if signal is None else sorted(signal.payload)
