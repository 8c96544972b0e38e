"""Read the divergences and warnings of a job. See ``records.reports``."""

from django_belay.contract.names import job_scope
from django_belay.records.reports import Report, decode_reports
from django_belay.records.reserved import DIVERGED
from django_belay.storage.base import Storage


def read_reports(storage: Storage, job_id: int) -> list[Report]:
    signal = storage.find_signal([job_scope(job_id)], DIVERGED)
    return decode_reports(signal and signal.payload)
