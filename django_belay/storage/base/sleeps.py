"""Find the jobs that rescheduling cannot make continue sooner, because they would sleep or wait again."""

from collections.abc import Iterator, Sequence
from datetime import datetime

from django_belay.contract import envelope
from django_belay.contract.names import CHILDREN_SIGNAL
from django_belay.records.reserved import RETRYING_SCOPE, SLEEP
from django_belay.records.wait_record import is_same_time, parse_utc_timestamp
from django_belay.storage import base
from django_belay.storage.base import Controlled, JobFilter


def reject_sleeping(storage: base.Storage, job_ids: Sequence[int], at: datetime) -> Iterator[Controlled]:
    """Yield a result for each job that is parked until the end of a sleep, if that is later than ``at``.

    Also yield one for each job that waits for child jobs, because that wait has no timeout.
    """
    jobs = storage.list_jobs(JobFilter(ids=list(job_ids)), limit=len(job_ids)) if job_ids else []
    for job in jobs:
        if job.state == "awaiting" and job.await_name == CHILDREN_SIGNAL:
            yield Controlled(
                job_id=job.id, state=job.state, reason="a wait for child jobs cannot be shortened"
            )
    due_times = {
        job.id: job.ready_at
        for job in jobs
        if job.state == "ready" and job.started_at and job.ready_at and job.ready_at > at
    }
    histories = storage.get_short_histories(list(due_times)) if due_times else {}
    for job_id, due in due_times.items():
        steps = histories[job_id] if job_id in histories else storage.get_steps(job_id)
        sleeps = (envelope.decode_or_opaque(step.value) for step in steps if step.name.startswith(SLEEP))
        is_sleeping = any(
            end and end > at and is_same_time(end, due) for end in map(parse_utc_timestamp, sleeps)
        )
        # Another task of the job may have a backoff to end.
        if is_sleeping and storage.find_signal([RETRYING_SCOPE], str(job_id)) is None:
            yield Controlled(
                job_id=job_id, state="ready", reason="it is sleeping, and a sleep cannot be shortened"
            )
