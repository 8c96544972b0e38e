"""Report the work that an aborted job's compensations may have missed, until the job gets past it."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from django_belay.contract.job import Job
from django_belay.contract.names import job_scope
from django_belay.engine.durable.history.divergences import log_reports, read_reports
from django_belay.records.reserved import DIVERGED, GAPS_SCOPE
from django_belay.records.step_history import MAX_DIVERGENCES, read_divergences
from django_belay.storage.base import Storage


def replace_gaps(storage: Storage, job: Job, gaps: Sequence[str], now: datetime) -> None:
    """Make these gaps the job's problem and show them on its page, in place of those of an earlier abort."""
    signal = storage.find_signal([GAPS_SCOPE], str(job.id))
    if not (signal or gaps):
        return
    gaps, earlier = list(gaps[:MAX_DIVERGENCES]), read_divergences(signal and signal.payload)
    stored = read_reports(storage, job.id)
    others = [text for text in stored if text not in (*earlier, *gaps)]
    if others or gaps:
        storage.write_signal(job_scope(job.id), DIVERGED, others + gaps, now=now)
    else:
        storage.clear_signal(job_scope(job.id), DIVERGED)
    if gaps:
        storage.write_signal(GAPS_SCOPE, str(job.id), gaps, now=now)
    else:
        storage.clear_signal(GAPS_SCOPE, str(job.id))
    log_reports(job, [text for text in gaps if text not in stored])
