"""Emit a job's events and publish its current value, without repeating the calls of earlier runs."""

from django_belay.contract.job import JSON
from django_belay.contract.validation import check_payload
from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.waits.payloads import protect
from django_belay.exceptions import JobNotFound, LeaseLost


def emit(job_run: DurableRun, payload: JSON) -> int:
    """Append an event and return its sequence number, or return 0 if an earlier run has emitted it."""
    services, effects = job_run.services, job_run.effects
    job_run.calls.check_stop()
    with job_run.run.engine():
        payload = check_payload(payload, services.options, "the event")
        call, found = ("", []) if effects.is_full else effects.find(f"emit-{fingerprint(payload)}")
        if found or job_run.steps.is_read_only:
            return 0
        try:
            number = job_run.write(
                services.storage.append_event, job_run.run.job.id, protect(job_run, payload)
            )
        except JobNotFound:
            raise LeaseLost from None
        effects.begin(call)([None])
        return number


def publish(job_run: DurableRun, value: JSON) -> None:
    """Replace the job's value, unless an earlier run has made this call.

    Calls match by their order, so that a value with a timestamp does not move backwards. A fork matches none.
    """
    services, effects = job_run.services, job_run.effects

    def write() -> None:
        if not job_run.write(services.storage.put_state, job_run.run.lease, protect(job_run, value)):
            raise LeaseLost
        remember([fingerprint(value)])

    job_run.calls.check_stop()
    with job_run.run.engine():
        value = check_payload(value, services.options, "the published value")
        call, found = effects.find(f"publish-{job_run.job.id}")
        remember = effects.begin(call)
        effects.held.pop("publish", None)
        if job_run.steps.is_read_only or found == [fingerprint(value)]:
            return
        if found:
            effects.hold("publish", call, write)
        else:
            write()
