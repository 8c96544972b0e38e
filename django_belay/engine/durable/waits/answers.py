"""The wait of ``approvals.request()``."""

from django_belay.contract.job import JSON, Job, Step
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.waits.signal_waits import SignalWait, WaitOutcome
from django_belay.exceptions import SignalTimeout
from django_belay.records.approval_record import WAKE_UP
from django_belay.records.reserved import ANSWER

TIMED_OUT = object()


class AnswerWait(SignalWait):
    """A wait that also ends if the request has an answer whose signal was lost."""

    must_park = True  # pending() lists the requests of parked jobs.

    @staticmethod
    def _get_recipient(job_run: DurableRun) -> Job:
        return job_run.run.job  # People answer the job that shows the request, even if it is a cleanup job.

    def find(self) -> WaitOutcome | None:
        if answer := find_answer(self._job_run, self.signal.name):
            return WaitOutcome(payload=WAKE_UP, inserted_at=answer.inserted_at)
        return super().find()

    def result(self) -> JSON:
        try:
            return super().result()
        except SignalTimeout:
            return TIMED_OUT


def find_answer(job_run: DurableRun, call: str) -> Step | None:
    """Read an answer from the storage, because it can be newer than the history that this run loaded."""
    storage, job_id = job_run.services.storage, job_run.run.job.id
    return job_run.steps.retry(lambda: storage.find_step(job_id, ANSWER + call))
